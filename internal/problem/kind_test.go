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

var update = flag.Bool("update", false, "regenerate the catalog in docs/problems.md, and extend the list of codes")

// TestTemplates checks that every code is described in short, complete sentences, that its remedy shows its command, and that a
// harmful command comes only after an "only if" condition.
func TestTemplates(t *testing.T) {
	const maxLength = 180
	jargon := regexp.MustCompile(`(?i)\b(ledger|registry|endpoint|pool|VTEP|underlay|tried again)\b`)
	sentence := regexp.MustCompile(`^[A-Z].*\.$`)
	length := func(text string) int { return len(placeholder.ReplaceAllString(text, "host2")) }
	for _, k := range Kinds() {
		harmless, _, _ := strings.Cut(strings.ToLower(k.Remedy), "only if")
		for mistake, found := range map[string]bool{
			"has no level": k.Level != Fault && k.Level != Warning,
			"has a cause or remedy that is not a sentence": !sentence.MatchString(k.Cause) || !sentence.MatchString(k.Remedy),
			"has a harm that is not a sentence":            k.Harm != "" && !sentence.MatchString(k.Harm),
			"has a cause or remedy that is too long":       max(length(k.Cause), length(k.Remedy)) > maxLength,
			"uses internal jargon":                         jargon.MatchString(k.Cause + " " + k.Remedy),
			"sets only one of Run and On":                  (k.Run == "") != (k.On == ""),
			"has only one of Run and {run}":                (k.Run == "") == strings.Contains(k.Remedy, "{run}"),
			`has a harmful step before "only if"`:          k.Harm != "" && (strings.Contains(harmless, "{run}") || len(harmless) == len(k.Remedy)),
		} {
			if found {
				t.Errorf("%s %s", k.Code, mistake)
			}
		}
	}
}

// TestExamples checks that every code has exactly one example, and that the example fills all placeholders.
func TestExamples(t *testing.T) {
	count := map[Code]int{}
	for _, s := range sections {
		for _, e := range s.examples {
			count[e.code]++
			k := e.code.Kind()
			for _, name := range placeholder.FindAllString(k.Cause+k.Remedy+k.Run+strings.ReplaceAll(k.Update, "{update}", ""), -1) {
				value := e.facts.value(strings.Trim(name, "{}"))
				lacksTime := name == "{since}" && e.facts.Since.IsZero()
				if name != "{run}" && (value == "" || value == "<nil>" || lacksTime) {
					t.Errorf("the example of %s leaves %s empty", e.code, name)
				}
			}
		}
	}
	for _, k := range Kinds() {
		if count[k.Code] != 1 {
			t.Errorf("%s has %d examples in examples_test.go, want 1", k.Code, count[k.Code])
		}
	}
}

// TestManual checks that the catalog in docs/problems.md matches the declared codes and their examples.
func TestManual(t *testing.T) {
	const (
		file   = "../../docs/problems.md"
		marker = "<!-- The rest of this page is generated. To update it, run: go test ./internal/problem -update -->\n"
	)
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	intro, _, _ := strings.Cut(string(text), marker)
	want := intro + marker + catalog()
	if *update {
		if err := os.WriteFile(file, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
	} else if string(text) != want {
		t.Error("docs/problems.md is out of date; run go test ./internal/problem -update")
	}
}

// catalog returns the generated part of docs/problems.md.
func catalog() string {
	var b strings.Builder
	b.WriteString("\n## Contents\n\n")
	for _, s := range sections {
		anchor := strings.NewReplacer(" ", "-", ",", "", "=", "").Replace(strings.ToLower(s.title))
		fmt.Fprintf(&b, "- [%s](#%s)\n", s.title, anchor)
	}
	for _, s := range sections {
		fmt.Fprintf(&b, "\n## %s\n", s.title)
		if s.intro != "" {
			b.WriteString("\n" + wrap(s.intro, "", "", proseWidth))
		}
		for _, e := range s.examples {
			p := New(e.code, e.facts)
			fmt.Fprintf(&b, "\n### %s\n\nLevel: %s\n\n```text\n", p.Code, p.Level)
			b.WriteString(wrap(p.What(), "  - ", "    ", terminalWidth))
			b.WriteString(wrap(p.Remedy+" ["+string(p.Code)+"]", "    ", "    ", terminalWidth) + "```\n")
			if p.Harm != "" {
				b.WriteString("\n" + wrap("**Risk:** "+p.Harm, "", "", proseWidth))
			}
			if more := e.code.Kind().More; more != "" {
				b.WriteString("\n" + wrap(more, "", "", proseWidth))
			}
			if e.code.Kind().Update != "" {
				b.WriteString("\nIf an [update](update.md) of a shared network can resolve the problem, the remedy shows that command.\n")
			}
		}
	}
	return b.String()
}

const terminalWidth, proseWidth = 100, 150

// unbreakable matches text that must stay on one line: a Markdown link, a command in backquotes, an option with its value, or a word.
var unbreakable = regexp.MustCompile("\\[[^]]*\\]\\(\\S+|[^\\s`]*`[^`]*`\\S*|-o \\S+|\\S+")

// wrap breaks text into lines, as the CLI does on a terminal. The first line starts with first, and the other lines with indent.
func wrap(text, first, indent string, width int) string {
	var lines []string
	for i, word := range unbreakable.FindAllString(text, -1) {
		switch last := len(lines) - 1; {
		case i == 0:
			lines = append(lines, first+word)
		case len(lines[last]+" "+word) <= width:
			lines[last] += " " + word
		default:
			lines = append(lines, indent+word)
		}
	}
	return strings.Join(lines, "\n") + "\n"
}

// TestCallers parses the module's source. It checks that all problems are created by New, that every code is used, and that each
// call supplies the values for the placeholders of its code.
func TestCallers(t *testing.T) {
	codes, used := map[string]Code{}, map[string]bool{} // by Go identifier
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
			used[problemSelector(n)] = true
			if lit, ok := n.(*ast.CompositeLit); ok && problemSelector(lit.Type) == "Problem" && fields(lit)["Cause"] != nil {
				t.Errorf("%s builds a Problem without calling New", path)
			}
			call, ok := n.(*ast.CallExpr)
			if !ok || problemSelector(call.Fun) != "New" {
				return true
			}
			given := fields(call.Args[1])
			if given == nil || (given["Words"] != nil && fields(given["Words"]) == nil) {
				return true // The facts are not a literal, so they cannot be checked.
			}
			k := codes[problemSelector(call.Args[0])].Kind()
			if k.Update != "" && k.Code != NetworkUnagreed && given["Settings"] == nil {
				t.Errorf("%s creates %s without settings for an update", path, k.Code)
			}
			for _, word := range placeholder.FindAllString(k.Cause+k.Remedy+k.Run, -1) {
				name := strings.Trim(word, "{}")
				if name != "run" && given[strings.ToUpper(name[:1])+name[1:]] == nil && fields(given["Words"])[strconv.Quote(name)] == nil {
					t.Errorf("%s creates %s without a value for %s", path, k.Code, word)
				}
			}
			return true
		})
	}
	for name, code := range codes {
		if !used[name] {
			t.Errorf("code %s is never used", code)
		}
	}
	if len(codes) != len(kinds) {
		t.Errorf("found %d of %d codes", len(codes), len(kinds))
	}
}

// source parses all files of the module, except tests.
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

// problemSelector returns X if n is the expression problem.X, and "" otherwise.
func problemSelector(n ast.Node) string {
	if s, ok := n.(*ast.SelectorExpr); ok && fmt.Sprint(s.X) == "problem" {
		return s.Sel.Name
	}
	return ""
}

// fields returns the values of a composite literal by key, or nil if e is not a composite literal.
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
