//go:build e2e

package e2e

import (
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// copyExample copies an example to /srv on all hosts. edits contains pairs of a text in the example and its replacement.
func (s *site) copyExample(t *testing.T, name string, edits ...string) {
	t.Helper()

	content, err := os.ReadFile("../examples/" + name)
	text := lab.Must(t)(string(content), err)

	for edit := range slices.Chunk(edits, 2) {
		if !strings.Contains(text, edit[0]) {
			t.Fatalf("%s does not contain %q", name, edit[0])
		}
		text = strings.ReplaceAll(text, edit[0], edit[1])
	}

	for _, h := range s.Hosts() {
		lab.Must(t)("", h.WriteFile("/srv/"+name, text, 0o644))
	}
}

// awaitSuccess repeats the commands of a step on a station until they succeed.
func (s *manualStep) awaitSuccess(station *lab.Station, values ...string) {
	s.t.Helper()

	eventually(s.t, 20*time.Second, func() error {
		_, err := station.Exec(s.t.Context(), "sh", "-c", s.script(values...))
		return err
	})
}

// containerHostname returns the name with which nginxTestServer answers in a container.
func containerHostname(t *testing.T, h *lab.Host, container string) string {
	t.Helper()
	return docker(t, h, "inspect", "-f", "{{.Config.Hostname}}", container)
}
