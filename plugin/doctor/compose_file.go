package doctor

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"

	"gopkg.in/yaml.v3"
)

// The paths come from the labels of a container, so the files may be anything.
const (
	maxComposeSize  = 4 << 20
	maxComposeReads = 256
)

// countLists returns the number of lists that Compose files give to a service. If a file cannot be read, the number covers
// the other files.
func countLists(files []string, service string) (int, error) {
	r := listReader{lists: map[string]bool{}}
	for _, file := range files {
		r.read(file, service)
	}

	return len(r.lists), r.err
}

// A listReader follows the keys include and extends through Compose files. Later files override earlier ones.
type listReader struct {
	lists map[string]bool // keyed by the path in the service's definition
	reads int
	err   error
}

func (r *listReader) read(file, service string) {
	root, err := r.parse(file)
	if err != nil {
		r.err = cmp.Or(r.err, err)
		return
	}

	relative := func(path string) string {
		if filepath.IsAbs(path) {
			return path
		}
		return filepath.Join(filepath.Dir(file), path)
	}

	for _, entry := range child(root, "include").Content {
		path := child(entry, "path")
		for _, name := range append([]*yaml.Node{entry, path}, path.Content...) {
			if name.Kind == yaml.ScalarNode {
				r.read(relative(name.Value), service)
			}
		}
	}

	definition := child(child(root, "services"), service)
	if extends := child(definition, "extends"); extends.Kind == yaml.ScalarNode {
		r.read(file, extends.Value)
	} else if base := child(extends, "service").Value; base != "" {
		r.read(relative(cmp.Or(child(extends, "file").Value, file)), base)
	}

	r.merge(definition, "", []string{"networks", "*", "driver_opts", "allow_*"})
}

// merge records the nodes below a node whose keys match the patterns, and applies the tags that discard earlier values.
func (r *listReader) merge(node *yaml.Node, path string, patterns []string) {
	if node.Tag == "!reset" || node.Tag == "!override" {
		maps.DeleteFunc(r.lists, func(key string, _ bool) bool { return strings.HasPrefix(key, path) })
	}
	if node.Tag == "!reset" {
		return
	}
	if len(patterns) == 0 {
		r.lists[path] = true
		return
	}

	for key, value := range children(node) {
		if matches, _ := filepath.Match(patterns[0], key); matches {
			r.merge(&value, path+key+"/", patterns[1:])
		}
	}
}

func (r *listReader) parse(file string) (*yaml.Node, error) {
	if r.reads++; r.reads > maxComposeReads {
		return nil, errors.New("the Compose files refer to too many files")
	}

	info, err := os.Stat(file)
	if err != nil {
		return nil, err
	}
	if !filepath.IsAbs(file) || !info.Mode().IsRegular() || info.Size() == 0 || info.Size() > maxComposeSize {
		return nil, fmt.Errorf("%s is not a Compose file", file)
	}

	text, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}

	root := new(yaml.Node)

	return root, yaml.Unmarshal(text, root)
}

// children returns the entries of a mapping, with anchors and merge keys resolved. Other nodes have none.
func children(node *yaml.Node) (entries map[string]yaml.Node) {
	_ = node.Decode(&entries)
	return entries
}

func child(node *yaml.Node, key string) *yaml.Node { return new(children(node)[key]) }
