package transport

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// relayedNode returns a host that accepts no incoming connections, and that dials other relayed hosts through the given
// routes.
func relayedNode(t *testing.T, routes func(netip.Addr) RelayRoutes) node {
	t.Helper()
	n := open(t, "127.0.0.1:0", keyA, "c1")
	n.addr = netip.AddrPortFrom(cluster.RelayedAddr(n.Host()), n.addr.Port())
	n.of.ways = routes
	run(t, n)
	return n
}

func (n node) keepUplink(t *testing.T, by node) (stop func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	up, done := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(done)
		_ = n.KeepUplink(ctx, by.Addr(), func() { close(up) })
	}()
	select {
	case <-up:
	case <-done:
		t.Fatal("no uplink")
	}
	eventually(t, "the relay has it", func() bool { return by.uplinks.of(n.Addr().Addr()) != nil })
	return func() { cancel(); <-done }
}

// TestRelayed checks that all hosts can reach a relayed host with streams and packets, and that relayed streams are
// private to their two ends.
func TestRelayed(t *testing.T) {
	t.Parallel()
	one, two := start(t, keyA, "c1"), start(t, keyA, "c1")
	routes := func(netip.Addr) RelayRoutes { return RelayRoutes{Relays: []netip.AddrPort{one.Addr(), two.Addr()}} }
	far, other, near := relayedNode(t, routes), relayedNode(t, routes), start(t, keyA, "c1")
	near.of.ways = routes
	far.keepUplink(t, one)
	lost := far.keepUplink(t, two)
	other.keepUplink(t, two)
	for _, n := range []node{far, other, one, two, near} {
		n.Transport.Handle("echo", func(_ context.Context, from cluster.HostID, b []byte) ([]byte, error) { return append(b, from...), nil })
	}
	large := make([]byte, 100<<10)
	rand.Read(large)
	reach := func(t *testing.T) {
		t.Helper()
		for _, pair := range [][2]node{{near, far}, {one, far}, {two, other}, {far, other}, {other, far}, {far, near}} {
			from, to := pair[0], pair[1]
			got, err := from.Transport.Call[[]byte, []byte](t.Context(), to.Addr(), "echo", large)
			if err != nil || !bytes.Equal(got, append(bytes.Clone(large), from.Host()...)) {
				t.Errorf("%s to %s: %d bytes, %v", from.Addr(), to.Addr(), len(got), err)
			}
			if _, err := from.WritePacket([]byte("hello"), to.Addr()); err != nil {
				t.Error(err)
			}
			if p := receive(t, to); string(p.Data) != "hello" {
				t.Errorf("got %q", p.Data)
			}
			for len(to.Packets()) > 0 { // discard the duplicate from the second relay
				<-to.Packets()
			}
		}
	}
	reach(t)

	lost()
	eventually(t, "the relay forgets it", func() bool { return two.uplinks.of(far.Addr().Addr()) == nil })
	if _, err := near.Transport.Call[[]byte, []byte](t.Context(), far.Addr(), "echo", nil); err != nil {
		t.Errorf("with one of its relays: %v", err)
	}

	defer one.uplinks.set(far.Addr().Addr(), two.uplinks.of(other.Addr().Addr()))()
	_, err := near.Transport.Call[[]byte, []byte](t.Context(), far.Addr(), "echo", nil)
	if err == nil {
		t.Fatal("another host answers in its place")
	}
	wantText(t, "error", err.Error(), "via relay "+two.Addr().String(), "not currently connected to the relay")
}

// TestNoRelay checks the error when no relay is known, and that a cluster without a key does not relay.
func TestNoRelay(t *testing.T) {
	t.Parallel()
	near := start(t, keyA, "c1")
	nobody := netip.AddrPortFrom(cluster.RelayedAddr("h1"), 7950)
	_, err := near.Dial(t.Context(), nobody, Gossip)
	if err == nil {
		t.Fatal("reached")
	}
	wantText(t, "error", err.Error(), "behind NAT", "no relay for it is known")
	if _, err := near.WritePacket([]byte("hello"), nobody); !errors.As(err, new(*net.OpError)) {
		t.Errorf("memberlist doubts no host with %v", err)
	}
	open := start(t, "", "c1")
	if err := start(t, "", "c1").KeepUplink(within(t, time.Minute), open.Addr(), func() { t.Error("it is relayed") }); err == nil {
		t.Error("no error")
	}
}
