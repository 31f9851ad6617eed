package linux

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/google/nftables"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/nft"
)

// This file tells what the rules of others drop. An accept in one table does not override a drop in another one.

const firewalldTable = "firewalld"

// Rejected implements Kernel.
func (fw *firewall) Rejected(_ context.Context, packets []kernel.Packet) (out []kernel.Packet, err error) {
	if len(packets) == 0 {
		return nil, nil
	}
	err = fw.read(func(conn *nftables.Conn) error {
		out, err = steady(fw.generation, func() ([]kernel.Packet, error) {
			chains, err := conn.ListChains()
			if err != nil {
				return nil, fmt.Errorf("list nftables chains: %w", err)
			}
			return fw.rejected(conn, chains, packets)
		})
		return err
	})
	return out, err
}

func (fw *firewall) rejected(conn *nftables.Conn, chains []*nftables.Chain, packets []kernel.Packet) (out []kernel.Packet, err error) {
	tables, seen := map[string]*ruleset{}, map[kernel.Packet]bool{} // old versions of firewalld have several chains
	for _, p := range packets {
		if p.In == p.Out && !bridgeFiltered(p.Src.Is6()) {
			continue
		}
		for _, chain := range chains {
			if !enters(p, chain) {
				continue
			}
			name := nftFamilies[chain.Table.Family] + " " + chain.Table.Name
			if tables[name] == nil {
				tables[name] = &ruleset{conn: conn, table: chain.Table, index: fw.linkIndex}
			}
			found := p
			if chain.Table.Name != firewalldTable {
				found.Chain = name + " " + chain.Name
			}
			if tables[name].drops(p, chain) && !seen[found] && fw.atFault(p, chain, tables[name]) {
				out, seen[found] = append(out, found), true
			}
		}
	}
	var errs []error
	for _, t := range tables {
		errs = append(errs, t.err)
	}
	return out, errors.Join(errs...)
}

// atFault reports whether a chain that drops p is the one to name. FORWARD is not while our rule there is yet to come, or if
// it only leads to DOCKER-USER.
func (fw *firewall) atFault(p kernel.Packet, chain *nftables.Chain, table *ruleset) bool {
	if p.Forward || chain.Table.Family == nftables.TableFamilyINet || chain.Table.Name != "filter" || chain.Name != "FORWARD" {
		return true
	}
	c, _, err := nftFilter{fw, chain.Table.Family}.forward()
	return err == nil && c.accepts(p.In, p.Out) && !table.drops(p, &nftables.Chain{Name: dockerUser})
}

var nftFamilies = map[nftables.TableFamily]string{
	nftables.TableFamilyINet: "inet", nftables.TableFamilyIPv4: "ip", nftables.TableFamilyIPv6: "ip6",
}

// enters reports whether p meets a chain of which is asked here. Of tables other than firewalld's those are the chains that
// forward: what drops tunnels is found by sending some, and sought only then. In FORWARD of iptables-nft we have rules, see accept.go. Before
// them come DOCKER-USER and the other rules by which operators keep others out, and may drop containers of other hosts unawares.
func enters(p kernel.Packet, chain *nftables.Chain) bool {
	hook, family := nftables.ChainHookForward, chain.Table.Family
	switch {
	case p.Cut && chain.Table.Name != firewalldTable:
		return meets(p, chain)
	case p.Cut && p.In == "":
		return false
	case p.Published:
	case p.Asymmetric:
		hook = nftables.ChainHookPrerouting
	case p.Out == "":
		hook = nftables.ChainHookInput
	}
	ofIP := family == nftables.TableFamilyIPv4 && p.Src.Is4() || family == nftables.TableFamilyIPv6 && p.Src.Is6()
	switch {
	case ofIP && chain.Table.Name == "filter" && chain.Name == dockerUser:
		return hook == nftables.ChainHookForward && !strings.HasPrefix(p.In, kernel.Prefix)
	case chain.Hooknum == nil || *chain.Hooknum != *hook || chain.Type != nftables.ChainTypeFilter:
		return false
	case chain.Table.Name == nft.TableName: // what it drops, as from an internal network to the world, is meant to be
		return false
	case chain.Table.Name == firewalldTable:
		return family == nftables.TableFamilyINet
	case hook != nftables.ChainHookForward, strings.HasPrefix(chain.Table.Name, firewalldTable): // such as firewalld_policy_drop, while it starts
		return false
	case ofIP:
		return p.Forward || !strings.HasPrefix(p.In, kernel.Prefix) || chain.Table.Name != "filter" || chain.Name != "FORWARD"
	}
	return family == nftables.TableFamilyINet
}

// meets reports whether a packet that this host receives or sends itself meets a chain of somebody else.
func meets(p kernel.Packet, chain *nftables.Chain) bool {
	hooks := []*nftables.ChainHook{nftables.ChainHookPrerouting, nftables.ChainHookInput}
	if p.In == "" {
		hooks = []*nftables.ChainHook{nftables.ChainHookOutput, nftables.ChainHookPostrouting}
	}
	own := nftables.TableFamilyIPv4
	if p.Src.Is6() {
		own = nftables.TableFamilyIPv6
	}
	table := chain.Table
	return (table.Family == own || table.Family == nftables.TableFamilyINet) && table.Name != nft.TableName && !strings.HasPrefix(table.Name, firewalldTable) &&
		chain.Hooknum != nil && chain.Type != nftables.ChainTypeNAT && slices.ContainsFunc(hooks, func(h *nftables.ChainHook) bool { return *h == *chain.Hooknum })
}

// linkIndex is 0 for a link that does not exist.
func (fw *firewall) linkIndex(name string) int {
	l, err := fw.handle.LinkByName(name)
	if err != nil {
		return 0
	}
	return l.Attrs().Index
}
