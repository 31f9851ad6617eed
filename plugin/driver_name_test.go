package plugin

import (
	"path/filepath"
	"strings"
	"testing"

	docker "github.com/docker/go-plugins-helpers/ipam"
)

// TestErrorsNameDriver checks that the errors of the package and the plain binary use the driver names that Docker
// derives from the sockets.
func TestErrorsNameDriver(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"isthmus", "mesh"} {
		h := newHosts(t, 1, "")[0]
		h.cfg.Socket = filepath.Join(filepath.Dir(h.cfg.Socket), name+".sock")
		h.start()

		var n *instance
		h.await("the plugin is ready", func() bool {
			n, _ = h.gate.Current()
			return n != nil
		})

		_, err := h.try("NetworkDriver.CreateNetwork", map[string]any{
			"NetworkID": "app",
			"IPv4Data":  []any{map[string]any{"AddressSpace": "LocalDefault", "Pool": "10.1.0.0/16"}},
		})
		if want := "add --ipam-driver " + name + " ("; err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}

		_, err = n.requestDHCPPool(t.Context(), &docker.RequestPoolRequest{Options: map[string]string{"dhcp": "off"}})
		if want := "IPAM driver " + name + "-dhcp "; err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}
	}
}
