package cluster

import (
	"bytes"
	"cmp"
	"encoding/json"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"
)

// Definition holds the network options on which all hosts must agree. In a request, an empty field accepts the
// cluster's current value. In the cluster state all fields are set, except that an MTU of 0 means that the MTU is
// computed.
type Definition struct {
	Mode     string `json:"mode"`
	VNI      uint32 `json:"vni,omitempty"`
	MTU      int    `json:"mtu,omitempty"`
	ARP      string `json:"arp,omitempty"`
	BUM      string `json:"bum,omitempty"`
	Encrypt  string `json:"encrypt,omitempty"`
	Underlay string `json:"underlay,omitempty"` // "ipv4" or "ipv6"
	// Submode, Flag and VLAN apply to networks that are attached to a LAN. Submode and Flag select the kind of macvlan
	// or ipvlan.
	//
	// VLAN is the VLAN ID, such as "50", or "50.7" with the outer tag first. An empty VLAN conflicts with no other
	// value, because a switch can assign the VLAN of a host that sends untagged frames. For a VXLAN that includes
	// external VTEPs, VLAN has the form "vxlan vni=100 group=239.1.2.3".
	Submode string `json:"submode,omitempty"`
	Flag    string `json:"flag,omitempty"` // ipvlan only
	VLAN    string `json:"vlan,omitempty"`
	// Fallback is the tunnel type that a host-gw network uses between hosts that share no subnet: vxlan (with a VNI),
	// ipip, gre or none.
	Fallback string `json:"fallback,omitempty"`
	// Gateway selects what routes traffic for the containers of a vxlan network: docker (Docker's gateway, or none),
	// distributed (each host routes for its own containers), host:NAME or vpn:ADDRESS.
	Gateway string `json:"gateway,omitempty"`
	// RouteTo is the sorted, comma-separated list of subnets of other networks that are routed to and from this
	// network.
	RouteTo string `json:"routeTo,omitempty"`
}

// WithDefaults returns d with its unset options set to the defaults of its mode.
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

// Difference is an option for which a host requests a value that differs from the network's value.
type Difference struct{ Option, Requested, Actual string }

// Remedy tells the user how to change the request to match the network. The text is part of a stored refusal and must
// not change; see package rules.
func (d Difference) Remedy() string {
	if d.Option == "mode" || d.Option == "gateway" { // omitting them selects vxlan and docker
		return "use -o " + d.Option + "=" + d.Actual
	}
	return "leave -o " + d.Option + " out"
}

// Differences returns the options in which the request asked conflicts with d. Options that the request omits never
// conflict. VLAN and Underlay are not user options, so the caller must compare them.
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
	if asked.Mode == d.Mode { // submodes of different modes are not comparable
		check(asked.Mode+"_mode", asked.Submode, d.Submode)
		check("ipvlan_flag", asked.Flag, d.Flag)
	}
	return out
}

// Template holds all arguments of a `docker network create` command, so that every host can create the same Docker
// network. Empty maps are nil.
type Template struct {
	Name        string            `json:"name"`
	Internal    bool              `json:"internal,omitempty"`
	Attachable  bool              `json:"attachable,omitempty"`
	NoIPv4      bool              `json:"noIPv4,omitempty"`
	IPv6        bool              `json:"ipv6,omitempty"`
	Labels      map[string]string `json:"labels,omitempty"`
	Options     map[string]string `json:"options,omitempty"`
	IPAM        string            `json:"ipam,omitempty"` // IPAM driver, if it is not isthmus
	IPAMOptions map[string]string `json:"ipamOptions,omitempty"`
	Subnets     []Subnet          `json:"subnets"`
}

// Subnet is one subnet of a Template. Fields that the user omitted are zero.
type Subnet struct {
	Prefix   netip.Prefix          `json:"prefix"`
	Range    netip.Prefix          `json:"range,omitzero"`
	Gateway  netip.Addr            `json:"gateway,omitzero"`
	Reserved map[string]netip.Addr `json:"reserved,omitempty"` // auxiliary addresses
}

// Pools returns the pools of the network in canonical order.
func (t Template) Pools() []PoolKey {
	var pools []PoolKey
	for _, s := range t.Subnets {
		pools = append(pools, PoolKey{Space: strings.TrimSpace(t.Options["space"]), Prefix: s.Prefix.Masked()})
	}
	return PoolSet(pools)
}

// HasAuxiliary reports whether a is an --aux-address of the network.
func (t Template) HasAuxiliary(a netip.Addr) bool {
	return slices.ContainsFunc(t.Subnets, func(s Subnet) bool { return slices.Contains(slices.Collect(maps.Values(s.Reserved)), a) })
}

// Equal reports whether t and u describe the same network.
func (t Template) Equal(u Template) bool {
	a, err := json.Marshal(t)
	b, failed := json.Marshal(u)
	return err == nil && failed == nil && bytes.Equal(a, b)
}

// Shared describes a network that every host creates, and keeps for as long as this entry is in the cluster state.
type Shared struct {
	ID   string `json:"id"`   // generated by the sharing host; never reused
	Host HostID `json:"host"` // host that shared the network
	Template

	// Revision is the Raft index of the latest UpdateShared, or 0.
	Revision uint64 `json:"revision,omitempty"`
	// NamedAt contains the revision at which a user last specified each option, except vip.NAME. It lets a host distinguish
	// a less secure value that a user has requested from a value that a restored backup has brought back.
	NamedAt map[string]uint64 `json:"namedAt,omitempty"`
}
