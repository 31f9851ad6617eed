//go:build e2e

package e2e

import (
	"os"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/e2e/lab/tree"
)

// TestEngineUpgrade replaces Docker Engine 26 with 29, one host at a time, while the hosts have networks and containers.
func TestEngineUpgrade(t *testing.T) {
	t.Parallel()

	layers := strings.Split(lab.Must(t)(tree.Engine(t.Context(), "moby", func(step string) { t.Log(step) })), ":")
	newest, base := layers[0], layers[len(layers)-1]

	runc, err := os.ReadFile(base + "/usr/bin/runc")
	if err != nil {
		t.Fatal(err)
	}

	s := newSite(t, lab.Config{Hosts: 2, Systemd: true})

	var pairs [][]*box
	for _, mode := range []string{"vxlan", "host-gw"} {
		s.createNetwork(t, mode, []string{"-o", "mode=" + mode, "-o", "everywhere=on"}, s.Host(1))
		s.awaitEverywhere(t, mode)
		pairs = append(pairs, s.oneOnEach(t, mode, "--restart", "always"))
	}

	for _, h := range s.Hosts() {
		before := docker(t, h, "version", "-f", "{{.Server.APIVersion}}")

		lab.Must(t)("", h.CopyDir(newest+"/usr/sbin", "/root/engine"))
		lab.Must(t)("", h.WriteFile("/root/engine/runc", string(runc), 0o755))
		sh(t, h, "install /root/engine/* /usr/sbin; systemctl restart docker")

		if docker(t, h, "version", "-f", "{{.Server.APIVersion}}") == before {
			t.Fatalf("%s still has API version %s", h.Name, before)
		}

		for _, pair := range pairs {
			awaitPrints(t, s.Host(1), "docker exec "+pair[0].name+" box tcp "+pair[1].name, "status=0")
		}

		s.awaitHealthy(t)
	}
}
