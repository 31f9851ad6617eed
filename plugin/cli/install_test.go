package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// TestInstallation runs install on hosts with various existing files and links.
func TestInstallation(t *testing.T) {
	id := strings.Repeat("0123456789abcdef", 4)
	for _, tt := range []struct {
		name            string
		was             func(t *testing.T, dir, program string) // prepares the host
		path            string                                  // directory on PATH before bin
		command, docker string                                  // expected paths of isthmus and docker isthmus
		refused         string
		found           string // expected error from checkPath
	}{
		{name: "first", command: "bin/isthmus"},
		{name: "again", command: "bin/isthmus", was: func(t *testing.T, dir, program string) {
			if err := (&installation{Program: program}).install(dir+"/bin", []string{dir + "/root", dir + "/all"}); err != nil {
				t.Fatal(err)
			}
		}},
		{name: "after another managed plugin", command: "bin/isthmus", was: func(t *testing.T, dir, _ string) {
			symlink(t, file(t, dir+"/docker/plugins/"+id+"/rootfs/isthmus"), dir+"/bin/isthmus")
			symlink(t, dir+"/docker/plugins/"+strings.Repeat("0", 64)+"/rootfs/isthmus", dir+"/root/docker-isthmus")
		}},
		{name: "from a package", path: "usr", command: "usr/isthmus", docker: "all/docker-isthmus", was: func(t *testing.T, dir, program string) {
			symlink(t, program, dir+"/usr/isthmus")
			symlink(t, program, dir+"/all/docker-isthmus")
		}},
		{name: "something else", refused: "bin/isthmus already exists", was: func(t *testing.T, dir, _ string) { file(t, dir+"/bin/isthmus") }},
		{name: "a link to something else", refused: "bin/isthmus already exists", was: func(t *testing.T, dir, _ string) {
			symlink(t, file(t, dir+"/other/isthmus"), dir+"/bin/isthmus")
		}},
		{name: "another one first", path: "usr", command: "bin/isthmus", found: "remove", was: func(t *testing.T, dir, _ string) { file(t, dir+"/usr/isthmus") }},
		{name: "not on the PATH", path: "-", command: "bin/isthmus", found: "is not on root's PATH"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			dir := t.TempDir()
			program := file(t, dir+"/docker/plugins/"+strings.Repeat("f", 64)+"/rootfs/isthmus")
			t.Setenv("PATH", filepath.Join(dir, tt.path)+":"+dir+"/bin")
			if tt.path == "-" {
				t.Setenv("PATH", dir)
			}
			if tt.was != nil {
				tt.was(t, dir, program)
			}
			i := installation{Program: program}
			err := i.install(dir+"/bin", []string{dir + "/root", dir + "/all"})
			if tt.refused != "" {
				if err == nil || !strings.Contains(err.Error(), tt.refused) {
					t.Errorf("%v, want %q", err, tt.refused)
				}
				return
			}
			if tt.docker == "" {
				tt.docker = "root/docker-isthmus"
			}
			if err != nil || i.Command != filepath.Join(dir, tt.command) || i.Docker != filepath.Join(dir, tt.docker) {
				t.Errorf("%v, %+v", err, i)
			}
			for _, path := range []string{i.Command, i.Docker} {
				if !sameFile(path, program) {
					t.Errorf("%s does not point to the program", path)
				}
			}

			err = i.checkPath()
			hasWrongText := err != nil && !strings.Contains(err.Error(), tt.found)
			if (err == nil) != (tt.found == "") || hasWrongText {
				t.Errorf("found: %v, want %q", err, tt.found)
			}
		})
	}
}

func file(t *testing.T, path string) string {
	t.Helper()
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(path, nil, 0o755); err != nil {
		t.Fatal(err)
	}
	return path
}

func symlink(t *testing.T, to, path string) {
	t.Helper()
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink(to, path); err != nil {
		t.Fatal(err)
	}
}
