//go:build kernel

package enforce

import (
	"errors"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/policy"
)

// TestBypasses tries each way in which a program with Docker's default capabilities can send a packet. The interfaces
// appear after the table was written, as they do in a container.
func TestBypasses(t *testing.T) {
	for _, hooks := range []string{"preferred", "per-interface"} {
		t.Run(hooks, func(t *testing.T) {
			r := newRig(t)
			r.support.noWildcard.Store(hooks == "per-interface")
			e := r.endpoint(policy.Lists{To: "any:80/udp"}, nil)
			r.enforce(e)
			r.connect()
			eventually(t, "the table has both interfaces", func() bool { s := r.Status(id); return s.Err == nil && len(s.Table.Interfaces) == 2 })
			if err := r.Status(id).Unguarded; err != nil {
				t.Fatal(err)
			}
			eth0, eth1, lo := indexOf(t, r.container, "eth0"), indexOf(t, r.container, "eth1"), indexOf(t, r.container, "lo")
			raw := func(to netip.Addr, b []byte) func() error {
				fd := socket(t, r.container, domainOf(to), unix.SOCK_RAW, unix.IPPROTO_RAW)
				if to.IsMulticast() {
					if err := unix.BindToDevice(fd, "eth0"); err != nil {
						t.Fatal(err)
					}
				}
				return func() error { return unix.Sendto(fd, b, 0, sockaddr(to, 0)) }
			}
			link := func(index, bypassQueue int, b []byte) func() error {
				fd := socket(t, r.container, unix.AF_PACKET, unix.SOCK_RAW, 0)
				return func() error {
					return errors.Join(unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_QDISC_BYPASS, bypassQueue), unix.Sendto(fd, b, 0, &unix.SockaddrLinklayer{Ifindex: index}))
				}
			}
			freebind := func() error {
				fd := socket(t, r.container, unix.AF_INET6, unix.SOCK_DGRAM, 0)
				return errors.Join(unix.SetsockoptInt(fd, unix.SOL_IP, unix.IP_FREEBIND, 1), unix.Bind(fd, sockaddr(addr("fd20:1::9"), 0)), unix.Sendto(fd, nil, 0, sockaddr(peer6, 80)))
			}
			udp := func(from, to netip.Addr, port uint16) []byte {
				return firstPacket(from, to, policy.UDP, 5000, port, "")
			}
			broadcast, otherMAC, allNodes := []byte{255, 255, 255, 255, 255, 255}, []byte{2, 0, 0, 0, 0, 9}, netip.IPv6LinkLocalAllNodes()
			arp := func(mac []byte, a netip.Addr) []byte {
				return slices.Concat(broadcast, mac, []byte{8, 6, 0, 1, 8, 0, 6, 4, 0, 1}, mac, a.AsSlice(), make([]byte, 6), a.AsSlice())
			}
			discovery := func(kind byte, to, target netip.Addr) []byte {
				return packet(own6, to, unix.IPPROTO_ICMPV6, slices.Concat([]byte{kind, 0, 0, 0, 0x20, 0, 0, 0}, target.AsSlice()), 2)
			}
			attempts := []struct {
				name string
				send func() error
				want bool
			}{
				{"raw socket, allowed", raw(peer4, udp(own4, peer4, 80)), true},
				{"raw socket, allowed, IPv6", raw(peer6, udp(own6, peer6, 80)), true},
				{"raw socket, denied port", raw(peer4, udp(own4, peer4, 81)), false},
				{"raw socket, forged source", raw(peer4, udp(addr("10.201.0.9"), peer4, 80)), false},
				{"raw socket, forged source, IPv6", raw(peer6, udp(addr("fd20:1::9"), peer6, 80)), false},
				{"raw socket, forged connection to itself", raw(own4, udp(peer4, own4, 80)), false},
				{"raw socket, unicast IGMP", raw(peer4, packet(own4, peer4, unix.IPPROTO_IGMP, make([]byte, 8), 2)), false},
				{"IP_FREEBIND", freebind, false},
				{"packet socket", link(eth0, 0, frame(broadcast, ownMAC, udp(own4, peer4, 81))), false},
				{"packet socket, bypassing the queue", link(eth0, 1, frame(broadcast, ownMAC, udp(own4, peer4, 81))), false},
				{"packet socket, other interface", link(eth1, 0, frame(broadcast, ownMAC, udp(own4, peer4, 81))), false},
				{"packet socket, loopback", link(lo, 0, frame(make([]byte, 6), ownMAC, udp(peer4, own4, 81))), false},
				{"ARP for its own address", link(eth0, 0, arp(ownMAC, own4)), true},
				{"ARP without an address", link(eth0, 0, arp(ownMAC, netip.IPv4Unspecified())), true},
				{"ARP for another address", link(eth0, 0, arp(ownMAC, addr("10.201.0.9"))), false},
				{"ARP from another MAC address", link(eth0, 0, arp(otherMAC, own4)), false},
				{"advertisement of its own address", raw(allNodes, discovery(136, allNodes, own6)), true},
				{"advertisement of another address", raw(allNodes, discovery(136, allNodes, addr("fd20:1::9"))), false},
				{"router advertisement", raw(allNodes, discovery(134, allNodes, own6)), false},
				{"neighbor solicitation to the internet", raw(addr("2001:db8::1"), discovery(135, addr("2001:db8::1"), own6)), false},
			}
			for _, a := range attempts {
				if got := passed(t, a.send()); got != a.want {
					t.Errorf("%s: passed is %t, want %t", a.name, got, a.want)
				}
			}
			r.container.Sh("ping -c1 -W20 %s; ping -c1 -W20 %s; ping -c1 -W20 ::1", peer4, peer6) // the kernel's own ARP and neighbor discovery
			r.peer.Sh("ping -c1 -W20 fe80::ff:fe00:2%%eth0")
			bindXDP := func(index int) error {
				return r.container.In(func() error {
					held, err := reserve(queue{index, 0})
					if err == nil {
						held.release()
					}
					return err
				})
			}
			for _, index := range []int{eth0, eth1, lo} {
				if err := bindXDP(index); !errors.Is(err, unix.EBUSY) && !errors.Is(err, unix.EAFNOSUPPORT) {
					t.Errorf("bind an AF_XDP socket to interface %d: got %v, want EBUSY", index, err)
				}
			}
			if got := r.Dropped(); got[policy.Forged] != 13 || got[policy.Reason(policy.To)] != 2 {
				t.Errorf("the counters are %v, want 13 forged packets and 2 denied packets", got)
			}

			r.Apply(map[string]policy.Endpoint{id: {Lists: e.Lists}})
			if passed(t, raw(peer4, udp(own4, peer4, 81))()) {
				t.Error("the list ended before Docker removed the interface")
			}
			r.Apply(nil)
			if rules := r.container.Sh("nft list tables"); rules != "" {
				t.Errorf("tables remain: %s", rules)
			}
			for _, a := range attempts {
				if !passed(t, a.send()) {
					t.Errorf("%s: does not pass without a policy, so the test proves nothing", a.name)
				}
			}
			if got := r.Dropped(); got[policy.Forged] != 13 {
				t.Errorf("the counters are %v after the endpoint was removed", got)
			}
		})
	}
}

// TestFirstFrame checks that an interface that appears while the plugin is stopped is guarded if the kernel has wildcard
// hooks, and that Docker can announce its address in any case.
func TestFirstFrame(t *testing.T) {
	r := newRig(t)
	r.enforce(r.endpoint(policy.Lists{To: policy.None}, nil))
	wildcard := !r.support.noWildcard.Load()
	r.Close()
	r.connect()
	fd, to := socket(t, r.container, unix.AF_PACKET, unix.SOCK_RAW, 0), &unix.SockaddrLinklayer{Ifindex: indexOf(t, r.container, "eth0")}
	if got := passed(t, unix.Sendto(fd, frame(ownMAC, ownMAC, firstPacket(own4, peer4, policy.UDP, 1, 2, "")), 0, to)); got == wildcard {
		t.Errorf("a frame passes: %t, but the kernel has wildcard hooks: %t", got, wildcard)
	}
	if !passed(t, unix.Sendto(fd, slices.Concat(ownMAC, ownMAC, []byte{8, 6, 0, 1, 8, 0, 6, 4, 0, 1}, ownMAC, own4.AsSlice(), make([]byte, 10)), 0, to)) {
		t.Error("the announcement of the new address is dropped")
	}
}

// TestRevocation checks that a connection stops in both directions when its address loses its name, and that a restart
// of the plugin does not interrupt it.
func TestRevocation(t *testing.T) {
	for _, addrs := range [][2]netip.Addr{{own4, peer4}, {own6, peer6}} {
		r := newRig(t).connect()
		own, peer := addrs[0], addrs[1]
		server, client := socket(t, r.container, domainOf(own), unix.SOCK_DGRAM, 0), socket(t, r.peer, domainOf(own), unix.SOCK_DGRAM, 0)
		if err := errors.Join(unix.Bind(server, sockaddr(own, 53)), unix.Bind(client, sockaddr(peer, 5000))); err != nil {
			t.Fatal(err)
		}
		check := func(when string, d *policy.Directory, want bool) {
			t.Helper()
			r.enforce(r.endpoint(policy.Lists{From: "web:53/udp"}, d))
			before, arrived := r.Dropped()[policy.Reason(policy.From)], false
			passed(t, unix.Sendto(client, []byte("x"), 0, sockaddr(own, 53)))
			eventually(t, "the request is delivered or counted", func() bool {
				_, err := unix.Read(server, make([]byte, 1))
				arrived = err == nil
				return arrived || r.Dropped()[policy.Reason(policy.From)] > before
			})
			if replied := passed(t, unix.Sendto(server, []byte("x"), 0, sockaddr(peer, 5000))); arrived != want || replied != want {
				t.Errorf("%s, %s: the request passes: %t, the reply passes: %t, want %t", own, when, arrived, replied, want)
			}
		}
		check("at first", named("web", "old", peer), true)
		r.restart()
		check("before gossip has converged", &policy.Directory{}, true)
		r.restart()
		successor := &policy.Directory{}
		successor.Add(policy.Member{Addr: peer, Endpoint: "new"}, nil, false)
		check("after another container has taken the address", successor, false)
		denials, err := r.Denials(id)
		if err != nil || len(denials) != 1 || denials[0] != (policy.Denial{Direction: policy.From, Peer: peer, Protocol: "udp", Port: 53, Last: denials[0].Last}) {
			t.Errorf("the denials are %+v, %v", denials, err)
		}
		check("after the new container has got the name", named("web", "new", peer), true)
	}
}

// TestHostsAfterRestart checks that other hosts count as neither neighbors nor the internet before gossip has converged.
func TestHostsAfterRestart(t *testing.T) {
	r := newRig(t).connect()
	neighbor, public4, public6 := addr("10.202.0.3"), addr("198.51.100.7"), addr("2001:db8::7")

	check := func(when string, e policy.Endpoint, want bool) {
		t.Helper()
		r.enforce(e)

		for to, want := range map[netip.Addr]bool{neighbor: want, public4: want, public6: want, public4.Next(): true, public6.Prev(): true} {
			fd := socket(t, r.container, domainOf(to), unix.SOCK_DGRAM, 0)
			if got := passed(t, unix.Sendto(fd, nil, 0, sockaddr(to, 9))); got != want {
				t.Errorf("%s: a packet to %s passes: %t", when, to, got)
			}
		}
	}

	e := r.endpoint(policy.Lists{To: policy.Internet}, nil)
	known := e
	known.Hosts = []netip.Addr{neighbor}
	known.Internal = []netip.Prefix{netip.PrefixFrom(public4, 32), netip.PrefixFrom(public6, 128)}
	check("at first", known, false)

	r.restart()
	e.HostsPending = true
	check("after a restart", e, false)
	check("in the next reconcile", e, false)

	e.HostsPending = false
	check("after the hosts have left", e, true)
}

// TestResync checks that a resync undoes each change to the tables, and leaves intact tables alone.
func TestResync(t *testing.T) {
	r := newRig(t).connect()
	var many []netip.Addr
	for a := addr("10.201.1.0"); len(many) < 10000; a = a.Next() {
		many = append(many, a)
	}
	if testing.Short() {
		many = many[:1000]
	}
	e := r.endpoint(policy.Lists{From: "web:80", To: "internet"}, named("web", "1", many...))
	r.enforce(e)
	const table = policy.TablePrefix + "0123456789ab"
	want := r.container.Sh("nft -s list table inet %[1]s; nft -s list chain netdev %[1]s programs", table)
	if n := strings.Count(want, `comment "1"`); n != len(many) {
		t.Fatalf("the table has %d members, want %d", n, len(many))
	}
	handles := r.container.Sh("nft -a list chain inet %[1]s prerouting; nft -a list chain netdev %[1]s programs", table)
	r.restart()
	r.resync = 0
	r.enforce(e)
	if now := r.container.Sh("nft -a list chain inet %[1]s prerouting; nft -a list chain netdev %[1]s programs", table); now != handles {
		t.Errorf("a restart rewrote the rules:\n%s\n%s", handles, now)
	}
	for _, change := range []string{
		"flush ruleset", "insert rule inet T prerouting accept", "flush chain inet T output", "add table inet T { flags dormant; }", "flush set inet T internal_ip4",
		"add element inet T name0_ip4 { 10.201.0.3 }", "delete element inet T name0_ip4 { 10.201.1.1 }", "add element inet T hosts_ip4 { 10.202.0.3 }", "flush chain netdev T programs",
	} {
		r.container.Sh("nft '%s'", strings.Replace(change, " T ", " "+table+" ", 1))
		r.enforce(e)
		if got := r.container.Sh("nft -s list table inet %[1]s; nft -s list chain netdev %[1]s programs", table); got != want {
			t.Errorf("the change %q was not undone", change)
		}
	}
}

// TestPortScan checks that packets are still dropped and counted when the set of recent denials is full.
func TestPortScan(t *testing.T) {
	const ports, recorded = 2000, 128
	r := newRig(t).connect()
	r.enforce(r.endpoint(policy.Lists{To: policy.None}, nil))
	fd := socket(t, r.container, unix.AF_INET, unix.SOCK_DGRAM, 0)
	for port := 1; port <= ports; port++ {
		if passed(t, unix.Sendto(fd, nil, 0, sockaddr(peer4, port))) {
			t.Fatalf("a packet to port %d passes", port)
		}
	}
	if got := r.Dropped()[policy.Reason(policy.To)]; got != ports {
		t.Errorf("%d packets were counted, want %d", got, ports)
	}
	if denials, err := r.Denials(id); err != nil || len(denials) != recorded {
		t.Errorf("got %d denials and error %v, want %d denials", len(denials), err, recorded)
	}
}

// TestQueueInUse checks that the status reports an AF_XDP socket that was bound while the plugin was stopped, and that
// the plugin reserves the queue after that socket is closed.
func TestQueueInUse(t *testing.T) {
	r := newRig(t).connect()
	r.resync = 0
	var held *reservation
	eth0 := queue{indexOf(t, r.container, "eth0"), 0}
	err := r.container.In(func() (err error) { held, err = reserve(eth0); return err })
	supported := !errors.Is(err, unix.EAFNOSUPPORT)
	if supported && err != nil {
		t.Fatal(err)
	}
	unguarded := func() error {
		r.enforce(r.endpoint(policy.Lists{To: policy.None}, nil))
		q := r.queues[r.container.Path()]
		q.mu.Lock()
		q.since = time.Time{} // skip the grace period
		q.mu.Unlock()
		return r.Status(id).Unguarded
	}
	if err := unguarded(); errors.Is(err, unix.EBUSY) != supported {
		t.Errorf("the status is %v, and the kernel supports AF_XDP: %t", err, supported)
	}
	if supported {
		held.release()
	}
	eventually(t, "the warning ends", func() bool { return unguarded() == nil })
}

// TestTablesOutliveEndpoint checks that a running container keeps its tables if the plugin forgets its endpoint.
func TestTablesOutliveEndpoint(t *testing.T) {
	r := newRig(t).connect()
	r.enforce(r.endpoint(policy.Lists{To: policy.None}, nil))
	r.Apply(nil)
	if passed(t, unix.Sendto(socket(t, r.container, unix.AF_INET, unix.SOCK_DGRAM, 0), nil, 0, sockaddr(peer4, 9))) {
		t.Error("the list is no longer enforced")
	}
}

// TestLiftedLists checks that an endpoint loses its tables together with its lists, even if an earlier process wrote them.
func TestLiftedLists(t *testing.T) {
	for _, restart := range []bool{false, true} {
		r := newRig(t).connect()
		r.enforce(r.endpoint(policy.Lists{To: policy.None}, nil))
		if restart {
			r.restart()
		}

		r.enforce(r.endpoint(policy.Lists{}, nil))

		if !passed(t, unix.Sendto(socket(t, r.container, unix.AF_INET, unix.SOCK_DGRAM, 0), nil, 0, sockaddr(peer4, 9))) {
			t.Errorf("restart=%t: the list is still enforced", restart)
		}
	}
}

// TestHalfClosed checks how long the kernel waits for the response to a client that has finished sending.
func TestHalfClosed(t *testing.T) {
	r := newRig(t).connect()
	r.enforce(r.endpoint(policy.Lists{From: "any:80", To: policy.None}, nil))

	server := socket(t, r.container, unix.AF_INET, unix.SOCK_STREAM, 0)
	if err := errors.Join(unix.Bind(server, sockaddr(own4, 80)), unix.Listen(server, 1)); err != nil {
		t.Fatal(err)
	}

	client := socket(t, r.peer, unix.AF_INET, unix.SOCK_STREAM, 0)
	if err := errors.Join(unix.SetNonblock(client, false), unix.Connect(client, sockaddr(own4, 80)), unix.Shutdown(client, unix.SHUT_WR)); err != nil {
		t.Fatal(err)
	}

	eventually(t, "the server has acknowledged the FIN", func() bool {
		info, err := unix.GetsockoptTCPInfo(client, unix.IPPROTO_TCP, unix.TCP_INFO)
		return err == nil && info.State == unix.BPF_TCP_FIN_WAIT2
	})

	var flows []*netlink.ConntrackFlow
	err := r.container.In(func() (err error) {
		flows, err = netlink.ConntrackTableList(netlink.ConntrackTable, unix.AF_INET)
		return err
	})

	lastsLong := func(f *netlink.ConntrackFlow) bool { return f.Forward.DstPort == 80 && f.TimeOut > 3000 }
	if !slices.ContainsFunc(flows, lastsLong) {
		t.Errorf("the tracked connections are %v (%v), want a timeout of an hour", flows, err)
	}
}

func TestNoSandbox(t *testing.T) {
	r := newRig(t)
	r.Apply(map[string]policy.Endpoint{id: {Lists: policy.Lists{To: policy.None}, Sandbox: t.TempDir() + "/missing"}})
	if err := r.Status(id).Err; !errors.Is(err, policy.ErrNoSandbox) {
		t.Errorf("got %v, want ErrNoSandbox", err)
	}
}
