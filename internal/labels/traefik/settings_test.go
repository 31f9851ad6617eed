package traefik

import (
	"fmt"
	"io/fs"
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
		flag     = "--providers.docker.constraints"
		variable = "TRAEFIK_PROVIDERS_DOCKER_CONSTRAINTS=Label(`env`,`x`)"
		inYAML   = "# constraints: Label(`comment`,`x`)\nproviders:\n  Docker:\n    exposedByDefault: false\n    constraints: >-\n      Label(`a`,`x`) &&\n      !LabelRegex(`b`,`x`)\n"
		inTOML   = "[providers.docker]\nconstraints = \"Label(\\\"toml\\\", `x`)\"\n"
	)

	for _, c := range []struct {
		args, env  []string
		file, text string
		want       string // the keys of the constraints, whether containers must be enabled, and the error
	}{
		{want: "[] false <nil>"},
		{args: []string{flag + "=Label(`a`,`x`)", "--Providers.Docker.ExposedByDefault=false"}, env: []string{variable}, want: "[a] true <nil>"},
		{args: []string{"traefik", "--providers.docker.exposedbydefault", flag, "Label(`a`,`x`)"}, want: "[a] false <nil>"},
		{env: []string{variable}, want: "[env] false <nil>"},
		{args: []string{flag + "=Label(`flag`,`x`)"}, file: "/etc/traefik/traefik.yml", text: inYAML, want: "[a b] true <nil>"},
		{args: []string{"--configFile=my.toml"}, file: "/work/my.toml", text: inTOML, want: "[toml] false <nil>"},
		{env: []string{"HOME=/home/me"}, file: "/home/me/.config/traefik.toml", text: inTOML, want: "[toml] false <nil>"},
		{args: []string{"-ec", "init; exec traefik \\\n '" + flag + "=!Label(`a`, `x$`)'"}, want: "[a] false <nil>"},
		{args: []string{"-c", "traefik " + flag + "=\"Label(\\`a\\`, \\\"x\\\")\""}, want: "[a] false <nil>"},
		{args: []string{"-c", "traefik " + flag + "=\"Label(\\`a\\`, \\`$ZONE\\`)\""}, want: "[] false the constraints are invalid"},
		{args: []string{flag + "=Label(`secret`) + 1"}, want: "[] false the constraints are invalid"},
		{env: []string{variable}, file: "/traefik.toml", text: "secret = secret", want: "[env] false /traefik.toml has a syntax error"},
		{file: "/traefik.yaml", text: "secret", want: "[] false /traefik.yaml has a syntax error"},
	} {
		s, err := ReadSettings(container.Process{Args: c.args, Env: c.env, Dir: "/work"}, files(map[string]string{c.file: c.text}))

		if got := fmt.Sprint(s.ConstraintKeys(), s.needsEnable, err); !strings.HasPrefix(got, c.want) || strings.Contains(got, "secret") {
			t.Errorf("%+v: got %s", c, got)
		}
	}
}

func FuzzReadSettings(f *testing.F) {
	f.Add("traefik '--providers.docker.constraints=!Label(`a`,`b`)' \"$X\" \\", "[providers.docker]\nconstraints = 1")

	f.Fuzz(func(_ *testing.T, script, text string) {
		for _, file := range []string{"/traefik.toml", "/traefik.yml"} {
			s, _ := ReadSettings(container.Process{Args: []string{"-c", script}}, files(map[string]string{file: text}))
			Adapt(viewOf("web/1 a=b"), s)
		}
	})
}
