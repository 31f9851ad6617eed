// Command licenses collects the licenses of all modules that are linked into cmd/isthmus on any release architecture,
// and writes them to the file that isthmus licenses prints. Run it with make licenses.
package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

func main() {
	text, err := collect("./cmd/isthmus")
	if err == nil {
		err = os.WriteFile(os.Args[1], []byte(text), 0o644)
	}
	if err != nil {
		fmt.Fprintf(os.Stderr, "licenses: %v\n", err)
		os.Exit(1)
	}
}

const intro = `isthmus includes the following modules. Each license follows the names of the modules that it applies to.
If a name ends in @VERSION, the source is available at https://pkg.go.dev/NAME@VERSION, or with go mod download NAME@VERSION.
`

var (
	legal = regexp.MustCompile(`(?i)^(licen[cs]e|copying|copyright|notice|patents)([.-].*)?$`)
	// The MPL requires telling users where to get the source, so these modules are listed with their version.
	sourceOnDemand = regexp.MustCompile(`(?i)Mozilla Public License`)
)

// collect returns the license texts for a program. Modules that have the same text share one entry.
func collect(program string) (string, error) {
	packages := map[string]module{} // by directory
	for _, arch := range []string{"amd64", "arm64", "arm"} {
		if err := list(program, arch, packages); err != nil {
			return "", err
		}
	}
	parts := map[string]map[string]bool{} // module names, by license text
	licensed := map[string]bool{}
	for dir, m := range packages {
		for ; strings.HasPrefix(dir, m.Dir); dir = filepath.Dir(dir) { // a package can have its own license
			texts, err := read(dir)
			if err != nil {
				return "", err
			}
			for _, text := range texts {
				if parts[text] == nil {
					parts[text] = map[string]bool{}
				}
				parts[text][m.name(text)] = true
				licensed[m.Path] = true
			}
		}
	}
	for _, m := range packages {
		if !licensed[m.Path] {
			return "", fmt.Errorf("find the license of %s: no license file in %s", m.Path, m.Dir)
		}
	}
	names := func(text string) []string { return slices.Sorted(maps.Keys(parts[text])) }
	var out strings.Builder
	out.WriteString(intro)
	for _, text := range slices.SortedFunc(maps.Keys(parts), func(a, b string) int {
		return cmp.Or(slices.Compare(names(a), names(b)), cmp.Compare(a, b))
	}) {
		fmt.Fprintf(&out, "\n%s\n%s\n\n%s\n", strings.Repeat("=", 80), strings.Join(names(text), "\n"), text)
	}
	return out.String(), nil
}

type module struct{ Path, Version, Dir string }

// name returns the name under which the module is listed above the given license text.
func (m module) name(text string) string {
	switch {
	case m.Path == "golang.org/x/sys":
		return m.Path + ", and Go's runtime and standard library" // Go has the same license, and Debian's Go package omits the file
	case sourceOnDemand.MatchString(text):
		return m.Path + "@" + m.Version
	}
	return m.Path
}

// list adds the program's dependencies on arch to packages, except for the standard library.
func list(program, arch string, packages map[string]module) error {
	cmd := exec.Command("go", "list", "-deps", "-json=Dir,Module", program)
	cmd.Env = append(os.Environ(), "GOOS=linux", "GOARCH="+arch, "CGO_ENABLED=0")
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return fmt.Errorf("list the packages of %s for %s: %w: %s", program, arch, err, stderr.String())
	}
	for d := json.NewDecoder(bytes.NewReader(out)); ; {
		var p struct {
			Dir    string
			Module *module
		}
		if err := d.Decode(&p); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return fmt.Errorf("parse the output of go list: %w", err)
		}
		if p.Module != nil {
			packages[p.Dir] = *p.Module
		}
	}
}

// read returns the licenses and notices in a directory.
func read(dir string) ([]string, error) {
	files, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	var texts []string
	for _, f := range files {
		if f.IsDir() || !legal.MatchString(f.Name()) || filepath.Ext(f.Name()) == ".go" {
			continue
		}
		b, err := os.ReadFile(filepath.Join(dir, f.Name()))
		if err != nil {
			return nil, err
		}
		texts = append(texts, tidy(string(b)))
	}
	return texts, nil
}

// tidy removes trailing white space, so that texts that differ only in white space compare equal.
func tidy(text string) string {
	lines := strings.Split(text, "\n")
	for i := range lines {
		lines[i] = strings.TrimRight(lines[i], " \t\r\f")
	}
	return strings.Trim(strings.Join(lines, "\n"), "\n")
}
