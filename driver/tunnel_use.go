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

// TunnelUseOf returns the TunnelUse of a network.
func TunnelUseOf(def cluster.Definition) TunnelUse {
	if intent.Encrypted(def) {
		return TunnelUse{WireGuard: true}
	}

	return TunnelUse{VXLAN: intent.UsesVXLAN(def), Overlay: def.Mode == intent.ModeVXLAN, Guarded: plan.UsesPlaintextTunnels(def)}
}
