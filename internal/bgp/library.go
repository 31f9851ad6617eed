package bgp

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"github.com/osrg/gobgp/v4/api"
	"github.com/osrg/gobgp/v4/pkg/apiutil"
	"github.com/osrg/gobgp/v4/pkg/packet/bgp"
	"github.com/osrg/gobgp/v4/pkg/server"
	"github.com/sirupsen/logrus"
)

const (
	// connectRetry is the delay between connection attempts, in seconds.
	connectRetry = 5
	// idleHold is the delay before reconnecting after this host closed a session, in seconds.
	idleHold = 5
	// deferral is how long the library waits for the routes of a router after a restart before it announces to any router,
	// in seconds. This is its minimum, and sessions start only after it. The routes of this host do not depend
	// on received routes, and a router deletes the retained routes if a session ends again before they were refreshed
	// (RFC 4724, section 4.2).
	deferral = 1
	// bfdInterval is the time between BFD packets, in microseconds. A path is declared down after bfdMissed missing
	// packets, which is within the one second that the documentation promises. The library's default interval is one
	// second.
	bfdInterval = 300_000
	bfdMissed   = 3
)

// global returns the library's global configuration for this host.
func (c Config) global() *api.Global {
	g := &api.Global{Asn: c.AS, RouterId: c.RouterID.String(), ListenPort: -1}
	if c.Listen.IsValid() {
		g.ListenPort = int32(c.Listen.Port())
		g.ListenAddresses = []string{c.Listen.Addr().String()}
	}
	return g
}

// neighbor returns the library's configuration for one router. The neighbor starts out disabled; see enableSessions.
func (c Config) neighbor(p Peer) *api.Peer {
	n := &api.Peer{
		Conf:      &api.PeerConf{PeerAsn: p.AS, AuthPassword: string(p.Password), NeighborInterface: p.Interface, AdminDown: true},
		Transport: &api.Transport{RemotePort: uint32(p.Port)},
		Timers: &api.Timers{Config: &api.TimersConfig{
			HoldTime: uint64(c.Hold / time.Second), KeepaliveInterval: uint64(c.Hold / time.Second / 3), ConnectRetry: connectRetry, IdleHoldTimeAfterReset: idleHold,
		}},
		EbgpMultihop:    &api.EbgpMultihop{Enabled: p.Multihop > 0, MultihopTtl: uint32(p.Multihop)},
		TtlSecurity:     &api.TtlSecurity{Enabled: p.TTLSecurity, TtlMin: 255},
		GracefulRestart: &api.GracefulRestart{Enabled: c.Restart > 0, RestartTime: uint32(c.Restart / time.Second), DeferralTime: deferral, LocalRestarting: c.Restart > 0 && c.Restarting},
	}
	if c.usesBFD(p) {
		n.Bfd = &api.BfdPeerConfig{Enabled: true, DesiredMinimumTxInterval: bfdInterval, RequiredMinimumReceive: bfdInterval, DetectionMultiplier: bfdMissed}
	}
	if p.Addr.IsValid() {
		n.Conf.NeighborAddress = p.Addr.String()
	}
	if p.Source.IsValid() {
		n.Transport.LocalAddress = p.Source.String()
	}
	for _, afi := range []api.Family_Afi{api.Family_AFI_IP, api.Family_AFI_IP6} {
		family := &api.Family{Afi: afi, Safi: api.Family_SAFI_UNICAST}
		n.AfiSafis = append(n.AfiSafis, &api.AfiSafi{
			Config:            &api.AfiSafiConfig{Family: family, Enabled: true},
			MpGracefulRestart: &api.MpGracefulRestart{Config: &api.MpGracefulRestartConfig{Enabled: c.Restart > 0}},
			PrefixLimits:      &api.PrefixLimit{Family: family, MaxPrefixes: uint32(c.ReceiveMax)},
		})
	}
	return n
}

// restartAnchor makes the settings of a disabled neighbor that keeps the library in its restart state for the restart
// time. The library leaves that state when its last deferral timer expires. It then clears the Forwarding State bit in its
// OPEN messages, and routers that connect later delete the retained routes. The anchor defers only an unused family.
func (c Config) restartAnchor() *api.Peer {
	unused := &api.Family{Afi: api.Family_AFI_IP, Safi: api.Family_SAFI_MULTICAST}
	return &api.Peer{
		Conf:            &api.PeerConf{NeighborAddress: placeholder4.String(), PeerAsn: c.AS, AdminDown: true},
		GracefulRestart: &api.GracefulRestart{Enabled: true, DeferralTime: uint32(c.Restart / time.Second), LocalRestarting: true},
		AfiSafis:        []*api.AfiSafi{{Config: &api.AfiSafiConfig{Family: unused, Enabled: true}}},
	}
}

// usesBFD reports whether BFD monitors the path to a router. BFD is used only for direct neighbors (RFC 5881).
func (c Config) usesBFD(p Peer) bool { return c.BFD && p.Multihop == 0 }

// sourceFor returns the local address for the session with a router, or the zero value if the library chooses it.
//
// Without a local address, the library starts BFD only after BGP, whereas some routers accept BGP only after BFD. A
// session with BFD therefore gets the address that the kernel would choose. A listening host is an exception, because
// the library would refuse connections to its other addresses. Link-local sessions always have a local address.
func (c Config) sourceFor(p Peer) netip.Addr {
	if p.Source.IsValid() || !c.usesBFD(p) || c.Listen.IsValid() || p.LinkName() != "" {
		return p.Source
	}

	// Connecting a UDP socket sends no packet.
	conn, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(netip.AddrPortFrom(p.Addr, p.Port)))
	if err != nil {
		return netip.Addr{} // The session reports the missing route.
	}
	defer conn.Close()

	return conn.LocalAddr().(*net.UDPAddr).AddrPort().Addr().Unmap()
}

// policies builds the import and export policies. The import policy accepts this host's own routes and the received
// routes that match Config.Import. Received routes are never exported.
func (c Config) policies(exports map[netip.Addr]export) *api.SetPoliciesRequest {
	accept := &api.Actions{RouteAction: api.RouteAction_ROUTE_ACTION_ACCEPT}
	own := &api.Statement{Name: "own", Conditions: &api.Conditions{RouteType: api.Conditions_ROUTE_TYPE_LOCAL}, Actions: accept}
	in := &api.Policy{Name: "in", Statements: []*api.Statement{own}}
	out, routers := exportPolicy(exports)
	r := &api.SetPoliciesRequest{DefinedSets: routers, Policies: []*api.Policy{in, out}}
	for name, is4 := range map[string]bool{"ipv4": true, "ipv6": false} {
		set := &api.DefinedSet{DefinedType: api.DefinedType_DEFINED_TYPE_PREFIX, Name: name}
		for _, m := range c.Import {
			if m.Prefix.Addr().Is4() != is4 {
				continue
			}
			longest := m.Prefix.Bits()
			if m.Within {
				longest = m.Prefix.Addr().BitLen()
			}
			set.Prefixes = append(set.Prefixes, &api.Prefix{IpPrefix: m.Prefix.String(), MaskLengthMin: uint32(m.Prefix.Bits()), MaskLengthMax: uint32(longest)})
		}
		if len(set.Prefixes) == 0 {
			continue
		}
		r.DefinedSets = append(r.DefinedSets, set)
		in.Statements = append(in.Statements, &api.Statement{
			Name:       "in-" + name,
			Conditions: &api.Conditions{PrefixSet: &api.MatchSet{Type: api.MatchSet_TYPE_ANY, Name: name}},
			Actions:    accept,
		})
	}
	return r
}

// listen starts the library. It can be retried after a failure, because the library listens on only one address and
// therefore leaves no socket open.
func listen(ctx context.Context, lib *server.BgpServer, c Config) error {
	err := lib.StartBgp(ctx, &api.StartBgpRequest{Global: c.global()})
	switch {
	case err == nil:
		return nil
	case c.Listen.IsValid():
		return fmt.Errorf("listen for routers on %s: %w; set BGP_LISTEN to another address or to off", c.Listen, err)
	}
	return fmt.Errorf("start BGP: %w", err)
}

// setPolicies installs the import and export policies, and rejects all routes that they do not accept.
func setPolicies(ctx context.Context, lib *server.BgpServer, c Config) error {
	request := c.policies(nil)
	if err := lib.SetPolicies(ctx, request); err != nil {
		return fmt.Errorf("set BGP policies: %w", err)
	}
	for direction, policy := range map[api.PolicyDirection]*api.Policy{
		api.PolicyDirection_POLICY_DIRECTION_IMPORT: request.Policies[0],
		api.PolicyDirection_POLICY_DIRECTION_EXPORT: request.Policies[1],
	} {
		if err := lib.SetPolicyAssignment(ctx, &api.SetPolicyAssignmentRequest{Assignment: &api.PolicyAssignment{
			Name: "global", Direction: direction, Policies: []*api.Policy{policy}, DefaultAction: api.RouteAction_ROUTE_ACTION_REJECT,
		}}); err != nil {
			return fmt.Errorf("set BGP policies: %w", err)
		}
	}
	return nil
}

// neighborOn returns the address of the router that the library discovered on an interface.
func neighborOn(ctx context.Context, lib *server.BgpServer, link string) (netip.Addr, error) {
	var addr netip.Addr
	err := lib.ListPeer(ctx, &api.ListPeerRequest{Address: link}, func(p *api.Peer) {
		if a, err := netip.ParseAddr(p.GetState().GetNeighborAddress()); err == nil {
			addr = a
		}
	})
	if err == nil && !addr.IsValid() {
		err = fmt.Errorf("gobgp reports no neighbor address on %s", link)
	}
	return addr, err
}

// path converts a local route to the library's representation.
func (c Config) path(r Route) (*apiutil.Path, error) {
	nlri, err := bgp.NewIPAddrPrefix(r.Prefix)
	if err != nil {
		return nil, err
	}
	p := &apiutil.Path{Family: bgp.RF_IPv4_UC, Nlri: nlri, Age: time.Now().Unix()}
	if r.Prefix.Addr().Is6() {
		p.Family = bgp.RF_IPv6_UC
	}
	p.Attrs = append(p.Attrs, bgp.NewPathAttributeOrigin(bgp.BGP_ORIGIN_ATTR_TYPE_IGP))
	if r.NextHop.IsUnspecified() {
		r.NextHop = map[bgp.Family]netip.Addr{bgp.RF_IPv4_UC: placeholder4, bgp.RF_IPv6_UC: placeholder6}[p.Family]
	}
	if p.Family == bgp.RF_IPv4_UC && r.NextHop.Is4() {
		hop, err := bgp.NewPathAttributeNextHop(r.NextHop)
		if err != nil {
			return nil, fmt.Errorf("next hop %v: %w", r.NextHop, err)
		}
		p.Attrs = append(p.Attrs, hop)
	} else {
		reach, err := bgp.NewPathAttributeMpReachNLRI(p.Family, []bgp.PathNLRI{{NLRI: nlri}}, r.NextHop)
		if err != nil {
			return nil, fmt.Errorf("next hop %v: %w", r.NextHop, err)
		}
		p.Attrs = append(p.Attrs, reach)
	}
	if len(c.Communities) > 0 {
		p.Attrs = append(p.Attrs, bgp.NewPathAttributeCommunities(c.Communities))
	}
	if len(c.Large) > 0 {
		var values []*bgp.LargeCommunity
		for _, l := range c.Large {
			values = append(values, &bgp.LargeCommunity{ASN: l.Global, LocalData1: l.Local1, LocalData2: l.Local2})
		}
		p.Attrs = append(p.Attrs, bgp.NewPathAttributeLargeCommunities(values))
	}
	return p, nil
}

// logBridge is a slog.Handler that forwards the library's log to the plugin's log. It lowers each message by one level,
// because the speaker logs the important session events itself. Some failures are visible only in the library's log, so
// messages that name a router are also passed to onRouter.
type logBridge struct {
	log      logrus.FieldLogger
	debug    bool         // debug logging is enabled
	stopped  *atomic.Bool // set when the library's messages are no longer relevant
	onRouter func(router netip.Addr, message string, field func(string) slog.Value)
	attrs    []slog.Attr
}

func newLogBridge(log logrus.FieldLogger, ended *atomic.Bool, onRouter func(netip.Addr, string, func(string) slog.Value)) *logBridge {
	b := &logBridge{log: log, stopped: ended, onRouter: onRouter}
	switch l := log.(type) {
	case *logrus.Logger:
		b.debug = l.IsLevelEnabled(logrus.DebugLevel)
	case *logrus.Entry:
		b.debug = l.Logger.IsLevelEnabled(logrus.DebugLevel)
	}
	return b
}

// Enabled always returns true, because the library logs connection failures at debug level.
func (b *logBridge) Enabled(context.Context, slog.Level) bool { return true }

func (b *logBridge) Handle(_ context.Context, r slog.Record) error {
	if b.stopped.Load() {
		return nil
	}
	if _, ok := causes[r.Message]; ok {
		b.notifyRouter(r)
	}

	minLevel := slog.LevelWarn
	if b.debug {
		minLevel = slog.LevelInfo
	}
	if r.Level < minLevel {
		return nil
	}

	fields := logrus.Fields{}
	add := func(a slog.Attr) bool {
		fields[a.Key] = a.Value.String()
		return true
	}
	for _, a := range b.attrs {
		add(a)
	}
	r.Attrs(add)
	log := b.log.WithFields(fields)
	switch {
	case r.Level >= slog.LevelError:
		log.Warn("gobgp: " + r.Message)
	case r.Level >= slog.LevelWarn:
		log.Info("gobgp: " + r.Message)
	default:
		log.Debug("gobgp: " + r.Message)
	}
	return nil
}

// notifyRouter calls onRouter if the record names a router.
func (b *logBridge) notifyRouter(r slog.Record) {
	fields := map[string]slog.Value{}
	for _, a := range b.attrs {
		fields[a.Key] = a.Value
	}
	r.Attrs(func(a slog.Attr) bool {
		fields[a.Key] = a.Value
		return true
	})
	if router, err := netip.ParseAddr(fields["Key"].String()); err == nil {
		b.onRouter(router, r.Message, func(key string) slog.Value { return fields[key] })
	}
}

func (b *logBridge) WithAttrs(attrs []slog.Attr) slog.Handler {
	c := *b
	c.attrs = append(slices.Clip(b.attrs), attrs...)
	return &c
}

// WithGroup ignores the group name. The library does not use groups.
func (b *logBridge) WithGroup(string) slog.Handler { return b }
