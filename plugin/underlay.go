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
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/events"
	"github.com/isthmus-net/isthmus/plugin/report"
	"github.com/isthmus-net/isthmus/plugin/underlay"
)

// joinBound is within which the names in JOIN have to have addresses.
const joinBound = 2 * time.Second

// underlaid is the instance as those see it who watch its underlay.
type underlaid struct{ *instance }

func (n underlaid) Now() kernel.UnderlayLink                     { return n.underlay.Current() }
func (n underlaid) Members() []cluster.Member                    { return n.gossip.Members() }
func (n underlaid) Entries(ctx context.Context) []netip.AddrPort { return n.joinEntries(ctx) }

func (n *instance) routerWatch() *underlay.Router {
	return &underlay.Router{
		Self: n.id, Port: n.transport.Addr().Port(), Off: n.cfg.Advertise != (config.Advertise{}) || len(n.cfg.Secret) == 0,
		Instance: underlaid{n}, Ask: underlay.AskSeen(n.transport),
		Bound: func() bool {
			return slices.ContainsFunc(n.driver.Held(), func(h driver.Held) bool { return !h.Encrypted && !h.LAN })
		},
		Moved: func(u kernel.UnderlayLink) {
			n.stop(errors.Join(underlay.Routed(n.underlay.Current(), u), underlay.Store(n.cfg.State, u)))
		},
		Log: n.logOf("router"),
	}
}

func (n *instance) detour() *underlay.Detour {
	return &underlay.Detour{
		Kernel: n.kernel, Self: n.id, Off: n.cfg.Advertise != (config.Advertise{}),
		Instance: underlaid{n}, Reaches: n.transport.Reaches,
		Moved: func(m underlay.Move) {
			if err := underlay.Store(n.cfg.State, m.To); err != nil { // the next instance would have the old one again
				n.log.WithError(err).WithField("address", m.To.Addr).Warn("this host cannot change over to the address that others answer")
				return
			}
			n.stop(m)
		},
	}
}

// tellMove says what changed the underlay.
func tellMove(history *events.Log, log logrus.FieldLogger, m underlay.Move) {
	if m.Shows() {
		log.Warn(m.Error())
		history.Add(report.Event{Kind: "plugin", Text: m.Error()})
	}
}

// joinEntries are the addresses in JOIN.
func (n *instance) joinEntries(ctx context.Context) []netip.AddrPort {
	ctx, cancel := context.WithTimeout(ctx, joinBound)
	defer cancel()
	out, err := transport.Resolve(ctx, n.cfg.Join, n.cfg.GossipPort)
	if err != nil {
		n.log.WithError(err).Debug("a name in JOIN has no address")
	}
	return out
}

func (n *instance) rivalWatch() *underlay.Rival {
	return &underlay.Rival{
		Now: n.underlay.Current, Log: n.logOf("underlay"),
		Ask: func(ctx context.Context, u kernel.UnderlayLink) (cluster.MAC, error) {
			mac, err := n.lan.prober.Rival(ctx, u.Name, u.Addr)
			if mac == (cluster.MAC{}) || err != nil {
				return mac, err
			}
			// Linux answers by each link of a host that is in the same LAN (arp_ignore).
			links, err := net.Interfaces()
			if slices.ContainsFunc(links, func(l net.Interface) bool { return l.HardwareAddr.String() == mac.String() }) {
				mac = cluster.MAC{}
			}
			return mac, err
		},
	}
}

// askHosts looks afresh for signs of life.
func (n *instance) askHosts(ctx context.Context, hosts map[cluster.HostID]netip.AddrPort) underlay.Signs {
	return underlay.Asker{Kernel: n.kernel, Now: n.underlay.Current, Knock: n.transport.Knock, Log: n.logOf("lookout")}.Ask(ctx, hosts)
}

// forLookout is the instance as its lookout sees it.
type forLookout struct{ *instance }

// Ask finds nothing without a link: that would tell nothing of the hosts, and stay for a while after the link is back.
func (n forLookout) Ask(ctx context.Context, hosts map[cluster.HostID]netip.AddrPort) underlay.Signs {
	if len(n.linkProblems()) == 0 {
		if signs := n.askHosts(ctx, hosts); len(n.linkProblems()) == 0 {
			return signs
		}
	}
	return underlay.Signs{}
}

// Found notes whether signs show that it is this host which is cut off.
func (n forLookout) Found(signs underlay.Signs) {
	n.wasCutOff.Store(len(n.clusterFacts(ledger.Status{}, n.gossip.Members(), signs).cutOff()) > 0)
}

func (n *instance) runLookout(ctx context.Context) error {
	return n.lookout.Run(ctx, n.gossip.Subscribe(), n.ledger.Subscribe())
}

// Missed lists the hosts that do not answer, and where they were.
func (n forLookout) Missed(doubted []cluster.HostID) map[cluster.HostID]netip.AddrPort {
	out := map[cluster.HostID]netip.AddrPort{}
	if st := n.ledger.Status(); st.Trouble == ledger.NoQuorum {
		for _, v := range st.Missing() {
			out[v.Host] = v.Address
		}
		delete(out, n.id)
	}
	for _, m := range n.others(n.gossip.Members()) {
		if _, votes := out[m.ID]; m.Address.IsValid() && (votes || m.State == cluster.Failed || slices.Contains(doubted, m.ID)) {
			out[m.ID] = m.Address
		}
	}
	return out
}

// mayBeLost reports whether voters were asked, and nothing showed that it is this host which is cut off. The driver may wait for
// the error that needs this, so it takes what the lookout found last.
func (n *instance) mayBeLost(voters []cluster.HostID) bool {
	signs := n.lookout.Signs()
	return !n.wasCutOff.Load() && len(n.linkProblems()) == 0 && !slices.ContainsFunc(voters, func(id cluster.HostID) bool {
		sign, asked := signs.Hosts[id]
		return !asked || sign.NoWay()
	})
}
