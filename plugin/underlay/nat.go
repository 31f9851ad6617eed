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

// observedAddrMethod is the RPC that asks another host which source address it sees for this host, and whether it can
// connect back.
const observedAddrMethod = "host.seen"

type observedAddrRequest struct {
	Address netip.AddrPort `json:"address"` // the caller's local address
}

// ObservedAddr contains the source address that another host sees for this host, and whether that host could connect
// back.
type ObservedAddr struct {
	From    netip.Addr `json:"from"`
	Reached bool       `json:"reached"`
}

const (
	natCheckInterval   = time.Minute
	natRetryInterval   = 2 * time.Second // interval while there is no conclusive result
	natJoinTimeout     = 4 * time.Second // time limit for the check before joining
	connectBackTimeout = 2 * time.Second
	natCheckHosts      = 3 // maximum number of hosts to query
	natConfirmations   = 3 // consecutive failures before switching to relays, since packets can be lost
)

// QueryObservedAddr asks a host how it sees this host, whose local address is own.
func QueryObservedAddr(ctx context.Context, t *transport.Transport, to, own netip.AddrPort) (ObservedAddr, error) {
	return t.Call[observedAddrRequest, ObservedAddr](ctx, to, observedAddrMethod, observedAddrRequest{own})
}

// HandleObservedAddr registers the handler for QueryObservedAddr. To keep callers from using this host to scan other
// machines, the handler reports success only if it reaches the caller itself, and never connects to a public address.
func HandleObservedAddr(t *transport.Transport) {
	t.Handle(observedAddrMethod, func(ctx context.Context, from cluster.HostID, req observedAddrRequest) (ObservedAddr, error) {
		reply := ObservedAddr{From: transport.CallerAddr(ctx).Addr()}
		if reply.From == req.Address.Addr() {
			reply.Reached = true // there is no NAT between the hosts
			return reply, nil
		}
		if cluster.IsPublic(req.Address.Addr()) || req.Address.Addr().IsLoopback() {
			return reply, errors.New("the connection test requires a private address behind NAT")
		}
		ctx, cancel := context.WithTimeout(ctx, connectBackTimeout)
		defer cancel()
		if c, err := t.Dial(ctx, req.Address, transport.RPC); err == nil {
			reply.Reached = c.Peer() == from
			_ = c.Close()
		}
		return reply, nil
	})
}

// Instance provides information about this host and the other hosts, and the means to probe them.
type Instance interface {
	Now() kernel.UnderlayLink
	HasLink() bool // the underlay interface is running, and has its address
	Members() []cluster.Member
	JoinAddrs(context.Context) []netip.AddrPort // the resolved addresses in JOIN
	// NeedsOwnAddress reports whether this host has networks that cannot work through relays.
	NeedsOwnAddress() bool

	QueryObservedAddr(ctx context.Context, to, own netip.AddrPort) (ObservedAddr, error)
	Reaches(ctx context.Context, from netip.Addr, to netip.AddrPort) bool
	// CheckPort reports what responds on a host's isthmus port; see transport.Transport.CheckPort.
	CheckPort(context.Context, netip.AddrPort) (transport.PortState, cluster.HostID)
	// FindDuplicate returns the MAC of another machine in the LAN that uses the underlay address, or zero if there is
	// none.
	FindDuplicate(context.Context, kernel.UnderlayLink) (cluster.MAC, error)
}

// NATDetector detects whether this host is behind a NAT router that blocks incoming connections. If so, the host
// switches to being reached through relays.
type NATDetector struct {
	Self cluster.HostID
	Port uint16
	Off  bool // disabled because ADVERTISE is set or relays are not possible
	Instance
	Moved func(kernel.UnderlayLink)
	Log   logrus.FieldLogger

	mu       sync.Mutex // serializes checks
	direct   int        // consecutive checks in which all hosts could connect to this relayed host
	stable   bool       // the last check found this host directly reachable, so querying one host is enough
	failures int        // consecutive checks in which a host could not connect to this unrelayed host
}

// DetectBeforeJoin runs a check before a new host joins the cluster, so that other hosts never learn an address that
// they cannot reach.
func (w *NATDetector) DetectBeforeJoin(ctx context.Context, joins bool) {
	if !joins {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, natJoinTimeout)
	defer cancel()
	w.mu.Lock()
	w.failures = natConfirmations // a new host can switch to relays at once, because nothing depends on its address yet
	w.mu.Unlock()
	w.check(ctx)
}

// Run checks periodically until ctx is canceled.
func (w *NATDetector) Run(ctx context.Context) error {
	for wait := natRetryInterval; ; {
		select {
		case <-ctx.Done():
			return nil
		case <-notify.Tick(wait):
		}
		if wait = natRetryInterval; w.check(ctx) {
			wait = natCheckInterval
		}
	}
}

// check queries a few hosts, and reports whether the result is conclusive.
func (w *NATDetector) check(ctx context.Context) bool {
	u := w.Now()
	own := u.Addr
	if u.Relayed() {
		own = u.Inside
	}
	if w.Off || !own.Is4() || own.IsLoopback() || cluster.IsPublic(own) {
		return true
	}
	if !u.Relayed() && !w.HasLink() { // The queries would take another link, and relays would then keep the host there.
		return false
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	answered, reached, others := 0, 0, w.others(ctx)
	if w.stable {
		others, w.stable = others[:min(len(others), 1)], false
	}
	for _, to := range others {
		r, err := w.QueryObservedAddr(ctx, to, netip.AddrPortFrom(own, w.Port))
		switch {
		case err != nil:
			continue // the host is offline
		case r.Reached:
			reached++
		case !u.Relayed() && w.failures < natConfirmations:
			w.failures++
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
	w.failures, w.stable = 0, !u.Relayed() && reached > 0
	switch {
	case !u.Relayed() || answered == 0 || reached < answered:
		w.direct = 0
	case w.direct == 0:
		w.direct++ // wait for a second check, because the sampled hosts may not be representative
	default:
		w.Log.Info("other hosts reach this host directly again, without relays")
		u.Addr, u.Inside, u.Router, u.Forwarded = own, netip.Addr{}, netip.Addr{}, false
		w.Moved(u)
	}
	return answered > 0
}

// others returns the hosts to query. Hosts with public addresses come first, because NAT applies on the path to them.
// Until any member is known, the hosts in JOIN are used.
func (w *NATDetector) others(ctx context.Context) (out []netip.AddrPort) {
	for _, m := range w.Members() {
		if m.ID != w.Self && m.State == cluster.Alive && m.Info.Relays {
			out = append(out, m.Address)
		}
	}
	if len(out) == 0 {
		out = w.JoinAddrs(ctx)
	}
	rand.Shuffle(len(out), func(i, j int) { out[i], out[j] = out[j], out[i] })
	slices.SortStableFunc(out, func(a, b netip.AddrPort) int {
		switch {
		case cluster.IsPublic(a.Addr()) == cluster.IsPublic(b.Addr()):
			return 0
		case cluster.IsPublic(a.Addr()):
			return -1
		}
		return 1
	})
	return out[:min(len(out), natCheckHosts)]
}

const (
	// uplinkRetry is the delay before reconnecting to a relay.
	uplinkRetry = 2 * time.Second
	// registerInterval is how often this host registers the source address of its WireGuard packets with relays. This
	// also keeps the NAT mapping open.
	registerInterval = 5 * time.Second
)

// WireGuard describes the local WireGuard device.
type WireGuard interface {
	WireGuardKey() (key cluster.WireGuardKey, userspace bool)
}

// Relays tracks the relays through which each relayed host is reached. If this host is relayed itself, Relays also
// maintains its uplinks.
type Relays struct {
	Self      cluster.HostID
	Relayed   bool
	Transport *transport.Transport
	Gossip    *gossip.Cluster
	Instance  Instance
	Kernel    WireGuard
	Tunnel    uint16 // WireGuard UDP port
	Log       logrus.FieldLogger

	known atomic.Pointer[map[netip.Addr]transport.RelayRoutes]

	mu sync.Mutex
	up map[netip.AddrPort]bool // the relays to which this host has an uplink
}

// Names returns the names of the hosts that currently relay for this host.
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

// Routes returns the routes to a relayed host.
func (r *Relays) Routes(to netip.Addr) transport.RelayRoutes {
	if known := r.known.Load(); known != nil {
		return (*known)[to]
	}
	return transport.RelayRoutes{}
}

// Refresh recomputes the routes to all relayed hosts.
func (r *Relays) Refresh() {
	members := r.Gossip.Members()
	out := routesOf(r.Self, members)
	r.known.Store(&out)
}

func routesOf(self cluster.HostID, members []cluster.Member) map[netip.Addr]transport.RelayRoutes {
	out := map[netip.Addr]transport.RelayRoutes{}
	var own cluster.HostInfo
	if i := slices.IndexFunc(members, func(m cluster.Member) bool { return m.ID == self }); i >= 0 {
		own = members[i].Info
	}
	for _, m := range members {
		if m.ID == self || !cluster.Relayed(m.Address.Addr()) {
			continue
		}
		var w transport.RelayRoutes
		if behindSameNAT(own, m.Info) {
			w.Local = netip.AddrPortFrom(m.Info.PrivateAddr, m.Address.Port())
		}
		for _, relay := range cluster.Relays(m.ID, members) {
			w.Relays = append(w.Relays, relay.Address)
		}
		out[m.Address.Addr()] = w
	}
	return out
}

// behindSameNAT reports whether two relayed hosts are behind the same NAT router.
func behindSameNAT(a, b cluster.HostInfo) bool {
	return a.PrivateAddr.IsValid() && b.PrivateAddr.IsValid() && a.Router == b.Router
}

// Run updates the routes and uplinks as the membership changes, until ctx is canceled.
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
		r.Refresh()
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
					kept.Go(func() { r.stayConnected(one, to) })
				}
			}
		}
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		case <-notify.Tick(registerInterval): // a name in JOIN may resolve to a new address
		}
	}
}

// register registers the source address of this host's WireGuard packets with the relays that other relayed hosts use
// to reach it.
func (r *Relays) register() {
	key, _ := r.Kernel.WireGuardKey()
	if key.IsZero() {
		return
	}
	for _, to := range wireGuardRelays(r.Self, r.Gossip.Members()) {
		if err := r.Transport.RegisterWireGuard(to, r.Tunnel, key); err != nil {
			r.Log.WithError(err).Warn("cannot register with a relay; containers behind other NAT routers may be unreachable")
		}
	}
}

// wireGuardRelays returns the relays that connect a relayed host with hosts behind other NAT routers.
func wireGuardRelays(self cluster.HostID, members []cluster.Member) (out []netip.AddrPort) {
	i := slices.IndexFunc(members, func(m cluster.Member) bool { return m.ID == self })
	for _, m := range members {
		if i < 0 || m.ID == self || m.State != cluster.Alive || !m.Info.PrivateAddr.IsValid() || behindSameNAT(members[i].Info, m.Info) {
			continue
		}
		if by, ok := cluster.RelayBetween(self, m.ID, members); ok && !slices.Contains(out, by.Address) {
			out = append(out, by.Address)
		}
	}
	return out
}

// wanted returns the relays that this host should have uplinks to. Until any member is known, these are the hosts in
// JOIN.
func (r *Relays) wanted(ctx context.Context) (out []netip.AddrPort) {
	for _, m := range cluster.Relays(r.Self, r.Gossip.Members()) {
		out = append(out, m.Address)
	}
	if len(out) == 0 {
		out = r.Instance.JoinAddrs(ctx)
	}
	return out
}

// stayConnected maintains the connection to one relay until ctx is canceled, reconnecting as needed.
func (r *Relays) stayConnected(ctx context.Context, to netip.AddrPort) {
	for ctx.Err() == nil {
		err := r.Transport.KeepUplink(ctx, to, func() {
			r.set(to, true)
			r.Log.WithField("relay", to).Info("other hosts can reach this host through a relay")
		})
		r.set(to, false)
		if ctx.Err() == nil {
			r.Log.WithField("relay", to).WithError(err).Warn("a relay is unreachable")
		}
		notify.Wait(ctx, nil, uplinkRetry)
	}
}
