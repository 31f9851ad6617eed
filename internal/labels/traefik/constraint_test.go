package traefik

import (
	"io/fs"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/container"
)

func TestLongConstraintIsReported(t *testing.T) {
	text := "Label(`zone`, `" + strings.Repeat("x", maxConstraint) + "`)"
	p := container.Process{Args: []string{"--providers.docker.constraints=" + text}}

	if _, err := ReadSettings(p, func(string) ([]byte, error) { return nil, fs.ErrNotExist }); err == nil {
		t.Error("a constraint that is not evaluated causes no error")
	}
}
