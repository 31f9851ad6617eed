//go:build e2e

package e2e

import (
	"fmt"
	"testing"
	"time"

	"golang.org/x/text/encoding/unicode"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// unreadableDefaults checks that a broken daemon.json blocks new networks, and that its repaired version applies in UTF-16.
func (l *bridgeLab) unreadableDefaults(t *testing.T) {
	const (
		file     = "/etc/docker/daemon.json"
		defaults = `{"default-network-opts": {"bridge": {"com.docker.network.bridge.host_binding_ipv4": "127.0.0.1"}}}` + "\r\n"
	)

	h := l.Host(1)

	sh(t, h, "mv "+file+" /etc/docker/saved.json")
	defer sh(t, h, "mv /etc/docker/saved.json "+file)

	// A running plugin would keep the settings that it has read.
	lab.Must(t)("", h.WriteFile(file, defaults[:40], 0o644))
	sh(t, h, "docker plugin disable -f isthmus && docker plugin enable isthmus")

	awaitProblem(t, h, problem.DaemonUnreadable, file)

	create := fmt.Sprintf("docker network create -d %s --ipam-driver %[1]s --subnet 10.58.0.0/24 refused", driverName)
	runScript(t, h, create, "", false, file, "Repair the file")

	utf16 := lab.Must(t)(unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(defaults))
	lab.Must(t)("", h.WriteFile(file, utf16, 0o644))
	sh(t, h, "dockerd --validate")

	p := l.mustRun(t, "mode=host-gw", bridgeCase{})

	onMachine(h).awaitOpen(t, p.withPorts("127.0.0.1:NN00"), "")
	onMachine(l.lan).awaitOpen(t, p.withPorts("10.99.0.1:NN01"), p.withPorts("10.99.0.1:NN00"))

	eventually(t, 30*time.Second, func() error {
		if found, err := findProblem(t.Context(), h, problem.DaemonUnreadable); err == nil {
			return fmt.Errorf("the status still reports: %w", found)
		}

		return nil
	})
}
