package main

import (
	"debug/buildinfo"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/debug"
	"testing"
)

func TestVersionOf(t *testing.T) {
	build := func(module string, settings ...string) *debug.BuildInfo {
		b := &debug.BuildInfo{Main: debug.Module{Version: module}}
		for i := 0; i < len(settings); i += 2 {
			b.Settings = append(b.Settings, debug.BuildSetting{Key: settings[i], Value: settings[i+1]})
		}
		return b
	}
	const revision = "0123456789abcdef0123456789abcdef01234567"
	for _, c := range []struct {
		name, linked string
		build        *debug.BuildInfo
		want         string
	}{
		{"scripts/build", "v1.2.0-3-g0123456", build("v1.2.0"), "v1.2.0-3-g0123456"},
		{"go install of a version", "", build("v1.2.0", "vcs.revision", revision), "v1.2.0"},
		{"a commit", "", build("(devel)", "vcs.revision", revision, "vcs.modified", "false"), "0123456789ab"},
		{"a changed checkout", "", build("(devel)", "vcs.modified", "true", "vcs.revision", revision), "0123456789ab-dirty"},
		{"a bare copy of the source", "", build("(devel)"), "dev"},
		{"a test binary", "", build(""), "dev"},
		{"no module", "", nil, "dev"},
	} {
		if got := versionOf(c.linked, c.build); got != c.want {
			t.Errorf("%s: %q, want %q", c.name, got, c.want)
		}
	}
}

// TestInstall checks that go install builds a program called isthmus that reports its version.
func TestInstall(t *testing.T) {
	dir := t.TempDir()
	install := exec.CommandContext(t.Context(), "go", "install", ".")
	install.Env = append(os.Environ(), "GOBIN="+dir, "CGO_ENABLED=0") // as in scripts/build, to reuse its build cache
	if out, err := install.CombinedOutput(); err != nil {
		t.Fatalf("go install: %v\n%s", err, out)
	}
	program := filepath.Join(dir, "isthmus")
	build, err := buildinfo.ReadFile(program)
	if err != nil {
		t.Fatal(err)
	}
	out, err := exec.CommandContext(t.Context(), program, "--socket", filepath.Join(dir, "none"), "version").CombinedOutput()
	if want := "isthmus " + versionOf("", build) + "\n"; err != nil || string(out) != want {
		t.Errorf("isthmus version: %v, %q; want %q", err, out, want)
	}
}
