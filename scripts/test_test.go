package scripts

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// sampleTests is a test file whose tests record each run in the file runs. The variable CASE selects what goes wrong.
const sampleTests = `package e2e

import (
	"os"
	"strings"
	"testing"
)

func first(t *testing.T) bool {
	runs, _ := os.ReadFile("../runs")
	os.WriteFile("../runs", []byte(string(runs)+t.Name()+" "), 0o644)
	return !strings.Contains(string(runs), t.Name())
}

func TestMain(m *testing.M) {
	if m.Run(); os.Getenv("CASE") == "exit" {
		os.Exit(3)
	}
}

func TestModes(t *testing.T) {
	isFirst := first(t)
	t.Run("setup", func(t *testing.T) {})
	t.Run("check", func(t *testing.T) {
		switch c := os.Getenv("CASE"); {
		case c == "fail", c == "flaky" && isFirst:
			t.Fatal("wrong result")
		case c == "panic" && isFirst:
			panic("crash")
		case c == "skip":
			t.Skip()
		}
	})
}

func TestReadme(t *testing.T) {
	first(t)
	if os.Getenv("CASE") == "crash" {
		os.Exit(2)
	}
}
`

// sampleProject returns a module that has the real scripts/test, the sample tests, and no lab.
func sampleProject(t *testing.T, buildTag string) string {
	t.Helper()
	dir := t.TempDir()
	files := map[string]string{
		"go.mod":              "module sample\n\ngo 1.26.0\n",
		"e2e/sample_test.go":  buildTag + sampleTests,
		"e2e/lab/box/main.go": "package main\n\nfunc main() {}\n",
		"plugin/doc.go":       "package plugin\n",
		"scripts/install":     "#!/bin/sh\n[ \"$CASE\" != uninstalled ]\n",
		"scripts/plugin":      "#!/bin/sh\n",
	}
	for _, name := range []string{"test", "tools.mod", "tools.sum"} {
		files["scripts/"+name] = read(t, name)
	}
	for name, content := range files {
		path := filepath.Join(dir, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, []byte(content), 0o755)); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

func read(t *testing.T, path string) string {
	t.Helper()
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(content)
}

func TestResults(t *testing.T) {
	const (
		once   = "TestModes TestReadme "
		flaky  = "FLAKY (passed when run again): sample/e2e TestModes/check\nFLAKY (passed when run again): sample/e2e TestModes\n4 passed, 0 failed"
		failed = "FAILED: sample/e2e TestModes/check\nFAILED: sample/e2e TestModes\n2 passed, 2 failed"
	)
	plain, kernel := sampleProject(t, ""), sampleProject(t, "//go:build kernel\n\n")
	for _, c := range []struct{ name, dir, tier, fault, rerun, runs, summary string }{
		{"success", plain, "modes", "", "1", once, "4 passed, 0 failed"},
		{"flaky test is rerun and named", plain, "modes", "flaky", "1", once + "TestModes ", flaky},
		{"broken test is rerun only once", plain, "modes", "fail", "1", once + "TestModes ", failed},
		{"tests after a panic still run", plain, "modes", "panic", "1", "TestModes " + once, flaky},
		{"crashed test is named", plain, "unit", "crash", "", once, "FAILED: sample/e2e TestReadme\n3 passed, 1 failed"},
		{"no rerun by default", plain, "modes", "flaky", "", once, failed},
		{"unit tests are not rerun", plain, "unit", "flaky", "1", once, failed},
		{"kernel tests are not rerun", kernel, "kernel", "flaky", "1", once, failed},
		{"skipped test fails", plain, "modes", "skip", "1", once, "FAILED (skipped): sample/e2e TestModes/check\n3 passed, 1 failed"},
		{"failure outside of tests", plain, "modes", "exit", "1", once, "FAILED: tier modes, outside of its tests\n4 passed, 1 failed"},
		{"unknown test", plain, "TestAbsent", "", "1", "", "FAILED: tier TestAbsent, which ran no test\n0 passed, 1 failed"},
		{"missing programs", plain, "modes", "uninstalled", "1", "", "FAILED: tier modes\n0 passed, 1 failed"},
	} {
		t.Run(c.name, func(t *testing.T) {
			runs := filepath.Join(c.dir, "runs")
			if err := os.WriteFile(runs, nil, 0o644); err != nil {
				t.Fatal(err)
			}
			cmd := exec.CommandContext(t.Context(), "sh", filepath.Join(c.dir, "scripts/test"), c.tier)
			cmd.Env = append(os.Environ(), "CASE="+c.fault, "RERUN="+c.rerun, "PART=")
			out, err := cmd.CombinedOutput()
			if !strings.HasSuffix(string(out), "\n\n"+c.summary+"\n") {
				t.Errorf("the output does not end with %q:\n%s", c.summary, out)
			}
			if (err == nil) != strings.HasSuffix(c.summary, " 0 failed") {
				t.Errorf("the exit status does not match the counts: %v", err)
			}
			if c.summary == flaky && c.fault == "flaky" && !regexp.MustCompile(`\nTestModes/check: \S+ wrong result\n`).Match(out) {
				t.Errorf("the output does not repeat the message of the failure:\n%s", out)
			}
			if isKnown := c.tier != "TestAbsent"; strings.HasPrefix(string(out), "Expected time on two cores: ") != isKnown {
				t.Errorf("the output must begin with the expected time only if that time is known:\n%s", out)
			}
			if got := read(t, runs); got != c.runs {
				t.Errorf("ran %q, want %q", got, c.runs)
			}
		})
	}
}
