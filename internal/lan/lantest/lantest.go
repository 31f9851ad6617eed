// Package lantest provides LANs for tests. Net is simulated in memory. Namespace builds LANs from network
// namespaces, and needs root.
package lantest

import (
	"context"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan"
)

// Device simulates a device on the LAN. It receives a frame and returns its replies.
type Device func(frame []byte) [][]byte

// Net is an in-memory LAN. Set its fields before using it.
type Net struct {
	MAC   cluster.MAC   // MAC address of the host's interface
	Own   []netip.Addr  // IP addresses of the host
	Delay time.Duration // delay of each reply

	mu      sync.Mutex
	down    error
	devices []Device
	wires   []*wire
	sent    []Sent
	opened  int
}

// Sent is a frame that the host sent.
type Sent struct {
	At    time.Time
	Frame []byte
}

// Join adds a device to the LAN.
func (n *Net) Join(m Device) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.devices = append(n.devices, m)
}

// Fail makes Send return err. If err is nil, Send works again.
func (n *Net) Fail(err error) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.down = err
}

// Sent returns the frames that the host has sent since the previous call.
func (n *Net) Sent() []Sent {
	n.mu.Lock()
	defer n.mu.Unlock()
	out := n.sent
	n.sent = nil
	return out
}

// Open returns a new Wire for the host. Every open wire receives all replies.
func (n *Net) Open() lan.Wire {
	n.mu.Lock()
	defer n.mu.Unlock()
	w := &wire{net: n, in: make(chan []byte, 1024)}
	n.wires = append(n.wires, w)
	n.opened++
	return w
}

// Wires returns the number of wires that were opened and the number that are still open.
func (n *Net) Wires() (opened, open int) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.opened, len(n.wires)
}

// Deliver delivers a frame from a device to all open wires.
func (n *Net) Deliver(frame []byte) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, w := range n.wires {
		w.in <- slices.Clone(frame)
	}
}

type wire struct {
	net *Net
	in  chan []byte
}

func (w *wire) MAC() cluster.MAC { return w.net.MAC }

func (w *wire) Has(a netip.Addr) bool { return slices.Contains(w.net.Own, a) }

func (w *wire) Send(frame []byte) error {
	n := w.net
	n.mu.Lock()
	if n.down != nil {
		defer n.mu.Unlock()
		return n.down
	}
	n.sent = append(n.sent, Sent{time.Now(), slices.Clone(frame)})
	machines := slices.Clone(n.devices)
	n.mu.Unlock()
	for _, m := range machines {
		for _, answer := range m(slices.Clone(frame)) {
			if n.Delay == 0 {
				n.Deliver(answer)
			} else {
				time.AfterFunc(n.Delay, func() { n.Deliver(answer) })
			}
		}
	}
	return nil
}

func (w *wire) Receive(ctx context.Context) ([]byte, error) {
	select {
	case f := <-w.in:
		return f, nil
	default:
	}
	select {
	case f := <-w.in:
		return f, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

func (w *wire) Close() error {
	w.net.mu.Lock()
	defer w.net.mu.Unlock()
	w.net.wires = slices.DeleteFunc(w.net.wires, func(x *wire) bool { return x == w })
	return nil
}
