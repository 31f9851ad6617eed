package doctor

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"go.yaml.in/yaml/v4"
)

// The paths come from the labels of a container, so the files may be anything. The limits apply to all files together.
const (
	maxYAMLSize = 1 << 20 // The parser can need 200 times as much memory.
	maxYAMLWork = 4 << 20 // Each visit costs nodeCost per node, and one per byte of a key.
	nodeCost    = 16
)

var errYAMLLimit = errors.New("the Compose files are too large, or contain too many references")

// A yamlReader navigates YAML files with limited time and memory. It avoids yaml.Node.Decode, which creates an error
// message for each pair of duplicate keys.
type yamlReader struct {
	files map[string][]*yaml.Node
	size  int64
	work  int
	err   error // the first error; whatever cannot be read appears to be empty
}

func newYAMLReader() *yamlReader { return &yamlReader{files: map[string][]*yaml.Node{}} }

func (r *yamlReader) fail(err error) { r.err = cmp.Or(r.err, err) }

// spend records some work, and reports whether it is within the limit.
func (r *yamlReader) spend(work int) bool {
	r.work = min(r.work+work, maxYAMLWork)
	if r.work == maxYAMLWork {
		r.fail(errYAMLLimit)
		return false
	}

	return true
}

// documents returns the root of each document in a file.
func (r *yamlReader) documents(file string) []*yaml.Node {
	if roots, ok := r.files[file]; ok {
		return roots
	}

	roots, err := r.parse(file)
	r.fail(err)
	r.files[file] = roots

	return roots
}

func (r *yamlReader) parse(file string) (roots []*yaml.Node, err error) {
	info, err := os.Stat(file)
	if err != nil {
		return nil, err
	}
	if !filepath.IsAbs(file) || !info.Mode().IsRegular() || info.Size() == 0 {
		return nil, fmt.Errorf("%s is not a Compose file", file)
	}
	if info.Size() > maxYAMLSize-r.size {
		return nil, errYAMLLimit
	}

	f, err := os.Open(file)
	if err != nil {
		return nil, err
	}
	defer f.Close()

	r.size += info.Size()
	decoder := yaml.NewDecoder(io.LimitReader(f, info.Size()))

	for {
		var document yaml.Node

		err := decoder.Decode(&document)
		if errors.Is(err, io.EOF) {
			return roots, nil
		}
		if err != nil {
			return nil, err
		}

		roots = append(roots, document.Content...)
	}
}

// child returns the value of a key, or an empty node.
func (r *yamlReader) child(node *yaml.Node, key string) *yaml.Node {
	return cmp.Or(r.children(node)[key], new(yaml.Node))
}

// children returns the entries of a mapping, with aliases and merge keys resolved. Other nodes have none.
func (r *yamlReader) children(node *yaml.Node) map[string]*yaml.Node {
	entries := map[string]*yaml.Node{}
	r.collect(node, entries, map[*yaml.Node]bool{})

	return entries
}

// collect adds the entries of a mapping, and then the entries of the mappings that it merges. The first value of a key wins.
func (r *yamlReader) collect(node *yaml.Node, entries map[string]*yaml.Node, visited map[*yaml.Node]bool) {
	if node.Kind != yaml.MappingNode || visited[node] {
		return
	}
	visited[node] = true

	var merged []*yaml.Node
	seen := map[string]bool{}

	for i := 0; i+1 < len(node.Content); i += 2 {
		key := resolveAlias(node.Content[i])
		value := resolveAlias(node.Content[i+1])

		switch {
		case !r.spend(nodeCost + len(key.Value)):
			return
		case seen[key.Value]:
			r.fail(fmt.Errorf("line %d of a Compose file repeats a key", key.Line))
			return
		case key.Tag == "!!merge":
			merged = r.items(value)
		case entries[key.Value] == nil:
			entries[key.Value] = value
		}

		seen[key.Value] = true
	}

	for _, mapping := range merged {
		r.collect(mapping, entries, visited)
	}
}

// items returns the items of a sequence, with aliases resolved. Any other node counts as a single item.
func (r *yamlReader) items(node *yaml.Node) (items []*yaml.Node) {
	if node.Kind != yaml.SequenceNode {
		return []*yaml.Node{node}
	}
	if !r.spend(nodeCost * len(node.Content)) {
		return nil
	}

	for _, item := range node.Content {
		items = append(items, resolveAlias(item))
	}

	return items
}

func resolveAlias(node *yaml.Node) *yaml.Node { return cmp.Or(node.Alias, node) }
