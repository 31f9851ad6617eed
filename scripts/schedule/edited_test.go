package main

import (
	"strings"
	"testing"
)

const (
	header     = "package e2e\n\n"
	updateFile = header + "func TestA() { part() }\n\nfunc TestB() {}\n\nfunc part() {}\n"
)

// commit commits all files with the given time.
func commit(t *testing.T, time string) {
	t.Helper()
	t.Setenv("GIT_COMMITTER_DATE", time)

	const script = "git init -q; git add -A; git -c user.name=a -c user.email=a -c commit.gpgsign=false commit -q --allow-empty -m a"
	if _, err := output(t.Context(), ".", "sh", "-ec", script); err != nil {
		t.Fatal(err)
	}
}

func wantEdited(t *testing.T, base, want string) {
	t.Helper()

	names, err := editedTests(t.Context(), base)
	if got := strings.Join(names, " "); err != nil || got != want {
		t.Errorf("with the base %q, got %q and %v, want %q", base, got, err, want)
	}
}

func TestEditedTests(t *testing.T) {
	for _, c := range []struct{ name, file, text, want string }{
		{"test", "e2e/update_test.go", strings.Replace(updateFile, "TestB() {}", "TestB() { part() }", 1), "TestB"},
		{"part", "e2e/update_test.go", strings.Replace(updateFile, "func part() {}", "func part() { return }", 1), "TestA TestB"},
		{"new test", "e2e/update_test.go", updateFile + "func TestC() {}\n", "TestC"},
		{"deleted test", "e2e/update_test.go", strings.Replace(updateFile, "func TestB() {}", "", 1), ""},
		{"comment and import", "e2e/update_test.go", strings.Replace(updateFile, header, header+"import \"os\"\n// TestA tests.\n", 1), ""},
		{"new file in a subdirectory", "e2e/lab/new_test.go", header + "func TestD() {}\n", "TestD"},
		{"helpers of a file", "e2e/update_lab_test.go", header + "const size = 1\n", "TestA TestB"},
		{"shared helpers", "e2e/site_test.go", header + "const size = 1\n", ""},
		{"unit test", "driver/join_test.go", header + "func TestE() {}\n", ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Chdir(t.TempDir())
			write(t, "e2e/update_test.go", updateFile)
			commit(t, "2020-01-01T00:00:00Z")

			write(t, c.file, c.text)
			commit(t, "2020-01-02T00:00:00Z")
			wantEdited(t, "", c.want)
		})
	}
}

func TestRecentCommits(t *testing.T) {
	t.Chdir(t.TempDir())
	commit(t, "2020-01-01T00:00:00Z")

	if _, err := editedTests(t.Context(), ""); err == nil || !strings.Contains(err.Error(), "--unshallow") {
		t.Errorf("without history, got %v", err)
	}

	write(t, "e2e/old_test.go", header+"func TestOld() {}\n")
	commit(t, "2020-01-02T00:00:00Z")
	write(t, "e2e/recent_test.go", header+"func TestRecent() {}\n")
	commit(t, "2020-01-02T05:00:00Z")
	commit(t, "2020-01-02T10:00:00Z")

	wantEdited(t, "", "TestRecent")
	wantEdited(t, "HEAD~3", "TestOld TestRecent")
	wantEdited(t, "HEAD", "")
	wantEdited(t, strings.Repeat("0", 40), "TestRecent")
}
