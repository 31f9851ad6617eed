package traefik

import (
	"fmt"
	"io/fs"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/container"
)

func files(contents map[string]string) func(string) ([]byte, error) {
	return func(path string) ([]byte, error) {
		if text, exists := contents[path]; exists {
			return []byte(text), nil
		}

		return nil, fs.ErrNotExist
	}
}

func TestReadSettings(t *testing.T) {
	const (
		endpoint = "127.0.0.12:7954"
		flag     = "--providers.docker.constraints"
		inYAML   = "# constraints: Label(`comment`,`x`)\nproviders:\n  docker:\n    endpoint: tcp://" + endpoint + "\n    constraints: >-\n      Label(`a`,\n      `x`) &&\n      !LabelRegex(`b`,`x`)\n"
		inTOML   = "[providers.docker]\nendpoint = 'tcp://" + endpoint + "'\nconstraints = \"Label(\\\"toml\\\", `x`)\"\n"
	)

	for _, c := range []struct {
		args, env  []string
		file, text string
		want       string // whether the endpoint is found, the tests, and the error
	}{
		{want: "false [] <nil>"},
		{env: []string{"DOCKER_HOST=tcp://" + endpoint}, want: "true [] <nil>"},
		{file: "/etc/traefik/traefik.yml", text: "  # endpoint: " + endpoint, want: "false [] <nil>"},
		{args: []string{flag, "Label(`a`,`x`)"}, env: []string{"TRAEFIK_PROVIDERS_DOCKER_CONSTRAINTS=Label(`env`,`y`)"}, want: "false [a=x env=y] <nil>"},
		{file: "/etc/traefik/traefik.yml", text: inYAML, want: "true [a=x b=] <nil>"},
		{file: "/etc/traefik/traefik.yml", text: "\ufeff" + strings.ReplaceAll(inYAML[strings.Index(inYAML, "\n"):], "\n", " \r\n"), want: "true [a=x b=] <nil>"},
		{file: "/etc/traefik/traefik.toml", text: "\ufeff" + inTOML, want: "true [toml=x] <nil>"},
		{file: "/etc/traefik/traefik.toml", text: "\xff\xfes\x00e\x00", want: "false [] /etc/traefik/traefik.toml is not UTF-8"},
		{args: []string{"--configFile=my file.toml"}, file: "/work/my file.toml", text: inTOML, want: "true [toml=x] <nil>"},
		{args: []string{"--configfile", "/a.toml"}, file: "/a.toml", text: inTOML, want: "true [toml=x] <nil>"},
		{args: []string{"-c", "exec traefik --configFile='$DIR/a.toml' --x"}, env: []string{"DIR=/d"}, file: "/d/a.toml", text: inTOML, want: "true [toml=x] <nil>"},
		{env: []string{"HOME=/home/me"}, file: "/home/me/.config/traefik.toml", text: inTOML, want: "true [toml=x] <nil>"},
		{args: []string{"-c", "traefik " + flag + "=\"Label(\\`a\\`, \\\"x\\\")\""}, want: "false [a=x] <nil>"},
		{args: []string{"-c", "traefik " + flag + "=\"Label(\\`a\\`, \\`$ZONE\\`)\""}, want: "false [a=] <nil>"},
		{args: []string{flag + "=Label(`a`,`two words`)"}, want: "false [a=] <nil>"},
		{args: []string{"Host(`{{ index .Labels \"app.host\" }}{{ .Labels.domain }}`)"}, want: "false [app.host= domain=] <nil>"},
		{args: []string{"-c", "traefik " + flag + "=\"Label(\\`$secret\\`, \\`x\\`)\""}, want: "false [] they use a label whose key"},
		{args: []string{"{{ range .Labels }}secret"}, want: "false [] they use a label whose key"},
		{args: []string{"-c", "traefik " + flag + "=\"$(cat /secret)\""}, want: "false [] a shell supplies"},
		{args: []string{"-c", "traefik " + flag + "=$C '{{ .Labels.domain }}'"}, want: "false [] a shell supplies"},
		{args: append(slices.Repeat([]string{"--configFile=/b"}, 10), "--configFile=/a.toml"), file: "/a.toml", text: inTOML, want: "true [toml=x] <nil>"},
		{args: []string{"--configFile=/a " + strings.Repeat("x", 101)}, file: "/a " + strings.Repeat("x", 101), text: inTOML, want: "false [] <nil>"},
		{file: "/work/traefik.yml", text: strings.Repeat("Label(`a`,`x`)", maxTests), want: "false [a=x] <nil>"},
		{file: "/work/traefik.yml", text: strings.Repeat("Label(`a`,`x`)", maxTests+1), want: "false [] they use labels more than 100 times"},
	} {
		var s Settings
		isFound, err := s.Read(container.Process{Args: c.args, Env: c.env, Dir: "/work"}, endpoint, files(map[string]string{c.file: c.text}))

		var tests []string
		for t := range s.tests {
			tests = append(tests, t.key+"="+t.value)
		}

		if got := fmt.Sprint(isFound, slices.Sorted(slices.Values(tests)), err); !strings.HasPrefix(got, c.want) || strings.Contains(got, "secret") {
			t.Errorf("%+v: got %s", c, got)
		}
	}
}

// TestSettingsMemory reads the largest files that the engine's client returns, with contents that are expensive for a parser.
func TestSettingsMemory(t *testing.T) {
	for _, line := range []string{"key: 1\n", "a: &a [*a, *a]\n", "[", "Label(", "#\n"} {
		read := files(map[string]string{"/traefik.yml": strings.Repeat(line, 256<<10/len(line))})

		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		_, _ = new(Settings).Read(container.Process{}, "endpoint", read)
		runtime.ReadMemStats(&after)

		if used := after.TotalAlloc - before.TotalAlloc; used > 8<<20 {
			t.Errorf("%q needs %d bytes", line, used)
		}
	}
}

func FuzzReadSettings(f *testing.F) {
	f.Add("traefik --configFile=$X '--providers.docker.constraints=!Label(`a`,`b`)'", "{{ index .Labels \"a\" }}")

	f.Fuzz(func(_ *testing.T, script, text string) {
		var s Settings
		_, _ = s.Read(container.Process{Args: []string{"-c", script}}, "endpoint", files(map[string]string{"/traefik.yml": text}))

		Adapt(viewOf("web/1 a=b"), s)
	})
}
