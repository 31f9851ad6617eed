package portcheck

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// TestVerdict checks the result of host b, which host a has invited.
func TestVerdict(t *testing.T) {
	network := func(def cluster.Definition, holders ...cluster.HostID) *cluster.Network {
		return &cluster.Network{Def: def.WithDefaults(), Holders: holders}
	}

	overlay := cluster.Definition{Mode: "vxlan"}
	encrypted := network(cluster.Definition{Mode: "vxlan", Encrypt: "wireguard"}, "a", "b")
	shared := network(overlay, "a")
	shared.Shared = &cluster.Shared{}

	for name, c := range map[string]struct {
		network                     *cluster.Network
		encryptsNew, relayed, noTCP bool
		isPublic                    bool
		closedHere, closedThere     uint16
		result, says                string
	}{
		"no network":              {closedHere: 8476, says: "VXLAN tunnel to a is open (UDP port 8475)."},
		"no network, closed":      {closedHere: 8475, result: "warning", says: "allow UDP port 8475 between 192.0.2.2 and 192.0.2.1"},
		"ENCRYPT":                 {encryptsNew: true, closedHere: 8475, says: "WireGuard tunnel to a is open"},
		"public":                  {isPublic: true, closedHere: 8476, result: "warning", says: "allow UDP port 8476"},
		"public, with an overlay": {isPublic: true, network: network(overlay, "a", "b"), closedThere: 8476, result: "warning", says: "8476 of a"},
		"no TCP":                  {noTCP: true, result: "problem", says: "allow TCP and UDP port 7950 and UDP port 8475"},
		"no gossip here":          {closedHere: 7950, result: "problem", says: "7950 of this host"},
		"no gossip there":         {closedThere: 7950, result: "problem", says: "7950 of a"},
		"overlay":                 {network: network(overlay, "a", "b"), closedThere: 8475, result: "problem", says: "8475 of a"},
		"overlay of the inviter":  {network: network(overlay, "a"), closedThere: 8475, says: "in one direction"},
		"overlay of this host":    {network: network(overlay, "b"), closedHere: 8475, says: "in one direction"},
		"shared, not yet created": {network: shared, closedThere: 8475, result: "pending", says: "in one direction"},
		"shared, closed":          {network: shared, closedHere: 8475, result: "problem", says: "8475 of this host"},
		"fallback":                {network: network(cluster.Definition{Mode: "host-gw"}, "a", "b"), closedHere: 8475, result: "warning"},
		"macvlan":                 {network: network(cluster.Definition{Mode: "macvlan"}, "a", "b"), closedHere: 8475, says: "No network uses"},
		"encrypted":               {network: encrypted, closedHere: 8475, says: "WireGuard tunnel to a is open"},
		"behind NAT":              {network: shared, relayed: true, noTCP: true, closedHere: 8476, says: "WireGuard tunnel to a is open"},
		"behind NAT, closed":      {network: encrypted, relayed: true, closedThere: 8476, result: "problem", says: "NAT router"},
	} {
		state := &cluster.State{}
		if c.network != nil {
			state.Networks = map[uint32]cluster.Network{1: *c.network}
		}

		settings := Settings{VXLANPort: 8475, WireGuardPort: 8476, EncryptsNew: c.encryptsNew}
		o := observation{
			Name: "a", Connected: !c.noTCP, Arrived: portsExcept(c.closedThere), Tunnels: settings.tunnels(state, "a", "b", c.isPublic, c.relayed),
			local:       netip.MustParseAddrPort("192.0.2.2:7950"),
			remote:      netip.MustParseAddrPort("192.0.2.1:7950"),
			arrivedHere: portsExcept(c.closedHere),
		}
		if c.relayed {
			o.local = netip.AddrPortFrom(cluster.RelayedAddr(cluster.HostID(strings.Repeat("b", 32))), 7950)
		}

		r := o.result()
		result := strings.Repeat("problem", len(r.Problems)) + strings.Repeat("warning", len(r.Warnings))
		if r.Pending {
			result += "pending"
		}

		if result != c.result || !strings.Contains(fmt.Sprint(r), c.says) {
			t.Errorf("%s: %+v, want the result %q with %q", name, r, c.result, c.says)
		}
	}
}

func portsExcept(closed uint16) []uint16 {
	return slices.DeleteFunc([]uint16{7950, 8475, 8476}, func(port uint16) bool { return port == closed })
}
