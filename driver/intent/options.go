package intent

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/isthmus-net/isthmus/internal/choice"
	"github.com/isthmus-net/isthmus/internal/labels"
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
	SameAs      string `json:"sameAs,omitempty"`  // name of a network with the same subnets
	Foreign     bool   `json:"foreign,omitempty"` // addresses come from a third-party IPAM driver
	Internal    bool   `json:"internal,omitempty"`

	Encrypt    string `json:"encrypt,omitempty"`    // off or wireguard
	Everywhere bool   `json:"everywhere,omitempty"` // the network is created on all hosts
	NoFast     bool   `json:"noFast,omitempty"`     // the fast path is disabled

	Allow    policy.Lists   `json:"allow,omitzero"` // default lists for the containers
	Services vip.Options    `json:"services,omitempty"`
	Readers  labels.Options `json:"readers,omitempty"`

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

	OnlyPublished bool `json:"onlyPublished,omitempty"` // inbound=published
	InboundAll    bool `json:"inboundAll,omitempty"`    // inbound=all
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
	if err := o.checkVPNConflicts(); err != nil { // This check comes first, because the remedies below replace the gateway.
		return err
	}

	switch {
	case o.Source != "" && o.MacvlanMode != "source":
		return fmt.Errorf("option source requires -o macvlan_mode=source")
	case o.HostAccess && KindOf(o.Mode) == Overlay:
		return fmt.Errorf("option host_access=on does not apply to mode %s; omit it, because each host reaches its own containers, and all containers with gateway=distributed", o.Mode)
	case o.BGP && o.Mode == ModeIPvlan && (o.IPvlanMode == "" || o.IPvlanMode == "l2"):
		return fmt.Errorf("option bgp=on does not work with ipvlan_mode=l2, in which containers are attached directly to the LAN; use ipvlan_mode=l3 or l3s")
	case o.RouteTo != "" && !o.hasHostGateway():
		return errors.New("option route_to applies only to networks in which the hosts have their own addresses; add -o gateway=distributed")
	case (o.NoNAT || o.OnlyPublished) && !o.hasHostGateway() && !o.IsDefaultOverlay():
		return errors.New("options nat and inbound apply only to networks whose traffic the hosts route; omit them, or " + addGateway)
	case o.OnlyPublished && o.NoNAT && (o.Gateway == gatewayDistributed || o.IsDefaultOverlay()):
		return errors.New("options inbound=published and nat=off do not work together in this overlay; " + symmetricModes)
	case o.Gateway == gatewayDistributed && o.ARP == "flood":
		return fmt.Errorf("option gateway=distributed does not work with arp=flood, because every host would answer ARP requests for the gateway; omit arp")
	case strings.HasPrefix(o.Gateway, gatewayHost) && o.Attach == "macvlan":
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
	p, isKnown := optionOf(key)
	switch {
	case !isKnown && strings.HasPrefix(key, DockerPrefix):
		return nil
	case !isKnown && nearestKey(key) != "":
		return fmt.Errorf("unknown option %s (did you mean %s?)", key, nearestKey(key))
	case !isKnown:
		return fmt.Errorf("unknown option %s; mode %s supports %s", key, o.Mode, keysOf(o.Mode))
	case !p.appliesTo(o.Mode):
		return fmt.Errorf("option %s applies only to mode %s; mode %s supports %s", key, strings.Join(p.modes, " or "), o.Mode, keysOf(o.Mode))
	}

	label := fmt.Sprintf("option %s=%s", key, value)

	if p.isNamed() {
		_, name, _ := strings.Cut(key, ".")
		if err := p.SetNamed(o, name, value); err != nil {
			return fmt.Errorf("%s: %w", label, err)
		}

		return nil
	}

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

	if err := p.Set(o, value); err != nil {
		return fmt.Errorf("%s: %w", label, err)
	}

	return nil
}

// nearestKey returns the network option that key most likely misspells, or "".
func nearestKey(key string) string {
	keys := []string{dockerMTU}
	var prefixes []string

	for _, p := range OptionKeys {
		if p.suffix != "" {
			prefixes = append(prefixes, p.Key)
		}
		if !p.isNamed() {
			keys = append(keys, p.Key)
		}
	}

	if prefix, suffix, hasSuffix := strings.Cut(key, "."); hasSuffix {
		if nearest := choice.Nearest(prefix, prefixes...); nearest != "" {
			return nearest + "." + suffix
		}
	}

	return choice.Nearest(key, keys...)
}

// keysOf returns a comma-separated list of the options that take effect in a mode, for use in error messages.
func keysOf(mode string) string {
	var keys []string
	for _, p := range OptionKeys {
		if p.appliesTo(mode) {
			keys = append(keys, p.String())
		}
	}

	return strings.Join(append(keys, dockerMTU), ", ")
}

// localSettings returns the options that must match between two Docker networks with the same pools on one host. Most of
// them may differ between hosts.
func (n Network) localSettings() (out []setting) {
	for _, p := range OptionKeys {
		if p.Match&matchOnHost != 0 {
			out = append(out, setting{p.Key, p.effectiveIn(n)})
		}
	}

	return append(out,
		setting{"internal", strconv.FormatBool(n.Options.Internal)},
		setting{DockerPrefix + "host_ipv4", cmp.Or(n.Restrictions.IPv4.Source, netip.IPv4Unspecified()).String()},
		setting{DockerPrefix + "host_ipv6", cmp.Or(n.Restrictions.IPv6.Source, netip.IPv6Unspecified()).String()},
	)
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
