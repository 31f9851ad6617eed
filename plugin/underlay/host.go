package underlay

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/gossip"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// Host implements Instance with the real components.
type Host struct {
	Join         []string
	Port         uint16 // default port of the entries in Join
	Watcher      *Watcher
	LinkState    func(name string) (kernel.LinkState, error)
	Transport    *transport.Transport
	Gossip       *gossip.Cluster
	LAN          *lan.Prober
	HeldNetworks func() []driver.HeldNetwork
	Log          logrus.FieldLogger
}

// joinResolveTimeout limits the time for resolving the names in JOIN.
const joinResolveTimeout = 2 * time.Second

// Now implements Instance.
func (h *Host) Now() kernel.UnderlayLink { return h.Watcher.Current() }

// HasLink implements Instance.
func (h *Host) HasLink() bool {
	state, err := h.LinkState(h.Now().Name)

	return err == nil && state == kernel.Running && h.Watcher.Problem() == nil
}

// Members implements Instance.
func (h *Host) Members() []cluster.Member { return h.Gossip.Members() }

// NeedsOwnAddress implements Instance.
func (h *Host) NeedsOwnAddress() bool {
	return slices.ContainsFunc(h.HeldNetworks(), func(n driver.HeldNetwork) bool { return n.IncompatibleWithNAT })
}

// QueryObservedAddr implements Instance.
func (h *Host) QueryObservedAddr(ctx context.Context, to, own netip.AddrPort) (ObservedAddr, error) {
	return QueryObservedAddr(ctx, h.Transport, to, own)
}

// Reaches implements Instance.
func (h *Host) Reaches(ctx context.Context, from netip.Addr, to netip.AddrPort) bool {
	return h.Transport.Reaches(ctx, from, to)
}

// CheckPort implements Instance.
func (h *Host) CheckPort(ctx context.Context, at netip.AddrPort) (transport.PortState, cluster.HostID) {
	return h.Transport.CheckPort(ctx, at)
}

// FindDuplicate implements Instance.
func (h *Host) FindDuplicate(ctx context.Context, u kernel.UnderlayLink) (cluster.MAC, error) {
	mac, err := h.LAN.FindDuplicate(ctx, u.Name, u.Addr)
	if mac == (cluster.MAC{}) || err != nil {
		return mac, err
	}

	// Ignore a reply from this host itself. Linux answers ARP requests on every interface that is in the same LAN (see
	// arp_ignore).
	links, err := net.Interfaces()
	if slices.ContainsFunc(links, func(l net.Interface) bool { return l.HardwareAddr.String() == mac.String() }) {
		mac = cluster.MAC{}
	}

	return mac, err
}

// JoinAddrs resolves the entries of JOIN to addresses.
func (h *Host) JoinAddrs(ctx context.Context) []netip.AddrPort {
	ctx, cancel := context.WithTimeout(ctx, joinResolveTimeout)
	defer cancel()

	out, err := transport.Resolve(ctx, h.Join, h.Port)
	if err != nil {
		h.Log.WithError(err).Debug("cannot resolve a name in JOIN")
	}

	return out
}
