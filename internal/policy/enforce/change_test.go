//go:build kernel

package enforce

import (
	"io"
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/conntrack"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
	"github.com/isthmus-net/isthmus/internal/policy"
)

// A connection is an established TCP connection.
type connection struct{ client, server net.Conn }

func establish(t *testing.T, from, to *lantest.Namespace, a netip.Addr, port uint16) (c connection) {
	t.Helper()

	at := netip.AddrPortFrom(a, port).String()

	var listener net.Listener
	if err := to.In(func() (err error) { listener, err = net.Listen("tcp", at); return err }); err != nil {
		t.Fatal(err)
	}
	if err := from.In(func() (err error) { c.client, err = net.Dial("tcp", at); return err }); err != nil {
		t.Fatal(err)
	}

	c.server, _ = listener.Accept()
	t.Cleanup(func() {
		listener.Close()
		c.client.Close()
		c.server.Close()
	})

	return c
}

// delivers reports whether data arrives before the timeout.
func delivers(from, to net.Conn, size int, timeout time.Duration) bool {
	go from.Write(make([]byte, size))

	to.SetReadDeadline(time.Now().Add(timeout))
	_, err := io.ReadFull(to, make([]byte, size))

	return err == nil
}

// In both of these checks, the server sends first.
func (c connection) works() bool {
	return delivers(c.server, c.client, 8<<20, 30*time.Second) && delivers(c.client, c.server, 8<<20, 30*time.Second)
}

func (c connection) isStopped() bool {
	return !delivers(c.server, c.client, 1, 100*time.Millisecond) && !delivers(c.client, c.server, 1, 100*time.Millisecond)
}

// TestExistingConnections gives a container its first list, removes the list, and sets it again. Like a container in Docker's
// default bridge network, the container has no connection tracking for either address family.
func TestExistingConnections(t *testing.T) {
	for _, lists := range []policy.Lists{{From: "any:80"}, {To: "any:80"}, {From: "any:80", To: "none"}, {From: "none", To: "any:80"}} {
		t.Run(lists.Text()+" IPv4", func(t *testing.T) { checkExistingConnections(t, lists, own4, peer4) })
		t.Run(lists.Text()+" IPv6", func(t *testing.T) { checkExistingConnections(t, lists, own6, peer6) })
	}
}

func checkExistingConnections(t *testing.T, lists policy.Lists, own, peer netip.Addr) {
	r := newRig(t).connect()

	from, to, server := r.peer, r.container, own
	if lists.To == "any:80" {
		from, to, server = r.container, r.peer, peer
	}

	allowed := establish(t, from, to, server, 80)
	denied := establish(t, from, to, server, 81)

	r.enforce(r.endpoint(lists, nil))
	if !denied.isStopped() {
		t.Error("the denied connection delivers data")
	}

	for i, next := range []policy.Lists{lists, {}, lists} {
		r.enforce(r.endpoint(next, nil))
		if !allowed.works() {
			t.Fatalf("the allowed connection hangs in step %d", i+1)
		}
	}
}

// TestReplacedList checks both directions of a connection that only the first list allows.
func TestReplacedList(t *testing.T) {
	directory := named("web", "e1", peer4)

	for _, next := range []policy.List{"db", "web:81", "none", "10.9.0.0/16"} {
		t.Run(string(next), func(t *testing.T) {
			r := newRig(t).connect()

			r.enforce(r.endpoint(policy.Lists{From: "web", To: "web"}, directory))
			incoming := establish(t, r.peer, r.container, own4, 80)
			outgoing := establish(t, r.container, r.peer, peer4, 80)

			r.enforce(r.endpoint(policy.Lists{From: next, To: next}, directory))
			if !incoming.isStopped() || !outgoing.isStopped() {
				t.Error("a denied connection delivers data")
			}
		})
	}
}

// TestConnectionDuringFirstTable opens a connection while another table, such as the service table, enables tracking.
func TestConnectionDuringFirstTable(t *testing.T) {
	r := newRig(t).connect()

	var finish func() error
	if err := r.container.In(func() error { finish = conntrack.TrackSockets(); return nil }); err != nil {
		t.Fatal(err)
	}

	c := establish(t, r.peer, r.container, own6, 80)
	r.container.Sh("nft 'add table inet first { chain in { type filter hook input priority 0; ct state new counter; }; }'")

	if !c.works() {
		t.Fatal("the connection hangs without a list")
	}
	if err := r.container.In(finish); err != nil {
		t.Fatal(err)
	}

	r.enforce(r.endpoint(policy.Lists{From: "any:80", To: "none"}, nil))
	if !c.works() {
		t.Error("the allowed connection hangs")
	}
}
