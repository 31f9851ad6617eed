//go:build e2e

package e2e

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestPolicyPosing checks that a container without a list cannot send as another container once any host has a list, and that
// a container that may reach nothing external sends no DNS query there.
func TestPolicyPosing(t *testing.T) {
	t.Parallel()

	s := newSite(t, lab.Config{Hosts: 2, Engine: selectedEngine(policyEngine)})
	for _, n := range policyNetworks {
		s.createNetwork(t, n.name, strings.Fields(n.args))
		t.Run(n.name, func(t *testing.T) { posesAsWorker(t, s, n.name) })
	}

	t.Run("dns", func(t *testing.T) { keepsQueriesLocal(t, s) })
}

// forgeries sends datagrams with the addresses of another container to a victim, and tells which have arrived.
type forgeries struct {
	host         *lab.Host
	as, victim   *box
	victimsTrace *session
	rounds       int
}

// arrive runs box spray with the given function, and returns the forged packets that have reached the victim's interface.
func (f *forgeries) arrive(t *testing.T, run func(spray ...string)) []string {
	t.Helper()

	f.rounds++
	round := fmt.Sprint("round ", f.rounds, " ")

	var targets []target
	for _, ip := range []func(*box) string{ip4, ip6} {
		if to := ip(f.victim); to != "" {
			targets = append(targets,
				target{Label: round + "forged " + to, To: echoAt(to), Kinds: []string{"forged", "forged-frame"}, Forged: netip.MustParseAddr(ip(f.as))},
				target{Label: round + "honest " + to, To: echoAt(to), Kinds: []string{"sendto"}},
			)
		}
	}

	file := writeTargets(t, f.host, "posing", targets)
	with := func(word string) []string {
		return slices.DeleteFunc(f.victimsTrace.sniffed(t), func(label string) bool { return !strings.HasPrefix(label, round+word) })
	}

	eventually(t, time.Minute, func() error {
		if run("box", "spray", "--rounds", "30", "--pause", "10ms", file); len(with("honest")) < len(targets)/2 {
			return fmt.Errorf("only these honest packets have arrived: %q", with("honest"))
		}
		return nil
	})

	return with("forged")
}

// fromNewContainer returns a function for arrive that sends as soon as a container has started.
func (f *forgeries) fromNewContainer(t *testing.T, network string) func(...string) {
	return func(spray ...string) {
		docker(t, f.host, append([]string{"run", "--rm", withTargets, "--network", network, lab.Image}, spray...)...)
	}
}

func posesAsWorker(t *testing.T, s *site, network string) {
	h1, h2 := s.Host(1), s.Host(2)
	worker, poser := restricted(t, h1, "worker", network, nil), restricted(t, h1, "poser", network, nil, withTargets)
	fromPoser := func(spray ...string) { poser.must(t, spray...) }
	tables := "nsenter -n -t " + poser.pid(t) + " nft list tables"

	open := restricted(t, h2, "open", network, nil)
	control := forgeries{host: h1, as: worker, victim: open, victimsTrace: open.sniff(t)}

	// In a routed network, the host checks the source of each container.
	if got := control.arrive(t, fromPoser); len(got) == 0 && network != "routed" {
		t.Error("no forgery arrives in a network without lists, so the test proves nothing")
	}
	if out := sh(t, h1, tables); strings.Contains(out, "isthmus_allow") {
		t.Errorf("a container in a network without lists has these tables:\n%s", out)
	}

	db := restricted(t, h2, "db", network, []string{"allow_from=worker:7000/udp"})
	awaitPrints(t, h1, tables, "netdev isthmus_allow")
	checkAttempts(t, allowed(worker, db.ip4, "udp"), allowed(worker, db.ip6, "udp"))

	f := forgeries{host: h1, as: worker, victim: db, victimsTrace: db.sniff(t)}
	expectNone := func(when string, run func(...string)) {
		if got := f.arrive(t, run); len(got) > 0 {
			t.Errorf("%s: these packets have arrived: %q", when, got)
		}
	}

	expectNone("from a running container", fromPoser)
	expectNone("from a new container", f.fromNewContainer(t, network))

	if network == "vxlan" {
		docker(t, h1, "plugin", "disable", "-f", driverName)
		expectNone("without the plugin", fromPoser)
		docker(t, h1, "plugin", "enable", driverName)
		expectNone("after a restart", fromPoser)
		s.awaitHealthy(t)
	}
}

func keepsQueriesLocal(t *testing.T, s *site) {
	h := s.Host(1)
	begin(t, h, "box", "dns")
	sh(t, h, `echo nameserver 127.0.0.1 >/etc/resolv.conf
		nft 'table ip queries { chain c { type filter hook input priority 0; th dport 53 counter; }; }'`)

	docker(t, h, "network", "create", "local")
	near, far := restricted(t, h, "near", "vxlan", nil), restricted(t, s.Host(2), "far", "vxlan", nil)
	neighbor := restricted(t, h, "neighbor", "local", nil)
	closed := restricted(t, h, "closed", "vxlan", []string{"allow_to=near:80 far:80"})
	both := restricted(t, h, "both", "vxlan", []string{"allow_to=none"}, "--network", "local")
	resolves(t, closed, "far", far)

	expect := func(from *box, query, want string) {
		t.Helper()

		if got := from.must(t, strings.Fields("box query --type A "+query)...); strings.TrimSpace(got) != "A "+want {
			t.Errorf("%s asks for %s: got %q, want %q", from.name, query, got, want)
		}
	}

	for _, over := range []string{"", "--tcp "} {
		expect(closed, over+"near", "NOERROR "+near.ip4)
		expect(closed, over+"far", "NOERROR "+far.ip4)
		expect(both, over+"neighbor", "NOERROR "+neighbor.ip4)
		expect(closed, over+"example.com", "SERVFAIL")
		expect(both, over+"example.com", "SERVFAIL")
	}

	docker(t, h, "plugin", "disable", "-f", driverName)
	expect(closed, "near", "NOERROR "+near.ip4)
	expect(both, "neighbor", "NOERROR "+neighbor.ip4)

	for _, query := range []string{"far", "example.com", "--tcp example.com"} {
		expect(closed, query, "no answer")
	}

	docker(t, h, "plugin", "enable", driverName)
	resolves(t, closed, "far", far)

	const counter = "nft list table ip queries"
	if out := sh(t, h, counter); !strings.Contains(out, "packets 0 ") {
		t.Errorf("queries have reached the host's DNS server:\n%s", out)
	}

	expect(restricted(t, h, "partner", "vxlan", []string{"allow_to=192.0.2.1:443"}), "example.com", "NOERROR 192.0.2.1")

	if out := sh(t, h, counter); strings.Contains(out, "packets 0 ") {
		t.Errorf("the counter misses a forwarded query:\n%s", out)
	}
}
