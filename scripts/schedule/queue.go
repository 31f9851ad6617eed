package main

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// tableFile describes the end-to-end tests, and documents its own columns.
const tableFile = "e2e/tests.txt"

// A test is one top-level test in a compiled package.
type test struct {
	name         string
	pkg          testPackage
	seconds      int  // the expected duration; 0 if the table lacks the test
	needsMachine bool // no other test may run at the same time
	isRotated    bool // the test is in a quarter of the rotation
}

type testPackage struct{ importPath, dir, binary string }

// compile builds the tests of a package in the directory work.
func compile(ctx context.Context, dir, tags, work string) (testPackage, error) {
	importPath, err := output(ctx, ".", "go", "list", "-tags", tags, dir)
	if err != nil {
		return testPackage{}, err
	}

	binary := filepath.Join(work, strings.ReplaceAll(importPath, "/", "_")+".test")
	_, err = output(ctx, ".", "go", "test", "-c", "-vet=off", "-ldflags=-w", "-tags", tags, "-o", binary, dir)

	return testPackage{importPath: importPath, dir: dir, binary: binary}, err
}

// list returns the tests of the package that match run, but not skip.
func (p testPackage) list(ctx context.Context, run string, skip *regexp.Regexp) ([]test, error) {
	names, err := output(ctx, p.dir, p.binary, "-test.list", run)
	if err != nil {
		return nil, err
	}

	var tests []test
	for name := range strings.FieldsSeq(names) {
		if strings.HasPrefix(name, "Test") && !skip.MatchString(name) {
			tests = append(tests, test{name: name, pkg: p})
		}
	}

	return tests, nil
}

// order adds the facts of the table to the tests, and sorts them. The tests that need the machine come first, so that the
// queue never has to drain for them. The others follow from the longest to the shortest, so that all end at about the same time.
func order(tests []test) error {
	table, err := os.ReadFile(tableFile)
	if err != nil {
		return err
	}

	for line := range strings.Lines(string(table)) {
		row, _, _ := strings.Cut(line, "#")
		fields := strings.Fields(row)
		if len(fields) < 3 {
			continue
		}

		i := slices.IndexFunc(tests, func(t test) bool { return t.name == fields[0] })
		if i < 0 {
			continue
		}

		tests[i].isRotated = fields[1] != "core" && fields[1] != "host"
		tests[i].needsMachine = slices.Contains(fields[3:], "alone")
		if tests[i].seconds, err = strconv.Atoi(fields[2]); err != nil {
			return fmt.Errorf("read the duration of %s in %s: %w", fields[0], tableFile, err)
		}
	}

	slices.SortStableFunc(tests, func(a, b test) int {
		switch {
		case a.needsMachine == b.needsMachine:
			return cmp.Compare(b.seconds, a.seconds)
		case a.needsMachine:
			return -1
		default:
			return 1
		}
	})

	return nil
}
