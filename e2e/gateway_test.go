//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestGateways tests overlay networks with their own gateways on three hosts: a distributed gateway, and a gateway on
// host1 that fails over to another host.
func TestGateways(t *testing.T) {
	t.Parallel()
	r := &routes{site: newSite(t, lab.Config{Hosts: 3}), boxes: map[string][]*box{}, joined: map[[2]string]bool{}}
	for _, other := range []string{"every", "one", "hidden"} {
		r.joined[[2]string{other, "gw2"}], r.joined[[2]string{"gw2", other}] = true, true
	}
	lab.Must(t)(r.Host(2).Exec(t.Context(), "sh", "-ec", noIPv6RPFilter))
	r.startFirewalld(t, r.Host(2))
	before := snapshots(t, r.site)
	var err error
	if r.machine, err = r.Station(t.Context(), "machine", netip.MustParsePrefix(outside+"/24"), netip.MustParsePrefix(outside6+"/64")); err != nil {
		t.Fatal(err)
	}
	serve := r.machine.Command(context.WithoutCancel(t.Context()), "box", "serve")
	if err := serve.Start(); err != nil {
		t.Fatal(err)
	}
	r.createGatewayNetworks(t)
	runParts(t, []part{
		{"reach", r.reach},
		{"asymmetric", r.asymmetricRouting},
		{"external", r.throughGateways},
		{"dual-homed", r.dualHomed},
		{"publish", func(t *testing.T) {
			r.publish(t, r.Host(1), "every", "one")
			r.publish(t, r.Host(2), "one", "every") // the gateway is on another host
		}},
		{"client-addresses", r.clientAddresses},
		{"fail-over", r.failOver},
		{"remove", r.remove},
		{"nothing-left", func(t *testing.T) {
			serve.Process.Kill()
			serve.Wait()
			if err := r.machine.Remove(t.Context()); err != nil {
				t.Fatal(err)
			}
			nothingLeft(t, r.site, before)
		}},
		// The following parts make permanent changes to the hosts.
		{"again", r.createGatewayNetworks},
		{"repair", func(t *testing.T) { r.repair(t, "every", "hidden") }},
		{"restart-engine", func(t *testing.T) { r.engineRestarted(t, "every") }},
	})
}

// createGatewayNetworks creates overlays with gateways, and networks that are joined to them with route_to.
func (r *routes) createGatewayNetworks(t *testing.T) {
	r.create(t, "every", "--subnet 10.70.0.0/16 --ipv6 --subnet fd70::/64 -o gateway=distributed")
	r.create(t, "one", "--subnet 10.71.0.0/16 --ipv6 --subnet fd71::/64 -o gateway=host:host1")
	r.create(t, "gw2", "--subnet 10.72.0.0/24 --ipv6 --subnet fd72::/64 -o mode=host-gw -o route_to=fd70::/64,10.71.0.0/16,10.73.0.0/24")
	r.create(t, "hidden", "--subnet 10.73.0.0/24 -o mode=routed --internal --ipv6 --subnet fd73::/64") // reaches only gw2
}

// asymmetricRouting checks connections between an overlay and a joined network with br_netfilter off. No host then sees
// both directions of a connection, and firewalld drops packets that conntrack considers invalid.
func (r *routes) asymmetricRouting(t *testing.T) {
	show := func(value string) {
		each(t, r.Hosts(), func(h *lab.Host) error {
			_, err := h.Exec(t.Context(), "sysctl", "-qw", "net.bridge.bridge-nf-call-iptables="+value, "net.bridge.bridge-nf-call-ip6tables="+value)
			return err
		})
	}
	show("0")
	r.reach(t)
	show("1")
}

// throughGateways checks that external networks see the address of the gateway host, which is the local host or host1.
// A gateway host must reach the containers of all hosts.
func (r *routes) throughGateways(t *testing.T) {
	for i, h := range r.Hosts() {
		for network, gateway := range map[string]*lab.Host{"every": h, "one": r.Host(1)} {
			eventually(t, 10*time.Second, func() error { return checkEgressHost(r.boxes[network][i], gateway) })
		}
	}
	for _, to := range r.boxes["every"] {
		if err := execFunc(r.Host(1).Exec).reaches(t, to.ip4, to.ip6); err != nil {
			t.Errorf("%s from host1: %v", to.host.Name, err)
		}
	}
}

// dualHomed checks that a container can be in two joined networks and is reachable in both.
func (r *routes) dualHomed(t *testing.T) {
	for i, pair := range [][2]string{{"every", "gw2"}, {"gw2", "every"}} {
		one := run(t, r.Host(2), fmt.Sprint("two-", i), pair[0])
		lab.Must(t)(one.host.Docker(t.Context(), "network", "connect", pair[1], one.name))
		for _, network := range pair {
			b, far := &box{host: one.host, name: one.name, network: network}, r.boxes[network][0]
			if err := b.inspect(t.Context()); err != nil {
				t.Fatal(err)
			}
			eventually(t, 10*time.Second, func() error {
				return errors.Join(execFunc(far.exec).reaches(t, b.ip4, b.ip6), execFunc(b.exec).reaches(t, far.ip4, far.ip6))
			})
		}
		lab.Must(t)(one.host.Docker(t.Context(), "restart", "-t", "0", one.name)) // joins both networks at once
		removeBoxes(t, one)
	}
	out, err := r.Host(2).Docker(t.Context(), "network", "connect", "gw2", r.boxes["hidden"][1].name)
	if err == nil || !strings.Contains(err.Error()+out, "one of the two is internal; connect the container to only one of them") {
		t.Errorf("a container of an internal network came into one that is joined with it: %v %s", err, out)
	}
}

// checkEgressHost returns an error unless a container reaches external networks through the given host, over both IPv4
// and IPv6.
func checkEgressHost(b *box, h *lab.Host) error {
	out, err := b.exec(context.Background(), "sh", "-ec", "box get http://"+outside+"; box get http://["+outside6+"]")
	if err == nil && !(strings.Contains(out, " "+h.IP().String()+":") && strings.Contains(out, " ["+h.IP6().String()+"]:")) {
		err = fmt.Errorf("the external device sees %q, want %s and %s", out, h.IP(), h.IP6())
	}
	return err
}

// failOver powers off the gateway host and boots it again.
func (r *routes) failOver(t *testing.T) {
	first, b := r.Host(1), r.boxes["one"][2]
	servers := r.startPublishing(t, r.Hosts()[1:]...)
	defer removeBoxes(t, servers...)
	started := time.Now()
	if err := first.PowerOff(t.Context()); err != nil {
		t.Fatal(err)
	}
	// Start a new ping every 200 ms for a precise measurement. TCP would take seconds to retransmit a lost SYN.
	b.must(t, "sh", "-c", "for i in $(seq 100); do [ ! -e /up ] || exit 0; (ping -q -c 1 -W 1 "+outside+" && touch /up) >/dev/null 2>&1 & sleep 0.2; done; exit 1")
	took := time.Since(started)
	var second *lab.Host // the remaining host with the first ID; IDs are random
	eventually(t, 20*time.Second, func() (err error) {
		for _, second = range r.Hosts()[1:] {
			if err = checkEgressHost(b, second); err == nil {
				return nil
			}
		}
		return err
	})
	t.Logf("by %s after %s", second.Name, took)
	eventually(t, 20*time.Second, func() error { // all hosts must agree on the new gateway
		for _, h := range r.Hosts()[1:] {
			if _, err := findProblem(t.Context(), h, problem.GatewayOff, second.Name+" has taken over", "Gateway host host1"); err != nil {
				return err
			}
			if err := checkEgressHost(r.boxes["one"][h.Index-1], second); err != nil {
				return err
			}
		}
		return nil
	})
	r.awaitClientAddresses(t, servers...)
	if err := first.Reboot(t.Context()); err != nil {
		t.Fatal(err)
	}
	eventually(t, 60*time.Second, func() error { return checkEgressHost(b, first) })
	r.awaitClientAddresses(t, servers...)
	// If forwarding is already enabled when the engine starts, the engine does not set the FORWARD policy to DROP.
	if policy := lab.Must(t)(first.Exec(t.Context(), "iptables", "-S", "FORWARD")); !strings.HasPrefix(policy, "-P FORWARD DROP") {
		t.Errorf("isthmus let the host forward before its engine started: %s", policy)
	}
}
