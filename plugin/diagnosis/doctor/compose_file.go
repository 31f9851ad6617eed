package doctor

import (
	"cmp"
	"maps"
	"path/filepath"
	"strings"

	"go.yaml.in/yaml/v4"
)

// documentCost is the work that is charged for each visit of a document. It limits the depth of cyclic references.
const documentCost = 1000

// countLists returns the number of lists that Compose files give to a service. If a file cannot be read, the number covers
// the other files.
func countLists(files []string, service string) (int, error) {
	r := listReader{yamlReader: newYAMLReader(), lists: map[string]bool{}}
	for _, file := range files {
		r.read(file, service)
	}

	return len(r.lists), r.err
}

// A listReader follows the keys include and extends through Compose files. Later files override earlier ones, and so do
// the documents within a file (compose-go, loader/loader.go).
type listReader struct {
	*yamlReader
	lists map[string]bool // keyed by the path in the service's definition
}

func (r *listReader) read(file, service string) {
	for _, root := range r.documents(file) {
		r.readDocument(file, root, service)
	}
}

func (r *listReader) readDocument(file string, root *yaml.Node, service string) {
	if !r.spend(documentCost) {
		return
	}

	for _, name := range r.includes(root) {
		r.readRelative(file, name, service)
	}

	definition := r.child(r.child(root, "services"), service)
	extends := r.child(definition, "extends")
	base := cmp.Or(extends.Value, r.child(extends, "service").Value)

	if name := r.child(extends, "file").Value; name != "" {
		r.readRelative(file, name, base)
	} else if base != "" {
		r.readDocument(file, root, base)
	}

	r.merge(definition, "", []string{"networks", "*", "driver_opts", "allow_*"})
}

// readRelative reads a file that another file refers to by name.
func (r *listReader) readRelative(from, name, service string) {
	if !r.spend(len(from) + len(name)) {
		return
	}

	if !filepath.IsAbs(name) {
		name = filepath.Join(filepath.Dir(from), name)
	}

	r.read(name, service)
}

// includes returns the names of the files that a document includes.
func (r *listReader) includes(root *yaml.Node) (names []string) {
	for _, entry := range r.items(r.child(root, "include")) {
		if entry.Kind == yaml.MappingNode {
			entry = r.child(entry, "path")
		}

		for _, name := range r.items(entry) {
			if name.Value != "" {
				names = append(names, name.Value)
			}
		}
	}

	return names
}

// merge records the nodes below a node whose keys match the patterns, and applies the tags that discard earlier values.
func (r *listReader) merge(node *yaml.Node, path string, patterns []string) {
	discards := node.Tag == "!reset" || node.Tag == "!override"
	if discards && r.spend(len(r.lists)) {
		maps.DeleteFunc(r.lists, func(key string, _ bool) bool { return strings.HasPrefix(key, path) })
	}
	if node.Tag == "!reset" {
		return
	}
	if len(patterns) == 0 {
		r.lists[path] = true
		return
	}

	for key, value := range r.children(node) {
		if matches, _ := filepath.Match(patterns[0], key); matches && r.spend(len(path)) {
			r.merge(value, path+key+"/", patterns[1:])
		}
	}
}
