//go:build e2e

package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// everywhereArgs are the options of a network that is created on all hosts.
var everywhereArgs = []string{"-o", "everywhere=on", "--label", "team=a b", "--subnet", "10.70.0.0/16", "--ip-range", "10.70.128.0/17"}

// TestEverywhere checks that creating or removing a network on one host takes effect on all hosts.
func TestEverywhere(t *testing.T) {
	s := newSite(t, lab.Config{Hosts: 3})
	before := snapshots(t, s)
	runParts(t, []part{
		{"create", func(t *testing.T) {
			s.createNetwork(t, "app", everywhereArgs, s.Host(1))
			s.awaitEverywhere(t, "app")
		}},
		{"in-use", func(t *testing.T) {
			boxes := s.oneOnEach(t, "app")
			for _, b := range boxes {
				for _, other := range boxes {
					b.must(t, "box", "tcp", other.ip4)
				}
			}
			removeBoxes(t, boxes[0])
			s.removeNetwork(t, "app", s.Host(1))
			eventually(t, 20*time.Second, func() error {
				out, err := isthmus(t.Context(), s.Host(1), "status")
				if err == nil && !strings.Contains(out, "it is in use by app-host2 on host2, app-host3 on host3") {
					err = fmt.Errorf("host1 does not say who uses the network: %s", out)
				}
				return err
			})
			s.awaitEverywhere(t, "app")
			removeBoxes(t, boxes[1:]...)
		}},
		{"stopped", func(t *testing.T) {
			b := run(t, s.Host(2), "db", "app")
			docker(t, s.Host(2), "stop", "-t", "1", "db")
			id := func(h *lab.Host) string {
				id, _ := h.Docker(t.Context(), "network", "inspect", "-f", "{{.Id}}", "app")
				return strings.TrimSpace(id)
			}
			here, there := id(s.Host(1)), id(s.Host(2))
			docker(t, s.Host(1), "network", "rm", "app")
			eventually(t, time.Minute, func() error {
				if now := id(s.Host(1)); now == "" || now == here {
					return fmt.Errorf("host1 has the network %q", now)
				}
				return nil
			})
			if now := id(s.Host(2)); now != there {
				t.Errorf("host2 has another network: %q, not %q", now, there)
			}
			awaitProblem(t, s.Host(1), problem.NetworkKept, "stopped containers on host2")
			docker(t, s.Host(2), "start", "db")
			removeBoxes(t, b)
		}},
		{"prune", func(t *testing.T) {
			const id = "docker network inspect -f {{.Id}} app"

			there := sh(t, s.Host(2), id)
			awaitPrints(t, s.Host(1), "docker system prune -f", "Deleted Networks:\napp")
			s.awaitEverywhere(t, "app")

			if now := sh(t, s.Host(2), id); now != there {
				t.Errorf("host2 has another network: %q, not %q", now, there)
			}
		}},
		{"offline", func(t *testing.T) {
			away := s.Host(3)
			if err := away.PowerOff(t.Context()); err != nil {
				t.Fatal(err)
			}
			s.createNetwork(t, "late", []string{"-o", "everywhere=on", "--ipv6", "--subnet", "10.71.0.0/24", "--subnet", "fd71::/64"}, s.Host(2))
			s.awaitEverywhere(t, "late", s.Host(1), s.Host(2))
			s.removeNetwork(t, "app", s.Host(2))
			s.awaitNowhere(t, "app", s.Host(1), s.Host(2))
			if err := away.Reboot(t.Context()); err != nil {
				t.Fatal(err)
			}
			s.awaitEverywhere(t, "late")
			s.awaitNowhere(t, "app")
		}},
		{"two-hosts", func(t *testing.T) { createOnTwoHosts(t, s) }},
		{"concurrent", func(t *testing.T) { concurrentCreation(t, s) }},
		{"partitioned", func(t *testing.T) {
			lone := s.Host(3)
			if err := s.Isolate(lone.Index); err != nil {
				t.Fatal(err)
			}
			s.removeNetwork(t, "twin", lone)
			if err := s.Heal(); err != nil {
				t.Fatal(err)
			}
			s.awaitNowhere(t, "twin")
		}},
		{"leave", func(t *testing.T) {
			if _, err := s.Host(3).Exec(t.Context(), "isthmus", "leave"); err != nil {
				t.Fatal(err)
			}
			s.awaitEverywhere(t, "late", s.Host(1), s.Host(2))
			s.removeNetwork(t, "late", s.Host(1))
			s.awaitNowhere(t, "late")
		}},
		{"nothing-left", func(t *testing.T) { nothingLeft(t, s, before) }},
	})
}

// createOnTwoHosts creates a network without a subnet on two hosts concurrently.
func createOnTwoHosts(t *testing.T, s *site) {
	each(t, s.Hosts()[:2], func(h *lab.Host) error {
		_, err := createNetwork(t.Context(), h, "twin", "-o", "everywhere=on")
		if err != nil && strings.Contains(err.Error(), "already exists") { // the other host was faster
			return nil
		}
		return err
	})
	s.awaitEverywhere(t, "twin")
	boxes := s.oneOnEach(t, "twin")
	boxes[0].must(t, "box", "tcp", boxes[1].ip4)
	boxes[2].must(t, "box", "tcp", boxes[0].ip4)
	removeBoxes(t, boxes...)
}

// concurrentCreation creates a network on every host while the plugins are creating the same network. Engines before 25
// check the name in a way that lets both creations succeed.
func concurrentCreation(t *testing.T, s *site) {
	create := map[string]any{ // use the API, because starting a command takes longer than the race window
		"Name": "same", "CheckDuplicate": true, "Driver": driverName, "Options": map[string]string{"everywhere": "on", "mode": "host-gw"},
		"IPAM": map[string]any{"Driver": driverName, "Config": []any{map[string]string{"Subnet": "10.72.0.0/24"}}},
	}
	for round := range 8 {
		created := make(chan struct{})
		each(t, s.Hosts(), func(h *lab.Host) error {
			if h.Index > 1 {
				<-created
				time.Sleep(time.Duration(2*round+h.Index-2) * 5 * time.Millisecond) // vary the timing between rounds
			}
			err := h.Request(t.Context(), http.MethodPost, "/networks/create", create, nil)
			if h.Index == 1 {
				close(created)
			}
			if err == nil || strings.Contains(err.Error(), "already exists") {
				_, err = h.Docker(t.Context(), "run", "--rm", "--network", "same", lab.Image, "true")
			}
			return err
		})
		s.awaitEverywhere(t, "same")
		// Remove the network on all hosts. A host whose automatic creation is still waiting behind the user's creation
		// would otherwise treat the network as new and share it again.
		each(t, s.Hosts(), func(h *lab.Host) error {
			if err := removeNetwork(h, "same"); err != nil && !regexp.MustCompile("No such network|not found").MatchString(err.Error()) {
				return err
			}
			return nil
		})
		s.awaitNowhere(t, "same")
	}
	for _, h := range s.Hosts() {
		t.Logf("on %s, two creations raced %d times", h.Name, strings.Count(h.Logs(), "two requests created the same network concurrently"))
	}
}

// awaitEverywhere waits until the given hosts, or all hosts, have the network with the same configuration.
func (s *site) awaitEverywhere(t *testing.T, name string, hosts ...*lab.Host) {
	t.Helper()
	eventually(t, time.Minute, func() error {
		var first string
		for _, h := range s.orAll(hosts) {
			made, err := networkConfig(t.Context(), h, name)
			if err != nil {
				return err
			}
			if first == "" {
				first = made
			}
			if made != first {
				return fmt.Errorf("%s has %s, and another host %s", h.Name, made, first)
			}
		}
		return nil
	})
}

// networkConfig returns the configuration with which a network was created.
func networkConfig(ctx context.Context, h *lab.Host, name string) (string, error) {
	out, err := h.Docker(ctx, "network", "inspect", name)
	if err != nil {
		return "", err
	}
	var networks []struct {
		Driver               string
		EnableIPv6, Internal bool
		Labels, Options      map[string]string
		IPAM                 struct {
			Driver string
			Config []struct{ Subnet, IPRange string }
		}
	}
	if err := decode(out, &networks); err != nil {
		return "", err
	}
	text, err := json.Marshal(networks[0])
	return string(text), err
}

// awaitNowhere waits until the network is gone from the given hosts, or from all hosts.
func (s *site) awaitNowhere(t *testing.T, name string, hosts ...*lab.Host) {
	t.Helper()
	eventually(t, time.Minute, func() error {
		for _, h := range s.orAll(hosts) {
			out, err := h.Docker(t.Context(), "network", "ls", "--format", "{{.Name}}")
			if err != nil {
				return err
			}
			if slices.Contains(strings.Fields(out), name) {
				return fmt.Errorf("%s still has %s", h.Name, name)
			}
		}
		return nil
	})
}
