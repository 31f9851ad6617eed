package traefik

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/pelletier/go-toml/v2"
	"go.yaml.in/yaml/v4"

	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/labels"
)

// Settings is the part of Traefik's static configuration that decides which containers it uses. The zero value contains
// Traefik's defaults.
type Settings struct {
	constraint          *constraint
	needsEnable         bool // exposedByDefault=false
	allowsEmptyServices bool
}

// ConstraintKeys returns the sorted keys of the labels that the constraints test.
func (s Settings) ConstraintKeys() []string {
	return slices.Compact(slices.Sorted(slices.Values(s.constraint.keys())))
}

// options are settings by their lowercase names, such as "providers.docker.constraints".
type options map[string]string

const provider = "providers.docker."

// ReadSettings finds the settings of the Traefik in a container. readFile returns fs.ErrNotExist for a missing file. After an
// error, the result contains the settings that were found nevertheless. Errors never quote the configuration.
func ReadSettings(p container.Process, readFile func(path string) ([]byte, error)) (Settings, error) {
	flags := parseFlags(p.Args)
	file, err := readConfiguration(configurationPaths(p, flags["configfile"]), readFile)

	// Traefik uses only one source. A source without the Docker provider cannot be the one that a reader uses.
	sources := []options{file, flags, parseEnvironment(p.Env)}
	found := sources[max(0, slices.IndexFunc(sources, options.hasProvider))]

	text := found[provider+"constraints"]
	s := Settings{
		constraint:          parseConstraint(text),
		needsEnable:         !parseBool(found[provider+"exposedbydefault"], true),
		allowsEmptyServices: parseBool(found[provider+"allowemptyservices"], false),
	}

	if text != "" && s.constraint == nil {
		err = cmp.Or(err, errors.New("the constraints are invalid, or depend on a shell variable"))
	}

	return s, err
}

func (o options) hasProvider() bool {
	for key := range o {
		if strings.HasPrefix(key, provider) {
			return true
		}
	}

	return false
}

func parseBool(text string, fallback bool) bool {
	if value, err := strconv.ParseBool(text); err == nil {
		return value
	}

	return fallback
}

// isSet returns the value of a boolean label.
func isSet(c labels.Container, key string, fallback bool) bool {
	for own, value := range c.Labels {
		if strings.EqualFold(own, key) {
			return parseBool(value, fallback)
		}
	}

	return fallback
}

func parseFlags(args []string) options {
	if i := slices.IndexFunc(args, shellOption.MatchString); i >= 0 && i+1 < len(args) {
		args = shellWords(args[i+1])
	}

	out := options{}

	for i, arg := range args {
		if !strings.HasPrefix(arg, "-") {
			continue
		}

		key, value, hasValue := strings.Cut(strings.TrimLeft(arg, "-"), "=")
		if !hasValue {
			value = "true"
			if i+1 < len(args) && !strings.HasPrefix(args[i+1], "-") {
				value = args[i+1]
			}
		}

		out[strings.ToLower(key)] = value
	}

	return out
}

var (
	shellOption = regexp.MustCompile(`^-[a-z]{0,3}c$`)
	shellWord   = regexp.MustCompile(`(?s)(?:'[^']*'|"(?:\\.|[^"\\])*"|\\.|[^\s'"\\;])+`)
	shellQuote  = regexp.MustCompile(`(?s)'[^']*'|"(?:\\.|[^"\\])*"|\\.|\$`)
	shellEscape = regexp.MustCompile("\\\\([\"`$\\\\])")
	shellDollar = regexp.MustCompile(`(^|[^\\])\$[\w{(]`)
)

// shellWords splits the script of "sh -c". It replaces a variable with a character that makes a constraint invalid.
func shellWords(script string) (words []string) {
	unquote := func(part string) string {
		switch {
		case part[0] == '\'':
			return part[1 : len(part)-1]
		case part[0] == '\\':
			return part[1:]
		case part == "$" || shellDollar.MatchString(part):
			return "\x00"
		}

		return shellEscape.ReplaceAllString(part[1:len(part)-1], "$1")
	}

	for _, word := range shellWord.FindAllString(strings.ReplaceAll(script, "\\\n", ""), -1) {
		words = append(words, shellQuote.ReplaceAllStringFunc(word, unquote))
	}

	return words
}

func parseEnvironment(env []string) options {
	out := options{}

	for _, entry := range env {
		key, value, _ := strings.Cut(entry, "=")
		if rest, ok := strings.CutPrefix(strings.ToLower(key), "traefik_"); ok {
			out[strings.ReplaceAll(rest, "_", ".")] = value
		}
	}

	return out
}

// configurationPaths returns the files that Traefik looks for, in its order (pkg/cli/loader_file.go).
func configurationPaths(p container.Process, explicit string) (out []string) {
	variables := map[string]string{"HOME": "/root"}
	for _, entry := range p.Env {
		key, value, _ := strings.Cut(entry, "=")
		variables[key] = value
	}

	add := func(file string) {
		file = os.Expand(file, func(key string) string { return variables[key] })
		if !path.IsAbs(file) {
			file = path.Join("/", p.Dir, file)
		}
		if !slices.Contains(out, file) {
			out = append(out, file)
		}
	}

	if explicit != "" {
		add(explicit)
	}

	for _, dir := range []string{"/etc/traefik", "$XDG_CONFIG_HOME", "$HOME/.config", "."} {
		for _, extension := range []string{"toml", "yaml", "yml"} {
			add(dir + "/traefik." + extension)
		}
	}

	return out
}

// readConfiguration returns the settings in the first file that exists.
func readConfiguration(paths []string, readFile func(string) ([]byte, error)) (options, error) {
	for _, file := range paths {
		content, err := readFile(file)
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return nil, fmt.Errorf("read %s: %w", file, err)
		}

		tree, ok := decode(file, content)
		if !ok {
			return nil, fmt.Errorf("%s has a syntax error", file)
		}

		out := options{}
		for key, value := range subtree(subtree(tree, "providers"), "docker") {
			if value != nil {
				out[provider+strings.ToLower(key)] = fmt.Sprint(value)
			}
		}

		return out, nil
	}

	return nil, nil
}

// decode returns no error, because the decoders quote their input.
func decode(file string, content []byte) (tree map[string]any, ok bool) {
	defer func() { _ = recover() }() // A container's file must not be able to stop the plugin.

	unmarshal := yaml.Unmarshal
	if strings.EqualFold(path.Ext(file), ".toml") {
		unmarshal = toml.Unmarshal
	}

	err := unmarshal(content, &tree)

	return tree, err == nil
}

func subtree(tree map[string]any, key string) map[string]any {
	for own, value := range tree {
		if child, isTree := value.(map[string]any); isTree && strings.EqualFold(own, key) {
			return child
		}
	}

	return nil
}
