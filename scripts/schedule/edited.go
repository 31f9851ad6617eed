package main

import (
	"context"
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"
)

// recent is how much older than HEAD a commit can be and still count as recent, if no base is given.
const recent = 6 * time.Hour

// editedTests returns the end-to-end tests that differ between a base commit and the working tree.
func editedTests(ctx context.Context, base string) ([]string, error) {
	base, err := findBase(ctx, base)
	if err != nil {
		return nil, err
	}

	changed, err := output(ctx, ".", "git", "diff", "--name-only", "--no-renames", "--diff-filter=d", base, "--", "e2e/*_test.go")
	if err != nil {
		return nil, err
	}

	var names []string
	for file := range strings.FieldsSeq(changed) {
		old, _ := output(ctx, ".", "git", "show", base+":"+file) // The command fails for a new file, which has no old text.

		edited, err := editedIn(file, old)
		if err != nil {
			return nil, err
		}

		names = append(names, edited...)
	}

	slices.Sort(names)
	return slices.Compact(names), nil
}

// findBase returns the newest commit that is not recent. After a forced push, the given base may not exist.
func findBase(ctx context.Context, base string) (string, error) {
	if base != "" {
		common, err := output(ctx, ".", "git", "merge-base", base, "HEAD")
		if err == nil {
			return common, nil
		}

		fmt.Fprintf(os.Stderr, "This clone lacks the base %s, so the commits of the last %.0f hours count as recent.\n", base, recent.Hours())
	}

	text, err := output(ctx, ".", "git", "log", "-1", "--no-show-signature", "--format=%ct")
	if err != nil {
		return "", err
	}

	head, err := strconv.ParseInt(text, 10, 64)
	if err != nil {
		return "", fmt.Errorf("read the time of HEAD: %w", err)
	}

	limit := time.Unix(head, 0).Add(-recent)
	base, err = output(ctx, ".", "git", "rev-list", "-1", "--first-parent", "--before="+limit.Format(time.RFC3339), "HEAD")
	if err == nil && base == "" {
		return "", errors.New("find the recent commits: this clone has no older commit; run git fetch --unshallow")
	}

	return base, err
}

// editedIn returns the tests that the changes to one file affect. A changed test affects only itself. Any other changed
// declaration affects all tests in the file, because most of them are parts of those tests.
func editedIn(file, old string) ([]string, error) {
	current, err := readDeclarations(file)
	if err != nil {
		return nil, err
	}

	previous, _ := declarations(file, old) // If the old text is empty or invalid, all declarations are new.

	var names []string
	for _, d := range current {
		if slices.Contains(previous, d) {
			continue
		}
		if d.test == "" {
			return testsOf(file)
		}

		names = append(names, d.test)
	}

	return names, nil
}

// testsOf returns the tests of a file. A file without tests, such as update_lab_test.go, belongs to update_test.go.
func testsOf(file string) ([]string, error) {
	all, err := readDeclarations(file)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}

	var names []string
	for _, d := range all {
		if d.test != "" {
			names = append(names, d.test)
		}
	}

	subject := strings.TrimSuffix(file, "_test.go")
	if parent, _, found := strings.CutLast(subject, "_"); names == nil && found {
		return testsOf(parent + "_test.go")
	}

	return names, nil
}

// A declaration is a function, type, constant or variable at the top level of a file, without its doc comment.
type declaration struct {
	text string
	test string // the name, if the declaration is a test
}

func readDeclarations(file string) ([]declaration, error) {
	source, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}

	return declarations(file, string(source))
}

func declarations(file, source string) ([]declaration, error) {
	positions := token.NewFileSet()
	parsed, err := parser.ParseFile(positions, file, source, parser.SkipObjectResolution)
	if err != nil {
		return nil, err
	}

	var all []declaration
	for _, node := range parsed.Decls {
		if group, ok := node.(*ast.GenDecl); ok && group.Tok == token.IMPORT {
			continue
		}

		start, end := positions.Position(node.Pos()), positions.Position(node.End())
		d := declaration{text: source[start.Offset:end.Offset]}

		if function, ok := node.(*ast.FuncDecl); ok && strings.HasPrefix(d.text, "func Test") {
			d.test = function.Name.Name
		}

		all = append(all, d)
	}

	return all, nil
}
