package fastpath

import (
	"errors"
	"fmt"
	"net/netip"

	"github.com/cilium/ebpf"
)

// block is struct block of the programs.
type block struct {
	Bits uint32
	IP   [16]byte
}

func blockOf(p netip.Prefix) block {
	return block{uint32(p.Bits() + 128 - p.Addr().BitLen()), p.Addr().As16()}
}

// SetBlocks says at which VTEP WireGuard has which addresses, and which subnets the VXLAN devices have, by their index. Containers
// with other addresses do not send each other bare packets.
func (p *Programs) SetBlocks(vteps map[netip.Prefix]netip.Addr, devices map[netip.Prefix]uint32) error {
	blocks := make(map[netip.Prefix][16]byte, len(vteps))
	for prefix, vtep := range vteps {
		blocks[prefix] = vtep.As16()
	}
	return errors.Join(fill(p.Maps["blocks"], p.blocks, blocks), fill(p.Maps["subnets"], p.subnets, devices))
}

// fill gives a map of prefixes what it should have. has says what is in it, and is kept so.
func fill[V comparable](m *ebpf.Map, has, want map[netip.Prefix]V) error {
	for prefix := range has {
		if _, still := want[prefix]; !still {
			if err := m.Delete(blockOf(prefix)); err != nil && !errors.Is(err, ebpf.ErrKeyNotExist) {
				return fmt.Errorf("forget %s: %w", prefix, err)
			}
			delete(has, prefix)
		}
	}
	for prefix, value := range want {
		if has[prefix] != value {
			if err := m.Put(blockOf(prefix), value); err != nil {
				return fmt.Errorf("tell where %s is: %w", prefix, err)
			}
			has[prefix] = value
		}
	}
	return nil
}
