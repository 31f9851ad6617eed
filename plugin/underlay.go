package plugin

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/events"
	"github.com/isthmus-net/isthmus/plugin/report"
	"github.com/isthmus-net/isthmus/plugin/underlay"
)

// joinResolveTimeout limits the time for resolving the names in JOIN.
const joinResolveTimeout = 2 * time.Second

// underlayAdapter exposes the instance to the monitors in package underlay.
type underlayAdapter struct{ *instance }

func (n underlayAdapter) Now() kernel.UnderlayLink                       { return n.underlay.Current() }
func (n underlayAdapter) Members() []cluster.Member                      { return n.gossip.Members() }
func (n underlayAdapter) JoinAddrs(ctx context.Context) []netip.AddrPort { return n.joinEntries(ctx) }

func (n underlayAdapter) NeedsOwnAddress() bool {
	return slices.ContainsFunc(n.driver.HeldNetworks(), func(h driver.HeldNetwork) bool { return h.IncompatibleWithNAT })
}

func (n underlayAdapter) QueryObservedAddr(ctx context.Context, to, own netip.AddrPort) (underlay.ObservedAddr, error) {
	return underlay.QueryObservedAddr(ctx, n.transport, to, own)
}

func (n underlayAdapter) Reaches(ctx context.Context, from netip.Addr, to netip.AddrPort) bool {
	return n.transport.Reaches(ctx, from, to)
}

func (n underlayAdapter) CheckPort(ctx context.Context, at netip.AddrPort) (transport.PortState, cluster.HostID) {
	return n.transport.CheckPort(ctx, at)
}

func (n underlayAdapter) FindDuplicate(ctx context.Context, u kernel.UnderlayLink) (cluster.MAC, error) {
	mac, err := n.lan.prober.FindDuplicate(ctx, u.Name, u.Addr)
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

func (n *instance) newNATDetector() *underlay.NATDetector {
	return &underlay.NATDetector{
		Self: n.id, Port: n.transport.Addr().Port(), Off: n.cfg.Advertise != (config.Advertise{}) || !n.key.isSet(),
		Instance: underlayAdapter{n},
		Moved: func(u kernel.UnderlayLink) {
			n.stop(errors.Join(underlay.ChangeFromNAT(n.underlay.Current(), u), underlay.Store(n.cfg.State, u)))
		},
		Log: n.componentLog("router"),
	}
}

func (n *instance) newUnderlayFailover() *underlay.Failover {
	return &underlay.Failover{
		Kernel: n.kernel, Self: n.id, Off: n.cfg.Advertise != (config.Advertise{}),
		Instance: underlayAdapter{n},
		Moved: func(m underlay.Change) {
			if err := underlay.Store(n.cfg.State, m.To); err != nil { // the next instance would use the old address again
				n.log.WithError(err).WithField("address", m.To.Addr).Warn("cannot switch to the address at which other hosts can reach this host")
				return
			}
			n.stop(m)
		},
	}
}

// recordUnderlayChange writes a change of the underlay to the plugin log and the event log.
func recordUnderlayChange(eventLog *events.Log, log logrus.FieldLogger, m underlay.Change) {
	if m.Visible() {
		log.Warn(m.Error())
		eventLog.Add(report.Event{Kind: "plugin", Text: m.Error()})
	}
}

// joinEntries resolves the entries of JOIN to addresses.
func (n *instance) joinEntries(ctx context.Context) []netip.AddrPort {
	ctx, cancel := context.WithTimeout(ctx, joinResolveTimeout)
	defer cancel()
	out, err := transport.Resolve(ctx, n.cfg.Join, n.cfg.GossipPort)
	if err != nil {
		n.log.WithError(err).Debug("cannot resolve a name in JOIN")
	}
	return out
}
