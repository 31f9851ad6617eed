package intent

import (
	"net/netip"
	"strconv"
	"strings"

	"github.com/isthmus-net/isthmus/internal/choice"
	"github.com/isthmus-net/isthmus/internal/policy"
)

// This file decides what each option of Docker's bridge driver means for a network. docs/bridge.md has the same table. The
// keys are from moby, daemon/libnetwork/drivers/bridge/labels.go and daemon/libnetwork/netlabel/labels.go.

// Restrictions are the settings that options of Docker's bridge have given a network on this host. They are separate from
// Options, which an update takes from the template of a shared network, because they can differ between hosts.
type Restrictions struct {
	Binding netip.Addr `json:"binding,omitzero"` // the host address for published ports that specify none
	NoNAT   bool       `json:"noNAT,omitempty"`

	IPv4 FamilyRestrictions `json:"ipv4,omitzero"`
	IPv6 FamilyRestrictions `json:"ipv6,omitzero"`
}

// FamilyRestrictions are the restrictions that Docker sets for each address family.
type FamilyRestrictions struct {
	Source        netip.Addr `json:"source,omitzero"` // the source address of outbound connections
	OnlyPublished bool       `json:"onlyPublished,omitempty"`
}

// Family returns the restrictions for IPv4 or for IPv6.
func (r *Restrictions) Family(v4 bool) *FamilyRestrictions {
	if v4 {
		return &r.IPv4
	}

	return &r.IPv6
}

// HasNAT reports whether the options of a host-routed network ask for source NAT.
func (n Network) HasNAT() bool { return !n.Options.NoNAT && !n.Restrictions.NoNAT }

// verdict compares a network with what an option asks for. The zero value means that the network complies.
type verdict struct {
	isVoid bool // the option has no effect, but no protection is lost

	lack       string              // the protection that the network lacks
	equivalent string              // how to get that protection without the option
	apply      func(*Restrictions) // nil if the option cannot be applied

	replacesGateway bool // equivalent would end the protection of a VPN gateway
}

const bridgePrefix = DockerPrefix + "bridge."

// BindingKey is the option that sets the host address for published ports that specify none.
const BindingKey = bridgePrefix + "host_binding_ipv4"

// restrictingOptions contains the options that can restrict access. Their functions must not read Network.Def, which is
// empty until the network has been accepted.
var restrictingOptions = map[string]struct {
	neutral string // the value that restricts nothing
	judge   func(n Network, value string) verdict
}{
	bridgePrefix + "enable_icc":              {"true", boolOption(false, judgeNoICC)},
	bridgePrefix + "enable_ip_masquerade":    {"true", boolOption(false, judgeNoMasquerade)},
	bridgePrefix + "inhibit_ipv4":            {"false", boolOption(true, judgeNoHostAddress)},
	BindingKey:                               {"0.0.0.0", judgeBinding},
	bridgePrefix + "trusted_host_interfaces": {"", judgeTrustedInterfaces},
	bridgePrefix + "gateway_mode_ipv4":       {"nat-unprotected", familyOption(true, judgeGatewayMode)},
	bridgePrefix + "gateway_mode_ipv6":       {"nat-unprotected", familyOption(false, judgeGatewayMode)},
	DockerPrefix + "host_ipv4":               {"0.0.0.0", familyOption(true, judgeSource)},
	DockerPrefix + "host_ipv6":               {"::", familyOption(false, judgeSource)},
}

// judge returns the verdict for an option that starts with DockerPrefix.
func (n Network) judge(key, value string) verdict {
	if option, restricts := restrictingOptions[key]; restricts {
		v := option.judge(n, strings.TrimSpace(value))
		if v.replacesGateway && n.HasVPN() {
			v.equivalent = "do without the option, which has no equivalent in a network with a VPN gateway"
		}

		return v
	}

	switch key {
	case dockerMTU:
		return verdict{}
	case overlayVNI:
		return verdict{isVoid: n.Options.Mode != ModeVXLAN && !n.Options.HasExternalVTEPs()}
	case DockerPrefix + "enable_ipv4", DockerPrefix + "enable_ipv6", DockerPrefix + "advertise_addr_nmsgs", DockerPrefix + "advertise_addr_ms":
		return verdict{} // The engine applies these options for every driver.
	}

	return verdict{isVoid: true}
}

// boolOption describes an option that restricts access if it has the value restricting.
func boolOption(restricting bool, judge func(Network) verdict) func(Network, string) verdict {
	return func(n Network, text string) verdict {
		if word, isWord := choice.Of(text, "on", "off"); isWord {
			text = strconv.FormatBool(word == "on")
		}

		value, err := strconv.ParseBool(text)
		switch {
		case err != nil:
			return invalid("true or false")
		case value == restricting:
			return judge(n)
		}

		return verdict{}
	}
}

// familyOption describes an option that concerns only one address family.
func familyOption(v4 bool, judge func(n Network, v4 bool, value string) verdict) func(Network, string) verdict {
	return func(n Network, value string) verdict {
		if !n.HasFamily(v4) {
			return verdict{}
		}

		return judge(n, v4, value)
	}
}

func invalid(valid string) verdict {
	return verdict{lack: "its value is invalid", equivalent: "specify " + valid}
}

// openLAN is the verdict for options that keep external machines from the ports of a LAN network.
var openLAN = verdict{
	lack:       "machines on the LAN reach all ports of the containers",
	equivalent: "replace the option with -o allow_from=CLIENTS",
}

// isOpenLAN reports whether machines on a LAN reach the containers. --internal does not prevent that.
func (o Options) isOpenLAN() bool {
	return KindOf(o.Mode) == LAN && o.Parent != "" && o.Allow.From != policy.None
}

// leavesThroughHost reports whether isthmus or Docker connects the containers to external networks.
func (o Options) leavesThroughHost() bool {
	return KindOf(o.Mode) != LAN && !o.Internal && o.Gateway != "none"
}

// addGateway is the remedy for options that Docker would have to apply to docker_gwbridge.
const addGateway = "create the network without gateway=docker, arp=flood, ipam=foreign and overlap=on"

func judgeNoICC(n Network) verdict {
	if n.Options.Allow.From == policy.None {
		return verdict{}
	}

	return verdict{
		lack: "the containers reach each other",
		equivalent: "add -o allow_from=none and give each server its own allow_from, such as any:80 for a published port " +
			"(Docker Engine 28 or later), or replace the option with a separate network for each container",
	}
}

func judgeNoMasquerade(n Network) verdict {
	const lack = "outbound connections are masqueraded"

	switch {
	case !n.Options.leavesThroughHost(), !n.HasNAT():
		return verdict{}
	case !n.mayBeHostRouted():
		return verdict{
			lack:       lack,
			equivalent: "add --internal if the containers need no external networks, or, if the LAN may reach all of their ports, " + addGateway,

			replacesGateway: true,
		}
	case n.hasDistributedGateway() && n.Options.OnlyPublished:
		return verdict{lack: lack, equivalent: symmetricModes}
	}

	return verdict{lack: lack, equivalent: "add -o nat=off", apply: func(r *Restrictions) { r.NoNAT = true }}
}

// hasDistributedGateway reports whether each host of an overlay is the gateway for its own containers.
func (n Network) hasDistributedGateway() bool {
	return n.HasLocalGateway || n.Options.Gateway == gatewayDistributed
}

// symmetricModes is the remedy for a distributed gateway that has no NAT but must recognize replies.
const symmetricModes = "use mode=host-gw or gateway=host:NAME, because replies without NAT may enter a distributed gateway on any host"

func judgeNoHostAddress(n Network) verdict {
	const lack = "the containers reach their host"

	switch o := n.Options; {
	case o.hasHostGateway(), o.leavesThroughHost():
		return verdict{lack: lack, equivalent: "use -o mode=vxlan -o gateway=none", replacesGateway: true}
	case o.HostAccess:
		return verdict{lack: lack, equivalent: "omit host_access"}
	}

	return verdict{}
}

func judgeBinding(n Network, value string) verdict {
	addr, isValid := parseHostAddr(value)

	v := verdict{
		lack:       "published ports are open on all addresses of the host",
		equivalent: "specify an address in each published port instead, as in -p " + netip.AddrPortFrom(addr, 8080).String() + ":80",
	}

	switch {
	case !isValid:
		return invalid("an IP address of the host")
	case addr == netip.IPv4Unspecified():
		return verdict{}
	case n.Options.isOpenLAN():
		return openLAN
	case !n.Options.leavesThroughHost():
		return verdict{}
	case n.HasVPN():
	case !n.mayBeHostRouted():
		v.equivalent += ", or " + addGateway
	default:
		v.apply = func(r *Restrictions) { r.Binding = addr }
	}

	return v
}

func parseHostAddr(text string) (_ netip.Addr, isValid bool) {
	addr, err := netip.ParseAddr(text)

	return addr.Unmap(), err == nil && addr.Zone() == "" && !addr.IsMulticast()
}

func judgeSource(n Network, v4 bool, value string) verdict {
	const lack = "outbound connections have another source address"

	addr, isValid := parseHostAddr(value)

	switch {
	case !isValid, addr.Is4() != v4:
		return invalid("an address of the host in the option's address family")
	case addr.IsUnspecified():
		return verdict{}
	case KindOf(n.Options.Mode) == LAN && !n.Options.Internal:
		return verdict{lack: lack, equivalent: "replace the option with --ip for each container"}
	case !n.Options.leavesThroughHost():
		return verdict{}
	case !n.mayBeHostRouted():
		return verdict{lack: lack, equivalent: addGateway, replacesGateway: true}
	case !n.HasNAT():
		return verdict{isVoid: true}
	case n.Options.Everywhere:
		return verdict{lack: lack, equivalent: "omit everywhere=on, and create the network on each host with an address of that host"}
	}

	return verdict{
		lack:       lack,
		equivalent: "replace the option with -o nat=off and your own SNAT rule",
		apply:      func(r *Restrictions) { r.Family(v4).Source = addr },
	}
}

const lacksOnlyPublished = "machines that have a route to the containers reach all of their ports"

// IsReachable reports whether a machine that has a route to the containers of a host-routed network reaches all their ports.
func (n Network) IsReachable() bool { return n.isReachableIn(true) || n.isReachableIn(false) }

func (n Network) isReachableIn(v4 bool) bool {
	return n.HasFamily(v4) && n.mayBeHostRouted() && !n.Options.Internal && !n.OnlyPublished(v4)
}

// isUnprotected reports whether an option of Docker's bridge opens the unpublished ports of an address family.
func (n Network) isUnprotected(v4 bool) bool {
	key := bridgePrefix + "gateway_mode_ipv6"
	if v4 {
		key = bridgePrefix + "gateway_mode_ipv4"
	}

	_, is := choice.Of(strings.TrimSpace(n.Unapplied[key]), "nat-unprotected")

	return is
}

func judgeGatewayMode(n Network, v4 bool, value string) verdict {
	mode, isValid := choice.Of(value, "nat", "nat-unprotected", "routed", "isolated")

	switch {
	case !isValid:
		return invalid("nat, nat-unprotected, routed or isolated")
	case mode == "nat-unprotected":
		return verdict{isVoid: !n.isReachableIn(v4)}
	case n.Options.isOpenLAN():
		return openLAN
	case mode == "isolated":
		return judgeNoHostAddress(n)
	case mode == "routed" && n.Options.leavesThroughHost():
		return verdict{
			lack:       "-p does not select the ports that are open at the addresses of the containers",
			equivalent: "replace the option with -o mode=host-gw -o nat=off -o allow_from=none, and -p with an allow list such as allow_from=any:80",

			replacesGateway: true,
		}
	case !n.isReachableIn(v4):
		return verdict{}
	case n.hasDistributedGateway() && !n.HasNAT():
		return verdict{lack: lacksOnlyPublished, equivalent: symmetricModes}
	}

	return verdict{
		lack:       lacksOnlyPublished,
		equivalent: "add -o inbound=published",
		apply:      func(r *Restrictions) { r.Family(v4).OnlyPublished = true },
	}
}

// judgeTrustedInterfaces treats the option as a restriction, because it states that all other interfaces are not trusted.
func judgeTrustedInterfaces(n Network, value string) verdict {
	switch {
	case value == "":
		return verdict{}
	case n.Options.isOpenLAN():
		return openLAN
	case n.IsReachable():
		return verdict{lack: lacksOnlyPublished, equivalent: "replace the option with -o inbound=published, or with -o allow_from=CLIENTS"}
	}

	return verdict{isVoid: true}
}
