package cluster

import (
	"bytes"
	"cmp"
	"encoding/json"
	"net/netip"
	"strconv"
	"strings"
)

// Definition is what all hosts of a network must agree on. An empty field of a
// request accepts what the cluster has. In the registry all fields are set,
// except that an MTU of 0 means computed.
type Definition struct {
	Mode     string `json:"mode"`
	VNI      uint32 `json:"vni,omitempty"`
	MTU      int    `json:"mtu,omitempty"`
	ARP      string `json:"arp,omitempty"`
	BUM      string `json:"bum,omitempty"`
	Encrypt  string `json:"encrypt,omitempty"`
	Underlay string `json:"underlay,omitempty"` // "ipv4" or "ipv6"
	// Of networks in a LAN: what kind of macvlan or ipvlan, and the VLAN that they
	// are ("50", or "50.7", outer before inner). Without a VLAN tag of the host, a
	// switch may still say which VLAN that is, so an empty one contradicts none.
	// A VXLAN that others are in, too, is "vxlan vni=100 group=239.1.2.3".
	Submode string `json:"submode,omitempty"`
	Flag    string `json:"flag,omitempty"` // of ipvlan
	VLAN    string `json:"vlan,omitempty"`
	// Fallback of host-gw is how hosts that are in no common subnet reach each other:
	// vxlan (with a VNI), ipip, gre or none.
	Fallback string `json:"fallback,omitempty"`
	// Gateway of vxlan is who routes for its containers: docker (or nobody),
	// distributed (each host for its own) or host:NAME.
	Gateway string `json:"gateway,omitempty"`
	// RouteTo lists subnets of other networks that this one and they are routed
	// between, sorted, joined by commas.
	RouteTo string `json:"routeTo,omitempty"`
}

// WithDefaults fills in what a network of the mode has where nothing else was asked for.
func (d Definition) WithDefaults() Definition {
	switch d.Mode {
	case "vxlan":
		d.ARP, d.BUM, d.Gateway = cmp.Or(d.ARP, "suppress"), cmp.Or(d.BUM, "replicate"), cmp.Or(d.Gateway, "docker")
	case "macvlan":
		d.Submode = cmp.Or(d.Submode, "bridge")
	case "ipvlan":
		d.Submode, d.Flag = cmp.Or(d.Submode, "l2"), cmp.Or(d.Flag, "bridge")
	case "host-gw":
		d.Fallback = cmp.Or(d.Fallback, "vxlan")
	}
	return d
}

// Difference is an option by which a host asks for something else than a network has.
type Difference struct{ Option, Asks, Has string }

// Remedy says how to ask for what the network has.
func (d Difference) Remedy() string {
	if d.Option == "mode" || d.Option == "gateway" { // without a word they are vxlan and docker
		return "use -o " + d.Option + "=" + d.Has
	}
	return "leave -o " + d.Option + " out"
}

// Differences lists the options in which a request contradicts a definition. What the request leaves out contradicts nothing.
// VLAN and underlay are no options, and left to the caller.
func (d Definition) Differences(asked Definition) (out []Difference) {
	check := func(option, asks, has string) {
		if asks != "" && asks != has {
			out = append(out, Difference{option, asks, has})
		}
	}
	number := func(n int) string {
		if n == 0 {
			return ""
		}
		return strconv.Itoa(n)
	}
	check("mode", asked.Mode, d.Mode)
	check("vni", number(int(asked.VNI)), number(int(d.VNI)))
	check("mtu", number(asked.MTU), cmp.Or(number(d.MTU), "computed"))
	check("arp", asked.ARP, d.ARP)
	check("bum", asked.BUM, d.BUM)
	check("encrypt", asked.Encrypt, d.Encrypt)
	check("fallback", asked.Fallback, d.Fallback)
	check("gateway", asked.Gateway, cmp.Or(d.Gateway, "docker"))
	check("route_to", asked.RouteTo, cmp.Or(d.RouteTo, "nothing"))
	if asked.Mode == d.Mode { // else they mean nothing
		check(asked.Mode+"_mode", asked.Submode, d.Submode)
		check("ipvlan_flag", asked.Flag, d.Flag)
	}
	return out
}

// Template is what a Docker network is made from: all that `docker network create` was told, so that every host can be
// told the same. Empty maps are nil.
type Template struct {
	Name        string            `json:"name"`
	Internal    bool              `json:"internal,omitempty"`
	Attachable  bool              `json:"attachable,omitempty"`
	NoIPv4      bool              `json:"noIPv4,omitempty"`
	IPv6        bool              `json:"ipv6,omitempty"`
	Labels      map[string]string `json:"labels,omitempty"`
	Options     map[string]string `json:"options,omitempty"`
	IPAM        string            `json:"ipam,omitempty"` // the IPAM driver, where that is not isthmus
	IPAMOptions map[string]string `json:"ipamOptions,omitempty"`
	Subnets     []Subnet          `json:"subnets"`
}

// Subnet is one subnet of a Template. What the user left out is zero.
type Subnet struct {
	Prefix   netip.Prefix          `json:"prefix"`
	Range    netip.Prefix          `json:"range,omitzero"`
	Gateway  netip.Addr            `json:"gateway,omitzero"`
	Reserved map[string]netip.Addr `json:"reserved,omitempty"` // auxiliary addresses
}

// Pools are the pools of the network, in canonical order.
func (t Template) Pools() []PoolKey {
	var pools []PoolKey
	for _, s := range t.Subnets {
		pools = append(pools, PoolKey{Space: strings.TrimSpace(t.Options["space"]), Prefix: s.Prefix.Masked()})
	}
	return PoolSet(pools)
}

// Equal reports whether both make the same network.
func (t Template) Equal(u Template) bool {
	a, err := json.Marshal(t)
	b, failed := json.Marshal(u)
	return err == nil && failed == nil && bytes.Equal(a, b)
}

// Shared is a network that all hosts have, as long as it stands in the registry.
type Shared struct {
	ID   string `json:"id"`   // drawn by the host that shared it, and never used again
	Host HostID `json:"host"` // that shared it
	Template
}
