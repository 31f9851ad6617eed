package tree

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestCheckEngine(t *testing.T) {
	const other = "Package: docker-cli\nVersion: 27.0.0\n\n"

	for _, c := range []struct{ release, status, want string }{
		{"sid", "Package: docker.io\nSection: admin\nVersion: 28.5.2+dfsg3-1\n", "<nil>"},
		{"sid", "Package: docker.io\nVersion: 1:100.0.0-1\n", "<nil>"},
		{"sid", "Package: docker.io\nVersion: 27.5.1-1\n", "found Docker Engine 27"},
		{"sid", "", "not installed"},
		{"trixie", "Package: docker.io\nVersion: 26.1.5\n", "<nil>"},
	} {
		root := t.TempDir()
		file := filepath.Join(root, "var/lib/dpkg/status")
		if err := errors.Join(os.MkdirAll(filepath.Dir(file), 0o755), os.WriteFile(file, []byte(other+c.status), 0o644)); err != nil {
			t.Fatal(err)
		}

		if err := checkEngine(c.release, root); !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("%s with %q: got %v, want %s", c.release, c.status, err, c.want)
		}
	}
}
