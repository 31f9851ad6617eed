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

	// A host with unencrypted tunnels drops the VXLAN packets of a host without them, so that direction cannot be tested.
	InviterDrops bool `json:"inviterDrops"`
	InvitedDrops bool `json:"invitedDrops"`
}

// tunnels returns the tunnels of the cluster's networks. Without a network, it returns the tunnel of a default network,
// which is not required, because the first network may use the LAN.
func (s Settings) tunnels(state *cluster.State, inviter, invited cluster.HostID, behindNAT bool) (out []tunnel) {
	isEmpty := len(state.Networks) == 0
	vxlan := tunnel{Kind: "VXLAN", Port: s.VXLANPort}
	wireGuard := tunnel{Kind: "WireGuard", Port: s.WireGuardPort}

	usesVXLAN := isEmpty && !s.EncryptsNew
	usesWireGuard := isEmpty && s.EncryptsNew

	var inviterGuards, invitedGuards bool

	for _, n := range state.Networks {
		use := driver.TunnelUseOf(n.Def)
		usesVXLAN = usesVXLAN || use.VXLAN
		usesWireGuard = usesWireGuard || use.WireGuard

		if isHeldByBoth := n.HeldBy(inviter) && n.HeldBy(invited); isHeldByBoth || n.Shared != nil {
			vxlan.Required = vxlan.Required || use.Overlay
			wireGuard.Required = wireGuard.Required || use.WireGuard
		}

		if use.Guarded {
			inviterGuards = inviterGuards || n.HeldBy(inviter)
			invitedGuards = invitedGuards || n.HeldBy(invited)
		}
	}

	vxlan.InviterDrops = inviterGuards && !invitedGuards
	vxlan.InvitedDrops = invitedGuards && !inviterGuards

	if usesVXLAN && !behindNAT {
		out = append(out, vxlan)
	}
	if usesWireGuard || behindNAT {
		out = append(out, wireGuard)
	}

	return out
}

// observation contains what both hosts have seen, from the viewpoint of the invited host.
type observation struct {
	response
	local, remote netip.AddrPort
	arrivedHere   []uint16
}

func untested(reason string) report.PortCheck {
	return report.PortCheck{Findings: []string{"The ports were not tested, because " + reason + "."}}
}

// isRelayed reports whether this host is behind NAT, and is not meant to receive anything but replies.
func (o observation) isRelayed() bool { return cluster.Relayed(o.local.Addr()) }

func (o observation) verdict() (r report.PortCheck) {
	if seen := o.controlFault(); seen != "" {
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

// controlFault describes what fails on the port of the control plane, or returns "".
func (o observation) controlFault() string {
	switch {
	case o.isRelayed():
		return ""
	case !o.Connected:
		return fmt.Sprintf("%s cannot connect to this host at %s", o.Name, o.local)
	case !slices.Contains(o.arrivedHere, o.local.Port()):
		return lost(o.local.Port(), "this host")
	case !slices.Contains(o.Arrived, o.remote.Port()):
		return lost(o.remote.Port(), o.Name)
	}

	return ""
}

func (o observation) addTunnel(r *report.PortCheck, t tunnel) {
	inbound := slices.Contains(o.arrivedHere, t.Port) || o.isRelayed()
	outbound := slices.Contains(o.Arrived, t.Port)
	allow := fmt.Sprintf("UDP port %d", t.Port)
	open := fmt.Sprintf("The %s tunnel to %s is open (%s)", t.Kind, o.Name, allow)

	faults := &r.Warnings
	if t.Required {
		faults = &r.Problems
	}

	switch {
	case inbound && outbound:
		r.Findings = append(r.Findings, open+".")
	case !inbound && !t.InvitedDrops:
		*faults = append(*faults, o.closed(lost(t.Port, "this host"), allow))
	case !outbound && !t.InviterDrops:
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
