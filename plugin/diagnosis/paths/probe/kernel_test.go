//go:build kernel

package probe

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// eventually waits until ok returns true.
func eventually(t *testing.T, what string, ok func() bool) {
	t.Helper()
	deadline := time.Now().Add(time.Minute)
	for !ok() {
		if time.Now().After(deadline) {
			t.Fatalf("never: %s", what)
		}
		time.Sleep(2 * time.Millisecond)
	}
}

func receive(t *testing.T, n node) transport.Packet {
	t.Helper()
	select {
	case p := <-n.Packets():
		return p
	case <-time.After(time.Minute):
		t.Fatal("no packet")
		return transport.Packet{}
	}
}

// in runs fn in a namespace. Sockets that fn opens belong to that namespace.
func in(t *testing.T, s *lantest.Namespace, fn func() error) {
	t.Helper()
	if err := s.In(fn); err != nil {
		t.Fatal(err)
	}
}

// mute stops the router from sending ICMP errors.
func mute(t *testing.T, s lantest.Site) {
	t.Helper()
	in(t, s.Router, func() error {
		c, err := nftables.New()
		if err != nil {
			return err
		}
		table := c.AddTable(&nftables.Table{Family: nftables.TableFamilyINet, Name: "mute"})
		chain := c.AddChain(&nftables.Chain{
			Name: "out", Table: table, Type: nftables.ChainTypeFilter,
			Hooknum: nftables.ChainHookOutput, Priority: nftables.ChainPriorityFilter,
		})
		for proto, kind := range map[byte]byte{unix.IPPROTO_ICMP: 3, unix.IPPROTO_ICMPV6: 2} {
			c.AddRule(&nftables.Rule{Table: table, Chain: chain, Exprs: []expr.Any{
				&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: 1},
				&expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: []byte{proto}},
				&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Len: 1},
				&expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: []byte{kind}},
				&expr.Verdict{Kind: expr.VerdictDrop},
			}})
		}
		return c.Flush()
	})
}

// openIn runs a transport in a namespace.
func openIn(t *testing.T, s *lantest.Namespace, at string) node {
	t.Helper()
	var n node
	in(t, s, func() error {
		n = open(t, at, keyA)
		return nil
	})
	run(t, n)
	return n
}

func TestLowPathMTU(t *testing.T) {
	for _, muted := range []bool{false, true} {
		for _, hosts := range [][2]string{{"10.0.1.2:7950", "10.0.2.2:7950"}, {"[fd00:1::2]:7950", "[fd00:2::2]:7950"}} {
			t.Run(fmt.Sprintf("%s muted=%v", hosts[0], muted), func(t *testing.T) {
				s := lantest.NewSite(t)
				if muted {
					mute(t, s)
				}
				near, far := openIn(t, s.Near, hosts[0]), openIn(t, s.Far, hosts[1])
				try := func(from *lantest.Namespace, n node, to netip.AddrPort, size int) error {
					return from.In(func() error { _, err := n.ProbeMTU(context.Background(), to, size); return err })
				}

				eventually(t, "the links carry packets", func() bool {
					return try(s.Near, near, far.Addr(), 1280) == nil
				})
				// Run twice. The second time, the kernel has cached the path MTU if the router reported it, and must
				// still neither fragment nor reject IPv4 probes.
				for again := range 2 {
					if err := try(s.Near, near, far.Addr(), lantest.LowMTU); err != nil {
						t.Error(err)
					}
					err := try(s.Near, near, far.Addr(), lantest.LowMTU+1)
					if err == nil {
						t.Fatal("a packet above the MTU of the path arrived")
					}
					if muted {
						wantText(t, "error", err.Error(), "no answer to 3 probes")
					} else if !errors.Is(err, syscall.EMSGSIZE) {
						t.Errorf("probe: %v", err)
					} else if again == 0 || far.Addr().Addr().Is4() {
						wantText(t, "error", err.Error(), "exceeds the MTU of a link on the path")
					}
				}
				err := try(s.Near, near, far.Addr(), lantest.DefaultMTU+1)
				if !errors.Is(err, syscall.EMSGSIZE) {
					t.Errorf("probe: %v", err)
				} else {
					wantText(t, "error", err.Error(), "packet of 1501 bytes exceeds the MTU of the interface")
				}
				in(t, s.Near, func() error {
					fit, err := near.FindMTU(context.Background(), far.Addr(), 1280, lantest.DefaultMTU)
					if fit != lantest.LowMTU {
						t.Errorf("fit %d, %v", fit, err)
					}
					return nil
				})

				// Control traffic works although full-size packets are lost.
				far.Transport.Handle("echo", func(_ context.Context, _ cluster.HostID, s string) (string, error) { return s, nil })
				in(t, s.Near, func() error {
					long := strings.Repeat("x", 500_000)
					got, err := near.Transport.Call[string, string](context.Background(), far.Addr(), "echo", long)
					if got != long {
						t.Errorf("echo of %d bytes, %v", len(got), err)
					}
					return nil
				})
				if netip.MustParseAddrPort(hosts[0]).Addr().Is4() { // routers fragment only IPv4
					if _, err := near.WritePacket(make([]byte, 1400), far.Addr()); err != nil {
						t.Fatal(err)
					}
					if p := receive(t, far); len(p.Data) != 1400 {
						t.Errorf("a packet of %d bytes", len(p.Data))
					}
				}
			})
		}
	}
}

// TestTunnel checks that a probe reaches the other host through its VXLAN device, however containers are attached to
// the device.
func TestTunnel(t *testing.T) {
	for _, tt := range []struct{ name, attach, near, far string }{
		{"macvlan", "ip link add with link vxlan type macvlan mode bridge", "10.0.1.2:7950", "10.0.2.2:7950"},
		{"bridge", "ip link add with type bridge; ip link set vxlan master with", "[fd00:1::2]:7950", "[fd00:2::2]:7950"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			const vni, port = 300, 8475
			s := lantest.NewSite(t)
			near, far := openIn(t, s.Near, tt.near), openIn(t, s.Far, tt.far)
			came := make(chan cluster.HostID, 100)
			far.fake.tunnelled = func(from cluster.HostID) { came <- from }
			s.Far.Sh("ip link add vxlan address 02:00:00:00:00:09 type vxlan id %d dstport %d local %s nolearning; %s; ip link set vxlan up; ip link set with up",
				vni, port, far.Addr().Addr(), tt.attach)
			try := func() {
				in(t, s.Near, func() error {
					return near.ProbeTunnel(context.Background(), "vxlan", netip.AddrPortFrom(far.Addr().Addr(), port), vni)
				})
			}
			eventually(t, "a probe by VXLAN arrives", func() bool {
				try()
				select {
				case from := <-came:
					return from == near.Host()
				case <-time.After(100 * time.Millisecond):
					return false
				}
			})
		})
	}
}

// TestOverlay checks that series through an overlay are counted, and that offload probes detect dropped or corrupted
// TCP segments that small packets do not reveal.
func TestOverlay(t *testing.T) {
	for _, tt := range []struct{ name, attach, near, far string }{
		{"macvlan", "ip link add with link vxlan type macvlan mode bridge", "10.0.1.2:7950", "10.0.2.2:7950"},
		{"bridge", "ip link add with type bridge; ip link set vxlan master with", "[fd00:1::2]:7950", "[fd00:2::2]:7950"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			const vni, port = 300, 8475
			s := lantest.NewSite(t)
			near, far := openIn(t, s.Near, tt.near), openIn(t, s.Far, tt.far)
			to := func(h node) func(cluster.HostID) Route {
				return func(cluster.HostID) Route { return Route{To: netip.AddrPortFrom(h.Addr().Addr(), port), VNI: vni} }
			}
			near.fake.back, far.fake.back = to(far), to(near)
			for space, h := range map[*lantest.Namespace]node{s.Near: near, s.Far: far} {
				space.Sh("ip link add vxlan mtu 1280 type vxlan id %d dstport %d local %s nolearning; %s; ip link set vxlan up; ip link set with up",
					vni, port, h.Addr().Addr(), tt.attach)
			}
			counts := func(by Route) (c Count, err error) {
				err = s.Near.In(func() (err error) {
					c, err = near.MeasureLoss(context.Background(), by, 20)
					return err
				})
				return c, err
			}
			told := make(chan string, 100)
			far.fake.counted = func(from cluster.HostID, by string, c Count) {
				told <- fmt.Sprint(from, by, c.Sent, c.Arrived, c.Returned)
			}
			for kind, by := range map[string]Route{"vxlan": near.fake.back(""), "direct": {To: far.Addr()}} {
				eventually(t, "nothing is lost", func() bool {
					c, err := counts(by)
					return err == nil && c.Sent == 20 && c.Arrived == 20 && c.Returned == 20 && c.RTT > 0 && (by.VNI != 0 || c.From == far.Addr().Addr())
				})
				eventually(t, "the other host is told", func() bool { return <-told == fmt.Sprint(near.Host(), kind, 20, 20, 20) })
			}
			segments := func() (arrived bool, err error) {
				err = s.Near.In(func() (err error) {
					arrived, err = near.ProbeOffload(context.Background(), near.fake.back(""), "vxlan", 9000)
					return err
				})
				return arrived, err
			}
			if arrived, err := segments(); !arrived || err != nil {
				t.Errorf("long segments arrive: %t, %v", arrived, err)
			}

			// The socket of the receiver is still bound to the device, as it is when a network is removed.
			s.Far.Sh("ip link set vxlan down; ip link set vxlan up")
			if arrived, err := segments(); !arrived || err != nil {
				t.Errorf("after the device was down, long segments arrive: %t, %v", arrived, err)
			}

			for i, fault := range []string{"meta length > 1400 drop", "meta length > 1000 @th,640,32 set 7"} {
				s.Router.Sh("nft 'add table inet faulty; add chain inet faulty forward { type filter hook forward priority 0; }; add rule inet faulty forward udp dport %d %s'", port, fault)
				if arrived, err := segments(); arrived || err != nil {
					t.Errorf("with %q long segments arrive: %t, %v", fault, arrived, err)
				}
				if c, err := counts(near.fake.back("")); err != nil || c.Returned != 20 {
					t.Errorf("with %q small packets do not: %+v, %v", fault, c, err)
				}
				s.Near.Sh("ethtool -K vxlan tx off") // fixes the first fault; with the second, the segments now get a checksum for the first time
				if arrived, err := segments(); arrived != (i == 0) || err != nil {
					t.Errorf("with %q and without offloads long segments arrive: %t, %v", fault, arrived, err)
				}
				s.Router.Sh("nft delete table inet faulty")
			}
			if left := s.Near.Sh("bridge fdb show dev vxlan"); strings.Contains(left, "01:80:c2:00:00:0e") {
				t.Errorf("an entry is left: %s", left)
			}
		})
	}
}

// TestIPTunnels checks that a probe reaches the other host through IPIP and GRE, over both IPv4 and IPv6.
func TestIPTunnels(t *testing.T) {
	s := lantest.NewSite(t)
	for _, tt := range []struct{ kind, network, near, far, begins string }{
		{"ipip", "ip4:4", "10.0.1.2:7950", "10.0.2.2", "\x45\x00\x00\x14"},
		{"ipip", "ip6:4", "[fd00:1::2]:7950", "fd00:2::2", "\x45\x00\x00\x14"},
		{"gre", "ip4:47", "10.0.1.2:7950", "10.0.2.2", "\x00\x00\x08\x00\x45"},
		{"gre", "ip6:47", "[fd00:1::2]:7950", "fd00:2::2", "\x00\x00\x08\x00\x45"},
	} {
		t.Run(tt.kind+" "+tt.far, func(t *testing.T) {
			near := openIn(t, s.Near, tt.near)
			var far net.PacketConn
			in(t, s.Far, func() (err error) {
				far, err = net.ListenPacket(tt.network, tt.far)
				return err
			})
			defer far.Close()
			in(t, s.Near, func() error {
				return near.ProbeTunnel(context.Background(), tt.kind, netip.AddrPortFrom(netip.MustParseAddr(tt.far), 0), 0)
			})
			b := make([]byte, 100)
			far.SetReadDeadline(time.Now().Add(10 * time.Second))
			n, from, err := far.ReadFrom(b)
			if err != nil || !strings.HasPrefix(string(b[:n]), tt.begins) || from.String() != near.Addr().Addr().String() {
				t.Errorf("%x from %v: %v", b[:n], from, err)
			}
		})
	}
}

func TestSendsFromAdvertisedAddress(t *testing.T) {
	for _, tt := range []struct{ second, plain, far string }{
		{"10.0.1.77/24", "10.0.1.2", "10.0.2.2:7950"},
		{"fd00:1::77/64", "fd00:1::2", "[fd00:2::2]:7950"},
	} {
		t.Run(tt.second, func(t *testing.T) {
			s := lantest.NewSite(t)
			s.Near.Sh("ip addr add %s dev eth0 nodad", tt.second)
			own := netip.MustParsePrefix(tt.second).Addr()
			near := openIn(t, s.Near, netip.AddrPortFrom(own, 7950).String())
			far := openIn(t, s.Far, tt.far)
			l := far.Listener(transport.Gossip)
			eventually(t, "the links carry packets", func() bool {
				return s.Near.In(func() error { _, err := near.ProbeMTU(context.Background(), far.Addr(), 1280); return err }) == nil
			})

			speaks := func(from netip.Addr) {
				t.Helper()
				if _, err := near.WritePacket([]byte("x"), far.Addr()); err != nil {
					t.Fatal(err)
				}
				if p := receive(t, far); p.From != netip.AddrPortFrom(from, 7950) {
					t.Errorf("a packet from %v, want %v", p.From, from)
				}
				in(t, s.Near, func() error {
					c, err := near.Dial(context.Background(), far.Addr(), transport.Gossip)
					if err != nil {
						return err
					}
					defer c.Close()
					accepted, err := l.Accept()
					if err != nil {
						return err
					}
					defer accepted.Close()
					if got := accepted.RemoteAddr().(*net.TCPAddr).AddrPort().Addr().Unmap(); got != from {
						t.Errorf("a stream from %v, want %v", got, from)
					}
					_, err = near.ProbeMTU(context.Background(), far.Addr(), 1280)
					return err
				})
				in(t, s.Far, func() error {
					_, err := far.ProbeMTU(context.Background(), netip.AddrPortFrom(from, 7950), 1280)
					return err
				})
			}
			speaks(own)

			// The sockets keep working after DHCP removes the address.
			s.Near.Sh("ip addr del %s dev eth0", tt.second)
			speaks(netip.MustParseAddr(tt.plain))
		})
	}
}
