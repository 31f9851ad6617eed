package scripts

import (
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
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
	file, _ := os.OpenFile("../runs", os.O_APPEND|os.O_WRONLY, 0)
	file.WriteString(t.Name() + " ")
	return !strings.Contains(string(runs), t.Name())
}

func TestMain(m *testing.M) {
	if m.Run(); os.Getenv("CASE") == "exit" && os.Args[1] != "-test.list" {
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

// sampleProject returns a module that has the real scripts/test and scheduler, the sample tests, and no lab.
func sampleProject(t *testing.T, buildTag string) string {
	t.Helper()
	dir := t.TempDir()
	files := map[string]string{
		"go.mod":                   "module sample\n\ngo 1.27.0\n",
		"e2e/sample_test.go":       buildTag + sampleTests,
		"e2e/tests.txt":            "TestModes core 2 alone\nTestReadme core 1\n",
		"e2e/lab/lab_test.go":      "package lab\n",
		"e2e/lab/box/main.go":      "package main\n\nfunc main() {}\n",
		"e2e/lab/cmd/lab/main.go":  "package main\n\nfunc main() {}\n",
		"plugin/doc.go":            "package plugin\n",
		"plugin/page/page_test.go": "//go:build browser\n\npackage page\n\nimport \"testing\"\n\nfunc TestPage(t *testing.T) {}\n",
		"scripts/install":          "#!/bin/sh\n[ \"$CASE\" != uninstalled ]\n",
		"scripts/plugin":           "#!/bin/sh\n",
	}

	sources, _ := filepath.Glob("schedule/*.go")
	for _, name := range append(sources, "test", "results.sh", "goenv", "tools.mod", "tools.sum") {
		if !strings.HasSuffix(name, "_test.go") {
			files["scripts/"+name] = read(t, name)
		}
	}

	for name, content := range files {
		write(t, filepath.Join(dir, name), content)
	}
	return dir
}

func write(t *testing.T, path, content string) {
	t.Helper()
	if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, []byte(content), 0o755)); err != nil {
		t.Fatal(err)
	}
}

// runScript runs the scripts/test of a project, and returns its output.
func runScript(t *testing.T, dir, arguments string, env ...string) (string, error) {
	cmd := exec.CommandContext(t.Context(), "sh", append([]string{filepath.Join(dir, "scripts/test")}, strings.Fields(arguments)...)...)
	cmd.Env = slices.Concat(os.Environ(), []string{"RERUN=", "ISTHMUS_BASE="}, env)

	out, err := cmd.CombinedOutput()
	return string(out), err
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
	write(t, kernel+"/e2e/tests.txt", "TestLab host 1\n")
	write(t, kernel+"/e2e/doc_test.go", "//go:build e2e\n\npackage e2e\n\nimport \"testing\"\n\nfunc TestLab(t *testing.T) {}\n")
	failedBesideOthers := strings.Replace(failed, "2 passed", "4 passed", 1)

	for _, c := range []struct{ name, dir, tier, fault, rerun, runs, summary string }{
		{"success", plain, "e2e", "", "1", once, "4 passed, 0 failed"},
		{"flaky test is rerun and named", plain, "e2e", "flaky", "1", once + "TestModes ", flaky},
		{"broken test is rerun only once", plain, "e2e", "fail", "1", once + "TestModes ", failed},
		{"tests after a panic still run", plain, "e2e", "panic", "1", once + "TestModes ", flaky},
		{"crashed test is named", plain, "unit", "crash", "", once, "FAILED: sample/e2e TestReadme\n3 passed, 1 failed"},
		{"crashed end-to-end test is named", plain, "e2e", "crash", "", once, "FAILED: sample/e2e TestReadme\n3 passed, 1 failed"},
		{"no rerun by default", plain, "e2e", "flaky", "", once, failed},
		{"unit tests are not rerun", plain, "unit", "flaky", "1", once, failed},
		{"kernel tests are not rerun", kernel, "host", "flaky", "1", once, failedBesideOthers},
		{"skipped test fails", plain, "e2e", "skip", "1", once, "FAILED (skipped): sample/e2e TestModes/check\n3 passed, 1 failed"},
		{"failure outside of tests", plain, "e2e", "exit", "1", once, "FAILED: tier e2e, outside of its tests\n4 passed, 1 failed"},
		{"unknown test", plain, "TestModes TestAbsent", "", "1", "", "FAILED: tier e2e\n0 passed, 1 failed"},
		{"empty part", plain, "e2e PART=3/3", "", "1", "", "FAILED: tier e2e, which ran no test\n0 passed, 1 failed"},
		{"unknown test of a machine", plain, "vm TestAbsent", "", "1", "", "FAILED: tier vm, which ran no test\n0 passed, 1 failed"},
		{"missing programs", plain, "e2e", "uninstalled", "1", "", "FAILED: tier e2e\n0 passed, 1 failed"},
	} {
		t.Run(c.name, func(t *testing.T) {
			runs := filepath.Join(c.dir, "runs")
			write(t, runs, "")

			out, err := runScript(t, c.dir, c.tier, "CASE="+c.fault, "RERUN="+c.rerun)
			if !strings.HasSuffix(out, "\n\n"+c.summary+"\n") {
				t.Errorf("the output does not end with %q:\n%s", c.summary, out)
			}
			if (err == nil) != strings.HasSuffix(c.summary, " 0 failed") {
				t.Errorf("the exit status does not match the counts: %v", err)
			}
			if c.summary == flaky && c.fault == "flaky" && !regexp.MustCompile(`\nTestModes/check: \S+ wrong result\n`).MatchString(out) {
				t.Errorf("the output does not repeat the message of the failure:\n%s", out)
			}
			if isKnown := c.tier == "unit" || c.tier == "host"; strings.HasPrefix(out, "Expected time on two cores: ") != isKnown {
				t.Errorf("the output must begin with the expected time only if that time is known:\n%s", out)
			}
			if got := read(t, runs); got != c.runs {
				t.Errorf("ran %q, want %q", got, c.runs)
			}
		})
	}
}

// TestRotationAdvances checks that successive runs select successive quarters, and that a failed quarter is repeated.
func TestRotationAdvances(t *testing.T) {
	dir, cache := sampleProject(t, ""), t.TempDir()
	write(t, dir+"/e2e/tests.txt", "TestModes 4 1\nTestReadme core 1\n")
	write(t, cache+"/rotation", "3\n")

	history := exec.CommandContext(t.Context(), "sh", "-ec", "git init -q; git add e2e; git -c user.name=a -c user.email=a -c commit.gpgsign=false commit -qm a")
	history.Dir = dir
	if out, err := history.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}

	for _, c := range []struct{ fault, quarter, runs string }{
		{"", "3", "TestReadme"},
		{"fail", "4", "TestModes TestReadme"},
		{"", "4", "TestModes TestReadme"},
		{"", "1", "TestReadme"},
	} {
		write(t, dir+"/runs", "")

		out, err := runScript(t, dir, "e2e ROTATION=next ISTHMUS_BASE=HEAD", "CASE="+c.fault, "ISTHMUS_LAB_CACHE="+cache)
		if (err == nil) != (c.fault == "") || !strings.Contains(out, "ROTATION="+c.quarter+" repeats") {
			t.Fatalf("want quarter %s with the fault %q, got %v:\n%s", c.quarter, c.fault, err, out)
		}

		if got := slices.Sorted(strings.FieldsSeq(read(t, dir+"/runs"))); strings.Join(got, " ") != c.runs {
			t.Errorf("quarter %s ran %v, want %s", c.quarter, got, c.runs)
		}
	}

	write(t, dir+"/e2e/sample_test.go", strings.Replace(sampleTests, "wrong result", "bad result", 1))
	if out, _ := runScript(t, dir, "--dry-run e2e ROTATION=1 ISTHMUS_BASE=HEAD"); !strings.Contains(out, "TestModes") {
		t.Errorf("an edited test does not run outside of its quarter:\n%s", out)
	}
}

// TestTimeLimit checks that MINUTES omits only tests of the rotation, names them, and hides no failure.
func TestTimeLimit(t *testing.T) {
	dir := sampleProject(t, "")

	for _, c := range []struct{ table, fault, runs, summary string }{
		{"TestModes 1 9000\nTestReadme core 9000\n", "", "TestReadme ", "NOT RUN (no time left): TestModes\n1 passed, 0 failed\n"},
		{"TestModes 1 1\nTestReadme 2 9000\n", "fail", "TestModes TestModes ", "1 passed, 2 failed\n"},
	} {
		write(t, dir+"/e2e/tests.txt", c.table)
		write(t, dir+"/runs", "")

		out, _ := runScript(t, dir, "e2e MINUTES=60 RERUN=1", "CASE="+c.fault)
		if got := read(t, dir+"/runs"); got != c.runs || !strings.HasSuffix(out, c.summary) {
			t.Errorf("ran %q, want %q and the summary %q:\n%s", got, c.runs, c.summary, out)
		}
	}
}

// TestParametersAreChecked checks that no parameter is ignored.
func TestParametersAreChecked(t *testing.T) {
	for arguments, want := range map[string]string{
		"core":                        "Usage: ",
		"unit ENGINE=moby":            "ENGINE is set, but is not a parameter of: unit",
		"KERNEL=sid":                  "KERNEL is set, but is not a parameter of: unit host",
		"e2e ENGINE=29":               "ENGINE cannot be 29",
		"e2e ROTATION=0":              "ROTATION cannot be 0",
		"e2e PART=3/2":                "PART is 3/2",
		"e2e ROTATION=1 FAST=off":     "ROTATION cannot be combined",
		"long DURATION=10":            "DURATION cannot be 10",
		"TestGateways ENGINE=moby":    "ENGINE has no effect on TestGateways",
		"TestGateways TestGatewayses": "lists no test named TestGatewayses",
	} {
		if out, err := runScript(t, "..", "--dry-run "+arguments); err == nil || !strings.Contains(out, want) {
			t.Errorf("scripts/test %s: got %v, want a failure with %q:\n%s", arguments, err, want, out)
		}
	}
}
