//go:build kernel

package transport

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/vishvananda/netlink"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

// in runs fn in a namespace. Sockets that fn opens belong to that namespace.
func in(t *testing.T, s *lantest.Namespace, fn func() error) {
	t.Helper()
	if err := s.In(fn); err != nil {
		t.Fatal(err)
	}
}

// openIn runs a transport in a namespace.
func openIn(t *testing.T, s *lantest.Namespace, at string) node {
	t.Helper()
	var n node
	in(t, s, func() error {
		n = open(t, at, keyA, "c1")
		return nil
	})
	run(t, n)
	return n
}

func TestCutCableIsNoticedOnBothEnds(t *testing.T) {
	s := lantest.NewSite(t)
	near, far := openIn(t, s.Near, "10.0.1.2:7950"), openIn(t, s.Far, "10.0.2.2:7950")
	alive, left, done := make(chan struct{}), make(chan struct{}), make(chan error, 1)
	far.Transport.HandleStream("follow", func(ctx context.Context, _ cluster.HostID, _ int, send func(any) error) error {
		defer close(left)
		if err := send(1); err != nil {
			return err
		}
		<-ctx.Done()
		return ctx.Err()
	})
	go func() {
		done <- s.Near.In(func() error {
			return near.Transport.CallStream(context.Background(), far.Addr(), "follow", 0, func(int) error {
				close(alive)
				return nil
			})
		})
	}()
	<-alive
	in(t, s.Router, func() error {
		r1, err := netlink.LinkByName("r1")
		if err != nil {
			return err
		}
		return netlink.LinkSetDown(r1)
	})
	deadline := time.After(time.Minute) // Without peerTimeout, TCP would retransmit for 15 minutes.
	for range 2 {
		select {
		case <-left:
			left = nil
		case err := <-done:
			if err == nil {
				t.Error("the stream ended as if all were said")
			}
			done = nil
		case <-deadline:
			t.Fatalf("after a minute, a dead peer is not noticed (server: %v, client: %v)", left == nil, done == nil)
		}
	}

	// A new dial fails with an error that says what to check.
	err := s.Near.In(func() error {
		_, err := near.Dial(context.Background(), far.Addr(), Gossip)
		return err
	})
	var failed *DialError
	if !errors.As(err, &failed) || failed.Cause != Unreachable {
		t.Errorf("dial: %v", err)
	} else {
		wantText(t, "error", err.Error(), "firewall")
	}
}
