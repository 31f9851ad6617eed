package isthmus

import (
	"go/ast"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

var (
	linkPattern    = regexp.MustCompile(`\]\(([^)#:]*)(?:#([^)]*))?\)`)
	headingPattern = regexp.MustCompile(`(?m)^#+ (.*)$`)
	punctuation    = regexp.MustCompile(`[^\pL\pN _-]`)
)

// markdownFiles returns the contents of all Markdown files, by path.
func markdownFiles(t *testing.T) map[string]string {
	t.Helper()
	files := map[string]string{}
	err := filepath.WalkDir(".", func(path string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && slices.Contains([]string{"build", "testdata", ".git"}, d.Name()):
			return fs.SkipDir
		case filepath.Ext(path) != ".md":
			return nil
		}
		text, err := os.ReadFile(path)
		files[path] = string(text)
		return err
	})
	if err != nil || len(files) < 10 {
		t.Fatalf("found %d Markdown files: %v", len(files), err)
	}
	return files
}

// anchors returns the anchors that GitHub generates for the headings of a page.
func anchors(page string) []string {
	var out []string
	for _, m := range headingPattern.FindAllStringSubmatch(page, -1) {
		out = append(out, strings.ReplaceAll(punctuation.ReplaceAllString(strings.ToLower(m[1]), ""), " ", "-"))
	}
	return out
}

// TestLinks checks that every internal link points to an existing file and heading.
func TestLinks(t *testing.T) {
	files, links := markdownFiles(t), 0
	for path, text := range files {
		for _, m := range linkPattern.FindAllStringSubmatch(text, -1) {
			links++
			target := path
			if m[1] != "" {
				target = filepath.Join(filepath.Dir(path), m[1])
			}
			if _, err := os.Stat(target); err != nil {
				t.Errorf("%s links to %s: %v", path, m[1], err)
			} else if m[2] != "" && !slices.Contains(anchors(files[target]), m[2]) {
				t.Errorf("%s links to %s#%s, but there is no such heading", path, target, m[2])
			}
		}
	}
	if links == 0 {
		t.Fatal("found no links")
	}
}

// TestIndexListsPages checks that readers can reach every page of the manual from its index.
func TestIndexListsPages(t *testing.T) {
	files := markdownFiles(t)
	const index = "docs/README.md"
	for path := range files {
		if filepath.Dir(path) == "docs" && path != index && !strings.Contains(files[index], "]("+filepath.Base(path)+")") {
			t.Errorf("%s does not link to %s", index, path)
		}
	}
}

// TestPageReferences checks that the pages that Go comments and strings refer to exist.
func TestPageReferences(t *testing.T) {
	pages := markdownFiles(t)
	files, _ := sources(t)
	reference := regexp.MustCompile(`\bdocs/[\w-]+\.md`)
	for path := range files {
		text, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		for _, page := range reference.FindAllString(string(text), -1) {
			if pages[page] == "" {
				t.Errorf("%s refers to %s, which does not exist", path, page)
			}
		}
	}
}

// TestQuotedMessages checks that the program contains the messages that the troubleshooting page quotes.
func TestQuotedMessages(t *testing.T) {
	var program strings.Builder
	files, _ := sources(t)
	for path, f := range files {
		if strings.HasSuffix(path, "_test.go") {
			continue
		}
		ast.Inspect(f, func(n ast.Node) bool {
			if literal, ok := n.(*ast.BasicLit); ok {
				program.WriteString(literal.Value)
			}
			return true
		})
	}
	code, quotes := regexp.MustCompile("`([^`]+)`"), 0
	for _, table := range strings.Split(markdownFiles(t)["docs/troubleshooting.md"], "\n| Message |")[1:] {
		table, _, _ = strings.Cut(table, "\n\n")
		for row := range strings.Lines(table) {
			message, _, _ := strings.Cut(row, " | ")
			for _, m := range code.FindAllStringSubmatch(message, -1) {
				quotes++
				for part := range strings.SplitSeq(m[1], " … ") {
					if !strings.Contains(program.String(), part) {
						t.Errorf("the page quotes %q, but no message contains it", part)
					}
				}
			}
		}
	}
	if quotes == 0 {
		t.Fatal("found no quoted messages")
	}
}

// TestSourceReferences checks that the Go files that the documentation mentions by path exist.
func TestSourceReferences(t *testing.T) {
	reference := regexp.MustCompile("`((?:cmd|driver|e2e|gossip|internal|ipam|plugin)/[\\w/]+\\.go)`")
	for path, text := range markdownFiles(t) {
		for _, m := range reference.FindAllStringSubmatch(text, -1) {
			if _, err := os.Stat(m[1]); err != nil {
				t.Errorf("%s: %v", path, err)
			}
		}
	}
}

// TestVPNPageShowsExample checks that the page contains the Compose file that the end-to-end test runs.
func TestVPNPageShowsExample(t *testing.T) {
	page, pageErr := os.ReadFile("docs/vpn.md")
	example, exampleErr := os.ReadFile("examples/vpn.yml")
	if pageErr != nil || exampleErr != nil {
		t.Fatal(pageErr, exampleErr)
	}

	_, project, _ := strings.Cut(string(example), "\nname:")
	if project == "" || !strings.Contains(string(page), "```yaml\nname:"+project+"```") {
		t.Error("docs/vpn.md does not show examples/vpn.yml")
	}
}
