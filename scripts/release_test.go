package scripts

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"testing/fstest"
)

// stub returns a shell script that replaces a program.
func stub(text string) *fstest.MapFile {
	return &fstest.MapFile{Data: []byte("#!/bin/sh\n" + text), Mode: 0o755}
}

// TestReleaseArchitectures runs scripts/release with stubs in place of the programs that it calls.
func TestReleaseArchitectures(t *testing.T) {
	script, err := os.ReadFile("release")
	if err != nil {
		t.Fatal(err)
	}

	clone := fstest.MapFS{
		"scripts/release":         {Data: script, Mode: 0o755},
		"scripts/build":           stub(`echo "$GOARCH" >>built`),
		"LICENSE":                 {},
		"plugin/cli/licenses.txt": {},
	}
	for _, name := range []string{"version", "archive", "installer", "package", "pluginarchive", "go", "git"} {
		clone["scripts/"+name] = stub("")
	}

	for architectures, want := range map[string]string{"": "amd64 arm64 arm", "arm64": "arm64", "amd64 sparc": ""} {
		dir := t.TempDir()
		if err := os.CopyFS(dir, clone); err != nil {
			t.Fatal(err)
		}

		cmd := exec.Command("sh", append([]string{dir + "/scripts/release"}, strings.Fields(architectures)...)...)
		cmd.Env = append(os.Environ(), "PATH="+dir+"/scripts:"+os.Getenv("PATH"))
		out, err := cmd.CombinedOutput()

		built, _ := os.ReadFile(filepath.Join(dir, "built"))
		if got := strings.Join(strings.Fields(string(built)), " "); got != want || (err != nil) != (want == "") {
			t.Errorf("%q builds %q, want %q: %v\n%s", architectures, got, want, err, out)
		}
	}
}
