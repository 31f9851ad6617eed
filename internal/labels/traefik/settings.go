package traefik

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/labels"
)

// maxTests limits the work for each container.
const maxTests = 100

// Settings contains the labels that Traefik's constraints and default rule use. isthmus does not parse or evaluate Traefik's
// configuration. It searches all of its possible sources, so it can find too many labels.
type Settings struct{ tests map[test]bool }

// test is the use of a label.
type test struct {
	key    string
	value  string // empty if any value can matter
	inRule bool
}

// The patterns accept the quotes and escapes of Go, YAML, TOML and the shell.
var (
	quoted = strings.NewReplacer("Q", "[\\\\\"'`]+", "WORD", `([\w./:@-]+)`).Replace

	labelUse       = regexp.MustCompile(`\bLabel(Regex)?\s*\(|\.Labels\b`)
	constraintTest = regexp.MustCompile(quoted(`^Label(Regex)?\s*\(\s*QWORDQ\s*,\s*(?:QWORDQ\s*\))?`))
	ruleTest       = regexp.MustCompile(quoted(`^\.Labels(?:\s+QWORDQ|\.(\w+))`))
	substitution   = regexp.MustCompile(`(?i)(constraints|defaultrule)[= ]["']?\$`)
	fileOption     = regexp.MustCompile(`(?i)configfile[=\s]+["']?(([^\s"';]+).{0,100})`)
)

// Read searches the command line, the environment and the configuration files of a container. readFile returns
// fs.ErrNotExist for a missing file. The result is true if they mention the endpoint. Otherwise, a Traefik that connects to the
// endpoint has its settings elsewhere.
func (s *Settings) Read(p container.Process, endpoint string, readFile func(path string) ([]byte, error)) (isFound bool, err error) {
	texts := slices.Concat(p.Args, p.Env)

	for _, file := range configurationPaths(p) {
		content, err := readFile(file)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return false, fmt.Errorf("read %s: %w", file, err)
		}
		if slices.Contains(content, 0) {
			return false, fmt.Errorf("%s is not UTF-8 text", file)
		}

		texts = append(texts, string(content))
	}

	isComment := func(line string) bool { return strings.HasPrefix(strings.TrimSpace(line), "#") }
	text := strings.Join(slices.DeleteFunc(strings.Split(strings.Join(texts, "\n"), "\n"), isComment), "\n")

	return strings.Contains(text, endpoint), s.search(text)
}

func (s *Settings) search(text string) error {
	if s.tests == nil {
		s.tests = map[test]bool{}
	}

	uses := labelUse.FindAllStringIndex(text, maxTests+1)
	if len(uses) > maxTests {
		return fmt.Errorf("they use labels more than %d times", maxTests)
	}
	if substitution.MatchString(text) {
		return errors.New("a shell supplies the constraints or the default rule")
	}

	for _, use := range uses {
		if m := ruleTest.FindStringSubmatch(text[use[0]:]); m != nil {
			s.tests[test{key: m[1] + m[2], inRule: true}] = true
		} else if m := constraintTest.FindStringSubmatch(text[use[0]:]); m == nil {
			return errors.New("they use a label whose key is not written out")
		} else if m[1] != "" {
			s.tests[test{key: m[2]}] = true
		} else {
			s.tests[test{key: m[2], value: m[3]}] = true
		}
	}

	return nil
}

// configurationPaths returns the files that Traefik looks for (pkg/cli/loader_file.go).
func configurationPaths(p container.Process) (out []string) {
	for _, m := range fileOption.FindAllStringSubmatch(strings.Join(p.Args, "\n"), -1) {
		out = append(out, m[1], m[2]) // The name ends with the argument, or with a word of a script.
	}

	for _, dir := range []string{"/etc/traefik", "$XDG_CONFIG_HOME", "$HOME/.config", "."} {
		out = append(out, dir+"/traefik.toml", dir+"/traefik.yaml", dir+"/traefik.yml")
	}

	variables := map[string]string{"HOME": "/root"}
	for _, entry := range p.Env {
		key, value, _ := strings.Cut(entry, "=")
		variables[key] = value
	}

	for i, file := range out {
		if out[i] = os.Expand(file, func(key string) string { return variables[key] }); !path.IsAbs(out[i]) {
			out[i] = path.Join("/", p.Dir, out[i])
		}
	}

	return slices.Compact(slices.Sorted(slices.Values(out)))
}

// Keys returns the sorted keys of the labels that the settings use.
func (s Settings) Keys() (keys []string) {
	for t := range s.tests {
		keys = append(keys, t.key)
	}

	return slices.Compact(slices.Sorted(slices.Values(keys)))
}

// dependOnWithheld reports whether the settings may give another result for a container than with all of its labels.
func (s Settings) dependOnWithheld(m *member) bool {
	hasDefaultRule := slices.ContainsFunc(m.config.names(routers), func(n name) bool { return m.config[n]["rule"].value == "" })

	for t := range s.tests {
		_, isVisible := m.Labels[t.key]
		hasKey, hasValue := m.Withheld.MayContain(t.key, t.value)

		if !isVisible && (hasValue || (hasKey && t.value == "")) && (hasDefaultRule || !t.inRule) {
			return true
		}
	}

	return false
}

// selectors returns the labels that decide whether Traefik uses a container, and what its default rule is.
func (s Settings) selectors(c labels.Container) (out map[string]string, isDisabled bool) {
	keys := append(s.Keys(), cluster.ComposeProject, container.ComposeService)
	out = map[string]string{}

	for _, key := range slices.Sorted(maps.Keys(c.Labels)) {
		if value := c.Labels[key]; strings.EqualFold(key, "traefik.enable") {
			out["traefik.enable"] = value
			isDisabled = strings.EqualFold(value, "false")
		} else if slices.Contains(keys, key) && !definitionKey.MatchString(key) {
			out[key] = value
		}
	}

	return out, isDisabled
}
