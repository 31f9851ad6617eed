package isthmus

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// externalNames are identifiers of other projects that comments may mention.
var externalNames = []string{
	"AppArmor", "BuildKit", "BusyBox", "GitHub", "JavaScript", "TypeScript", "eBGP", "iBGP", "ConntrackDeleteFilters", "DefaultTimeoutStopSec", "EnvironmentFile", "EtherTypes", "LinkModify",
	"EnsureJumpRule", "ResolveName", "SetStopped", "allocateNetwork", "assignAddressVersion", "exprsFromBytes", "failedRemote", "ipamAllocate", "requestPoolHelper", "serveDNS",
}

var (
	nameLike    = regexp.MustCompile(`[.\w]*\b([a-z]+[A-Z]\w*|[A-Z][a-z0-9]+[A-Z]\w*)\b`)
	packageNoun = regexp.MustCompile(`(?i)\b(this|the|each|Go)\s+package\b`) // the next word is not a package name
	packageLike = regexp.MustCompile(`\bpackage (\w+)`)
	fileLike    = regexp.MustCompile(`(?:^|[^\w/.-])([a-z]\w*\.go)\b`)
	docSubject  = regexp.MustCompile(`^(\w+) (is|are|has|adds|checks|counts|finds|gives|lists|makes|names|puts|reads|removes|replaces|reports|returns|runs|says|stands|takes|tells|waits|writes)\b`)
)

// TestCommentReferences checks that comments mention only identifiers, files and packages that exist.
func TestCommentReferences(t *testing.T) {
	files, set := sources(t)
	known := map[string]bool{"N": true}
	for _, name := range externalNames {
		known[name] = true
	}
	for path, f := range files {
		known[filepath.Base(filepath.Dir(path))], known[filepath.Base(path)] = true, true
		ast.Inspect(f, func(n ast.Node) bool {
			switch n := n.(type) {
			case *ast.Ident:
				known[n.Name] = true
			case *ast.ImportSpec:
				for part := range strings.SplitSeq(strings.Trim(n.Path.Value, `"`), "/") {
					known[part] = true
				}
			case *ast.BasicLit:
				for _, word := range regexp.MustCompile(`\w+`).FindAllString(n.Value, -1) {
					known[word] = true
				}
			}
			return true
		})
	}
	for _, f := range files {
		for _, g := range f.Comments {
			text := packageNoun.ReplaceAllString(g.Text(), "")
			for _, m := range fileLike.FindAllStringSubmatch(text, -1) {
				if !known[m[1]] {
					t.Errorf("%s: a comment mentions the file %s, which does not exist", set.Position(g.Pos()), m[1])
				}
			}
			for _, m := range slices.Concat(nameLike.FindAllStringSubmatch(text, -1), packageLike.FindAllStringSubmatch(text, -1)) {
				if name := strings.TrimSuffix(m[1], "N"); !known[name] && !known[m[1]] && !strings.Contains(m[0], ".") {
					t.Errorf("%s: a comment mentions %s, which does not exist; use its current name", set.Position(g.Pos()), m[1])
				}
			}
		}
		for doc, names := range documented(f) {
			m := docSubject.FindStringSubmatch(doc.Text())
			if m == nil || slices.Contains(names, m[1]) {
				continue
			}
			if !known[m[1]] || slices.ContainsFunc(names, func(n string) bool { return strings.EqualFold(n, m[1]) }) {
				t.Errorf("%s: the doc comment of %s starts with %s", set.Position(doc.Pos()), names[0], m[1])
			}
		}
	}
}

// documented maps the doc comments of functions, types and values to the names that they document.
func documented(f *ast.File) map[*ast.CommentGroup][]string {
	out := map[*ast.CommentGroup][]string{}
	for _, d := range f.Decls {
		switch d := d.(type) {
		case *ast.FuncDecl:
			out[d.Doc] = []string{d.Name.Name}
		case *ast.GenDecl:
			for _, s := range d.Specs {
				switch s := s.(type) {
				case *ast.TypeSpec:
					out[d.Doc], out[s.Doc] = append(out[d.Doc], s.Name.Name), []string{s.Name.Name}
				case *ast.ValueSpec:
					for _, n := range s.Names {
						out[d.Doc], out[s.Doc] = append(out[d.Doc], n.Name), append(out[s.Doc], n.Name)
					}
				}
			}
		}
	}
	delete(out, nil)
	return out
}

// sources parses all Go files of the module, including tests.
func sources(t *testing.T) (map[string]*ast.File, *token.FileSet) {
	t.Helper()
	files, set := map[string]*ast.File{}, token.NewFileSet()
	err := filepath.WalkDir(".", func(path string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && path != "." && (d.Name() == "build" || d.Name() == "testdata" || strings.HasPrefix(d.Name(), ".")):
			return filepath.SkipDir
		case d.IsDir() || !strings.HasSuffix(path, ".go"):
			return nil
		}
		files[path], err = parser.ParseFile(set, path, nil, parser.ParseComments)
		return err
	})
	if err != nil || len(files) < 100 {
		t.Fatalf("found %d files: %v", len(files), err)
	}
	return files, set
}
