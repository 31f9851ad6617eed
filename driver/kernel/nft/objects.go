package nft

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// This file sorts and validates the objects from which the tables are generated.

// Protocols maps the protocols that published ports support to their IP protocol numbers.
var Protocols = map[string]byte{"tcp": 6, "udp": 17, "sctp": 132}

// objects holds the firewall objects of a State, grouped by type and sorted.
type objects struct {
	gateways  []kernel.Gateway
	uplinks   []kernel.Uplink
	sources   []kernel.Source
	pools     []kernel.Pool
	passages  []kernel.Passage
	publishes []kernel.PublishedPort
	guards    map[kernel.GuardRule][]kernel.Guard
	records   []string // see kernel.ParseRecord

	isInternal map[uint32]bool // by network
}

func sortObjects(state kernel.State) objects {
	s := objects{guards: map[kernel.GuardRule][]kernel.Guard{}, isInternal: map[uint32]bool{}}

	for _, k := range slices.SortedFunc(maps.Keys(state), kernel.CompareKeys) {
		switch o := state[k].(type) {
		case kernel.Gateway:
			s.gateways = append(s.gateways, o)
		case kernel.Uplink:
			s.uplinks = append(s.uplinks, o)
		case kernel.Source:
			s.sources = append(s.sources, o)
		case kernel.PublishedPort:
			s.publishes = append(s.publishes, o)
		case kernel.Pool:
			s.pools, s.records = append(s.pools, o), append(s.records, o.String())
			s.isInternal[o.Network] = s.isInternal[o.Network] || o.Internal
		case kernel.Passage:
			s.passages, s.records = append(s.passages, o), append(s.records, o.String())
		case kernel.Guard:
			s.guards[o.Rule] = append(s.guards[o.Rule], o)
			if record := o.Record(); record != "" {
				s.records = append(s.records, record)
			}
		}
	}

	slices.SortFunc(s.pools, func(a, b kernel.Pool) int { return a.Prefix.Compare(b.Prefix) })
	slices.SortFunc(s.publishes, func(a, b kernel.PublishedPort) int {
		return cmp.Or(a.Host.Compare(b.Host), cmp.Compare(a.Proto, b.Proto))
	})

	return s
}

// has reports whether there is a guard with a rule.
func (s objects) has(r kernel.GuardRule) bool { return len(s.guards[r]) > 0 }

// devs returns the interfaces of the guards with a rule.
func (s objects) devs(r kernel.GuardRule) (out []string) {
	for _, g := range s.guards[r] {
		out = append(out, g.Dev)
	}

	return out
}

// tunnelPorts returns the UDP ports of this host's tunnels.
func (s objects) tunnelPorts() (out []uint16) {
	for _, g := range s.guards[kernel.NoTrack] {
		if g.Kind == "" {
			out = append(out, g.Tunnel.Port())
		}
	}
	slices.Sort(out)
	return slices.Compact(out)
}

// Check returns an error if o is invalid, or is inconsistent with the other objects in want.
func Check(o kernel.Object, want kernel.State) error {
	switch o := o.(type) {
	case kernel.Guard:
		return checkGuard(o)
	case kernel.Gateway:
		return checkDev(o.Dev)
	case kernel.Uplink:
		return checkDev(o.Dev)
	case kernel.Source:
		if !o.IP.IsValid() || o.IP != o.IP.Unmap().WithZone("") {
			return fmt.Errorf("%q is not a plain IP address", o.IP)
		}
		return checkDev(o.Dev)
	case kernel.Pool:
		return checkSubnet(o.Prefix)
	case kernel.Passage:
		found := map[uint32]bool{}
		for _, w := range want {
			if p, ok := w.(kernel.Pool); ok {
				found[p.Network] = true
			}
		}
		if o.A >= o.B || !found[o.A] || !found[o.B] {
			return fmt.Errorf("networks %d and %d must be in ascending order and must both have a pool", o.A, o.B)
		}
	case kernel.PublishedPort:
		if _, ok := Protocols[o.Proto]; !ok {
			return fmt.Errorf("unknown protocol %q", o.Proto)
		}
		if !o.Host.IsValid() || !o.To.IsValid() || o.Host.Port() == 0 || o.To.Port() == 0 || o.To.Addr().IsUnspecified() ||
			o.Host.Addr() != o.Host.Addr().Unmap().WithZone("") || o.To.Addr() != o.To.Addr().Unmap().WithZone("") {
			return fmt.Errorf("invalid port mapping from %s to %s", o.Host, o.To)
		}
		if o.Host.Addr().Is4() != o.To.Addr().Is4() {
			return fmt.Errorf("%s and %s are in different address families", o.Host.Addr(), o.To.Addr())
		}
	}
	return nil
}

// checkGuard accepts a guard that Read would find again.
func checkGuard(g kernel.Guard) error {
	recorded, isRecorded := kernel.ParseRecord(g.Record())

	switch {
	case linkSets[g.Rule] != "":
		return checkDev(g.Dev)
	case peerSets[g.Rule] != "" && g.Peer.IsValid() && (g.Rule != kernel.CloseSpare || g.Peer.Is4()):
		return nil
	case !isRecorded || recorded != kernel.Object(g):
		return errors.New("the rule is unknown, or its fields are invalid")
	}

	switch g.Rule {
	case kernel.DropTransit4, kernel.DropTransit6, kernel.KnownBridge, kernel.ClampExternal:
		return checkDev(g.Dev)
	case kernel.OnlyOnLink, kernel.AllowOffLink:
		return checkDev(g.Out)
	case kernel.OnlyInOverlay, kernel.OnlyPublished, kernel.ResetUnused:
		return checkSubnet(g.Subnet)
	case kernel.DropProxied:
		if !g.Ports.Addr.Is6() || Protocols[g.Ports.Proto] == 0 {
			return fmt.Errorf("%q is not a range of IPv6 ports", g.Ports)
		}
	}

	return nil
}

func checkSubnet(p netip.Prefix) error {
	if !p.IsValid() || p != p.Masked() || p.Addr().Is4In6() || p.Bits() == 0 {
		return fmt.Errorf("%q is not a subnet", p)
	}
	return nil
}

func checkDev(dev string) error {
	if dev == "" || len(dev) > 15 {
		return fmt.Errorf("%q is not a valid interface name", dev)
	}
	return nil
}
