//go:build kernel

package linux_test

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

func TestLinuxProbePorts(t *testing.T) {
	for _, addrs := range [][2]string{{"192.0.2.1", "192.0.2.2"}, {"2001:db8::1", "2001:db8::2"}} {
		t.Run(addrs[0], func(t *testing.T) {
			t.Parallel()

			a, b := newPeers(t, addrs)
			b.sh("ip link add tunnel up type vxlan id 1 dstport 8475 local %s", addrs[1])

			// The listener accepts nothing, like a stalled plugin.
			var stalled net.Listener
			err := b.in(func() (err error) {
				stalled, err = net.Listen("tcp", net.JoinHostPort(addrs[1], "7950"))
				return err
			})
			if err != nil {
				t.Fatal(err)
			}
			defer stalled.Close()

			probes := []kernel.PortProbe{
				{Src: a.vtep, Dst: netip.AddrPortFrom(b.vtep, 7950)},
				{Dst: netip.AddrPortFrom(b.vtep, 8475), UDP: true},
				{Dst: netip.AddrPortFrom(b.vtep, 8476), UDP: true},
				{Dst: netip.AddrPortFrom(b.vtep.Next(), 7950)},
				{Src: b.vtep, Dst: netip.AddrPortFrom(b.vtep, 7950)}, // cannot be sent
			}
			want := []kernel.PortState{kernel.PortOpen, kernel.PortSilent, kernel.PortClosed, kernel.PortSilent, kernel.PortSilent}

			for port := range uint16(1000) {
				probes = append(probes, kernel.PortProbe{Dst: netip.AddrPortFrom(b.vtep, 10000+port)})
				want = append(want, kernel.PortClosed)
			}

			await(t, "the states of the ports", func() error {
				ctx, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
				defer cancel()

				got, err := a.k.ProbePorts(ctx, probes)
				if err == nil && !slices.Equal(got, want) {
					err = fmt.Errorf("got %v", got)
				}

				return err
			})
		})
	}
}
