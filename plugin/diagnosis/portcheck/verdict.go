package portcheck

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// Verdict is the result of the test of a port. The verdict for both directions is the greater of the two.
type Verdict int

// The verdicts.
const (
	Open Verdict = iota
	Untestable
	Blocked
)

func verdictOf(hasArrived, isTestable bool) Verdict {
	switch {
	case hasArrived:
		return Open
	case isTestable:
		return Blocked
	}

	return Untestable
}

// Settings are the settings that determine the tunnels of a host.
type Settings struct {
	VXLANPort     uint16
	WireGuardPort uint16
	EncryptsNew   bool
}

// tunnel is a tunnel that the two hosts use, or are likely to use.
type tunnel struct {
	Kind     string `json:"kind"`
	Port     uint16 `json:"port"`
	Required bool   `json:"required"` // a network of both hosts cannot work without the tunnel

	InviterDrops bool `json:"inviterDrops"` // see Settings.drops
	InvitedDrops bool `json:"invitedDrops"`
}

// drops reports whether isthmus itself drops the packets to a port, so that this direction cannot be tested. A host with
// unencrypted tunnels drops the VXLAN packets of a host without them.
func (s Settings) drops(state *cluster.State, receiver, sender cluster.HostID, port uint16) bool {
	var receiverGuards, senderGuards bool

	for _, n := range state.Networks {
		if driver.TunnelUseOf(n.Def).Guarded {
			receiverGuards = receiverGuards || n.HeldBy(receiver)
			senderGuards = senderGuards || n.HeldBy(sender)
		}
	}

	return port == s.VXLANPort && receiverGuards && !senderGuards
}

// tunnels returns the tunnels of the cluster's networks, and the tunnel of the next default network. The latter is not
// required, because that network may use the LAN. isPublic is set if one of the two hosts has a public address.
func (s Settings) tunnels(state *cluster.State, inviter, invited cluster.HostID, isPublic, behindNAT bool) (out []tunnel) {
	vxlan := tunnel{Kind: "VXLAN", Port: s.VXLANPort}
	wireGuard := tunnel{Kind: "WireGuard", Port: s.WireGuardPort}

	usesWireGuard := s.EncryptsNew || isPublic || len(state.PublicHosts()) > 0
	usesVXLAN := len(state.Networks) == 0 && !usesWireGuard

	for _, n := range state.Networks {
		use := driver.TunnelUseOf(n.Def)
		usesVXLAN = usesVXLAN || use.VXLAN
		usesWireGuard = usesWireGuard || use.WireGuard

		if isHeldByBoth := n.HeldBy(inviter) && n.HeldBy(invited); isHeldByBoth || n.Shared != nil {
			vxlan.Required = vxlan.Required || use.Overlay
			wireGuard.Required = wireGuard.Required || use.WireGuard
		}
	}

	vxlan.InviterDrops = s.drops(state, inviter, invited, vxlan.Port)
	vxlan.InvitedDrops = s.drops(state, invited, inviter, vxlan.Port)

	if usesVXLAN && !behindNAT {
		out = append(out, vxlan)
	}
	if usesWireGuard || behindNAT {
		out = append(out, wireGuard)
	}

	return out
}

// inboundPorts returns the ports of the invited host to which the inviting host sends.
func (r response) inboundPorts(control uint16) []uint16 {
	if !r.Connected { // The address may belong to any other machine.
		return nil
	}

	ports := []uint16{control}
	for _, t := range r.Tunnels {
		if !t.InvitedDrops {
			ports = append(ports, t.Port)
		}
	}

	return ports
}

// observation contains what both hosts have seen, from the viewpoint of the invited host.
type observation struct {
	response
	local, remote netip.AddrPort
	arrivedHere   []uint16
	sent          []uint16 // the ports of the inviting host to which this host has sent
	isMistimed    bool     // the inviting host may not have been listening at that time
}

// outboundPorts returns the ports of the inviting host whose result is still needed.
func (o observation) outboundPorts() (ports []uint16) {
	if !o.isRelayed() {
		ports = append(ports, o.remote.Port())
	}

	for _, t := range o.Tunnels {
		// After this host has sent, its stateful firewall admits WireGuard in the next test.
		if !t.InviterDrops && (o.inbound(t) != Blocked || t.Kind == "WireGuard") {
			ports = append(ports, t.Port)
		}
	}

	return ports
}

func (o observation) inbound(t tunnel) Verdict {
	return verdictOf(slices.Contains(o.arrivedHere, t.Port) || o.isRelayed(), !t.InvitedDrops)
}

func countLost(sent, arrived []uint16) int {
	return len(slices.DeleteFunc(slices.Clone(sent), func(port uint16) bool { return slices.Contains(arrived, port) }))
}

func untested(reason string) report.PortCheck {
	return report.PortCheck{Findings: []string{"The ports were not tested, because " + reason + "."}}
}

// isRelayed reports whether this host is behind NAT, and is not meant to receive anything but replies.
func (o observation) isRelayed() bool { return cluster.Relayed(o.local.Addr()) }

func (o observation) result() report.PortCheck {
	r := o.describe()
	r.Lost = max(countLost(o.inboundPorts(o.local.Port()), o.arrivedHere), countLost(o.sent, o.Arrived))

	return r
}

func (o observation) describe() (r report.PortCheck) {
	if o.isMistimed && len(o.Arrived) == 0 {
		r = untested("the response time of the inviting host varies too much")
		r.Pending = true

		return r
	}

	seen := o.inboundFault()
	if seen == "" && !o.isRelayed() && !slices.Contains(o.Arrived, o.remote.Port()) {
		seen = lost(o.remote.Port(), o.Name)
	}

	if seen != "" {
		allow := fmt.Sprintf("TCP and UDP port %d", o.local.Port())
		for _, t := range o.Tunnels {
			allow += fmt.Sprintf(" and UDP port %d", t.Port)
		}

		return report.PortCheck{Problems: []problem.Problem{o.closed(seen, allow)}}
	}

	if len(o.Tunnels) == 0 {
		r.Findings = []string{fmt.Sprintf("The control connection to %s works. No network uses a VXLAN or WireGuard tunnel.", o.Name)}
	}

	for _, t := range o.Tunnels {
		o.addTunnel(&r, t)
	}

	return r
}

// inboundFault describes what fails on this host's port of the control plane, or returns "".
func (o observation) inboundFault() string {
	switch {
	case o.isRelayed():
		return ""
	case !o.Connected:
		return fmt.Sprintf("%s cannot connect to this host at %s", o.Name, o.local)
	case !slices.Contains(o.arrivedHere, o.local.Port()):
		return lost(o.local.Port(), "this host")
	}

	return ""
}

func (o observation) addTunnel(r *report.PortCheck, t tunnel) {
	inbound := o.inbound(t)
	outbound := verdictOf(slices.Contains(o.Arrived, t.Port), !t.InviterDrops)
	allow := fmt.Sprintf("UDP port %d", t.Port)
	open := fmt.Sprintf("The %s tunnel to %s is open (%s)", t.Kind, o.Name, allow)

	faults := &r.Warnings
	if t.Required {
		faults = &r.Problems
	}

	switch {
	case max(inbound, outbound) == Open:
		r.Findings = append(r.Findings, open+".")
	case inbound == Blocked:
		*faults = append(*faults, o.closed(lost(t.Port, "this host"), allow))
	case outbound == Blocked:
		*faults = append(*faults, o.closed(lost(t.Port, o.Name), allow))
	default:
		r.Findings = append(r.Findings, open+" in one direction. The other direction cannot be tested until both hosts have an overlay.")
		r.Pending = t.Required // This host is about to create a shared network.
	}
}

func lost(port uint16, host string) string {
	return fmt.Sprintf("test packets to UDP port %d of %s do not arrive", port, host)
}

func (o observation) closed(seen, allow string) problem.Problem {
	local := o.local.Addr().String()
	if o.isRelayed() {
		local = "the NAT router of this host"
	}

	return problem.New(problem.TunnelCut, problem.Facts{
		Hosts: []problem.Host{{Name: o.Name}},
		Seen:  seen,
		Words: problem.Words{"pass": allow, "between": fmt.Sprintf("between %s and %s", local, o.remote.Addr())},

		Settings: "", // No update of a network replaces these ports.
	})
}
