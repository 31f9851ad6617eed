//go:build kernel && machine

package fastpath

import (
	"fmt"
	"testing"

	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

// TestMachineForwardedGROList lets a container forward UDP datagrams that rx-gro-list has merged back into the overlay.
// The test needs an emulated machine, because a failure causes kernel warnings.
func TestMachineForwardedGROList(t *testing.T) {
	for _, size := range []int{8, 1000} {
		t.Run(fmt.Sprint(size, "-bytes"), func(t *testing.T) {
			a, b := pair(t)
			for i, h := range []*host{a, b} {
				h.tunnel(t, i+1)
				h.Sh("ethtool -K u0 tx off")
			}

			b.Sh("ethtool -K u0 gro on rx-gro-list on")
			b.container.Sh(`echo 1 >/proc/sys/net/ipv4/ip_forward
				nft 'table ip relay {
					chain merged { type filter hook forward priority 0; meta length > %d counter; }
					chain in { type nat hook prerouting priority -100; udp dport 81 dnat to 10.1.0.1:82; }
					chain out { type nat hook postrouting priority 100; masquerade; }
				}'`, 28+size)
			a.Sh("ethtool -K v0 gro off")
			a.container.Sh("nft 'table ip back { chain c { type filter hook input priority 0; udp dport 82 counter drop; }; }'")

			echo(t, b.container, "10.1.0.2:80")
			awaitFastPath(t, dial(t, a.container, "udp", "10.1.0.2:80"), a, b)

			c := dial(t, a.container, "udp", "10.1.0.2:81")
			setSegmentSize(t, c, size)

			const bursts, datagrams = 20, 8
			for range bursts {
				if _, err := c.Write(make([]byte, datagrams*size)); err != nil {
					t.Fatal(err)
				}
			}

			lantest.Await(t, "the forwarded datagrams", func() error {
				if n := counter(t, a.container, "ip back"); n != bursts*datagrams {
					return fmt.Errorf("%d of %d arrived", n, bursts*datagrams)
				}
				return nil
			})
			if counter(t, b.container, "ip relay") == 0 {
				t.Error("no datagrams were merged")
			}
		})
	}
}
