package lan_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/sirupsen/logrus"
	"go.uber.org/goleak"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan"
	"github.com/isthmus-net/isthmus/internal/lan/frame"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

func addr(s string) netip.Addr { return netip.MustParseAddr(s) }

func mac(last byte) cluster.MAC { return cluster.MAC{2, 0, 0, 0, 0, last} }

// holder returns a device that responds to ARP for an address while on returns true, starting with request number try.
func holder(ip netip.Addr, who cluster.MAC, try int, on func() bool) lantest.Device {
	return func(frame []byte) [][]byte {
		target := ip.As4()
		if frame[12] != 0x08 || !bytes.Equal(frame[38:42], target[:]) || !on() {
			return nil
		}
		if try--; try > 0 {
			return nil
		}
		b := append(append([]byte(nil), frame[6:12]...), who[:]...)
		b = append(b, 0x08, 0x06, 0, 1, 0x08, 0, 6, 4, 0, 2)
		b = append(append(b, who[:]...), target[:]...)
		return [][]byte{append(b, frame[22:32]...)}
	}
}

func always() bool { return true }

type fixture struct {
	*testing.T
	*lantest.Net
	*lan.Prober
	log    bytes.Buffer
	groups atomic.Pointer[[]cluster.MAC] // of the most recently opened wire
}

// bubble runs a test on virtual time.
func bubble(t *testing.T, test func(b *fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		b := &fixture{T: t, Net: &lantest.Net{MAC: mac(1), Own: []netip.Addr{addr("192.0.2.1")}, Delay: time.Millisecond}}
		log := logrus.New()
		log.SetOutput(&b.log)
		b.Prober = lan.New(lan.Config{Log: log, Open: func(ifname string, groups ...cluster.MAC) (lan.Wire, error) {
			if ifname != "eth0" {
				return nil, errors.New("no such interface")
			}
			b.groups.Store(&groups)
			return b.Net.Open(), nil
		}})
		test(b)
	})
}

func (b *fixture) probe(ips ...netip.Addr) (map[netip.Addr]cluster.MAC, time.Duration) {
	b.Helper()
	start := time.Now()
	held, err := b.Probe(b.Context(), "eth0", ips...)
	if err != nil {
		b.Fatal(err)
	}
	return held, time.Since(start)
}

func TestProbe(t *testing.T) {
	bubble(t, func(b *fixture) {
		b.Join(holder(addr("192.0.2.9"), mac(9), 1, always))
		b.Join(holder(addr("192.0.2.8"), mac(8), 3, always)) // responds only to the last probe
		for _, c := range []struct {
			name string
			ips  []netip.Addr
			want map[netip.Addr]cluster.MAC
			took time.Duration
			sent int
		}{
			{"free", []netip.Addr{addr("192.0.2.7")}, nil, 350 * time.Millisecond, 3},
			{"held", []netip.Addr{addr("192.0.2.9")}, map[netip.Addr]cluster.MAC{addr("192.0.2.9"): mac(9)}, time.Millisecond, 1},
			{"held by a device that misses probes", []netip.Addr{addr("192.0.2.8")}, map[netip.Addr]cluster.MAC{addr("192.0.2.8"): mac(8)}, 201 * time.Millisecond, 3},
			{"own", []netip.Addr{addr("192.0.2.1")}, map[netip.Addr]cluster.MAC{addr("192.0.2.1"): mac(1)}, 0, 0},
			{"several at once", []netip.Addr{addr("192.0.2.7"), addr("192.0.2.9"), addr("192.0.2.1"), addr("192.0.2.6")},
				map[netip.Addr]cluster.MAC{addr("192.0.2.9"): mac(9), addr("192.0.2.1"): mac(1)}, 350 * time.Millisecond, 3 + 1 + 3},
			{"none", nil, nil, 0, 0},
		} {
			time.Sleep(time.Second) // Refill the rate limiter's burst.
			held, took := b.probe(c.ips...)
			if !maps.Equal(held, c.want) || took != c.took {
				b.Errorf("%s: %v after %s, want %v after %s", c.name, held, took, c.want, c.took)
			}
			if sent := b.Sent(); len(sent) != c.sent {
				b.Errorf("%s: sent %d probes, want %d", c.name, len(sent), c.sent)
			}
		}
		if _, open := b.Wires(); open > 0 {
			b.Errorf("%d sockets stay open", open)
		}
	})
}

// TestFindDuplicate checks that FindDuplicate detects another device with an address of this host, whereas Probe
// attributes that address to this host.
func TestFindDuplicate(t *testing.T) {
	bubble(t, func(b *fixture) {
		own := addr("192.0.2.1")
		if who, err := b.FindDuplicate(b.Context(), "eth0", own); err != nil || who != (cluster.MAC{}) {
			b.Errorf("%s has it, %v", who, err)
		}
		b.Join(holder(own, mac(7), 1, always))
		if who, err := b.FindDuplicate(b.Context(), "eth0", own); err != nil || who != mac(7) {
			b.Errorf("%s has it, %v", who, err)
		}
		if held, _ := b.probe(own); held[own] != mac(1) {
			b.Errorf("a probe finds %v", held)
		}
		if _, err := b.FindDuplicate(b.Context(), "eth9", own); err == nil {
			b.Error("asked on an interface that is not there")
		}
	})
}

// Neighbor advertisements are sent to the all-nodes group, and competing probes to the solicited-node group of the address.
// The prober joins each of these groups once.
func TestProbeJoinsGroups(t *testing.T) {
	bubble(t, func(b *fixture) {
		b.probe(addr("fd00::1:2:3"), addr("fd01::2:3"))
		want := []cluster.MAC{{0x33, 0x33, 0, 0, 0, 1}, {0x33, 0x33, 0xff, 2, 0, 3}}
		if got := *b.groups.Load(); !slices.Equal(got, want) {
			b.Errorf("groups %v, want %v", got, want)
		}
	})
}

func TestProbeErrors(t *testing.T) {
	bubble(t, func(b *fixture) {
		for _, c := range []struct {
			ifname, ip, want string
		}{
			{"eth1", "192.0.2.9", "probe addresses on eth1: no such interface"},
			{"eth0", "224.0.0.1", "address 224.0.0.1 is not a valid unicast address"},
			{"eth0", "::ffff:192.0.2.9", "is not a valid unicast address"},
			{"eth0", "0.0.0.0", "is not a valid unicast address"},
		} {
			if _, err := b.Probe(b.Context(), c.ifname, addr(c.ip)); err == nil || !strings.Contains(err.Error(), c.want) {
				b.Errorf("%s on %s: %v, want %q", c.ip, c.ifname, err, c.want)
			}
		}
		ctx, cancel := context.WithTimeout(b.Context(), 120*time.Millisecond)
		defer cancel()
		start := time.Now()
		if _, err := b.Probe(ctx, "eth0", addr("192.0.2.9")); !errors.Is(err, context.DeadlineExceeded) || time.Since(start) != 120*time.Millisecond {
			b.Errorf("with a limit of 120 ms: %v after %s", err, time.Since(start))
		}
		down := errors.New("network is down")
		b.Fail(down)
		if _, err := b.Probe(b.Context(), "eth0", addr("192.0.2.9")); !errors.Is(err, down) {
			b.Errorf("on a dead interface: %v", err)
		}
		if c := b.Conflicts(""); len(c) > 0 {
			b.Errorf("failed probes left conflicts: %v", c)
		}
	})
}

// After an initial burst of 60, at most 200 probes per second are sent, regardless of how many containers start.
func TestProbeRateLimit(t *testing.T) {
	bubble(t, func(b *fixture) {
		var done sync.WaitGroup
		ip := addr("192.0.2.10")
		for range 100 {
			probed := ip
			done.Go(func() { b.probe(probed) })
			ip = ip.Next()
		}
		done.Wait()
		sent := b.Sent()
		if len(sent) != 300 {
			b.Fatalf("%d probes", len(sent))
		}
		start := sent[0].At
		for n, s := range sent {
			if least := time.Duration(n-60) * 5 * time.Millisecond; s.At.Sub(start) < least {
				b.Fatalf("probe %d after %s, want %s", n, s.At.Sub(start), least)
			}
		}
		if took := sent[299].At.Sub(start); took > 2*time.Second {
			b.Errorf("100 addresses took %s", took)
		}
	})
}

func TestConflicts(t *testing.T) {
	bubble(t, func(b *fixture) {
		var isGone atomic.Bool
		b.Join(holder(addr("192.0.2.9"), mac(9), 1, func() bool { return !isGone.Load() }))
		ctx, cancel := context.WithCancel(b.Context())
		ended := make(chan error)
		go func() { ended <- b.Prober.Run(ctx) }()
		start := time.Now()
		b.probe(addr("192.0.2.9"), addr("192.0.2.10"))
		check := func(when string, want ...string) {
			b.Helper()
			synctest.Wait()
			var got []string
			for _, c := range b.Conflicts("eth0") {
				got = append(got, c.Addr.String()+" "+c.MAC.String())
			}
			if strings.Join(got, ",") != strings.Join(want, ",") {
				b.Errorf("%s: conflicts %v, want %v", when, got, want)
			}
		}
		check("at first", "192.0.2.9 02:00:00:00:00:09")
		time.Sleep(90 * time.Second)
		check("after a minute", "192.0.2.9 02:00:00:00:00:09")
		c := b.Conflicts("")[0]
		if !c.Since.Equal(start.Add(350*time.Millisecond)) || c.Seen.Sub(start) < 50*time.Second || c.Seen.Sub(start) > 71*time.Second {
			b.Errorf("since %s, seen %s", c.Since.Sub(start), c.Seen.Sub(start))
		}
		b.Fail(errors.New("network is down"))
		isGone.Store(true)
		time.Sleep(70 * time.Second)
		check("when nobody can be asked", "192.0.2.9 02:00:00:00:00:09")
		b.Fail(nil)
		time.Sleep(80 * time.Second)
		check("when it is gone")
		if n := strings.Count(b.log.String(), "in use by an external device"); n != 1 || !strings.Contains(b.log.String(), "no longer in use") {
			b.Errorf("log:\n%s", &b.log)
		}
		isGone.Store(false)
		b.probe(addr("192.0.2.9"))
		check("when it is back", "192.0.2.9 02:00:00:00:00:09")
		b.Forget("eth0")
		check("when its network is removed")
		cancel()
		if err := <-ended; err != nil {
			b.Error(err)
		}
	})
}

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// TestFindOwners checks the most service addresses that a network can have, while another host checks the same addresses.
func TestFindOwners(t *testing.T) {
	bubble(t, func(b *fixture) {
		var ips []netip.Addr
		for n := range 64 {
			ips = append(ips, addr(fmt.Sprint("192.0.2.", 100+n)), addr(fmt.Sprint("2001:db8::", 100+n)))
		}

		b.Join(holder(ips[126], mac(9), 1, always))
		b.Join(func([]byte) [][]byte { return [][]byte{frame.Probe(mac(2), ips[0]), frame.Probe(mac(2), ips[1])} })

		got, err := b.FindOwners(b.Context(), "eth0", ips)
		if want := (map[netip.Addr]cluster.MAC{ips[126]: mac(9)}); err != nil || !maps.Equal(got, want) {
			b.Errorf("got %v, %v; want %v", got, err, want)
		}
	})
}
