//go:build !race

// Two speakers in one process share variables of the BGP library, which the race detector reports.

package plugin

import (
	"context"
	"io"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/bgp"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// router is a BGP speaker on a loopback address that records the routes it receives.
type router struct {
	*bgp.Speaker
	mu       sync.Mutex
	received []bgp.Route
}

func startRouter(t *testing.T, at, host netip.AddrPort) *router {
	t.Helper()
	r := &router{}
	log := logrus.New()
	log.SetOutput(io.Discard)
	var err error
	r.Speaker, err = bgp.New(bgp.Config{
		AS: 65000, RouterID: netip.MustParseAddr("192.0.2.254"), Address: at.Addr(), Listen: at, Hold: 9 * time.Second, Restart: time.Minute, ImportMax: 100, ReceiveMax: 1000,
		Import: []bgp.Match{{Prefix: netip.MustParsePrefix("0.0.0.0/0"), Within: true}},
		Peers:  []bgp.Peer{{Addr: host.Addr(), AS: 65001, Port: host.Port(), Source: at.Addr(), Password: "correct-horse"}},
		Imported: func(imports []bgp.Import) {
			r.mu.Lock()
			defer r.mu.Unlock()
			r.received = nil
			for _, i := range imports {
				r.received = append(r.received, bgp.Route{Prefix: i.Prefix, NextHop: i.NextHops[0][0]})
			}
		},
	}, log)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- r.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			t.Errorf("run router: %v", err)
		}
	})
	return r
}

// TestBGPAnnouncesBlocks checks that a router receives the blocks of a bgp=on network, that only the configured
// prefixes are imported, that status shows the session, and that a reset withdraws the routes.
func TestBGPAnnouncesBlocks(t *testing.T) {
	h := newHosts(t, 1, "")[0]
	at := netip.AddrPortFrom(netip.MustParseAddr("127.0.1.254"), freePort(t))
	host := netip.AddrPortFrom(netip.MustParseAddr("127.0.1.1"), freePort(t))
	h.kernel.SetDevice(kernel.Device{Name: "eth0", Kind: "device", MTU: 1500, MAC: cluster.MAC{2, 0, 0, 0, 0, 1}, Up: true, Carrier: true, Addrs: []netip.Prefix{netip.PrefixFrom(host.Addr(), 24)}})
	h.cfg.BGP = bgp.Config{
		AS: 65001, RouterID: netip.MustParseAddr("192.0.2.1"), Listen: host, Hold: 9 * time.Second, Restart: time.Minute, ImportMax: 2, ReceiveMax: 1000,
		Import: []bgp.Match{{Prefix: netip.MustParsePrefix("203.0.113.0/24")}, {Prefix: netip.MustParsePrefix("2001:db8::/48")}},
		Peers:  []bgp.Peer{{Addr: at.Addr(), AS: 65000, Port: at.Port(), Source: host.Addr(), Password: "correct-horse"}},
	}
	r := startRouter(t, at, host)
	if err := r.Announce([]bgp.Route{
		{Prefix: netip.MustParsePrefix("203.0.113.0/24"), NextHop: at.Addr()},
		{Prefix: netip.MustParsePrefix("198.51.100.0/24"), NextHop: at.Addr()},
		{Prefix: netip.MustParsePrefix("2001:db8::/48"), NextHop: netip.MustParseAddr("fe80::1")},
	}); err != nil {
		t.Fatal(err)
	}
	h.start()
	h.awaitUp()
	network := id64("01")
	pool, err := h.create(network, "10.66.0.0/16", nil, map[string]string{"mode": "routed", "bgp": "on"})
	if err != nil {
		t.Fatal(err)
	}
	h.startContainer(network, pool, id64("e1"))
	receivedRoutes := func() []bgp.Route {
		r.mu.Lock()
		defer r.mu.Unlock()
		return slices.Clone(r.received)
	}
	h.await("the router knows the block, and the host's own address", func() bool {
		received := receivedRoutes()
		return len(received) == 2 && !slices.ContainsFunc(received, func(r bgp.Route) bool {
			return r.NextHop != host.Addr() || !netip.MustParsePrefix("10.66.0.0/16").Overlaps(r.Prefix)
		})
	})
	h.await("the imported prefix is routed to the router", func() bool { return strings.Contains(h.kernel.String(), "fib 203.0.113.0/24 via 127.0.1.254") })
	h.await("a link-local next hop is on the router's link", func() bool { return strings.Contains(h.kernel.String(), "fib 2001:db8::/48 via fe80::1 dev eth0") })
	if strings.Contains(h.kernel.String(), "198.51.100.0") {
		t.Error("a route was imported that BGP_IMPORT does not list")
	}
	h.await("the status has the session", func() bool {
		s := h.status()
		return s.BGP != nil && len(s.BGP.Sessions) == 1 && s.BGP.Sessions[0].State == bgp.Established
	})
	if out, err := runCommand(t, "--socket", h.cfg.Socket, "reset", "--force"); err != nil {
		t.Fatalf("reset: %v\n%s", err, out)
	}
	h.await("the routes are withdrawn", func() bool { return len(receivedRoutes()) == 0 })
}
