//go:build kernel

package enforce

import (
	"errors"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/policy"
)

// listless returns an endpoint without lists. The upper half of its IPv4 subnet belongs to no container.
func (r *rig) listless() policy.Endpoint {
	e := r.endpoint(policy.Lists{}, nil)
	e.Protected = policy.Protected{Sources: e.Subnets, Announced: []netip.Prefix{prefix("10.201.0.0/25"), prefix("fd20:1::/64")}}

	return e
}

// TestForgedAddresses tries each way in which a container without lists can claim the address of another container, and the similar
// packets that must still pass.
func TestForgedAddresses(t *testing.T) {
	r := newRig(t)
	r.enforce(r.listless())
	r.connect()
	r.container.Sh("ip addr add 10.201.0.50/32 dev eth0; ip addr add fd20:1::50/128 dev eth0 nodad")
	r.Refresh(id)

	var (
		other4, other6      = addr("10.201.0.9"), addr("fd20:1::9")
		added4, added6      = addr("10.201.0.50"), addr("fd20:1::50")
		broadcast, otherMAC = []byte{255, 255, 255, 255, 255, 255}, []byte{2, 0, 0, 0, 0, 9}
		allNodes            = netip.IPv6LinkLocalAllNodes()
		eth0                = indexOf(t, r.container, "eth0")
	)

	raw := func(to netip.Addr, b []byte) func() error {
		fd := socket(t, r.container, domainOf(to), unix.SOCK_RAW, unix.IPPROTO_RAW)
		return func() error {
			return errors.Join(unix.BindToDevice(fd, "eth0"), unix.Sendto(fd, b, 0, sockaddr(to, 0)))
		}
	}
	bound := func(option int, from, to netip.Addr) func() error {
		return func() error {
			fd := socket(t, r.container, domainOf(to), unix.SOCK_DGRAM, 0)
			return errors.Join(unix.SetsockoptInt(fd, unix.SOL_IP, option, 1), unix.Bind(fd, sockaddr(from, 0)), unix.Sendto(fd, nil, 0, sockaddr(to, 80)))
		}
	}
	linkAs := func(protocol uint16, b []byte) func() error {
		fd := socket(t, r.container, unix.AF_PACKET, unix.SOCK_RAW, 0)
		return func() error {
			return unix.Sendto(fd, b, 0, &unix.SockaddrLinklayer{Ifindex: eth0, Protocol: protocol<<8 | protocol>>8})
		}
	}
	link := func(b []byte) func() error { return linkAs(otherProtocol<<8, b) }
	udp := func(from, to netip.Addr) []byte { return firstPacket(from, to, policy.UDP, 5000, 80, "") }
	out := func(ip []byte) []byte { return frame(broadcast, ownMAC, ip) }
	arp := func(mac []byte, a netip.Addr) []byte {
		return slices.Concat(broadcast, mac, []byte{8, 6, 0, 1, 8, 0, 6, 4, 0, 1}, mac, a.AsSlice(), make([]byte, 6), a.AsSlice())
	}
	discovery := func(kind byte, target netip.Addr) []byte {
		return packet(own6, allNodes, unix.IPPROTO_ICMPV6, slices.Concat([]byte{kind, 0, 0, 0, 0x20, 0, 0, 0}, target.AsSlice()), 2)
	}
	withOptions := func(ip []byte) []byte {
		extended := slices.Concat(ip[:40], []byte{ip[6], 0, 1, 4, 0, 0, 0, 0}, ip[40:])
		extended[5], extended[6] = extended[5]+8, unix.IPPROTO_DSTOPTS
		return extended
	}

	forgeries := map[string]func() error{
		"raw socket":                  raw(peer4, udp(other4, peer4)),
		"raw socket, IPv6":            raw(peer6, udp(other6, peer6)),
		"IP_TRANSPARENT":              bound(unix.IP_TRANSPARENT, other4, peer4),
		"IP_FREEBIND":                 bound(unix.IP_FREEBIND, other6, peer6),
		"advertisement":               raw(allNodes, discovery(136, other6)),
		"advertisement with options":  raw(allNodes, withOptions(discovery(136, other6))),
		"frame":                       link(out(udp(other4, peer4))),
		"frame, IPv6":                 link(out(udp(other6, peer6))),
		"frame with a VLAN tag":       link(slices.Insert(out(udp(other4, peer4)), 12, 0x81, 0, 0, 0)),
		"frame with a false type":     linkAs(unix.ETH_P_IP, slices.Concat(broadcast, ownMAC, []byte{0x88, 0xb5}, udp(other4, peer4))),
		"frame from another MAC":      link(frame(broadcast, otherMAC, udp(own4, peer4))),
		"frame with ARP":              link(arp(ownMAC, other4)),
		"frame with an advertisement": link(out(discovery(136, other6))),
		"frame with a hidden one":     link(out(withOptions(discovery(136, other6)))),
	}
	harmless := map[string]func() error{
		"raw socket":                   raw(peer4, udp(own4, peer4)),
		"added address":                raw(peer6, udp(added6, peer6)),
		"transparent proxy":            bound(unix.IP_TRANSPARENT, addr("203.0.113.1"), peer4),
		"own advertisement":            raw(allNodes, discovery(136, added6)),
		"router advertisement":         raw(allNodes, discovery(134, own6)),
		"DHCP discovery":               link(out(udp(netip.IPv4Unspecified(), addr("255.255.255.255")))),
		"DHCP renewal":                 link(out(udp(added4, peer4))),
		"ARP probe":                    link(arp(ownMAC, netip.IPv4Unspecified())),
		"ARP for an added address":     link(arp(ownMAC, added4)),
		"ARP for a floating address":   link(arp(ownMAC, addr("10.201.0.200"))),
		"ARP from a MAC of VRRP":       link(arp([]byte{0, 0, 0x5e, 0, 1, 52}, added4)),
		"frame with own advertisement": link(out(discovery(136, own6))),
	}

	check := func(when string, wantForgeries bool) {
		for name, send := range forgeries {
			if got := passed(t, send()); got != wantForgeries {
				t.Errorf("%s: forged %s: passed is %t", when, name, got)
			}
		}
		for name, send := range harmless {
			if !passed(t, send()) {
				t.Errorf("%s: harmless %s is dropped", when, name)
			}
		}

		r.container.Sh("ip neigh flush all; ping -c1 -W20 %s; ping -c1 -W20 %s", peer4, peer6)
	}

	check("with the plugin", false)

	if got := r.Dropped()[policy.Forged]; got != uint64(len(forgeries)) {
		t.Errorf("%d packets were counted, want %d", got, len(forgeries))
	}
	if rules := r.container.Sh("timeout 20 nft list ruleset"); strings.Contains(rules, "ct ") {
		t.Errorf("the rules use connection tracking:\n%s", rules)
	}

	r.restart()
	check("without the plugin", false)

	r.enforce(r.endpoint(policy.Lists{}, nil))
	check("without the rules", true)
}

// TestForwardedClaims checks that a container routes for its network, but does not relay the forgeries of an unrelated network.
func TestForwardedClaims(t *testing.T) {
	for _, lists := range []policy.Lists{{}, {To: policy.Any}} {
		r := newRig(t).connect()
		r.container.Sh("sysctl -qw net.ipv4.ip_forward=1; ip neigh replace 10.201.0.77 lladdr 02:00:00:00:00:77 dev eth0")
		r.peer.Sh(`nft 'table netdev t { chain c { type filter hook ingress device eth0 priority 0; udp dport 80 counter; }; }'`)

		// forwards reports whether the container passes a packet on.
		sent := 0
		forwards := func(via string, from netip.Addr) bool {
			fd := socket(t, r.peer, unix.AF_PACKET, unix.SOCK_RAW, 0)
			before := r.Dropped()[policy.Forged]
			b := frame(ownMAC, []byte{2, 0, 0, 0, 0, 3}, firstPacket(from, addr("10.201.0.77"), policy.UDP, 5000, 80, ""))
			passed(t, unix.Sendto(fd, b, 0, &unix.SockaddrLinklayer{Ifindex: indexOf(t, r.peer, via)}))

			hasArrived := false
			eventually(t, "the packet is forwarded or counted", func() bool {
				hasArrived = strings.Contains(r.peer.Sh("nft list table netdev t"), "packets "+string(rune('1'+sent)))
				return hasArrived || r.Dropped()[policy.Forged] > before
			})
			if hasArrived {
				sent++
			}

			return hasArrived
		}

		if !forwards("eth1", addr("10.201.0.9")) {
			t.Fatal("the forgery does not pass without the rules, so the test proves nothing")
		}

		e := r.listless()
		e.Lists = lists
		r.enforce(e)

		if forwards("eth1", addr("10.201.0.9")) {
			t.Errorf("%s: the container relays a forgery", lists.Text())
		}
		if !forwards("eth0", addr("10.201.0.9")) || !forwards("eth1", addr("10.202.0.9")) {
			t.Errorf("%s: the container does not route", lists.Text())
		}
	}
}

// TestForgedFromOtherNetwork checks that the address of an allowed container counts only in the endpoint's own network.
func TestForgedFromOtherNetwork(t *testing.T) {
	r := newRig(t).connect()
	server, frames := socket(t, r.container, unix.AF_INET, unix.SOCK_DGRAM, 0), socket(t, r.peer, unix.AF_PACKET, unix.SOCK_RAW, 0)
	if err := unix.Bind(server, sockaddr(netip.IPv4Unspecified(), 80)); err != nil {
		t.Fatal(err)
	}

	arrives := func(via string) (hasArrived bool) {
		before := r.Dropped()[policy.Forged]
		b := frame(ownMAC, []byte{2, 0, 0, 0, 0, 3}, firstPacket(peer4, own4, policy.UDP, 5000, 80, "xx"))
		passed(t, unix.Sendto(frames, b, 0, &unix.SockaddrLinklayer{Ifindex: indexOf(t, r.peer, via)}))

		eventually(t, "the packet is delivered or counted", func() bool {
			_, err := unix.Read(server, make([]byte, 2))
			hasArrived = err == nil
			return hasArrived || r.Dropped()[policy.Forged] > before
		})

		return hasArrived
	}

	e := r.endpoint(policy.Lists{From: "worker:80/udp"}, named("worker", "1", peer4))
	e.Protected.Sources = e.Subnets
	r.enforce(e)

	if !arrives("eth1") {
		t.Fatal("the forgery does not arrive without the check, so the test proves nothing")
	}

	e.Protected.Inside = e.Subnets
	r.enforce(e)

	if fromOther, fromOwn := arrives("eth1"), arrives("eth0"); fromOther || !fromOwn {
		t.Errorf("the packet arrives from the other network: %t, and from its own: %t", fromOther, fromOwn)
	}
}

// TestLateSandbox checks that a container gets its rules without another call of Apply if its sandbox appears after Join.
func TestLateSandbox(t *testing.T) {
	r := newRig(t).connect()
	e := r.listless()
	e.Sandbox = filepath.Join(t.TempDir(), "late")
	r.Apply(map[string]policy.Endpoint{id: e})

	if err := os.Symlink(r.container.Path(), e.Sandbox); err != nil {
		t.Fatal(err)
	}

	eventually(t, "the rules are written", func() bool { return r.Status(id).Err == nil })
}

// TestGainingLists checks that the same tables change between the rules with and without lists.
func TestGainingLists(t *testing.T) {
	r := newRig(t).connect()
	fd := socket(t, r.container, unix.AF_INET, unix.SOCK_DGRAM, 0)

	for _, lists := range []policy.Lists{{}, {To: policy.None}, {}} {
		e := r.listless()
		e.Lists = lists
		r.enforce(e)

		if got := passed(t, unix.Sendto(fd, nil, 0, sockaddr(peer4, 80))); got != lists.IsZero() {
			t.Errorf("with %s, a packet passes: %t", lists.Text(), got)
		}
	}
}
