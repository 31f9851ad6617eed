//go:build kernel

package linux_test

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/vishvananda/netlink"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// udpTo returns a frame with a UDP packet for one of the host's own addresses, sent to the MAC address dst.
func udpTo(dst cluster.MAC, ip string, port uint16) []byte {
	from, to := addr("10.32.0.12").As4(), addr(ip).As4()
	src := containerMAC(2)
	b := append(append(dst[:len(dst):len(dst)], src[:]...), 8, 0)
	h := []byte{0x45, 0, 0, 33, 0, 1, 0, 0, 64, 17, 0, 0}
	h = append(append(h, from[:]...), to[:]...)
	var sum uint32
	for i := 0; i < len(h); i += 2 {
		sum += uint32(binary.BigEndian.Uint16(h[i:]))
	}
	binary.BigEndian.PutUint16(h[10:], ^uint16(sum>>16+sum&0xffff))
	u := binary.BigEndian.AppendUint16([]byte{0, 99}, port)
	return append(append(append(b, h...), u...), 0, 13, 0, 0, 'h', 'e', 'l', 'l', 'o')
}

// arpFor returns a broadcast ARP request from an unknown sender for one of the host's own addresses.
func arpFor(ip string) []byte {
	from, to := addr("10.32.0.99").As4(), addr(ip).As4()
	m := containerMAC(2)
	b := []byte{255, 255, 255, 255, 255, 255}
	b = append(append(b, m[:]...), 8, 6, 0, 1, 8, 0, 6, 4, 0, 1)
	b = append(append(b, m[:]...), from[:]...)
	return append(append(b, 0, 0, 0, 0, 0, 0), to[:]...)
}

// routerAdvertisement returns a frame that advertises a default route to all nodes.
func routerAdvertisement() []byte {
	m := containerMAC(2)
	src, dst := addr("fe80::ff:fe00:12").As16(), addr("ff02::1").As16()
	icmp := []byte{134, 0, 0, 0, 64, 0, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0}
	pseudo := append(append(slices.Clone(src[:]), dst[:]...), 0, 0, 0, byte(len(icmp)), 0, 0, 0, 58)
	var sum uint32
	for i, all := 0, append(pseudo, icmp...); i < len(all); i += 2 {
		sum += uint32(binary.BigEndian.Uint16(all[i:]))
	}
	binary.BigEndian.PutUint16(icmp[2:], ^uint16(sum>>16+sum&0xffff))
	b := append([]byte{0x33, 0x33, 0, 0, 0, 1}, m[:]...)
	b = append(b, 0x86, 0xdd, 0x60, 0, 0, 0, 0, byte(len(icmp)), 58, 255)
	return append(append(append(b, src[:]...), dst[:]...), icmp...)
}

// Frames that arrive on a VXLAN device or bridge reach the container but not the host's own network stack. Each frame
// is first sent without the guards, to prove that it would otherwise get through.
func TestLinuxGuards(t *testing.T) {
	t.Parallel()
	for _, kind := range []kernel.Kind{kernel.Macvlan, kernel.Veth} {
		t.Run(string(kind), func(t *testing.T) {
			a, b := newNodes(t, kind, "192.0.2.")
			for _, x := range []*node{a, b} { // with proxy enabled, the device would drop the ARP request
				v := x.want[kernel.Link{Name: "is-v1"}.Key()].(kernel.Link)
				v.Proxy = false
				x.want.Put(v)
				apply(t, x.k, x.want)
				if kind == kernel.Macvlan {
					x.start(t)
				}
			}
			mustReach(t, a.box, containerB...)
			dev := "is-v1"
			if kind == kernel.Veth {
				dev = "is-b1"
			}
			var socket net.PacketConn
			err := a.in(func() (err error) {
				socket, err = net.ListenPacket("udp4", "192.0.2.1:9999")
				return err
			})
			if err != nil {
				t.Fatal(err)
			}
			defer socket.Close()
			received := func(wait time.Duration) bool {
				_ = socket.SetReadDeadline(time.Now().Add(wait))
				_, _, err := socket.ReadFrom(make([]byte, 100))
				return err == nil
			}
			resolved := func() bool { return a.sh("ip neigh show 10.32.0.99 dev %s", dev) != "" }
			routed := func() bool { return a.sh("ip -6 route show default") != "" }
			until := func(what string, is func() bool, provoke func()) {
				t.Helper()
				await(t, what, func() error {
					if provoke(); is() {
						return nil
					}
					return fmt.Errorf("it does not happen")
				})
			}
			udp := func() { b.box.send("eth0", udpTo(mac(1), "192.0.2.1", 9999)) }
			arp := func() { b.box.send("eth0", arpFor("192.0.2.1")) }
			ra := func() { b.box.send("eth0", routerAdvertisement()) }

			apply(t, a.k, a.unguarded())
			until("UDP enters without a guard", func() bool { return received(50 * time.Millisecond) }, udp)
			until("ARP enters without a guard", resolved, arp)
			until("router advertisement enters without a guard", routed, ra)

			apply(t, a.k, a.want)
			const forget = "while ip -6 route del default 2>/dev/null; do :; done"
			a.sh("ip neigh del 10.32.0.99 dev %s; %s", dev, forget)
			a.box.sh(forget)
			for received(0) {
			}
			dropped := func(family, chain string) int {
				n := 0
				for line := range strings.Lines(a.sh("nft list chain %s isthmus %s", family, chain)) {
					var packets int
					if _, rest, ok := strings.Cut(line, "counter packets "); ok {
						_, _ = fmt.Sscan(rest, &packets)
						n += packets
					}
				}
				return n
			}
			chain := "refused"
			if kind == kernel.Veth {
				chain = "input"
			}
			start := dropped("inet", chain)
			until("UDP is dropped", func() bool { return dropped("inet", chain) > start }, udp)
			start = dropped("inet", chain)
			until("router advertisement is dropped", func() bool { return dropped("inet", chain) > start }, ra)
			start = dropped("arp", "input")
			until("ARP is dropped", func() bool { return dropped("arp", "input") > start }, arp)
			until("the container gets the router advertisement", func() bool { return a.box.sh("ip -6 route show default") != "" }, ra)
			if received(50*time.Millisecond) || resolved() || routed() {
				t.Errorf("entered the host: UDP %v, ARP %v, RA %v", received(0), resolved(), routed())
			}
			mustReach(t, a.box, containerB...)
		})
	}
}

// Our tunnels create no conntrack entries, but similar packets to another address do.
func TestLinuxNoTrack(t *testing.T) {
	t.Parallel()
	underlays := []string{"192.0.2.", "fd00::"}
	for _, underlay := range fullOrShort(underlays, underlays[1:]) {
		t.Run(underlay, func(t *testing.T) {
			a, b := newNodes(t, kernel.Macvlan, underlay,
				"nft 'add table inet theirs; add chain inet theirs in { type filter hook input priority 0; }; add rule inet theirs in ct state new'")
			mustReach(t, a.box, containerB...)
			// Multicast from a's container may have reached b before b's guards were installed.
			for _, x := range []*node{a, b} {
				if err := x.in(func() error { return netlink.ConntrackTableFlush(netlink.ConntrackTable) }); err != nil {
					t.Fatal(err)
				}
			}
			mustReach(t, a.box, containerB...)
			tracked := func(x *node) bool { return strings.Contains(x.sh("cat /proc/net/nf_conntrack"), "dport=8475") }
			if tracked(a) || tracked(b) {
				t.Errorf("tracked:\n%s", a.sh("cat /proc/net/nf_conntrack")+b.sh("cat /proc/net/nf_conntrack"))
			}

			bits := map[bool]int{true: 64, false: 24}[strings.Contains(underlay, ":")]
			b.sh("ip addr add %s77/%d dev u0 nodad", underlay, bits)
			b.sh("nft flush chain inet isthmus input") // a dropped packet would not create an entry
			err := a.in(func() error {
				c, err := net.Dial("udp", net.JoinHostPort(underlay+"77", fmt.Sprint(vxlanPort)))
				if err == nil {
					defer c.Close()
					_, err = c.Write([]byte("hello"))
				}
				return err
			})
			if err != nil {
				t.Fatal(err)
			}
			await(t, "another address is tracked", func() error {
				if !tracked(b) {
					return fmt.Errorf("it is not")
				}
				return nil
			})
			b.sh("ip addr del %s77/%d dev u0", underlay, bits)

			apply(t, a.k, a.unguarded())
			mustReach(t, a.box, containerB...)
			if !tracked(a) {
				t.Error("not tracked without the guard: the test proves nothing")
			}
		})
	}
}

// A table with an older layout version is replaced.
func TestLinuxReplacesLayout(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	k := s.open()
	s.sh(`nft 'table inet isthmus {
		set drop_links { type ifname; elements = { is-v1, is-gone } }
		chain prerouting { type filter hook prerouting priority -310; iifname @drop_links counter drop comment "isthmus layout 1"; }
	}'`)
	apply(t, k, networks("192.0.2.1", "192.0.2.9"))
	if out := s.sh("nft list ruleset"); strings.Contains(out, `layout 1"`) || strings.Contains(out, "is-gone") {
		t.Errorf("still\n%s", out)
	}
}

// With br_netfilter enabled, Docker's FORWARD policy DROP applies to bridged frames. Our accept rule overrides it in
// both iptables backends, but the operator's rules in DOCKER-USER take precedence.
func TestLinuxForwardDrop(t *testing.T) {
	t.Parallel()
	type place struct {
		backend string
		docker  bool
	}
	places := []place{{"nft", true}, {"legacy", true}, {"nft", false}, {"legacy", false}}
	for _, p := range fullOrShort(places, places[:2]) {
		t.Run(fmt.Sprintf("%s-%t", p.backend, p.docker), func(t *testing.T) {
			iptables, ip6tables := "iptables-"+p.backend, "ip6tables-"+p.backend
			a, _ := newNodes(t, kernel.Veth, "192.0.2.")
			mustReach(t, a.box, containerB...)
			mustNotReach := func(why string) {
				t.Helper()
				for _, address := range containerB {
					if err := a.box.reach(address, 300*time.Millisecond); err == nil {
						t.Errorf("%s is reached although %s", address, why)
					}
				}
			}
			a.sh("echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables; echo 1 > /proc/sys/net/bridge/bridge-nf-call-ip6tables")
			first := 1 // line number of our first rule
			docker := func(tool string) {
				if p.docker {
					first = 3
					a.sh("%[1]s -I FORWARD -j DOCKER-USER; %[1]s -A FORWARD -m conntrack --ctstate ESTABLISHED -o docker0 -j ACCEPT", tool)
				}
			}
			for _, tool := range []string{iptables, ip6tables} {
				a.sh("%s -P FORWARD DROP; %s -N DOCKER-USER", tool, tool)
				docker(tool)
			}
			before := a.sh("%s -S; %s -S", iptables, ip6tables)
			mustNotReach("FORWARD drops: the test proves nothing")
			if ops := apply(t, a.k, a.want); len(ops) != 1 {
				t.Errorf("operations:\n%s", text(ops))
			}
			mustReach(t, a.box, containerB...)
			for _, tool := range []string{iptables, ip6tables} {
				contains(t, a.sh("%s -L FORWARD -v -n", tool), "/* isthmus is-b1 */")
				rules := strings.Split(a.sh("%s -S FORWARD", tool), "\n")
				contains(t, rules[first], "-i is-b1 -o is-b1", "-j ACCEPT")
				// In nftables, iptables-save and iptables-restore convert our comment to a different representation.
				a.sh("%s-save > /tmp/$$.rules; %s-restore < /tmp/$$.rules; rm /tmp/$$.rules", tool, tool)
			}
			if ops := apply(t, a.k, a.want); len(ops) != 0 {
				t.Errorf("not recognized after restoring:\n%s", text(ops))
			}
			mustReach(t, a.box, containerB...)
			if p.docker {
				for _, target := range []string{"RETURN", "DROP"} {
					a.sh("%[1]s -I DOCKER-USER -i is-b1 -j %[3]s; %[2]s -I DOCKER-USER -i is-b1 -j %[3]s", iptables, ip6tables, target)
					if ops := apply(t, a.k, a.want); len(ops) != 0 {
						t.Errorf("after a rule in DOCKER-USER:\n%s", text(ops))
					}
					if target == "DROP" {
						mustNotReach("the operator drops it")
					} else {
						mustReach(t, a.box, containerB...)
					}
				}
				a.sh("%s -F DOCKER-USER; %s -F DOCKER-USER", iptables, ip6tables)
			}
			rule := " FORWARD -i is-b1 -o is-b1 -m comment --comment 'isthmus is-b1' -j ACCEPT"
			for _, command := range []string{iptables + " -F FORWARD", ip6tables + " -D" + rule, iptables + " -I" + rule} {
				a.sh("%s", command)
				if ops := apply(t, a.k, a.want); len(ops) != 1 {
					t.Errorf("after %s:\n%s", command, text(ops))
				}
				mustReach(t, a.box, containerB...)
			}
			a.sh("%s -F FORWARD", iptables)
			apply(t, a.k, a.unguarded())
			docker(iptables)
			if after := a.sh("%s -S; %s -S", iptables, ip6tables); after != before {
				t.Errorf("was\n%s\nis\n%s", before, after)
			}
		})
	}
}

// Our rule moves behind the jump to DOCKER-USER whenever that jump appears.
func TestLinuxForwardRuleFollowsDockerUser(t *testing.T) {
	t.Parallel()
	for _, iptables := range []string{"iptables-nft", "iptables-legacy"} {
		t.Run(iptables, func(t *testing.T) {
			s := newSpace(t)
			k := s.open()
			want := networks("192.0.2.1", "192.0.2.9")
			apply(t, k, want) // without a FORWARD chain, there is nothing to do and no difference remains
			for _, c := range []struct {
				command string
				ops     int
				rules   string // expected first rules of FORWARD
			}{
				{"-P FORWARD DROP", 1, "-i is-b2 -o is-b2"},
				{"-N DOCKER-USER; " + iptables + " -I FORWARD -j DOCKER-USER", 0, "-j DOCKER-USER\n-A FORWARD -i is-b2 -o is-b2"},
				{"-D FORWARD 1; " + iptables + " -A FORWARD -j DOCKER-USER", 1, "-j DOCKER-USER\n-A FORWARD -i is-b2 -o is-b2"},
				{"-F FORWARD", 1, "-i is-b2 -o is-b2"},
			} {
				s.sh("%s %s", iptables, c.command)
				if ops := apply(t, k, want); len(ops) != c.ops {
					t.Errorf("after %s:\n%s", c.command, text(ops))
				}
				contains(t, s.sh("%s -S FORWARD", iptables), "-P FORWARD DROP\n-A FORWARD "+c.rules)
				if n := strings.Count(s.sh("%s -S", iptables), "is-b2 -o"); n != 1 {
					t.Errorf("%d rules", n)
				}
			}
		})
	}
}

// A third-party rule whose text mentions isthmus or DOCKER-USER is not mistaken for our rule or for the jump to that
// chain.
func TestLinuxForwardIgnoresSimilarComments(t *testing.T) {
	t.Parallel()
	for _, iptables := range []string{"iptables-nft", "iptables-legacy"} {
		t.Run(iptables, func(t *testing.T) {
			s := newSpace(t)
			k := s.open()
			s.sh("%[1]s -P FORWARD DROP; %[1]s -N DOCKER-USER; %[1]s -A FORWARD -m comment --comment 'not DOCKER-USER' -j ACCEPT", iptables)
			s.sh("%[1]s -A FORWARD -s 192.0.2.7 -m comment --comment 'theirs, for isthmus is-b2' -j DROP; %[1]s -A FORWARD -j LOG --log-prefix 'isthmus is-b2'", iptables)
			for _, comment := range []string{"isthmus clients", "isthmus from office", "isthmus is-b2 is ours", "isthmus keeps is-b2 apart"} {
				s.sh("%s -A FORWARD -s 192.0.2.8 -m comment --comment '%s' -j DROP", iptables, comment)
			}
			before := s.sh("%s -S", iptables)
			apply(t, k, networks("192.0.2.1", "192.0.2.9"))
			contains(t, s.sh("%s -S FORWARD", iptables), "-i is-b2 -o is-b2")
			apply(t, k, stateOf())
			if after := s.sh("%s -S", iptables); after != before {
				t.Errorf("was\n%s\nis\n%s", before, after)
			}
		})
	}
}

// Tunnel packets from a container do not reach any cluster host, regardless of their source address. They do reach
// external networks, and a cluster host on the same bridge, such as a virtual machine, can still reach the other hosts.
func TestLinuxContainersStayOutOfTunnels(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		kind                 kernel.Kind
		network, wire, inner string
		bits                 int
	}{
		{kernel.IPIP, "ip4:4", "192.0.2.", "172.17.0.", 24}, {kernel.GRE, "ip4:47", "192.0.2.", "172.17.0.", 24}, {"", "ip4:17", "192.0.2.", "172.17.0.", 24},
		{kernel.IPIP, "ip6:41", "fd99::", "fd17::", 64}, {kernel.GRE, "ip6:47", "fd99::", "fd17::", 64}, {"", "ip6:17", "fd99::", "fd17::", 64},
	} {
		t.Run(c.network, func(t *testing.T) {
			box, host, far := newSpace(t), newSpace(t), newSpace(t)
			own, peer, third, world, container, guest := c.wire+"1", c.wire+"2", c.wire+"3", c.wire+"9", c.inner+"2", c.inner+"3"
			host.sh("ip link add docker0 type veth peer name u0 netns %s; ip link add u0 type veth peer name u0 netns %s", box.path(), far.path())
			give := func(s *space, dev string, all ...string) {
				for _, a := range all {
					s.sh("ip addr add %s/%d dev %s nodad; ip link set %[3]s up", a, c.bits, dev)
				}
				s.sh("sysctl -w net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.%s.rp_filter=0", dev)
			}
			give(host, "docker0", c.inner+"1")
			give(host, "u0", own)
			give(far, "u0", peer, world)
			give(box, "u0", container, guest)
			box.sh("ip addr add %s dev u0 nodad; ip route add default via %s1", third, c.inner)
			host.sh("sysctl -w net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1")

			arrives := func(from, to string) error {
				var in, out net.PacketConn
				at := map[bool]*space{true: host, false: far}[to == own]
				if err := errors.Join(at.in(func() (err error) { in, err = net.ListenPacket(c.network, to); return err }),
					box.in(func() (err error) { out, err = net.ListenPacket(c.network, from); return err })); err != nil {
					t.Fatal(err)
				}
				defer in.Close()
				defer out.Close()
				if _, err := out.WriteTo([]byte{0, 9, 8475 >> 8, 8475 & 0xff, 0, 8, 0, 0}, &net.IPAddr{IP: net.ParseIP(to)}); err != nil {
					return err
				}
				_ = in.SetReadDeadline(time.Now().Add(100 * time.Millisecond))
				_, _, err := in.ReadFrom(make([]byte, 100))
				return err
			}
			allowed, forbidden := [][2]string{{container, world}, {guest, peer}, {guest, own}}, [][2]string{{container, peer}, {third, peer}, {third, own}}
			pass := func(ways [][2]string) {
				for _, way := range ways {
					await(t, fmt.Sprint(way), func() error { return arrives(way[0], way[1]) })
				}
			}
			pass(forbidden)
			want := stateOf(kernel.Guard{Rule: kernel.IsolateBridge, Dev: "docker0"}, kernel.Guard{Rule: kernel.DropUnknownVTEPs, Tunnel: netip.AddrPortFrom(addr(own), 8475)})
			if c.kind != "" {
				want.Put(kernel.Guard{Rule: kernel.NoTrack, Kind: c.kind, Tunnel: netip.AddrPortFrom(addr(own), 0)})
			}
			for _, a := range []string{peer, third, guest} {
				want.Put(kernel.Guard{Rule: kernel.AllowVTEP, Peer: addr(a)})
			}
			apply(t, host.open(), want)
			pass(allowed)
			for _, way := range forbidden {
				if arrives(way[0], way[1]) == nil {
					t.Errorf("a packet arrives from %s", strings.Join(way[:], " at "))
				}
			}
		})
	}
}
