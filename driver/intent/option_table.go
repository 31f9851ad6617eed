package intent

import (
	"cmp"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/labels"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/vip"
)

var (
	onlyVXLAN = []string{ModeVXLAN}
	offOrOn   = []string{"off", "on"}
)

// OptionKeys lists all options in the order in which the manual documents them. ARCHITECTURE.md describes how to add one.
var OptionKeys = []option{
	{
		Key:     "mode",
		Values:  Modes(),
		Set:     func(o *Options, v string) error { o.Mode = v; return nil },
		Get:     func(n Network) string { return n.Options.Mode },
		Match:   matchOnHost | matchInCluster,
		Update:  needsRecreation,
		Weakens: change.changesMode,
	},
	{
		Key:   "mtu",
		Set:   func(o *Options, v string) (err error) { o.MTU, err = number(v, 68, 65535); return },
		Get:   getMTU,
		Match: matchInCluster,
		Update: &update{
			Copy:     func(to *Options, from Options) { to.MTU, to.UnderlayMTU = from.MTU, from.UnderlayMTU },
			Disrupts: never,
		},
		Weakens: never,
	},
	{
		Key:     "vni",
		modes:   onlyVXLAN,
		Set:     setVNI,
		Get:     func(n Network) string { return numberText(int(n.Options.VNI)) },
		Match:   matchInCluster,
		Update:  needsRecreation,
		Weakens: never,
	},
	{
		Key:     "attach",
		modes:   onlyVXLAN,
		Values:  []string{"auto", "macvlan", "bridge"},
		Set:     func(o *Options, v string) error { o.Attach = v; return nil },
		Get:     func(n Network) string { return n.Options.Attach },
		Match:   matchOnHost,
		Update:  needsRecreation,
		Weakens: never,

		NeedsOverlay: func(o Options) bool { return o.Attach != "" },
	},
	{
		Key:     "discovery",
		modes:   onlyVXLAN,
		Values:  []string{"gossip", "multicast"},
		Set:     func(o *Options, v string) error { o.multicast = v == "multicast"; return nil },
		Get:     func(n Network) string { return wordIf(n.Options.Group.IsValid(), "multicast") },
		Match:   matchInCluster,
		Update:  needsRecreation,
		Weakens: never,
	},
	{
		Key:     "group",
		modes:   onlyVXLAN,
		Set:     setGroup,
		Get:     func(n Network) string { return wordIf(n.Options.Group.IsValid(), n.Options.Group.String()) },
		Match:   matchInCluster,
		Update:  needsRecreation,
		Weakens: never,
	},
	{
		Key:     "vteps",
		modes:   onlyVXLAN,
		Set:     setVTEPs,
		Get:     func(n Network) string { return n.Options.VTEPs },
		Match:   matchOnHost,
		Update:  needsRecreation,
		Weakens: func(c change) bool { return addsItem(c.after.Options.VTEPs, c.before.Options.VTEPs) },
	},
	{
		Key:     "port",
		modes:   onlyVXLAN,
		Set:     setPort,
		Get:     func(n Network) string { return numberText(int(n.Options.Port)) },
		Match:   matchInCluster,
		Update:  needsRecreation,
		Weakens: never,
	},
	{
		Key:     "arp",
		modes:   onlyVXLAN,
		Values:  []string{"suppress", "flood"},
		Set:     func(o *Options, v string) error { o.ARP = v; return nil },
		Get:     func(n Network) string { return n.Options.ARP },
		Match:   matchInCluster,
		Update:  needsRecreation,
		Weakens: never,

		NeedsOverlay: func(o Options) bool { return o.ARP != "" },
	},
	{
		Key:     "bum",
		modes:   onlyVXLAN,
		Values:  []string{"replicate", "none"},
		Set:     func(o *Options, v string) error { o.BUM = v; return nil },
		Get:     func(n Network) string { return n.Options.BUM },
		Match:   matchInCluster,
		Update:  needsRecreation,
		Weakens: never,

		NeedsOverlay: func(o Options) bool { return o.BUM != "" },
	},
	{
		Key:     "encrypt",
		modes:   Modes(Overlay, Routed),
		Values:  []string{"off", EncryptWireGuard},
		onAlias: EncryptWireGuard,
		Set:     setEncrypt,
		Get:     func(n Network) string { return n.Def.Encrypt },
		Match:   matchInCluster,
		Update: &update{
			Copy:     func(to *Options, from Options) { to.Encrypt = from.Encrypt },
			Disrupts: change.changesEncryption,
		},
		Weakens: change.endsEncryption,

		NeedsOverlay: func(o Options) bool { return o.Encrypt == EncryptWireGuard },
	},
	{
		Key:     "gateway",
		modes:   onlyVXLAN,
		Set:     setGateway,
		Get:     func(n Network) string { return cmp.Or(n.Options.Gateway, GatewayDocker) },
		Match:   matchOnHost | matchInCluster,
		Update:  needsRecreation,
		Weakens: change.changesGateway,

		Effective: func(n Network) string {
			return cmp.Or(n.Options.Gateway, GatewayLocal)
		},
		NeedsOverlay: func(o Options) bool { return o.Gateway != "" },
	},
	{
		Key:     "parent",
		suffix:  "HOST",
		modes:   append(Modes(LAN), ModeVXLAN),
		Set:     func(o *Options, v string) error { o.Parent = v; return checkParent(v) },
		Get:     func(n Network) string { return cmp.Or(n.Options.MulticastParent, n.Options.Parent) },
		Match:   matchOnHost,
		Update:  needsRecreation,
		Weakens: func(c change) bool { return c.before.Options.Parent != c.after.Options.Parent },
	},
	{
		Key:     "vlan_protocol",
		modes:   Modes(LAN),
		Values:  []string{"802.1q", "802.1ad"},
		Set:     func(o *Options, v string) error { o.VLANProtocol = v; return nil },
		Get:     func(n Network) string { return n.Options.VLANProtocol },
		Match:   matchOnHost,
		Update:  needsRecreation,
		Weakens: never,
	},
	{
		Key:     "macvlan_mode",
		modes:   []string{ModeMacvlan},
		Values:  []string{"bridge", "private", "vepa", "passthru", "source"},
		Set:     func(o *Options, v string) error { o.MacvlanMode = v; return nil },
		Get:     func(n Network) string { return n.Options.MacvlanMode },
		Match:   matchInCluster,
		Update:  needsRecreation,
		Weakens: func(c change) bool { return c.changesSubmode(ModeMacvlan) },
	},
	{
		Key:     "source",
		modes:   []string{ModeMacvlan},
		Set:     setSource,
		Get:     func(n Network) string { return n.Options.Source },
		Match:   matchOnHost,
		Update:  needsRecreation,
		Weakens: func(c change) bool { return addsItem(c.after.Options.Source, c.before.Options.Source) },
	},
	{
		Key:     "bcqueue",
		modes:   []string{ModeMacvlan},
		Set:     func(o *Options, v string) (err error) { o.BCQueue, err = number(v, 1, 1000000); return },
		Get:     func(n Network) string { return numberText(cmp.Or(n.Options.BCQueue, 1000)) },
		Match:   matchOnHost,
		Update:  needsRecreation,
		Weakens: never,
	},
	{
		Key:     "ipvlan_mode",
		modes:   []string{ModeIPvlan},
		Values:  []string{"l2", "l3", "l3s"},
		Set:     func(o *Options, v string) error { o.IPvlanMode = v; return nil },
		Get:     func(n Network) string { return n.Options.IPvlanMode },
		Match:   matchInCluster,
		Update:  needsRecreation,
		Weakens: func(c change) bool { return c.changesSubmode(ModeIPvlan) },
	},
	{
		Key:     "ipvlan_flag",
		modes:   []string{ModeIPvlan},
		Values:  []string{"bridge", "private", "vepa"},
		Set:     func(o *Options, v string) error { o.IPvlanFlag = v; return nil },
		Get:     func(n Network) string { return n.Options.IPvlanFlag },
		Match:   matchInCluster,
		Update:  needsRecreation,
		Weakens: change.changesIPvlanFlag,
	},
	{
		Key:     "host_access",
		Values:  offOrOn,
		Set:     func(o *Options, v string) error { o.HostAccess = v == "on"; return nil },
		Get:     func(n Network) string { return OnOff(n.Options.HostAccess) },
		Match:   matchOnHost,
		Update:  needsRecreation,
		Weakens: func(c change) bool { return !c.before.Options.HostAccess && c.after.Options.HostAccess },
	},
	{
		Key:    "fallback",
		modes:  []string{ModeHostGW},
		Values: []string{"vxlan", "ipip", "gre", "none"},
		Set:    func(o *Options, v string) error { o.Fallback = v; return nil },
		Get:    getFallback,
		Match:  matchInCluster,
		Update: &update{
			Copy:     func(to *Options, from Options) { to.Fallback = from.Fallback },
			Disrupts: never,
		},
		Weakens: never,
	},
	{
		Key:    "nat",
		modes:  Modes(Overlay, Routed),
		Values: []string{"on", "off"},
		Set:    func(o *Options, v string) error { o.NoNAT = v == "off"; return nil },
		Get:    func(n Network) string { return OnOff(!n.Options.NoNAT) },
		Match:  matchOnHost,
		Update: &update{
			Copy:     func(to *Options, from Options) { to.NoNAT = from.NoNAT },
			Disrupts: func(c change) bool { return c.before.Options.NoNAT != c.after.Options.NoNAT },
		},
		Weakens: func(c change) bool { return c.opensPorts() && c.before.Options.NoNAT != c.after.Options.NoNAT },

		Effective:    func(n Network) string { return OnOff(n.HasNAT()) },
		NeedsOverlay: func(o Options) bool { return o.NoNAT },
	},
	{
		Key:    "inbound",
		modes:  Modes(Overlay, Routed),
		Values: []string{inboundAuto, inboundPublished, InboundAll},
		Set: func(o *Options, v string) error {
			o.OnlyPublished, o.InboundAll = v == inboundPublished, v == InboundAll
			return nil
		},
		Get:   func(n Network) string { return n.Options.inbound() },
		Match: matchOnHost,
		Update: &update{
			Copy:     func(to *Options, from Options) { to.OnlyPublished, to.InboundAll = from.OnlyPublished, from.InboundAll },
			Disrupts: never, // Established connections continue.
		},
		Weakens: func(c change) bool { return c.opensPorts() && c.before.Options.inbound() != c.after.Options.inbound() },

		Effective:    Network.finalInbound,
		NeedsOverlay: func(o Options) bool { return o.OnlyPublished },
	},
	{
		Key:     "bgp",
		modes:   []string{ModeRouted, ModeHostGW, ModeIPvlan},
		Values:  offOrOn,
		Set:     func(o *Options, v string) error { o.BGP = v == "on"; return nil },
		Get:     func(n Network) string { return OnOff(n.Options.BGP) },
		Match:   matchOnHost,
		Update:  needsRecreation,
		Weakens: func(c change) bool { return !c.before.Options.BGP && c.after.Options.BGP },
	},
	{
		Key:     "overlap",
		modes:   []string{ModeVXLAN, ModeIPvlan, ModeHostGW, ModeRouted},
		Values:  offOrOn,
		Set:     func(o *Options, v string) error { o.Overlap = v == "on"; return nil },
		Get:     func(n Network) string { return OnOff(n.Options.Overlap) },
		Match:   matchNowhere,
		Update:  needsRecreation,
		Weakens: never,

		NeedsOverlay: func(o Options) bool { return o.Overlap },
	},
	{
		Key:   "route_to",
		modes: Modes(Overlay, Routed),
		Set:   setRouteTo,
		Get:   func(n Network) string { return n.Def.RouteTo },
		Match: matchInCluster,
		Update: &update{
			Copy:     func(to *Options, from Options) { to.RouteTo = from.RouteTo },
			Disrupts: change.removesRoute,
		},
		Weakens: change.addsRoute,

		NeedsOverlay: func(o Options) bool { return o.RouteTo != "" },
	},
	{
		Key:     "ipam",
		Values:  []string{"isthmus", "foreign"},
		Set:     func(o *Options, v string) error { o.Foreign = v == "foreign"; return nil },
		Get:     func(n Network) string { return wordIf(n.Options.Foreign, "foreign") },
		Match:   matchOnHost,
		Update:  needsRecreation,
		Weakens: never,
	},
	{
		Key:     "space",
		Set:     setSpace,
		Get:     func(n Network) string { return n.Options.Space },
		Match:   matchNowhere, // Another space has other pools.
		Update:  needsRecreation,
		Weakens: never,
	},
	{
		Key:     SameAsKey,
		Set:     setSameAs,
		Get:     func(n Network) string { return n.Options.SameAs },
		Match:   matchNowhere,
		Update:  needsRecreation,
		Weakens: never, // The names decide whether a network gets containers, and not whom they reach.
	},
	{
		Key:     "everywhere",
		Values:  offOrOn,
		Set:     func(o *Options, v string) error { o.Everywhere = v == "on"; return nil },
		Get:     func(n Network) string { return OnOff(n.Options.Everywhere) },
		Match:   matchNowhere,
		Update:  needsRecreation,
		Weakens: never,
	},
	{
		Key:    "fast",
		Values: []string{"auto", "off"},
		Set:    func(o *Options, v string) error { o.NoFast = v == "off"; return nil },
		Get:    func(n Network) string { return wordIf(n.Options.NoFast, "off") },
		Match:  matchOnHost,
		Update: &update{
			Copy:     func(to *Options, from Options) { to.NoFast = from.NoFast },
			Disrupts: never,
		},
		Weakens: never,
	},
	{
		Key:   string(policy.From),
		Set:   func(o *Options, v string) error { return o.Allow.Set(policy.From, v) },
		Get:   func(n Network) string { return string(n.Options.Allow.From) },
		Match: matchNowhere,
		Update: &update{
			Copy:     func(to *Options, from Options) { to.Allow.From = from.Allow.From },
			Disrupts: func(c change) bool { return mayAllowMore(c.before.Options.Allow.From, c.after.Options.Allow.From) },
		},
		Weakens: func(c change) bool { return mayAllowMore(c.after.Options.Allow.From, c.before.Options.Allow.From) },
	},
	{
		Key:   string(policy.To),
		Set:   func(o *Options, v string) error { return o.Allow.Set(policy.To, v) },
		Get:   func(n Network) string { return string(n.Options.Allow.To) },
		Match: matchNowhere,
		Update: &update{
			Copy:     func(to *Options, from Options) { to.Allow.To = from.Allow.To },
			Disrupts: func(c change) bool { return mayAllowMore(c.before.Options.Allow.To, c.after.Options.Allow.To) },
		},
		Weakens: func(c change) bool { return mayAllowMore(c.after.Options.Allow.To, c.before.Options.Allow.To) },
	},
	serviceOption,
	{
		Key:      strings.TrimSuffix(labels.KeyPrefix, "."),
		suffix:   "NAME",
		SetNamed: func(o *Options, name, v string) error { return o.Readers.Add(name, v) },
		GetNamed: func(n Network) map[string]string { return namedValues(string(n.Options.Readers)) },
		Match:    matchNowhere,
		Update: &update{
			Copy:     func(to *Options, from Options) { to.Readers = from.Readers },
			Disrupts: change.hidesLabels,
		},
		Weakens: change.revealsLabels,
	},
}

var serviceOption = option{
	Key:      strings.TrimSuffix(vip.KeyPrefix, "."),
	suffix:   "NAME",
	SetNamed: func(o *Options, name, v string) error { return o.Services.Add(name, v) },
	GetNamed: func(n Network) map[string]string { return namedValues(string(n.Options.Services)) },
	Match:    matchNowhere,
	Update: &update{
		Copy:     func(to *Options, from Options) { to.Services = from.Services },
		Disrupts: change.removesServiceAddr,
	},
	Weakens: never,
}

// dockerKeys lists Docker's own options that isthmus supports. As in Docker's overlay driver, the MTU option refers to
// the underlay, and "encrypted" needs no value.
var dockerKeys = []option{
	{
		Key:     dockerMTU,
		aliasOf: "mtu",
		Set:     func(o *Options, v string) (err error) { o.UnderlayMTU, err = number(v, 68, 65535); return },
		Get:     func(n Network) string { return numberText(n.Options.UnderlayMTU) },
	},
	{
		Key:     overlayVNI,
		aliasOf: "vni",
		Set:     setVNI,
	},
	{
		Key:     "encrypted",
		aliasOf: "encrypt",
		modes:   Modes(Overlay, Routed),
		Values:  []string{"off", EncryptWireGuard},
		onAlias: EncryptWireGuard,
		implied: EncryptWireGuard,
		Set:     setEncrypt,
	},
}

var allOptions = slices.Concat(OptionKeys, dockerKeys)
