package nft

import (
	"errors"
	"fmt"
	"slices"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// Check says why an object cannot be among the others of want.
func Check(o kernel.Object, want kernel.State) error {
	switch o := o.(type) {
	case kernel.Guard:
		switch {
		case o.Rule == kernel.DropInput || o.Rule == kernel.DropBridgeInput || o.Rule == kernel.IsolateBridge:
			return checkDev(o.Dev)
		case o.Rule == kernel.OnlyInOverlay:
			return Check(kernel.Pool{Prefix: o.Subnet}, want)
		case o.Rule == kernel.NoContainers && o.Kind == "" && o.Tunnel.IsValid(), o.Rule == kernel.IdleVTEP && o.Peer.IsValid():
			return nil
		case o.Rule == kernel.AllowVTEP && o.Peer.IsValid(), (o.Rule == kernel.NoTrack || (o.Rule == kernel.DropUnknownVTEPs || o.Rule == kernel.OnlyEncrypted) && o.Kind == "") && o.Tunnel.IsValid() && slices.Contains([]kernel.Kind{"", kernel.IPIP, kernel.GRE}, o.Kind):
			return nil
		}
		return errors.New("unknown rule")
	case kernel.Gateway:
		return checkDev(o.Dev)
	case kernel.Uplink:
		return checkDev(o.Dev)
	case kernel.Source:
		if !o.IP.IsValid() || o.IP != o.IP.Unmap().WithZone("") {
			return fmt.Errorf("%q is no plain address", o.IP)
		}
		return checkDev(o.Dev)
	case kernel.Pool:
		if !o.Prefix.IsValid() || o.Prefix != o.Prefix.Masked() || o.Prefix.Addr().Is4In6() || o.Prefix.Bits() == 0 {
			return fmt.Errorf("%q is no subnet", o.Prefix)
		}
	case kernel.Passage:
		found := map[uint32]bool{}
		for _, w := range want {
			if p, ok := w.(kernel.Pool); ok {
				found[p.Network] = true
			}
		}
		if o.A >= o.B || !found[o.A] || !found[o.B] {
			return fmt.Errorf("networks %d and %d are not two that have pools", o.A, o.B)
		}
	case kernel.PublishedPort:
		if _, ok := Protocols[o.Proto]; !ok {
			return fmt.Errorf("no such protocol: %q", o.Proto)
		}
		if !o.Host.IsValid() || !o.To.IsValid() || o.Host.Port() == 0 || o.To.Port() == 0 || o.To.Addr().IsUnspecified() ||
			o.Host.Addr() != o.Host.Addr().Unmap().WithZone("") || o.To.Addr() != o.To.Addr().Unmap().WithZone("") {
			return fmt.Errorf("%s to %s is not from a port to a port", o.Host, o.To)
		}
		if o.Host.Addr().Is4() != o.To.Addr().Is4() {
			return fmt.Errorf("%s and %s are not of one address family", o.Host.Addr(), o.To.Addr())
		}
	}
	return nil
}

func checkDev(dev string) error {
	if dev == "" || len(dev) > 15 {
		return fmt.Errorf("%q is no name of a link", dev)
	}
	return nil
}
