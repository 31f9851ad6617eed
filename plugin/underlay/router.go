package underlay

import (
	"context"
	"errors"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/gossip"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// seenMethod asks another host from which address this one speaks to it, and whether it can connect to this one.
const seenMethod = "host.seen"

type seenRequest struct {
	Address netip.AddrPort `json:"address"` // that this host has
}

// Seen is how another host sees this one.
type Seen struct {
	From    netip.Addr `json:"from"`
	Reached bool       `json:"reached"`
}

const (
	askSeen      = time.Minute
	askSeenSoon  = 2 * time.Second // while nobody answered
	askSeenFirst = 4 * time.Second // bounds the question of a host that joins
	connectBack  = 2 * time.Second
	askSeenOf    = 3 // hosts
	unseenLooks  = 3 // in turn make a member a relayed host: a packet may get lost
)

// AskSeen asks a host how it sees this one, which has the address own.
func AskSeen(ctx context.Context, t *transport.Transport, to, own netip.AddrPort) (Seen, error) {
	return transport.Call[seenRequest, Seen](ctx, t, to, seenMethod, seenRequest{own})
}

// AnswerSeen connects only to who asks, and to no public address, so that nobody has others looked at by this host. Without a key
// it connects to nobody.
func AnswerSeen(t *transport.Transport, key bool) {
	transport.Handle(t, seenMethod, func(ctx context.Context, from cluster.HostID, req seenRequest) (Seen, error) {
		reply := Seen{From: transport.CallerAddr(ctx).Addr()}
		if reply.From == req.Address.Addr() {
			reply.Reached = true // no router changes addresses in between
			return reply, nil
		}
		if !key || public(req.Address.Addr()) || req.Address.Addr().IsLoopback() {
			return reply, errors.New("the connection test requires a cluster key and a private address behind NAT")
		}
		ctx, cancel := context.WithTimeout(ctx, connectBack)
		defer cancel()
		if c, err := t.Dial(ctx, req.Address, transport.RPC); err == nil {
			reply.Reached = c.Peer() == from
			_ = c.Close()
		}
		return reply, nil
	})
}

// Instance is what this host knows of itself and the others, and how it asks them.
type Instance interface {
	Now() kernel.UnderlayLink
	Members() []cluster.Member
	Entries(context.Context) []netip.AddrPort // of JOIN
	// NeedsOwnAddress reports whether it has networks that relays cannot carry.
	NeedsOwnAddress() bool

	AskSeen(ctx context.Context, to, own netip.AddrPort) (Seen, error)
	Reaches(ctx context.Context, from netip.Addr, to netip.AddrPort) bool
	// Knock is that of the transport: what answers at the port of a host.
	Knock(context.Context, netip.AddrPort) (transport.Door, cluster.HostID)
	// WhoElseHas returns the MAC of another machine in the LAN that has the address of the link; zero if there is none.
	WhoElseHas(context.Context, kernel.UnderlayLink) (cluster.MAC, error)
}

// Router finds out whether a router is before this host that lets nobody connect to it. Then the host goes on as a
// relayed one.
type Router struct {
	Self cluster.HostID
	Port uint16
	Off  bool // the user says how the host is reached, or there can be no relays
	Instance
	Moved func(kernel.UnderlayLink)
	Log   logrus.FieldLogger

	mu     sync.Mutex // of one look at a time
	direct int        // how often in turn all said that they reach a relayed host
	calm   bool       // all who were asked last reach this host directly: one is enough to ask
	unseen int        // how often in turn somebody said that he does not reach a direct one
}

// AskFirst asks before a new host joins, so that others never hear of an address at which they do not reach it.
func (w *Router) AskFirst(ctx context.Context, joins bool) {
	if !joins {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, askSeenFirst)
	defer cancel()
	w.mu.Lock()
	w.unseen = unseenLooks // it has nothing to lose
	w.mu.Unlock()
	w.look(ctx)
}

// Run asks every now and then until ctx ends.
func (w *Router) Run(ctx context.Context) error {
	for wait := askSeenSoon; ; {
		select {
		case <-ctx.Done():
			return nil
		case <-notify.Tick(wait):
		}
		if wait = askSeenSoon; w.look(ctx) {
			wait = askSeen
		}
	}
}

// look asks some hosts, and reports whether that is all for now.
func (w *Router) look(ctx context.Context) bool {
	u := w.Now()
	own := u.Addr
	if u.Relayed() {
		own = u.Inside
	}
	if w.Off || !own.Is4() || own.IsLoopback() || public(own) {
		return true
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	answered, reached, others := 0, 0, w.others(ctx)
	if w.calm {
		others, w.calm = others[:min(len(others), 1)], false
	}
	for _, to := range others {
		r, err := w.AskSeen(ctx, to, netip.AddrPortFrom(own, w.Port))
		switch {
		case err != nil:
			continue // an earlier release, or away
		case r.Reached:
			reached++
		case !u.Relayed() && w.unseen < unseenLooks:
			w.unseen++
			return false
		case !u.Relayed() && w.NeedsOwnAddress():
			w.Log.WithField("router", r.From).WithField("host", to).Warn("another host cannot connect to this host, which cannot switch to relays because it has unencrypted networks")
			return true
		case !u.Relayed() || u.Router != r.From:
			w.Log.WithField("router", r.From).WithField("host", to).Warn("this host cannot accept incoming connections; other hosts will reach it through relays")
			u.Addr, u.Inside, u.Router, u.Forwarded = cluster.RelayedAddr(w.Self), own, r.From, true
			w.Moved(u)
			return true
		}
		answered++
	}
	w.unseen, w.calm = 0, !u.Relayed() && reached > 0
	switch {
	case !u.Relayed() || answered == 0 || reached < answered:
		w.direct = 0
	case w.direct == 0:
		w.direct++ // one look may have met the wrong hosts
	default:
		w.Log.Info("other hosts reach this host directly again, without relays")
		u.Addr, u.Inside, u.Router, u.Forwarded = own, netip.Addr{}, netip.Addr{}, false
		w.Moved(u)
	}
	return answered > 0
}

// others are hosts to ask: public ones first, to which a router changes addresses, and those in JOIN while no member is known.
func (w *Router) others(ctx context.Context) (out []netip.AddrPort) {
	for _, m := range w.Members() {
		if m.ID != w.Self && m.State == cluster.Alive && m.Info.Relays {
			out = append(out, m.Address)
		}
	}
	if len(out) == 0 {
		out = w.Entries(ctx)
	}
	rand.Shuffle(len(out), func(i, j int) { out[i], out[j] = out[j], out[i] })
	slices.SortStableFunc(out, func(a, b netip.AddrPort) int {
		switch {
		case public(a.Addr()) == public(b.Addr()):
			return 0
		case public(a.Addr()):
			return -1
		}
		return 1
	})
	return out[:min(len(out), askSeenOf)]
}

const (
	// uplinkAgain is when a relay that did not answer is tried again.
	uplinkAgain = 2 * time.Second
	// registerEvery is how often relays hear from where encrypted packets come, which keeps the router's port open, too.
	registerEvery = 5 * time.Second
)

// Relays finds the hosts by which relayed ones are reached, and keeps the uplinks of this one if it is relayed itself.
type Relays struct {
	Self      cluster.HostID
	Relayed   bool
	Transport *transport.Transport
	Gossip    *gossip.Cluster
	Instance  Instance
	Kernel    kernel.Kernel
	Tunnel    uint16 // the port of WireGuard
	Log       logrus.FieldLogger

	known atomic.Pointer[map[netip.Addr]transport.Ways]

	mu sync.Mutex
	up map[netip.AddrPort]bool // those that this host has an uplink to
}

// Names are those of the hosts that pass on what is for this one.
func (r *Relays) Names() (out []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, m := range r.Gossip.Members() {
		if r.up[m.Address] {
			out = append(out, m.Info.Name)
		}
	}
	return out
}

func (r *Relays) set(to netip.AddrPort, up bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.up == nil {
		r.up = map[netip.AddrPort]bool{}
	}
	r.up[to] = up
}

// Ways says how a relayed host is reached.
func (r *Relays) Ways(to netip.Addr) transport.Ways {
	if known := r.known.Load(); known != nil {
		return (*known)[to]
	}
	return transport.Ways{}
}

// Find looks up how each relayed host is reached now.
func (r *Relays) Find() {
	members := r.Gossip.Members()
	out := waysOf(r.Self, members)
	r.known.Store(&out)
}

func waysOf(self cluster.HostID, members []cluster.Member) map[netip.Addr]transport.Ways {
	out := map[netip.Addr]transport.Ways{}
	var own cluster.HostInfo
	if i := slices.IndexFunc(members, func(m cluster.Member) bool { return m.ID == self }); i >= 0 {
		own = members[i].Info
	}
	for _, m := range members {
		if m.ID == self || !cluster.Relayed(m.Address.Addr()) {
			continue
		}
		var w transport.Ways
		if behindOne(own, m.Info) {
			w.Near = netip.AddrPortFrom(m.Info.Inside, m.Address.Port())
		}
		for _, relay := range cluster.Relays(m.ID, members) {
			w.Relays = append(w.Relays, relay.Address)
		}
		out[m.Address.Addr()] = w
	}
	return out
}

// behindOne reports whether two relayed hosts are behind the same router.
func behindOne(a, b cluster.HostInfo) bool {
	return a.Inside.IsValid() && b.Inside.IsValid() && a.Router == b.Router
}

// Run follows the members until ctx ends.
func (r *Relays) Run(ctx context.Context) error {
	changed := r.Gossip.Subscribe()
	uplinks := map[netip.AddrPort]context.CancelFunc{}
	var kept sync.WaitGroup
	defer kept.Wait()
	defer func() {
		for _, stop := range uplinks {
			stop()
		}
	}()
	for {
		r.Find()
		if r.Relayed {
			r.register()
			wanted := r.wanted(ctx)
			for to, stop := range uplinks {
				if !slices.Contains(wanted, to) {
					stop()
					delete(uplinks, to)
				}
			}
			for _, to := range wanted {
				if uplinks[to] == nil {
					one, stop := context.WithCancel(ctx)
					uplinks[to] = stop
					kept.Go(func() { r.holdUplink(one, to) })
				}
			}
		}
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		case <-notify.Tick(registerEvery): // a name in JOIN may have another address by now
		}
	}
}

// register tells the relays by which other relayed hosts send encrypted packets from where those of this one come.
func (r *Relays) register() {
	key, _ := r.Kernel.WireGuardKey()
	if key.IsZero() {
		return
	}
	for _, to := range meetingsOf(r.Self, r.Gossip.Members()) {
		if err := r.Transport.RegisterWireGuard(to, r.Tunnel, key); err != nil {
			r.Log.WithError(err).Warn("cannot register with a relay; containers behind other NAT routers may be unreachable")
		}
	}
}

// meetingsOf are the relays between a relayed host and others behind other routers.
func meetingsOf(self cluster.HostID, members []cluster.Member) (out []netip.AddrPort) {
	i := slices.IndexFunc(members, func(m cluster.Member) bool { return m.ID == self })
	for _, m := range members {
		if i < 0 || m.ID == self || m.State != cluster.Alive || !m.Info.Inside.IsValid() || behindOne(members[i].Info, m.Info) {
			continue
		}
		if by, ok := cluster.RelayBetween(self, m.ID, members); ok && !slices.Contains(out, by.Address) {
			out = append(out, by.Address)
		}
	}
	return out
}

// wanted are the relays of this host. Until it knows members, those are the hosts in JOIN.
func (r *Relays) wanted(ctx context.Context) (out []netip.AddrPort) {
	for _, m := range cluster.Relays(r.Self, r.Gossip.Members()) {
		out = append(out, m.Address)
	}
	if len(out) == 0 {
		out = r.Instance.Entries(ctx)
	}
	return out
}

// holdUplink holds one uplink until ctx ends.
func (r *Relays) holdUplink(ctx context.Context, to netip.AddrPort) {
	for ctx.Err() == nil {
		err := r.Transport.KeepUplink(ctx, to, func() {
			r.set(to, true)
			r.Log.WithField("relay", to).Info("other hosts can reach this host through a relay")
		})
		r.set(to, false)
		if ctx.Err() == nil {
			r.Log.WithField("relay", to).WithError(err).Warn("a relay is unreachable")
		}
		select {
		case <-ctx.Done():
		case <-time.After(uplinkAgain):
		}
	}
}
