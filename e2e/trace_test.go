//go:build e2e

package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestTrace checks that isthmus trace identifies the hop at which packets are lost, regardless of the host on which it
// runs.
func TestTrace(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 3})
	s.createNetwork(t, "app", []string{"--subnet", "10.60.0.0/24", "--ipv6", "--subnet", "fd60::/64"})
	s.createNetwork(t, "gw", []string{"--subnet", "10.61.0.0/24", "-o", "mode=host-gw", "-o", "fallback=vxlan"})
	web, db := run(t, s.Host(1), "web", "app", "-p", onlyIPv4+"8081:80"), run(t, s.Host(2), "db", "app")
	shop, till := run(t, s.Host(1), "shop", "gw", "-p", "8080:80"), run(t, s.Host(2), "till", "gw")
	runParts(t, []part{
		{"healthy", func(t *testing.T) {
			for _, ends := range [][]string{{"web", "db"}, {"db", web.ip6}, {"shop", "till"}, {"host1", "till"}, {"shop", "198.51.100.1"}, {"host1:8080"}, {"host1:8081"}} {
				eventually(t, 20*time.Second, func() error { // wait for names to propagate and for the first probes
					w, err := trace(t, s.Host(3), ends...)
					if err == nil && !w.Well {
						err = fmt.Errorf("trace %v: %+v", ends, w)
					}
					return err
				})
			}
		}},
		{"other-table", func(t *testing.T) { traceOtherTable(t, s) }},
		{"one-line-per-hop", func(t *testing.T) {
			out, err := isthmus(t.Context(), s.Host(1), "trace", "web", "db")
			if err != nil || !strings.Contains(out, "No fault was found. The trace has not tested:") || !strings.Contains(out, "db resolves to "+db.ip4+" (answered by isthmus)") {
				t.Errorf("%v: %s", err, out)
			}
			for line := range strings.Lines(out) {
				if len(line) > 81 {
					t.Errorf("%d columns: %s", len(line)-1, line)
				}
			}
		}},
		{"deleted", func(t *testing.T) { traceDeleted(t, s, db, till) }},
		{"dropped", func(t *testing.T) {
			rule := []string{"FORWARD", "-s", shop.ip4, "-d", till.ip4, "-j", "DROP"}
			lab.Must(t)(s.Host(2).Exec(t.Context(), append([]string{"iptables", "-I"}, rule...)...))
			endsAt(t, s.Host(3), "host2", "firewall", "shop", "till")
			lab.Must(t)(s.Host(2).Exec(t.Context(), append([]string{"iptables", "-D"}, rule...)...))
		}},
		{"cut", func(t *testing.T) {
			if err := s.Cut(1, 2); err != nil {
				t.Fatal(err)
			}
			for _, h := range []*lab.Host{s.Host(1), s.Host(3)} {
				endsAt(t, h, "host1", "underlay", "web", "db")
			}
			if err := s.Heal(); err != nil {
				t.Fatal(err)
			}
		}},
		{"no-network", func(t *testing.T) { endsAt(t, s.Host(3), "host1", "network", "web", "till") }},
		{"loss", func(t *testing.T) {
			defer s.Heal()
			if err := s.Loss(1, 2, 10); err != nil {
				t.Fatal(err)
			}

			// Pings take the fast path only in an overlay.
			for ends, fast := range map[string]bool{"web db": true, "shop till": false} {
				w := awaitConclusion(t, s.Host(3), strings.Fields(ends), problem.TraceLoss, problem.PacketsLost)
				if remedy := w.Hops[w.First].Remedy; strings.Contains(remedy, "fast=off") != fast {
					t.Errorf("trace %s: %s", ends, remedy)
				}
			}
		}},
		{"rerouted", func(t *testing.T) { traceRerouted(t, s) }},
		{"unforwarded", func(t *testing.T) { traceUnforwarded(t, s) }},
		{"port-dropped", func(t *testing.T) { tracePortDropped(t, s) }},
		{"unknown-ends", func(t *testing.T) { traceUnknownEnds(t, s, db) }},
		{"dead-host", func(t *testing.T) {
			if err := s.Host(2).PowerOff(t.Context()); err != nil {
				t.Fatal(err)
			}
			awaitProblem(t, s.Host(1), problem.HostOff, "host2")
			w := awaitConclusion(t, s.Host(1), []string{"web", "db"}, problem.HostOff)
			if strings.Contains(strings.ToLower(fmt.Sprint(w)), "correct the name") {
				t.Errorf("%+v", w)
			}
		}},
	})
}

// traceResult is the subset of the output of isthmus trace that the tests check.
type traceResult struct {
	Hops []struct{ Host, Kind, Text, Fault, Remedy string }
	// First is the index of the hop at which packets are lost, or -1.
	First int
	Well  bool
	Code  problem.Code
	Cause string
}

func trace(t *testing.T, h *lab.Host, ends ...string) (w traceResult, err error) {
	t.Helper()
	out, err := isthmus(t.Context(), h, append([]string{"trace", "--json"}, ends...)...)
	if err == nil {
		err = json.Unmarshal([]byte(out), &w)
	}
	return w, err
}

// endsAt waits until a trace ends at the given hop.
func endsAt(t *testing.T, asked *lab.Host, host, kind string, ends ...string) {
	t.Helper()
	eventually(t, 30*time.Second, func() error {
		w, err := trace(t, asked, ends...)
		if err != nil {
			return err
		}
		if w.Well || w.First < 0 || w.Hops[w.First].Host != host || w.Hops[w.First].Kind != kind || w.Hops[w.First].Remedy == "" {
			return fmt.Errorf("trace %v does not end at %s of %s: %+v", ends, kind, host, w)
		}
		return nil
	})
}

// awaitConclusion waits until a trace ends with one of the given codes, or succeeds if no code is given.
func awaitConclusion(t *testing.T, asked *lab.Host, ends []string, codes ...problem.Code) (w traceResult) {
	t.Helper()
	eventually(t, time.Minute, func() (err error) {
		if w, err = trace(t, asked, ends...); err == nil && !slices.Contains(codes, w.Code) && (len(codes) > 0 || !w.Well) {
			err = fmt.Errorf("trace %v does not conclude %q: %+v", ends, codes, w)
		}
		return err
	})
	return w
}

// traceOtherTable adds a route that covers the network gw to a table that precedes the main table, as Tailscale does.
func traceOtherTable(t *testing.T, s *site) {
	h, ends := s.Host(1), []string{"shop", "till"}

	sh(t, h, "ip link add vpn0 up type veth peer name vpn1; ip link set vpn1 up")
	sh(t, h, "ip route add 10.61.0.0/16 dev vpn0 table 52; ip rule add priority 5270 lookup 52")

	awaitProblem(t, h, problem.RouteForeign, "10.61.0.0/16 dev vpn0 table 52")
	awaitPrints(t, h, "isthmus trace shop till || true", "dev vpn0 table 52")
	awaitConclusion(t, h, ends, problem.RouteForeign)

	sh(t, h, "ip rule add priority 5000 lookup main suppress_prefixlength 0")
	awaitConclusion(t, h, ends)
	s.awaitHealthy(t)

	sh(t, h, "ip rule del priority 5000; ip rule del priority 5270; ip link del vpn0")
}

// traceRerouted replaces the default route of a container, and checks that the remedy, a restart, restores it.
func traceRerouted(t *testing.T, s *site) {
	h := s.Host(1)
	for network, unused := range map[string]string{"app": "10.60.0.99", "gw": "10.61.0.99"} {
		b, ends := run(t, h, "astray", network), []string{"astray", "198.51.100.1"}
		awaitConclusion(t, h, ends)
		lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", "nsenter -t $(docker inspect -f '{{.State.Pid}}' astray) -n ip route replace default via "+unused+" dev eth0 onlink"))
		w := awaitConclusion(t, h, ends, problem.TraceOtherGateway)
		if err := runRemedy(t.Context(), w.Hops[w.First].Remedy, "docker restart", h); err != nil {
			t.Fatal(err)
		}
		awaitConclusion(t, h, ends)
		removeBoxes(t, b)
	}
}

// traceUnforwarded traces ports published by isthmus and by Docker while the host does not forward packets.
func traceUnforwarded(t *testing.T, s *site) {
	for _, c := range []struct {
		do, undo string
		code     problem.Code
	}{
		{"sysctl -w net.ipv4.ip_forward=0", "sysctl -w net.ipv4.ip_forward=1", problem.ForwardOff},
		{"iptables -I FORWARD -j DROP", "iptables -D FORWARD -j DROP", problem.TraceUnforwarded},
	} {
		for _, step := range []struct {
			command string
			codes   []problem.Code
		}{{c.do, []problem.Code{c.code}}, {c.undo, nil}} {
			lab.Must(t)(s.Host(1).Exec(t.Context(), "sh", "-ec", step.command))
			for _, port := range []string{"host1:8080", "host1:8081"} {
				awaitConclusion(t, s.Host(3), []string{port}, step.codes...)
			}
		}
	}
}

// tracePortDropped checks that a host whose firewall drops the tunnel port reports it, and that the remedy opens the
// port.
func tracePortDropped(t *testing.T, s *site) {
	h, ends := s.Host(1), []string{"web", "db"}
	lab.Must(t)(h.Exec(t.Context(), "iptables", "-A", "INPUT", "-s", s.Host(2).IP().String(), "-p", "udp", "--dport", "8475", "-j", "DROP"))
	defer h.Exec(context.Background(), "iptables", "-F", "INPUT")
	p := awaitProblem(t, h, problem.PortDropped, "host2", "8475/udp")
	awaitConclusion(t, h, ends, problem.PortDropped)
	if err := runRemedy(t.Context(), p.Remedy, "iptables", h); err != nil {
		t.Fatal(err)
	}
	awaitConclusion(t, h, ends)
}

// traceDeleted deletes kernel objects on host1 in a loop. isthmus restores them within milliseconds, but a trace
// eventually finds them missing.
func traceDeleted(t *testing.T, s *site, db, till *box) {
	h, dev := s.Host(1), vxlanOf(t, s.Host(1), "10.60.0.0/24")
	block := strings.Fields(lab.Must(t)(h.Exec(t.Context(), "ip", "route", "show", "match", till.ip4, "proto", "105", "type", "unicast")))
	if len(block) == 0 {
		t.Fatalf("host1 has no route to %s", till.ip4)
	}
	for _, c := range []struct {
		kind, command string
		ends          []string
	}{
		{"fdb", fmt.Sprintf("bridge fdb del %s dev %s dst %s self", db.mac, dev, s.Host(2).IP()), []string{"web", "db"}},
		{"neighbour", fmt.Sprintf("ip neigh del %s dev %s", db.ip4, dev), []string{"web", "db"}},
		{"route", "ip route del " + block[0] + " proto 105", []string{"shop", "till"}},
	} {
		again := begin(t, h, "sh", "-c", "echo begun; while :; do "+c.command+"; done 2>/dev/null")
		endsAt(t, s.Host(3), "host1", c.kind, c.ends...)
		again.cancel()
		<-again.done
		eventually(t, 20*time.Second, func() error {
			w, err := trace(t, s.Host(3), c.ends...)
			if err == nil && !w.Well {
				err = fmt.Errorf("%s is not repaired: %+v", c.kind, w)
			}
			return err
		})
	}
}

// traceUnknownEnds checks the errors and remedies for unknown, ambiguous and stopped containers.
func traceUnknownEnds(t *testing.T, s *site, db *box) {
	try := func(ends ...string) (string, error) {
		out, err := s.Host(3).Command(t.Context(), append([]string{"isthmus", "trace"}, ends...)...).CombinedOutput()
		return string(out), err
	}
	ask := func(ends ...string) string {
		t.Helper()
		out, err := try(ends...)
		if err == nil {
			t.Errorf("trace %v succeeds: %s", ends, out)
		}
		return out
	}
	if out := ask("web", "nosuch"); !strings.Contains(out, `"nosuch" is not a running container`) {
		t.Error(out)
	}
	if out := ask("web", "10.60.0.250"); !strings.Contains(out, "No container in the cluster has that address") {
		t.Error(out)
	}
	twin := run(t, s.Host(1), "db", "app")
	eventually(t, 20*time.Second, func() error {
		if out, err := try("db", "web"); err == nil || !strings.Contains(out, `multiple containers are named "db"`) || !strings.Contains(out, twin.ip4) {
			return fmt.Errorf("%s", out) // the trace succeeds until this host has learned the second name
		}
		return nil
	})
	removeBoxes(t, twin)
	lab.Must(t)(db.host.Docker(t.Context(), "stop", "-t", "0", db.name))
	var stopped string
	eventually(t, 20*time.Second, func() error {
		if stopped = ask("web", "db"); !strings.Contains(stopped, `container "db" on host2 is stopped`) {
			return fmt.Errorf("%s", stopped)
		}
		return nil
	})
	if err := runRemedy(t.Context(), stopped, "docker start", db.host); err != nil {
		t.Error(err)
	}
	eventually(t, 30*time.Second, func() error {
		w, err := trace(t, s.Host(3), "web", "db")
		if err == nil && !w.Well {
			err = fmt.Errorf("%+v", w)
		}
		return err
	})
}
