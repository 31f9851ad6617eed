package intent

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/choice"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// Options holds the network options that the user set with -o and --internal. Fields that the user did not set have
// their zero value. Options values are comparable.
type Options struct {
	Mode        string `json:"mode"`
	MTU         int    `json:"mtu,omitempty"`      // MTU of the containers
	UnderlayMTU int    `json:"underlay,omitempty"` // MTU as interpreted by Docker's overlay driver
	VNI         uint32 `json:"vni,omitempty"`
	Attach      string `json:"attach,omitempty"` // how containers attach to the VXLAN device; macvlan or bridge once stored
	ARP         string `json:"arp,omitempty"`
	BUM         string `json:"bum,omitempty"`
	Gateway     string `json:"gateway,omitempty"`
	Space       string `json:"space,omitempty"`
	Foreign     bool   `json:"foreign,omitempty"` // addresses come from a third-party IPAM driver
	Internal    bool   `json:"internal,omitempty"`

	Encrypt    string `json:"encrypt,omitempty"`    // off or wireguard
	Everywhere bool   `json:"everywhere,omitempty"` // the network is created on all hosts
	NoFast     bool   `json:"noFast,omitempty"`     // the fast path is disabled

	Allow    policy.Lists `json:"allow,omitzero"` // default lists for the containers
	Services vip.Options  `json:"services,omitempty"`

	// Options for a VXLAN with external VTEPs.
	multicast       bool       // as requested; cleared by resolveExternalVXLAN
	Group           netip.Addr `json:"group,omitzero"`  // multicast group for VTEP discovery
	VTEPs           string     `json:"vteps,omitempty"` // sorted, comma-separated addresses and names
	Port            uint16     `json:"port,omitempty"`  // UDP port
	MulticastParent string     `json:"below,omitempty"` // interface for the group; empty means the underlay interface

	// Options for LAN networks.
	Parent       string `json:"parent,omitempty"` // parent interface on this host
	VLANProtocol string `json:"vlanProtocol,omitempty"`
	MacvlanMode  string `json:"macvlanMode,omitempty"`
	Source       string `json:"source,omitempty"` // sorted, comma-separated MAC addresses
	BCQueue      int    `json:"bcqueue,omitempty"`
	IPvlanMode   string `json:"ipvlanMode,omitempty"`
	IPvlanFlag   string `json:"ipvlanFlag,omitempty"`
	HostAccess   bool   `json:"hostAccess,omitempty"`

	// Options for networks whose packets this host routes.
	Fallback string `json:"fallback,omitempty"`
	NoNAT    bool   `json:"noNAT,omitempty"` // packets that leave the cluster keep their source address
	BGP      bool   `json:"bgp,omitempty"`
	Overlap  bool   `json:"overlap,omitempty"` // the subnets may overlap third-party routes
	RouteTo  string `json:"routeTo,omitempty"` // sorted, comma-separated subnets

	OnlyPublished bool `json:"onlyPublished,omitempty"` // external machines reach only published ports
}

// ParseOptions parses the -o options of a network. It rejects keys and values that the mode does not support, but
// leaves most of Docker's own keys (com.docker.network.*) to Network.WithUnapplied. host is the name of this host, which
// selects the parent.HOST option. It is empty if the options are only being validated.
func ParseOptions(in map[string]string, host string) (Options, error) {
	o := Options{Mode: modes[0].name} // parsed first, because it determines the valid options
	if mode, given := in["mode"]; given {
		if err := o.parse("mode", mode); err != nil {
			return o, err
		}
	}
	for _, key := range slices.Sorted(maps.Keys(in)) {
		if err := o.parse(key, in[key]); err != nil {
			return o, err
		}
	}
	if host != "" && o.Parent != "" {
		if o.Parent = strings.TrimSpace(cmp.Or(in["parent."+host], in["parent"])); o.Parent == "" {
			return o, fmt.Errorf("option parent is not set for this host; add -o parent.%s=INTERFACE, or -o parent=INTERFACE as the default for all hosts", host)
		}
	}
	if err := o.resolveExternalVXLAN(); err != nil {
		return o, err
	}
	return o, o.checkConflicts()
}

// HasFallback reports whether a fallback tunnel is configured for hosts that do not share a subnet.
func (o Options) HasFallback() bool { return o.Fallback != "" && o.Fallback != "none" }

// checkConflicts rejects invalid combinations of options.
func (o Options) checkConflicts() error {
	switch {
	case o.Source != "" && o.MacvlanMode != "source":
		return fmt.Errorf("option source requires -o macvlan_mode=source")
	case o.HostAccess && KindOf(o.Mode) == Overlay:
		return fmt.Errorf("option host_access=on does not apply to mode %s; omit it, because the hosts can reach the containers if the network has gateway=distributed or gateway=host:NAME", o.Mode)
	case o.BGP && o.Mode == ModeIPvlan && (o.IPvlanMode == "" || o.IPvlanMode == "l2"):
		return fmt.Errorf("option bgp=on does not work with ipvlan_mode=l2, in which containers are attached directly to the LAN; use ipvlan_mode=l3 or l3s")
	case !o.isHostRouted() && (o.NoNAT || o.RouteTo != ""):
		return fmt.Errorf("options nat and route_to apply only to networks whose traffic the hosts route; add -o gateway=distributed")
	case o.OnlyPublished && !o.isHostRouted():
		return errors.New("option inbound applies only to networks whose traffic the hosts route; omit it, because no host routes external packets into this network")
	case o.OnlyPublished && o.NoNAT && o.Gateway == gatewayDistributed:
		return errors.New("options inbound=published and nat=off do not work together with gateway=distributed; " + symmetricModes)
	case o.Gateway == gatewayDistributed && o.ARP == "flood":
		return fmt.Errorf("option gateway=distributed does not work with arp=flood, because every host would answer ARP requests for the gateway; omit arp")
	case IsHostGateway(o.Gateway) && o.Attach == "macvlan":
		return fmt.Errorf("option gateway=%s does not work with attach=macvlan, because the gateway requires a bridge; omit attach", o.Gateway)
	case o.Foreign && IsHostGateway(o.Gateway):
		return fmt.Errorf("option ipam=foreign does not work with gateway=%s, because all hosts must agree on the gateway address; pass the same name to --ipam-driver as to -d", o.Gateway)
	case o.Foreign && o.Services != "":
		return fmt.Errorf("option vip.NAME does not work with ipam=foreign, because isthmus must reserve the address; pass the same name to --ipam-driver as to -d")
	case o.Foreign && KindOf(o.Mode) == Routed:
		return fmt.Errorf("option ipam=foreign does not work with mode %s, because hosts route the address blocks that isthmus leases to them; pass the same name to --ipam-driver as to -d", o.Mode)
	case o.Encrypt == EncryptWireGuard && o.HasFallback():
		return fmt.Errorf("option fallback=%s does not work with encrypt=wireguard, which already tunnels to all hosts; omit fallback", o.Fallback)
	case o.MTU != 0 && o.UnderlayMTU != 0:
		return fmt.Errorf("options mtu and %s both set the MTU (the latter sets the underlay MTU); use only one of them", dockerMTU)
	}
	return nil
}

func (o *Options) parse(key, value string) error {
	name, suffix, _ := strings.Cut(key, ".") // as in parent.HOST and vip.NAME
	if name == "vip" {
		if err := o.Services.Add(suffix, value); err != nil {
			return fmt.Errorf("option %s=%s: %w", key, value, err)
		}

		return nil
	}

	all := slices.Concat(OptionKeys, dockerKeys)
	i := slices.IndexFunc(all, func(p option) bool { return p.Key == key || p.Key == name && name == "parent" })
	switch {
	case i < 0 && strings.HasPrefix(key, DockerPrefix):
		return nil
	case i < 0 && nearestKey(key) != "":
		return fmt.Errorf("unknown option %s (did you mean %s?)", key, nearestKey(key))
	case i < 0:
		return fmt.Errorf("unknown option %s; mode %s supports %s", key, o.Mode, keysOf(o.Mode))
	}
	p := all[i]
	if !p.appliesTo(o.Mode) {
		return fmt.Errorf("option %s applies only to mode %s; mode %s supports %s", key, strings.Join(p.modes, " or "), o.Mode, keysOf(o.Mode))
	}
	label := fmt.Sprintf("option %s=%s", key, value)
	value = cmp.Or(strings.TrimSpace(value), p.implied)
	if value == "" { // typically caused by an unset shell variable
		return fmt.Errorf("%s has no value; specify a value, or omit the option", label)
	}
	if _, on := choice.Of(value, "on"); on && p.onAlias != "" {
		value = p.onAlias
	}
	if p.Values != nil {
		word, ok := choice.Of(value, p.Values...)
		if !ok {
			return fmt.Errorf("%s is invalid; valid values are %s", label, strings.Join(p.Values, ", "))
		}
		value = word
	}
	if p.Set == nil {
		return nil
	}
	if err := p.Set(o, value); err != nil {
		return fmt.Errorf("%s: %w", label, err)
	}
	return nil
}

// nearestKey returns the network option that key most likely misspells, or "".
func nearestKey(key string) string {
	if name, suffix, hasSuffix := strings.Cut(key, "."); hasSuffix {
		if nearest := choice.Nearest(name, "vip", "parent"); nearest != "" {
			return nearest + "." + suffix
		}
	}

	keys := []string{dockerMTU}
	for _, p := range OptionKeys {
		keys = append(keys, p.Key)
	}

	return choice.Nearest(key, keys...)
}

// keysOf returns a comma-separated list of the options that take effect in a mode, for use in error messages.
func keysOf(mode string) string {
	var keys []string
	for _, p := range OptionKeys {
		if p.appliesTo(mode) && p.Set != nil {
			keys = append(keys, p.Key)
		}
	}
	return strings.Join(append(keys, "vip.NAME", dockerMTU), ", ")
}

// localSettings returns the options that must match between two Docker networks with the same pools on one host. All of
// them except the mode may differ between hosts.
func (n Network) localSettings() []setting {
	o := n.Options

	return []setting{
		{"mode", o.Mode},
		{"attach", o.Attach},
		{"gateway", cmp.Or(o.Gateway, "docker")},
		{"internal", strconv.FormatBool(o.Internal)},
		{"ipam", map[bool]string{false: "isthmus", true: "foreign"}[o.Foreign]},
		{"parent", cmp.Or(o.MulticastParent, o.Parent)},
		{"vteps", o.VTEPs},
		{"vlan_protocol", cmp.Or(o.VLANProtocol, "802.1q")},
		{"source", o.Source},
		{"bcqueue", strconv.Itoa(cmp.Or(o.BCQueue, 1000))},
		{"host_access", OnOff(o.HostAccess)},
		{"nat", OnOff(n.HasNAT())},
		{"inbound", n.Inbound()},
		{DockerPrefix + "host_ipv4", cmp.Or(n.Restrictions.IPv4.Source, netip.IPv4Unspecified()).String()},
		{DockerPrefix + "host_ipv6", cmp.Or(n.Restrictions.IPv6.Source, netip.IPv6Unspecified()).String()},
		{"bgp", OnOff(o.BGP)},
		{"fast", map[bool]string{false: "auto", true: "off"}[o.NoFast]},
	}
}

type setting struct{ key, value string }

// OnOff formats a boolean as "on" or "off".
func OnOff(on bool) string {
	if on {
		return "on"
	}
	return "off"
}

// DockerPrefix is the prefix of Docker's own option keys.
const (
	DockerPrefix = "com.docker.network."
	dockerMTU    = DockerPrefix + "driver.mtu"
	overlayVNI   = DockerPrefix + "driver.overlay.vxlanid_list"
)

// option describes one -o option.
type option struct {
	Key     string
	modes   []string // modes that support the option; nil means all
	Values  []string // valid values, default first; nil leaves validation to Set
	onAlias string   // value for which "on" is an alias
	implied string   // value used if the key has none; empty means a value is required
	Set     func(o *Options, value string) error
}

func (p option) appliesTo(mode string) bool { return p.modes == nil || slices.Contains(p.modes, mode) }

// dockerKeys lists Docker's own options that isthmus supports. As in Docker's overlay driver, the MTU option refers to
// the underlay, and "encrypted" needs no value.
var dockerKeys = []option{
	{Key: dockerMTU, Set: func(o *Options, v string) (err error) { o.UnderlayMTU, err = number(v, 68, 65535); return }},
	{Key: overlayVNI, Set: setVNI},
	{Key: "encrypted", modes: Modes(Overlay, Routed), Values: []string{"off", EncryptWireGuard}, onAlias: EncryptWireGuard, implied: EncryptWireGuard, Set: setEncrypt},
}

// OptionKeys lists all options in the order in which the manual documents them.
var OptionKeys = []option{
	{Key: "mode", Values: Modes(), Set: func(o *Options, v string) error { o.Mode = v; return nil }},
	{Key: "mtu", Set: func(o *Options, v string) (err error) { o.MTU, err = number(v, 68, 65535); return }},
	{Key: "vni", modes: []string{"vxlan"}, Set: setVNI},
	{Key: "attach", modes: []string{"vxlan"}, Values: []string{"auto", "macvlan", "bridge"}, Set: func(o *Options, v string) error { o.Attach = v; return nil }},
	{Key: "discovery", modes: []string{"vxlan"}, Values: []string{"gossip", "multicast"}, Set: func(o *Options, v string) error { o.multicast = v == "multicast"; return nil }},
	{Key: "group", modes: []string{"vxlan"}, Set: setGroup},
	{Key: "vteps", modes: []string{"vxlan"}, Set: setVTEPs},
	{Key: "port", modes: []string{"vxlan"}, Set: func(o *Options, v string) error { n, err := number(v, 1, 65535); o.Port = uint16(n); return err }},
	{Key: "arp", modes: []string{"vxlan"}, Values: []string{"suppress", "flood"}, Set: func(o *Options, v string) error { o.ARP = v; return nil }},
	{Key: "bum", modes: []string{"vxlan"}, Values: []string{"replicate", "none"}, Set: func(o *Options, v string) error { o.BUM = v; return nil }},
	{Key: "encrypt", modes: Modes(Overlay, Routed), Values: []string{"off", EncryptWireGuard}, onAlias: EncryptWireGuard, Set: setEncrypt},
	{Key: "gateway", modes: []string{"vxlan"}, Set: setGateway},
	{Key: "parent", modes: append(Modes(LAN), "vxlan"), Set: func(o *Options, v string) error { o.Parent = v; return checkParent(v) }},
	{Key: "vlan_protocol", modes: Modes(LAN), Values: []string{"802.1q", "802.1ad"}, Set: func(o *Options, v string) error { o.VLANProtocol = v; return nil }},
	{Key: "macvlan_mode", modes: []string{"macvlan"}, Values: []string{"bridge", "private", "vepa", "passthru", "source"}, Set: func(o *Options, v string) error { o.MacvlanMode = v; return nil }},
	{Key: "source", modes: []string{"macvlan"}, Set: setSource},
	{Key: "bcqueue", modes: []string{"macvlan"}, Set: func(o *Options, v string) (err error) { o.BCQueue, err = number(v, 1, 1000000); return }},
	{Key: "ipvlan_mode", modes: []string{"ipvlan"}, Values: []string{"l2", "l3", "l3s"}, Set: func(o *Options, v string) error { o.IPvlanMode = v; return nil }},
	{Key: "ipvlan_flag", modes: []string{"ipvlan"}, Values: []string{"bridge", "private", "vepa"}, Set: func(o *Options, v string) error { o.IPvlanFlag = v; return nil }},
	{Key: "host_access", Values: []string{"off", "on"}, Set: func(o *Options, v string) error { o.HostAccess = v == "on"; return nil }},
	{Key: "fallback", modes: []string{"host-gw"}, Values: []string{"vxlan", "ipip", "gre", "none"}, Set: func(o *Options, v string) error { o.Fallback = v; return nil }},
	{Key: "nat", modes: Modes(Overlay, Routed), Values: []string{"on", "off"}, Set: func(o *Options, v string) error { o.NoNAT = v == "off"; return nil }},
	{Key: "inbound", modes: Modes(Overlay, Routed), Values: []string{InboundAll, "published"}, Set: func(o *Options, v string) error { o.OnlyPublished = v != InboundAll; return nil }},
	{Key: "bgp", modes: []string{"routed", "host-gw", "ipvlan"}, Values: []string{"off", "on"}, Set: func(o *Options, v string) error { o.BGP = v == "on"; return nil }},
	{Key: "overlap", modes: []string{"vxlan", "ipvlan", "host-gw", "routed"}, Values: []string{"off", "on"}, Set: func(o *Options, v string) error { o.Overlap = v == "on"; return nil }},
	{Key: "route_to", modes: Modes(Overlay, Routed), Set: setRouteTo},
	{Key: "ipam", Values: []string{"isthmus", "foreign"}, Set: func(o *Options, v string) error { o.Foreign = v == "foreign"; return nil }},
	{Key: "space", Set: setSpace},
	{Key: "everywhere", Values: []string{"off", "on"}, Set: func(o *Options, v string) error { o.Everywhere = v == "on"; return nil }},
	{Key: "fast", Values: []string{"auto", "off"}, Set: func(o *Options, v string) error { o.NoFast = v == "off"; return nil }},
	{Key: string(policy.From), Set: func(o *Options, v string) error { return o.Allow.Set(policy.From, v) }},
	{Key: string(policy.To), Set: func(o *Options, v string) error { return o.Allow.Set(policy.To, v) }},
}

func setVNI(o *Options, value string) error {
	n, err := number(value, 1, 1<<24-1)
	if err == nil && o.VNI != 0 && o.VNI != uint32(n) {
		err = fmt.Errorf("conflicts with another option that specifies %d", o.VNI)
	}
	o.VNI = uint32(n)
	return err
}

func setEncrypt(o *Options, value string) error {
	if o.Encrypt != "" && o.Encrypt != value {
		return fmt.Errorf("conflicts with another option that specifies %s", o.Encrypt)
	}
	o.Encrypt = value
	return nil
}

func setGroup(o *Options, value string) (err error) {
	if o.Group, err = netip.ParseAddr(value); err != nil || !o.Group.IsMulticast() || o.Group.Zone() != "" {
		return errors.New("must be a multicast group address, such as 239.1.2.3")
	}
	return nil
}

// setVTEPs parses a list of addresses and host names and stores it in canonical order.
func setVTEPs(o *Options, value string) error {
	var list []string
	for text := range strings.SplitSeq(value, ",") {
		text = strings.ToLower(strings.TrimSpace(text))
		a, err := netip.ParseAddr(text)
		switch {
		case err == nil && (a.IsMulticast() || a.IsUnspecified() || a.IsLoopback() || a.Zone() != ""):
			return fmt.Errorf("%s is not a valid VTEP address", text)
		case err == nil:
			text = a.Unmap().String()
		case !hostName.MatchString(text):
			return fmt.Errorf("must be a comma-separated list of VTEP addresses or host names, but contains %q", text)
		}
		list = append(list, text)
	}
	slices.Sort(list)
	o.VTEPs = strings.Join(slices.Compact(list), ",")
	return nil
}

// hostName matches a host name. It requires a letter, because a string of only digits and dots is a malformed IP
// address.
var hostName = regexp.MustCompile(`^[0-9.-]*[\pL_][\pL0-9._-]*$`)

func setGateway(o *Options, value string) error {
	if n := len(gatewayHost); len(value) > n && strings.EqualFold(value[:n], gatewayHost) {
		o.Gateway = gatewayHost + strings.TrimSpace(value[n:])
		return nil
	}
	var ok bool
	if o.Gateway, ok = choice.Of(value, GatewayDocker, gatewayDistributed, "none"); !ok {
		return fmt.Errorf("valid values are docker, distributed, host:NAME, none")
	}
	return nil
}

// setRouteTo parses a list of subnets and stores it in canonical order.
func setRouteTo(o *Options, value string) error {
	var list []netip.Prefix
	for text := range strings.SplitSeq(value, ",") {
		p, err := netip.ParsePrefix(strings.TrimSpace(text))
		if err != nil {
			return fmt.Errorf("must be a comma-separated list of subnets of other networks, but contains %q", text)
		}
		list = append(list, p.Masked())
	}
	slices.SortFunc(list, netip.Prefix.Compare)
	o.RouteTo = joinPrefixes(slices.Compact(list))
	return nil
}

// SplitPrefixes parses a comma-separated list of subnets. It skips invalid entries.
func SplitPrefixes(text string) (out []netip.Prefix) {
	for part := range strings.SplitSeq(text, ",") {
		if p, err := netip.ParsePrefix(part); err == nil {
			out = append(out, p)
		}
	}
	return out
}

func joinPrefixes(list []netip.Prefix) string {
	var texts []string
	for _, p := range list {
		texts = append(texts, p.String())
	}
	return strings.Join(texts, ",")
}

func setSource(o *Options, value string) error {
	macs, err := ParseMACs(value)
	o.Source = kernel.JoinMACs(macs)
	return err
}

// ParseMACs parses a comma-separated list of unicast MAC addresses.
func ParseMACs(list string) ([]cluster.MAC, error) {
	if list == "" {
		return nil, nil
	}
	var out []cluster.MAC
	for _, text := range strings.Split(list, ",") {
		m, err := cluster.ParseMAC(strings.TrimSpace(text))
		if err != nil {
			return nil, err
		}
		if m[0]&1 != 0 || m.IsZero() {
			return nil, fmt.Errorf("%s is not a valid unicast MAC address", m)
		}
		out = append(out, m)
	}
	return out, nil
}

func checkParent(name string) error {
	const nameMax = 15 // IFNAMSIZ minus the terminating NUL
	switch {
	case len(name) > nameMax:
		return fmt.Errorf("interface names are limited to %d characters; create the VLAN interface with a shorter name and use that as the parent", nameMax)
	case strings.ContainsAny(name, "/ \t\n"):
		return fmt.Errorf("must be an interface name")
	}
	return nil
}

var spaceName = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$`)

func setSpace(o *Options, value string) error {
	if !spaceName.MatchString(value) {
		return fmt.Errorf("must be a name that consists of letters, digits, dots, dashes and underscores")
	}
	o.Space = value
	return nil
}

func number(value string, lo, hi int) (int, error) {
	n, err := strconv.Atoi(value)
	if err != nil || n < lo || n > hi {
		return 0, fmt.Errorf("must be a number from %d to %d", lo, hi)
	}
	return n, nil
}
