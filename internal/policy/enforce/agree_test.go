//go:build kernel

package enforce

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"strings"
	"testing"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/policy"
)

func pick[T any](random *rand.Rand, from ...T) T { return from[random.IntN(len(from))] }

func randomList(t *testing.T, random *rand.Rand) policy.List {
	var words []string
	for range random.IntN(5) {
		who := pick(random, "web", "db", "nobody", "any", "internet", "internet", "10.201.0.4", "10.201.0.0/30", "10.0.0.0/8", "203.0.113.0/25", "[fd20:1::4]", "[fd20::/16]", "[2001:db8::/33]")
		words = append(words, who+pick(random, "", ":80", ":80", ":255-257", ":53/udp", ":256-511/udp"))
	}
	if len(words) == 0 {
		return pick(random, "", policy.None)
	}
	list, err := policy.Parse(strings.Join(words, " "))
	if err != nil {
		t.Fatal(err)
	}
	return list
}

// TestKernelAgreesWithCheck sends random packets through the tables of random lists, and compares the outcome with
// policy.Table.Check.
func TestKernelAgreesWithCheck(t *testing.T) {
	r := newRig(t).connect()
	r.container.Sh("ip link set eth0 arp off; ip link set eth1 arp off")
	var peers []netip.Addr
	for text := range strings.FieldsSeq(`10.201.0.3 10.201.0.4 10.201.0.5 10.202.0.1 10.202.0.3 10.202.1.3 9.255.255.255 11.0.0.0 100.64.0.1 172.31.255.255 172.32.0.0
		192.0.2.1 192.0.3.0 203.0.113.127 203.0.113.128 223.255.255.255 fd20:1::3 fd20:1::4 fd20:2::1 fd20:2::3 fd21::1 2001:db8:1::1 2001:db8:2::1 2001:db8:8000::1`) {
		peers = append(peers, addr(text))
	}
	directory := named("web", "1", peer4, peer6)
	for _, a := range []string{"10.201.0.4", "10.201.0.5", "fd20:1::4"} {
		directory.Add(policy.Member{Addr: addr(a), Endpoint: "2"}, []string{"db"}, true)
	}
	wire, indexes := socket(t, r.peer, unix.AF_PACKET, unix.SOCK_RAW, 0), map[string]int{"eth0": indexOf(t, r.peer, "eth0"), "eth1": indexOf(t, r.peer, "eth1")}
	senders, receivers := map[int]int{}, []int{}
	for domain, icmp := range map[int]int{unix.AF_INET: unix.IPPROTO_ICMP, unix.AF_INET6: unix.IPPROTO_ICMPV6} {
		senders[domain] = socket(t, r.container, domain, unix.SOCK_RAW, unix.IPPROTO_RAW)
		for _, protocol := range []int{icmp, unix.IPPROTO_TCP, unix.IPPROTO_UDP, otherProtocol} {
			receivers = append(receivers, socket(t, r.container, domain, unix.SOCK_RAW, protocol))
		}
	}
	received := func(marker string) (found bool) {
		b := make([]byte, 2000)
		for _, fd := range receivers {
			for n, err := unix.Read(fd, b); err == nil; n, err = unix.Read(fd, b) {
				found = found || bytes.HasSuffix(b[:n], []byte(marker))
			}
		}
		return found
	}
	seeds, sent, outcomes := 100, 0, map[string]int{}
	if testing.Short() {
		seeds = 10
	}
	for seed := range seeds {
		random := rand.New(rand.NewPCG(uint64(seed), 0))
		e := r.endpoint(policy.Lists{From: randomList(t, random), To: randomList(t, random)}, directory)
		e.Hosts, e.Internal = []netip.Addr{addr("10.202.0.1"), addr("fd20:2::1")}, []netip.Prefix{prefix("192.0.2.0/24"), prefix("2001:db8:1::/48")}
		table := r.enforce(e)
		for range 50 {
			c := policy.Connection{
				Direction: pick(random, policy.Directions...), Peer: pick(random, peers...), Interface: pick(random, "eth0", "eth1"),
				Protocol: pick(random, policy.TCP, policy.TCP, policy.UDP, policy.Ping, otherProtocol), Port: pick[uint16](random, 53, 80, 80, 254, 255, 256, 257, 511, 512),
			}
			own := own4
			if c.Peer.Is6() {
				own = own6
			}
			if c.Protocol == otherProtocol { // conntrack has no ports to tell such connections apart
				if err := r.container.In(func() error { return netlink.ConntrackTableFlush(netlink.ConntrackTable) }); err != nil {
					t.Fatal(err)
				}
			}
			sent++
			marker, allowed := fmt.Sprintf("packet%06d", sent), false
			if c.Direction == policy.To {
				c.Interface = "eth0"
				if prefix("10.202.0.0/24").Contains(c.Peer) || prefix("fd20:2::/64").Contains(c.Peer) {
					c.Interface = "eth1"
				}
				allowed = passed(t, unix.Sendto(senders[domainOf(own)], firstPacket(own, c.Peer, c.Protocol, uint16(1024+sent), c.Port, marker), 0, sockaddr(c.Peer, 0)))
			} else {
				before := r.Dropped()[policy.Reason(policy.From)]
				b := frame(ownMAC, []byte{2, 0, 0, 0, 0, 3}, firstPacket(c.Peer, own, c.Protocol, uint16(1024+sent), c.Port, marker))
				if err := unix.Sendto(wire, b, 0, &unix.SockaddrLinklayer{Ifindex: indexes[c.Interface]}); err != nil {
					t.Fatal(err)
				}
				eventually(t, fmt.Sprintf("%+v is delivered or counted (seed %d, %+v)", c, seed, e.Lists), func() bool {
					allowed = received(marker)
					return allowed || r.Dropped()[policy.Reason(policy.From)] > before
				})
			}
			if want := table.Check(c); allowed != want.Allowed {
				t.Fatalf("seed %d, %+v, %+v: the kernel allows it: %t, but Check returns %+v", seed, e.Lists, c, allowed, want)
			}
			outcomes[fmt.Sprint(c.Direction, allowed)]++
		}
	}
	for outcome, n := range outcomes {
		if len(outcomes) < 4 || n < sent/20 {
			t.Errorf("only %d of %d packets have the outcome %s: %v", n, sent, outcome, outcomes)
		}
	}
}
