//go:build e2e

package e2e

import (
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

const copiedProject = `
services:
  db: {image: IMAGE, command: box serve, stop_signal: KILL, restart: always}
networks:
  default:
    driver: isthmus:latest
    #shared
    ipam: {driver: "isthmus:latest", config: [{subnet: 10.61.0.0/24}]}
`

// TestSameSubnet starts one Compose file under several project names.
func TestSameSubnet(t *testing.T) {
	t.Parallel()

	s := newSite(t, lab.Config{Hosts: 2, Engine: selectedEngine("")})
	one, two := s.Host(1), s.Host(2)

	for _, h := range s.Hosts() {
		file := strings.ReplaceAll(copiedProject, "IMAGE", lab.Image)

		lab.Must(t)("", h.WriteFile("/srv/plain.yml", file, 0o644))
		lab.Must(t)("", h.WriteFile("/srv/guest.yml", strings.Replace(file, "#shared", "driver_opts: {same_as: prod_default}", 1), 0o644))
	}

	const (
		prod    = "docker-compose -f /srv/plain.yml -p prod "
		staging = "docker-compose -f /srv/plain.yml -p staging "
		guest   = "docker-compose -f /srv/guest.yml -p staging "
	)

	isRefused := func(t *testing.T) {
		t.Helper()
		runScript(t, two, staging+"up -d", "", false, "staging_default", "prod_default on host1", "another subnet", "same_as=prod_default")
	}

	runParts(t, []part{
		{"one-host", func(t *testing.T) {
			sh(t, one, prod+"up -d")
			runScript(t, one, staging+"up -d", "", false, "prod_default", "another subnet", "same_as=prod_default")
		}},
		{"two-hosts", func(t *testing.T) {
			isRefused(t)
			awaitProblem(t, two, problem.NetworkTaken, "staging_default")

			sh(t, one, prod+"down; "+prod+"up -d")
			awaitPrints(t, one, "isthmus status", "status=0")
			isRefused(t)
		}},
		{"first-host-silent", func(t *testing.T) {
			docker(t, one, "plugin", "disable", "-f", driverName)
			sh(t, two, "docker plugin disable -f "+driverName+"; docker plugin enable "+driverName)
			isRefused(t)
			docker(t, one, "plugin", "enable", driverName)
		}},
		{"on-purpose", func(t *testing.T) {
			sh(t, two, staging+"down; "+guest+"up -d")
			sh(t, one, prod+"down; "+prod+"up -d; "+guest+"up -d")
			address := sh(t, one, "docker inspect -f '{{.NetworkSettings.Networks.prod_default.IPAddress}}' $("+prod+"ps -q db)")
			awaitPrints(t, two, "docker exec $("+guest+"ps -q db) box tcp "+address, "status=0")
			s.awaitHealthy(t)
		}},
		{"renamed", func(t *testing.T) {
			sh(t, one, guest+"down; "+prod+"down")
			sh(t, two, guest+"down; "+staging+"up -d; "+staging+"down")
		}},
		{"simultaneous", func(t *testing.T) {
			each(t, s.Hosts(), func(h *lab.Host) error {
				return runOn(h, createOverlay+"--subnet 10.63.0.0/24 "+h.Name+"; docker run -d --name racer --network "+h.Name+" "+lab.Image+" box serve || true")
			})

			if running := sh(t, one, "docker ps -qf name=racer") + " " + sh(t, two, "docker ps -qf name=racer"); len(strings.Fields(running)) != 1 {
				t.Errorf("running containers: %q, want one", running)
			}
		}},
		{"copied-mac", func(t *testing.T) {
			s.createNetwork(t, "lan", strings.Fields("--subnet 10.62.0.0/24 -o mode=macvlan -o parent=eth0"), one)

			old := run(t, one, "old", "lan", "--ip", "10.62.0.10")
			mac := strings.TrimSpace(docker(t, one, "inspect", "-f", "{{.NetworkSettings.Networks.lan.MacAddress}}", old.name))
			removeBoxes(t, old)

			successor := run(t, one, "successor", "lan", "--ip", "10.62.0.11", "--mac-address", mac)
			next := run(t, one, "next", "lan", "--ip", "10.62.0.10")
			next.must(t, "box", "tcp", successor.ip4)

			sh(t, one, "docker kill successor next; docker start next; docker start successor")
		}},
	})
}
