package tap

import (
	"fmt"
	"net"
	"time"

	"golang.org/x/sys/unix"
)

// Sighting is the place at which a host has last seen a test packet. It is zero if the host has not seen the packet.
type Sighting struct {
	Interface  string `json:"interface,omitempty"`
	IsOutgoing bool   `json:"outgoing,omitempty"`
}

// Locator watches all interfaces of the host for the large datagrams of one container. Every packet of the host passes
// its filter, so only a trace uses it.
type Locator struct{ capture *capture }

// OpenLocator starts to watch for the datagrams with the given Test.Trailer.
func OpenLocator(trailer Token) (*Locator, error) {
	c, err := openCapture(0, 1, TrailerFilter(trailer))
	if err != nil {
		return nil, err
	}

	return &Locator{c}, nil
}

// LastSighting returns where the host has last seen such a datagram.
func (l *Locator) LastSighting() Sighting {
	var last Sighting
	var lastIndex int

	add := func(p packet, index int) {
		lastIndex = index
		last.IsOutgoing = p.kind == unix.PACKET_OUTGOING
	}

	l.capture.read(time.Now(), add, func() bool { return true })
	if lastIndex == 0 {
		return Sighting{}
	}

	last.Interface = fmt.Sprint("number ", lastIndex)
	if link, err := net.InterfaceByIndex(lastIndex); err == nil {
		last.Interface = link.Name
	}

	return last
}

// Close closes the socket.
func (l *Locator) Close() { l.capture.close() }
