package driver

import (
	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// TunnelUse describes how a network uses the tunnel ports on the underlay.
type TunnelUse struct {
	WireGuard bool
	VXLAN     bool // unencrypted
	Overlay   bool // VXLAN is the only path, and not a fallback
	Guarded   bool // the network's hosts accept VXLAN packets only from hosts that also have a guarded network
}

// NetworksVia returns the local networks whose packets travel to a host through a tunnel of the given kind: vxlan, ipip, gre
// or wireguard.
func (d *Driver) NetworksVia(host cluster.HostID, kind string) (out []uint32) {
	paths, _ := d.paths.Snapshot()
	state := d.cfg.Ledger.State()

	for _, local := range d.store.Intent().Networks {
		if n := state.Networks[local.Cluster]; tunnelTo(n, host, paths) == kind {
			out = append(out, n.ID)
		}
	}

	return out
}

// tunnelTo returns the kind of tunnel that carries the packets of a network to a host, or "" if they use no tunnel.
func tunnelTo(n cluster.Network, host cluster.HostID, paths map[plan.Target]plan.Path) string {
	switch kind := intent.KindOf(n.Def.Mode); {
	case kind == intent.LAN || !n.HeldBy(host):
		return ""
	case intent.Encrypted(n.Def):
		return intent.EncryptWireGuard
	case kind == intent.Overlay:
		return intent.ModeVXLAN
	case n.Def.Fallback == "none" || direct(n, host, paths):
		return ""
	}

	return n.Def.Fallback
}

// TunnelUseOf returns the TunnelUse of a network.
func TunnelUseOf(def cluster.Definition) TunnelUse {
	if intent.Encrypted(def) {
		return TunnelUse{WireGuard: true}
	}

	return TunnelUse{VXLAN: intent.UsesVXLAN(def), Overlay: def.Mode == intent.ModeVXLAN, Guarded: plan.UsesPlaintextTunnels(def)}
}
