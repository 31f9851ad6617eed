package problem

import (
	"flag"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

var update = flag.Bool("update", false, "write the table in docs/problems.md anew")

// TestWords: each code fits two lines, says what to do and where, and has what may harm behind a condition.
func TestWords(t *testing.T) {
	jargon := regexp.MustCompile(`(?i)\b(ledger|endpoint|pool|VTEP|underlay|tried again)\b`)
	length := func(text string) int { return len(placeholder.ReplaceAllString(text, "host2")) }
	for _, k := range Kinds() {
		harmless, _, _ := strings.Cut(strings.ToLower(k.Remedy), "only if")
		for wrong, is := range map[string]bool{
			"has no level":                            k.Level != Fault && k.Level != Warning,
			"lacks cause or remedy":                   k.Cause == "" || k.Remedy == "",
			"has a line of more than 100 characters":  max(length(k.Cause), length(k.Remedy)) > 100,
			"has a word that only its authors know":   jargon.MatchString(k.Cause + " " + k.Remedy),
			"has a command or its place, not both":    (k.Run == "") != (k.On == ""),
			"does not say its command":                (k.Run == "") == strings.Contains(k.Remedy, "{run}"),
			"has what harms before the words only if": k.Harm != "" && (strings.Contains(harmless, "{run}") || len(harmless) == len(k.Remedy)),
		} {
			if is {
				t.Errorf("%s %s", k.Code, wrong)
			}
		}
	}
}

// TestManual: docs/problems.md has each code, in its words.
func TestManual(t *testing.T) {
	const file, head = "../../docs/problems.md", "| code | what is wrong | what to do |\n|---|---|---|\n"
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	want, _, _ := strings.Cut(string(text), head)
	want += head
	for _, k := range Kinds() {
		words := func(text string) string {
			text = strings.ReplaceAll(text, "{run}", "`"+k.Run+"`")
			return strings.ReplaceAll(fill(text, strings.ToUpper), "|", `\|`)
		}
		remedy := words(k.Remedy)
		if k.Harm != "" {
			remedy += ". That " + k.Harm
		}
		if k.More != "" {
			remedy += ". " + k.More
		}
		want += fmt.Sprintf("| `%s` | %s: %s | %s |\n", k.Code, k.Level, words(k.Cause), remedy)
	}
	if *update {
		if err := os.WriteFile(file, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
	} else if string(text) != want {
		t.Error("docs/problems.md is not as the registry: run go test ./internal/problem -update")
	}
}

// TestCallers reads the program: New makes all problems, each code is used, and gets the values that its words name.
func TestCallers(t *testing.T) {
	codes, used := map[string]Code{}, map[string]bool{} // by their names in Go
	files := source(t)
	for _, file := range files {
		ast.Inspect(file, func(n ast.Node) bool {
			if v, ok := n.(*ast.ValueSpec); ok && len(v.Values) == 1 {
				if call, ok := v.Values[0].(*ast.CallExpr); ok && fmt.Sprint(call.Fun) == "declare" {
					code, _ := strconv.Unquote(fields(call.Args[0])["Code"].(*ast.BasicLit).Value)
					codes[v.Names[0].Name] = Code(code)
				}
			}
			return true
		})
	}
	for path, file := range files {
		ast.Inspect(file, func(n ast.Node) bool {
			used[ofPackage(n)] = true
			if lit, ok := n.(*ast.CompositeLit); ok && ofPackage(lit.Type) == "Problem" && fields(lit)["Cause"] != nil {
				t.Errorf("%s has words of its own for a problem", path)
			}
			call, ok := n.(*ast.CallExpr)
			if !ok || ofPackage(call.Fun) != "New" {
				return true
			}
			given := fields(call.Args[1])
			if given == nil || given["Words"] != nil && fields(given["Words"]) == nil {
				return true // made elsewhere
			}
			k := codes[ofPackage(call.Args[0])].Kind()
			for _, word := range placeholder.FindAllString(k.Cause+k.Remedy+k.Run, -1) {
				name := strings.Trim(word, "{}")
				if name != "run" && given[strings.ToUpper(name[:1])+name[1:]] == nil && fields(given["Words"])[strconv.Quote(name)] == nil {
					t.Errorf("%s gives %s no %s", path, k.Code, word)
				}
			}
			return true
		})
	}
	for name, code := range codes {
		if !used[name] {
			t.Errorf("nobody has the problem %s", code)
		}
	}
	if len(codes) != len(kinds) {
		t.Errorf("found %d of %d codes", len(codes), len(kinds))
	}
}

// source parses the module without its tests.
func source(t *testing.T) map[string]*ast.File {
	files := map[string]*ast.File{}
	err := filepath.WalkDir("../..", func(path string, d fs.DirEntry, err error) error {
		if err == nil && slices.Contains([]string{"build", "e2e", ".git"}, d.Name()) && d.IsDir() {
			return fs.SkipDir
		}
		if err == nil && strings.HasSuffix(path, ".go") && !strings.HasSuffix(path, "_test.go") {
			files[path], err = parser.ParseFile(token.NewFileSet(), path, nil, 0)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return files
}

// ofPackage is X of problem.X.
func ofPackage(n ast.Node) string {
	if s, ok := n.(*ast.SelectorExpr); ok && fmt.Sprint(s.X) == "problem" {
		return s.Sel.Name
	}
	return ""
}

// fields has the values of a literal by their keys; nil if it is no literal.
func fields(e ast.Expr) map[string]ast.Expr {
	lit, ok := e.(*ast.CompositeLit)
	if !ok {
		return nil
	}
	out := map[string]ast.Expr{}
	for _, elt := range lit.Elts {
		if kv, ok := elt.(*ast.KeyValueExpr); ok {
			if text, ok := kv.Key.(*ast.BasicLit); ok {
				out[text.Value] = kv.Value
			} else {
				out[fmt.Sprint(kv.Key)] = kv.Value
			}
		}
	}
	return out
}
