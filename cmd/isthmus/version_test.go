package main

import (
	"debug/buildinfo"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

func TestVersionOfModule(t *testing.T) {
	for module, want := range map[string]string{
		"v1.2.0":                             "1.2.0",
		"v1.2.0+dirty":                       "1.2.0+dirty",
		"v0.0.0-20270115080000-0123456789ab": "1.2.0+1800000000.g01234567",
		"v1.2.1-0.20270115080000-0123456789ab+dirty": "1.2.0+1800000000.g01234567.dirty",
		"v1.2.0-rc.1.0.20270115080000-0123456789ab":  "1.2.0+1800000000.g01234567",
		"(devel)": "1.2.0+unknown",
		"":        "1.2.0+unknown",
	} {
		if got := versionOf("1.2.0", "$Format:%H$\n", module); got != want {
			t.Errorf("%q: got %q, want %q", module, got, want)
		}
	}
}

// sampleRepository creates a Git repository with the files that determine the version, and a program that prints it.
// It needs the variable SOURCE, the root of this repository.
const sampleRepository = `
	mkdir -p scripts cmd/isthmus
	cp "$SOURCE/.gitattributes" .
	cp "$SOURCE/scripts/version" scripts
	cp "$SOURCE/cmd/isthmus/version.go" cmd/isthmus
	echo '$Format:%H %ct %(describe:tags=true,match=v*)$' >cmd/isthmus/COMMIT
	echo 1.2.0 >cmd/isthmus/VERSION
	echo 'package main; func main() { println(ownVersion()) }' >cmd/isthmus/main.go
	printf 'module example.org/sample\ngo 1.27.0\n' >go.mod

	git init -q
	git add .
	git commit -qm first
`

// TestVersionOfSource checks that scripts/version and go build agree on the version of each form of the source.
func TestVersionOfSource(t *testing.T) {
	const (
		untagged = `1\.2\.0\+1800000000\.g[0-9a-f]{8}`
		tag      = "git tag v1.2.0; "
		commit   = "git commit -q --allow-empty -m second; "
		change   = "echo >>go.mod; "
		unpack   = "mkdir unpacked; git archive HEAD | tar -C unpacked -xm; cd unpacked; "
	)

	source, err := filepath.Abs("../..")
	if err != nil {
		t.Fatal(err)
	}

	for _, c := range []struct{ name, script, want string }{
		{"no tag", "", untagged},
		{"tag", tag, `1\.2\.0`},
		{"annotated tag", "git tag -am release v1.2.0; ", `1\.2\.0`},
		{"after the tag", tag + commit, untagged},
		{"changed files", change, untagged + `\.dirty`},
		{"changed files at the tag", tag + change, `1\.2\.0\+dirty`},
		{"shallow clone", commit + `git clone -q --depth 1 "file://$PWD" clone; cd clone; `, untagged},
		{"archive", unpack + "rm -r ../.git; ", untagged},
		{"archive of the tag", tag + unpack + "rm -r ../.git; ", `1\.2\.0`},
		{"archive after the tag", tag + commit + unpack + "rm -r ../.git; ", untagged},
		{"archive in another repository", unpack + "git init -q; git add .; git commit -qm other; " + tag, untagged},
		{"copy", tag + "rm -r .git; ", `1\.2\.0\+unknown`},
	} {
		t.Run(c.name, func(t *testing.T) {
			cmd := exec.CommandContext(t.Context(), "sh", "-ec", sampleRepository+c.script+"scripts/version; go run -buildvcs=true ./cmd/isthmus")
			cmd.Dir = t.TempDir()
			cmd.Env = append(os.Environ(), "SOURCE="+source, "VERSION=", "GIT_CONFIG_GLOBAL=/dev/null",
				"GIT_AUTHOR_NAME=x", "GIT_COMMITTER_NAME=x", "EMAIL=x", "GIT_COMMITTER_DATE=1800000000 +0200")

			out, err := cmd.CombinedOutput()
			script, program, _ := strings.Cut(strings.TrimSpace(string(out)), "\n")

			if err != nil || script != program || !regexp.MustCompile("^"+c.want+"$").MatchString(script) {
				t.Errorf("want %s twice, got %v:\n%s", c.want, err, out)
			}
		})
	}
}

// TestChangelogHasVersion guards the commit that prepares a release.
func TestChangelogHasVersion(t *testing.T) {
	changelog, err := os.ReadFile("../../CHANGELOG.md")
	if err != nil {
		t.Fatal(err)
	}

	newest := regexp.MustCompile(`(?m)^## (\d\S*)$`).FindSubmatch(changelog)
	release, _, _ := strings.Cut(strings.TrimSpace(releaseFile), "-") // A prerelease uses the section of its release.

	if newest == nil || string(newest[1]) != release {
		t.Errorf("VERSION contains %s, but the newest release in CHANGELOG.md is %s", release, newest)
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

	want := "isthmus " + versionOf(strings.TrimSpace(releaseFile), commitFile, build.Main.Version) + "\n"

	out, err := exec.CommandContext(t.Context(), program, "--socket", filepath.Join(dir, "none"), "version").CombinedOutput()
	if err != nil || string(out) != want {
		t.Errorf("isthmus version: %v, %q; want %q", err, out, want)
	}
}
