//go:build kernel

package linux_test

import (
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// withLocalAccepts returns a copy of state that also accepts ICMPv6, port 8477 and replies inside WireGuard.
func withLocalAccepts(state kernel.State) kernel.State {
	state = maps.Clone(state)
	for _, g := range []kernel.Guard{{}, {Port: 8477}, {Replies: true}} {
		g.Dev = kernel.WireGuardLink
		for _, g.Rule = range []kernel.GuardRule{kernel.AcceptInput, kernel.AcceptOutput} {
			state.Put(g)
		}
	}

	return state
}

// echoInside sends a UDP packet through WireGuard to the address of host n, and returns an error unless the reply arrives.
func echoInside(from, to *encryptedHost, n int, port uint16) error {
	address := net.UDPAddrFromAddrPort(netip.AddrPortFrom(tunnelAddr(n), port))

	var server, client *net.UDPConn
	if err := to.in(func() (err error) { server, err = net.ListenUDP("udp", address); return err }); err != nil {
		return err
	}
	defer server.Close()

	if err := from.in(func() (err error) { client, err = net.DialUDP("udp", nil, address); return err }); err != nil {
		return err
	}
	defer client.Close()

	deadline, message := time.Now().Add(500*time.Millisecond), []byte("hello")
	_ = server.SetDeadline(deadline)
	_ = client.SetDeadline(deadline)

	if _, err := client.Write(message); err != nil {
		return err
	}

	_, sender, err := server.ReadFromUDP(message)
	if err != nil {
		return err
	}

	if _, err := server.WriteToUDP(message, sender); err != nil {
		return err
	}

	_, err = client.Read(message)

	return err
}

// The rules override the policies of INPUT and OUTPUT for our own packets, and nothing else.
func TestLinuxAcceptsInsideWireGuard(t *testing.T) {
	for _, tool := range []string{"ip6tables-nft", "ip6tables-legacy"} {
		t.Run(tool, func(t *testing.T) {
			a, b := encryptedPair(t)
			want := withLocalAccepts(b.want)

			check := func(port uint16, passes bool) {
				t.Helper()

				for _, send := range []func() error{
					func() error { return echoInside(a, b, 2, port) },
					func() error { return echoInside(b, a, 1, port) },
				} {
					if passes {
						await(t, fmt.Sprint("port ", port, " is open"), send)
					} else if send() == nil {
						t.Errorf("port %d is open with\n%s", port, b.sh("%s -S", tool))
					}
				}
			}

			check(9000, true)
			b.sh("%[1]s -P INPUT DROP; %[1]s -P OUTPUT DROP", tool)
			check(8477, false)

			apply(t, b.k, want)
			check(8477, true)
			check(9000, false)
			a.sh("ping -c 1 -w 10 %s", tunnelAddr(2))

			b.sh("%[1]s -A INPUT -p udp --dport 8477 -j DROP; %[1]s -A OUTPUT -p udp --dport 8477 -j DROP", tool)
			apply(t, b.k, want)
			check(8477, false)

			b.sh("%s -F", tool)
			apply(t, b.k, want)
			check(8477, true)
		})
	}
}

// The rules are added only to chains that deny by default, ahead of the rules that act as a policy. They survive
// ip6tables-save, and are removed without a trace.
func TestLinuxLocalAcceptPosition(t *testing.T) {
	t.Parallel()

	const ours = `-A INPUT -s fd69:7374:686d:7573::/64 -i is-w -p ipv6-icmp -m comment --comment "isthmus input icmpv6" -j ACCEPT
-A INPUT -s fd69:7374:686d:7573::/64 -i is-w -p udp -m udp --dport 8477 -m comment --comment "isthmus input udp/8477" -j ACCEPT
-A INPUT -s fd69:7374:686d:7573::/64 -i is-w -p udp -m conntrack --ctstate ESTABLISHED -m comment --comment "isthmus input replies" -j ACCEPT
`
	const ssh = "-A INPUT -p tcp -m tcp --dport 22 -j ACCEPT\n"

	for _, tool := range []string{"ip6tables-nft", "ip6tables-legacy"} {
		for _, c := range []struct{ rules, want string }{
			{"", ssh},
			{"-P INPUT DROP", ssh + ours},
			{"-A INPUT -j DROP", ssh + ours + "-A INPUT -j DROP\n"},
			{"-N ufw6-after-logging-input\n-A INPUT -j ufw6-after-logging-input", ssh + ours + "-A INPUT -j ufw6-after-logging-input\n"},
		} {
			s := newSpace(t)
			k := s.open()

			for rule := range strings.Lines(ssh + c.rules) {
				s.sh("%s %s", tool, rule)
			}
			before := s.sh("%s -S", tool)

			apply(t, k, withLocalAccepts(stateOf()))
			_, got, _ := strings.Cut(s.sh("%s -S INPUT", tool), "\n")
			if !slices.Equal(strings.Fields(got), strings.Fields(c.want)) {
				t.Errorf("%s %s: the chain is\n%s\nwant\n%s", tool, c.rules, got, c.want)
			}

			s.sh("saved=$(%[1]s-save); echo \"$saved\" | %[1]s-restore", tool)
			if ops := apply(t, k, withLocalAccepts(stateOf())); len(ops) > 0 {
				t.Errorf("%s %s: the restored rules cause\n%s", tool, c.rules, text(ops))
			}

			apply(t, k, stateOf())
			if after := s.sh("%s -S", tool); after != before {
				t.Errorf("%s %s: the table was\n%s\nand is now\n%s", tool, c.rules, before, after)
			}
		}
	}
}
