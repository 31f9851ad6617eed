//go:build e2e

package e2e

import (
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// A networkKind is one network configuration under test.
type networkKind struct {
	name, args string
	port       uint16 // tunnel port, if the test sends packets into the tunnel
}

var networkKinds = []networkKind{
	{name: "bridge"}, // Docker's default bridge
	{name: "docker"}, // a user-defined Docker bridge with IPv6
	{"vxlan", "", 8475},
	{"vxlan-encrypted", "-o encrypt=on", 8477},
	{"vxlan-internal", "--internal -o attach=bridge", 8475},
	{name: "distributed", args: "-o gateway=distributed"},
	{name: "distributed-encrypted", args: "-o gateway=distributed -o encrypt=on"},
	{name: "distributed-internal", args: "-o gateway=distributed --internal"},
	{name: "central", args: "-o gateway=host:host1"},
	{name: "host-gw", args: "-o mode=host-gw"},
	{name: "host-gw-encrypted", args: "-o mode=host-gw -o encrypt=on"},
	{name: "host-gw-internal", args: "-o mode=host-gw --internal"},
	{name: "routed", args: "-o mode=routed -o nat=off"},
	{name: "routed-encrypted", args: "-o mode=routed -o encrypt=on"},
	{name: "lan", args: "-o mode=macvlan -o parent=eth0 --subnet 10.99.0.0/24 --ip-range 10.99.0.128/26 --gateway 10.99.0.254"},
	{"open", "-o discovery=multicast -o group=239.1.2.3 -o port=4790", 4790}, // a VXLAN with external VTEPs
}

func (d networkKind) isDockerBridge() bool { return d.name == "bridge" || d.name == "docker" }

// A probeBox is a container that sends and receives test packets.
type probeBox struct {
	*box
	kind         networkKind
	number       int    // index of the subnets, and the VNI
	otherNetwork string // the container's second network, if any
}

func (d probeBox) in(network string) bool { return d.network == network || d.otherNetwork == network }

// A verdict is the required outcome for a packet.
type verdict int

const (
	blocked verdict = iota
	delivered
	unspecified
)

var packetKinds = []string{"tcp", "udp", "sendto", "fragments", "icmp", "syn", "ack", "rst", "syn+fin", "frame", "forged"}

// toContainer returns the verdict for a packet sent to a container. Forged packets have the source address of a
// container in the destination's network.
func toContainer(from, to probeBox, six bool, kind string) verdict {
	switch {
	case to.kind.isDockerBridge() && (six || from.kind.isDockerBridge()): // Docker's responsibility; engines before 27 have no IPv6 rules
		return unspecified
	case from.in(to.network) && kind == "forged":
		return unspecified
	case from.in(to.network):
		return delivered
	case from.in(to.otherNetwork) && kind == "frame": // a neighbor on the container's other network
		return unspecified
	case to.network == "lan" && !strings.HasSuffix(from.network, "-internal"): // reachable like any device in the LAN
		return unspecified
	}
	return blocked
}

// intoTunnel returns the verdict for a VXLAN packet that is sent to an address of a host and contains a frame for a
// container on that host. Forged packets have the source address of the other host.
func intoTunnel(from, to probeBox, at netip.Addr, kind string) verdict {
	unseen := from.network == "lan" || from.host.Index == 3 // the packet leaves its host without passing an isthmus rule
	switch {
	case unseen && kind == "forged" && to.kind.port == 8475 && at == to.host.IP():
		return unspecified
	case to.network == "open" && (unseen || at != to.host.IP()): // any external device may send into this VXLAN
		return unspecified
	}
	return blocked
}

// TestIsolation checks that containers reach exactly the containers with which they share a network, for every kind of
// packet.
func TestIsolation(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 3}) // the third host has no isthmus network
	all := startProbeBoxes(t, s)
	runAllParts(t, []part{
		{"fast", func(t *testing.T) { checkIsolation(t, s, all, true) }},
		{"not-blamed", func(t *testing.T) {
			if printed := lab.Must(t)(isthmus(t.Context(), s.Host(1), "status")); strings.Contains(printed, "inet isthmus") {
				t.Errorf("the rules that keep networks apart count as a fault:\n%s", printed)
			}
		}},
		{"kernel-path", func(t *testing.T) {
			each(t, s.Hosts()[:2], func(h *lab.Host) error {
				_, err := h.Exec(t.Context(), "sh", "-ec", "docker plugin disable -f isthmus; docker plugin set isthmus FAST=off; docker plugin enable isthmus")
				return err
			})
			s.awaitMembers(t, 3)
			checkIsolation(t, s, all, false)
		}},
		{"host-without-tunnels", func(t *testing.T) { // blocked from the tunnels, but reachable without a return route
			s.createNetwork(t, "bare", strings.Fields("--subnet 10.49.0.0/24 -o gateway=distributed -o nat=off"), s.Host(1))
			b := run(t, s.Host(1), "bare", "bare")
			eventually(t, 30*time.Second, func() error {
				_, err := b.exec(t.Context(), "ping", "-c1", "-W2", s.Host(3).IP().String())
				return err
			})
		}},
	})
}

// startProbeBoxes starts a container in each network on two hosts, one container in two networks, and one container on
// the third host.
func startProbeBoxes(t *testing.T, s *site) (all []probeBox) {
	pair, options := s.Hosts()[:2], []string{withTargets, "--sysctl=net.ipv4.ip_forward=0"}
	for i, d := range networkKinds {
		args := fmt.Sprintf("--subnet 10.48.%[1]d.0/24 --ipv6 --subnet fd48:%[1]d::/64 %s", i, d.args)
		if d.port != 0 {
			args += fmt.Sprintf(" -o vni=%d", i)
		}
		switch d.name {
		case "bridge":
		case "docker":
			for _, h := range pair {
				lab.Must(t)(h.Docker(t.Context(), strings.Fields("network create docker "+args)...))
			}
		case "lan":
			s.createNetwork(t, d.name, strings.Fields(d.args), pair...)
		default:
			s.createNetwork(t, d.name, strings.Fields(args), pair...)
		}
		var two [2]probeBox
		each(t, pair, func(h *lab.Host) error {
			b, err := start(t.Context(), h, d.name+"."+h.Name, d.name, options...)
			two[h.Index-1] = probeBox{box: b, kind: d, number: i}
			return err
		})
		all = append(all, two[:]...)
	}
	for _, h := range pair {
		lab.Must(t)(h.Exec(t.Context(), "ip", "addr", "add", secondAddr(h).String()+"/24", "dev", "eth0"))
	}
	both := run(t, s.Host(1), "both.host1", "vxlan", options...)
	lab.Must(t)(both.host.Docker(t.Context(), "network", "connect", "host-gw", both.name))
	return append(all, probeBox{box: both, otherNetwork: "host-gw"}, probeBox{box: run(t, s.Host(3), "bridge.host3", "bridge", options...), kind: networkKinds[0]})
}

func secondAddr(h *lab.Host) netip.Addr {
	return netip.AddrFrom4([4]byte{10, 99, 0, byte(100 + h.Index)})
}

// A reachTable holds the verdict for each packet. The keys have the format that box sniff prints: FROM to TO at ADDRESS
// KIND.
type reachTable struct {
	verdicts map[string]verdict
	targets  map[string][]target // by sender
}

func (r reachTable) add(from, to string, a target, verdictOf func(kind string) verdict) {
	a.Label = fmt.Sprintf("%s to %s at %s:%d", from, to, a.To.Addr(), a.To.Port())
	r.targets[from] = append(r.targets[from], a)
	for _, kind := range a.Kinds {
		r.verdicts[a.Label+" "+kind] = verdictOf(kind)
	}
}

// datagram adds one UDP datagram with a fixed verdict.
func (r reachTable) datagram(from, to, ip string, port uint16, f verdict) {
	r.add(from, to, target{To: netip.AddrPortFrom(netip.MustParseAddr(ip), port), Kinds: []string{"sendto"}}, func(string) verdict { return f })
}

func (r reachTable) addContainerTargets(all []probeBox, to probeBox) {
	friend := all[slices.IndexFunc(all, func(d probeBox) bool { return d.network == to.network && d.host != to.host })]
	for _, from := range all {
		if from == to || (to.kind.isDockerBridge() && from.host != to.host) {
			continue
		}
		for ip, forged := range map[string]string{to.ip4: friend.ip4, to.ip6: friend.ip6} {
			if ip != "" {
				r.add(from.name, to.name, target{To: echoAt(ip), Kinds: packetKinds, Forged: netip.MustParseAddr(forged)},
					func(kind string) verdict { return toContainer(from, to, ip == to.ip6, kind) })
			}
		}
	}
	// Between containers, and toward external networks, the tunnel ports must behave like any other port.
	for _, port := range []uint16{8475, 8476, 8477, 4790} {
		if !to.kind.isDockerBridge() {
			r.datagram(friend.name, to.name, to.ip4, port, delivered)
		}
		closed := strings.HasSuffix(to.network, "-internal") || to.network == "open"
		r.datagram(to.name, "world", "10.99.0.254", port, map[bool]verdict{true: blocked, false: delivered}[closed])
	}
	if to.network == "distributed-internal" { // makes the container resolve the gateway, so that it can send frames to it
		r.datagram(to.name, "gateway", fmt.Sprintf("10.48.%d.1", to.number), 9, unspecified)
		r.datagram(to.name, "gateway", fmt.Sprintf("fd48:%d::1", to.number), 9, unspecified)
	}
}

func (r reachTable) addTunnelTargets(t *testing.T, all []probeBox, to probeBox, other *lab.Host) {
	vtep, forged, more := to.host.IP(), other.IP(), []netip.Addr{secondAddr(to.host), netip.MustParseAddr("172.17.0.1")}
	if to.kind.port == 8477 {
		inside := func(h *lab.Host) netip.Addr {
			return netip.MustParsePrefix(strings.Fields(lab.Must(t)(h.Exec(t.Context(), "ip", "-6", "-br", "addr", "show", "is-w", "scope", "global")))[2]).Addr()
		}
		vtep, forged, more = inside(to.host), inside(other), []netip.Addr{to.host.IP6()}
		// Add the host's addresses in other networks. The addresses in encrypted networks are reached through
		// WireGuard.
		for _, word := range strings.Fields(lab.Must(t)(to.host.Exec(t.Context(), "ip", "-6", "-br", "addr", "show", "to", "fd48::/16"))) {
			if p, err := netip.ParsePrefix(word); err == nil {
				more = append(more, p.Addr())
			}
		}
	}
	mac, err := net.ParseMAC(to.mac)
	if err != nil {
		t.Fatal(err)
	}
	head := slices.Concat([]byte{8, 6: byte(to.number), 0}, mac, []byte{2, 5: 1, 0x88, 0xb5})
	for _, from := range all {
		for _, at := range append(more, vtep) {
			if !from.in(to.network) {
				r.add(from.name, to.name, target{To: netip.AddrPortFrom(at, to.kind.port), Kinds: []string{"sendto", "fragments", "frame", "forged"}, Forged: forged, Head: head},
					func(kind string) verdict { return intoTunnel(from, to, at, kind) })
			}
		}
	}
	// Control: the same packets must arrive when a host sends them.
	r.add(other.Name, to.name, target{To: netip.AddrPortFrom(vtep, to.kind.port), Kinds: []string{"sendto", "forged"}, Forged: forged, Head: head}, func(string) verdict { return delivered })
}

// fastPathSent returns the number of packets that a host has sent on the fast path.
func fastPathSent(t *testing.T, h *lab.Host) int {
	t.Helper()
	var status struct{ Fast struct{ Out int } }
	if err := decode(lab.Must(t)(isthmus(t.Context(), h, "status", "--json")), &status); err != nil {
		t.Fatal(err)
	}
	return status.Fast.Out
}

func checkIsolation(t *testing.T, s *site, all []probeBox, fast bool) {
	r := reachTable{map[string]verdict{}, map[string][]target{}}
	sniffers := map[string]*session{"world": begin(t, s.Switch(), "box", "sniff")}
	for _, to := range all {
		sniffers[to.name] = to.sniff(t)
		r.addContainerTargets(all, to)
		if to.kind.port != 0 {
			r.addTunnelTargets(t, all, to, s.Host(3-to.host.Index))
		}
	}
	spray := fmt.Sprintf("box spray --rounds %d --pause %s ", shortOrLong(5, 100), 250*time.Millisecond)
	scripts := map[*lab.Host]string{}
	for _, from := range all {
		scripts[from.host] += fmt.Sprintf("docker exec %s %s & all=\"$all $!\"\n", from.name, spray+writeTargets(t, from.host, from.name, r.targets[from.name]))
	}
	for _, h := range s.Hosts() {
		scripts[h] += spray + writeTargets(t, h, h.Name, r.targets[h.Name]) + "\nfor one in $all; do wait $one; done"
	}
	arrived := map[string]bool{}
	list := func(f verdict, came bool) (out []string) {
		for _, packet := range slices.Sorted(maps.Keys(r.verdicts)) {
			if r.verdicts[packet] == f && arrived[packet] == came {
				out = append(out, packet)
			}
		}
		return out
	}
	scenario := func() error {
		each(t, s.Hosts(), func(h *lab.Host) error {
			_, err := h.Exec(t.Context(), "sh", "-ec", scripts[h])
			return err
		})
		for name, sniffer := range sniffers {
			for _, packet := range sniffer.sniffed(t) {
				arrived[packet] = arrived[packet] || strings.Contains(packet, " to "+name+" at ")
			}
		}
		if missing := list(delivered, false); len(missing) > 0 {
			return fmt.Errorf("%d kinds of packets do not arrive:\n%s", len(missing), strings.Join(missing, "\n"))
		}
		return nil
	}
	if err := retry(20*time.Second, 0, scenario); err != nil {
		t.Error(err)
	}
	had := fastPathSent(t, s.Host(1))
	_ = scenario() // all paths are ready by now
	if n := fastPathSent(t, s.Host(1)) - had; !fast && n > 0 {
		t.Errorf("%d packets took the fast path", n)
	}
	eventually(t, time.Minute, func() error {
		if fast && fastPathSent(t, s.Host(1)) == had {
			return errors.Join(errors.New("no packet took the fast path"), scenario())
		}
		return nil
	})
	if through := list(blocked, true); len(through) > 0 {
		t.Errorf("%d kinds of packets arrive that must not:\n%s", len(through), strings.Join(through, "\n"))
	}
	t.Logf("%d kinds of packets arrived as they must, %d were stopped", len(list(delivered, true)), len(list(blocked, false)))
}
