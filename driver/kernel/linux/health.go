package linux

import (
	"context"
	"fmt"

	"github.com/google/nftables"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// ForwardChains lists the chains FORWARD of iptables, in nftables and in iptables-legacy.
func (fw *firewall) ForwardChains(context.Context) (out []kernel.ForwardChain, err error) {
	err = fw.read(func(conn *nftables.Conn) error {
		chains, err := conn.ListChains()
		if err != nil {
			return fmt.Errorf("list chains of nftables: %w", err)
		}
		drops := map[nftables.TableFamily]bool{}
		for _, c := range chains {
			if c.Table.Name == "filter" && c.Name == "FORWARD" && c.Policy != nil {
				drops[c.Table.Family] = *c.Policy == nftables.ChainPolicyDrop
			}
		}
		for _, at := range []struct {
			backend
			chain kernel.ForwardChain
		}{
			{nftFilter{fw, nftables.TableFamilyIPv4}, kernel.ForwardChain{Program: "iptables-nft", Drops: drops[nftables.TableFamilyIPv4]}},
			{nftFilter{fw, nftables.TableFamilyIPv6}, kernel.ForwardChain{Program: "ip6tables-nft", IPv6: true, Drops: drops[nftables.TableFamilyIPv6]}},
			{legacyFilter{fw, xtables4}, kernel.ForwardChain{Program: "iptables-legacy"}},
			{legacyFilter{fw, xtables6}, kernel.ForwardChain{Program: "ip6tables-legacy", IPv6: true}},
		} {
			c, exists, err := at.forward()
			if err != nil {
				return err
			}
			if !exists {
				continue
			}
			for _, r := range c.rules {
				if r.comment == "" {
					at.chain.Rules++
				}
			}
			if f, legacy := at.backend.(legacyFilter); legacy {
				if at.chain.Drops, err = f.drops(); err != nil {
					return err
				}
			}
			out = append(out, at.chain)
		}
		return nil
	})
	return out, err
}

// drops reports whether the policy of FORWARD is DROP.
func (f legacyFilter) drops() (drops bool, err error) {
	err = f.open("filter", func(fd int) error {
		t, err := f.read(fd, "filter")
		if err == nil {
			drops = t.drops("FORWARD")
		}
		return err
	})
	return drops, err
}

// drops reports whether the policy of a chain that packets enter by themselves is DROP: the verdict -1 behind the head of the
// policy's target (struct xt_standard_target; a verdict V is -V-1 there, and NF_DROP is 0).
func (t *xtable) drops(chain string) bool {
	for h, name := range xtChains {
		if name == chain && t.enters(h) {
			verdict := int(t.policy[h]) + t.family.matches + xtPart
			return int32(order.Uint32(t.data[verdict:])) == -1
		}
	}
	return false
}
