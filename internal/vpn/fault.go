package vpn

import (
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// silenceLimit is how long clients must use a tunnel from which nothing arrives. Their only peer may be down, so the limit exceeds
// the interval of gluetun's health check.
const silenceLimit = 70 * time.Second

// sample is one observation of a gateway.
type sample struct {
	at     time.Time
	tunnel string // the interface to which the gateway routes the external packets of clients, if it is a tunnel

	// The counters are read twice, because they are not read at one instant. The packets that are counted after the second
	// reading of one sample, and before the first reading of the next, have had the time to pass all counters.
	first, second map[string]uint64
}

// findTunnel asks the kernel where it would forward a client's packet. It sends nothing, and must run in the sandbox.
func (e Endpoint) findTunnel(h *netlink.Handle, index int) string {
	client := e.Subnets[0].Addr().Next()
	if client == e.Gateway {
		client = client.Next()
	}

	routes, err := h.RouteGetWithOptions(anyExternal.AsSlice(), &netlink.RouteGetOptions{IifIndex: index, SrcAddr: client.AsSlice()})
	if err != nil || len(routes) == 0 {
		return ""
	}

	tunnel := tunnelOf(h, routes[0])
	if tunnel == nil || tunnel.RawFlags&unix.IFF_LOWER_UP == 0 {
		return ""
	}

	return tunnel.Name
}

// diagnosis derives the fault of a gateway from consecutive samples.
type diagnosis struct {
	last              sample
	dropsOut, dropsIn bool

	// The first and the latest sample that found new packets into the tunnel, since the last packet from the tunnel.
	firstUnanswered, lastUnanswered time.Time
}

// add returns the fault at the time of a new sample.
func (d *diagnosis) add(now sample) cluster.VPNFault {
	d.dropsOut = d.drops(now, offeredOut, passedOut, d.dropsOut)
	d.dropsIn = d.drops(now, offeredIn, passedIn, d.dropsIn)

	hasCounted := func(label string) bool { return now.second[label] != d.last.second[label] }
	isUsed := hasCounted(passedOut) || (hasCounted(asked) && hasCounted(sentOwn))
	isAnswered := hasCounted(received)

	if isAnswered || now.at.Sub(d.lastUnanswered) > silenceLimit {
		d.firstUnanswered, d.lastUnanswered = time.Time{}, time.Time{}
	}

	if isUsed && !isAnswered {
		d.lastUnanswered = now.at
		if d.firstUnanswered.IsZero() {
			d.firstUnanswered = now.at
		}
	}

	d.last = now

	switch {
	case now.tunnel == "":
		return cluster.VPNFault{Kind: cluster.NoTunnel}
	case d.dropsOut, d.dropsIn:
		return cluster.VPNFault{Kind: cluster.TunnelFiltered, Tunnel: now.tunnel}
	case d.lastUnanswered.Sub(d.firstUnanswered) >= silenceLimit:
		return cluster.VPNFault{Kind: cluster.TunnelSilent, Tunnel: now.tunnel}
	}

	return cluster.VPNFault{}
}

// drops reports whether the gateway's own firewall drops all packets in one direction. Without packets, the previous result
// stays.
func (d *diagnosis) drops(now sample, offered, passed string, previous bool) bool {
	if now.second[passed] != d.last.first[passed] {
		return false
	}

	return previous || now.first[offered] > d.last.second[offered]
}
