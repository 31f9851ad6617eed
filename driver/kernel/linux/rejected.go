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
	"github.com/isthmus-net/isthmus/internal/nftconn"
)

// This file determines which packets third-party rules drop. Our rules cannot prevent that, because an accept in one
// table does not override a drop in another.

const firewalldTable = "firewalld"

// DroppedPackets implements Kernel.
func (fw *firewall) DroppedPackets(_ context.Context, packets []kernel.Packet) (out []kernel.Packet, err error) {
	if len(packets) == 0 {
		return nil, nil
	}
	err = fw.read(func(conn *nftconn.Conn) error {
		out, err = nftconn.ReadConsistent(fw.querier().Generation, func() ([]kernel.Packet, error) {
			chains, err := conn.ListChains()
			if err != nil {
				return nil, fmt.Errorf("list nftables chains: %w", err)
			}
			return fw.droppedPackets(conn, chains, packets)
		})
		return err
	})
	return out, err
}

func (fw *firewall) droppedPackets(conn *nftconn.Conn, chains []*nftables.Chain, packets []kernel.Packet) (out []kernel.Packet, err error) {
	tables, seen := map[string]*ruleset{}, map[kernel.Packet]bool{} // old versions of firewalld have several chains
	for _, p := range packets {
		if p.In == p.Out && !bridgeFiltered(p.Src.Is6()) {
			continue
		}
		for _, chain := range chains {
			if !shouldEvaluate(p, chain) {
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
			if tables[name].drops(p, chain) && !seen[found] && fw.isCause(p, chain, tables[name]) {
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

// isCause reports whether a chain that drops p should be reported as the cause. FORWARD is not reported if our accept
// rule has yet to be installed there, or if the packet is actually dropped in DOCKER-USER.
func (fw *firewall) isCause(p kernel.Packet, chain *nftables.Chain, table *ruleset) bool {
	if p.Forward || chain.Table.Family == nftables.TableFamilyINet || chain.Table.Name != "filter" || chain.Name != "FORWARD" {
		return true
	}
	c, _, err := nftFilter{fw, chain.Table.Family}.list(forwardChain)
	return err == nil && c.accepts(p.In, p.Out) && !table.drops(p, &nftables.Chain{Name: dockerUser})
}

var nftFamilies = map[nftables.TableFamily]string{
	nftables.TableFamilyINet: "inet", nftables.TableFamilyIPv4: "ip", nftables.TableFamilyIPv6: "ip6",
}

// shouldEvaluate reports whether chain is relevant to p.
//
// Outside firewalld's table, normally only forwarding chains are relevant. Rules that drop tunnel packets are searched
// for only after probes have shown that a path is broken. The FORWARD chain of iptables-nft contains our accept rules
// (see accept.go). They are preceded by DOCKER-USER and by other rules with which operators restrict access, and such
// rules can unintentionally drop traffic from containers on other hosts.
func shouldEvaluate(p kernel.Packet, chain *nftables.Chain) bool {
	hook, family := nftables.ChainHookForward, chain.Table.Family
	everyChain := p.PathBroken || p.IsInsideWireGuard()
	switch {
	case !p.PathBroken && hasLocalAccepts(chain): // our rules may be about to be added
		return false
	case everyChain && chain.Table.Name != firewalldTable:
		return traversesLocal(p, chain)
	case everyChain && p.In == "":
		return false
	case p.Published:
	case p.Asymmetric:
		hook = nftables.ChainHookPrerouting
	case p.Out == "":
		hook = nftables.ChainHookInput
	}

	ofIPv4 := family == nftables.TableFamilyIPv4 && p.Src.Is4()
	ofIPv6 := family == nftables.TableFamilyIPv6 && p.Src.Is6()
	ofIP := ofIPv4 || ofIPv6

	switch {
	case ofIP && chain.Table.Name == "filter" && chain.Name == dockerUser:
		return hook == nftables.ChainHookForward && !strings.HasPrefix(p.In, kernel.Prefix)
	case chain.Hooknum == nil || *chain.Hooknum != *hook || chain.Type != nftables.ChainTypeFilter:
		return false
	case chain.Table.Name == nft.TableName: // our own drops are intentional, such as from an internal network to external networks
		return false
	case chain.Table.Name == firewalldTable:
		return family == nftables.TableFamilyINet
	case hook != nftables.ChainHookForward, strings.HasPrefix(chain.Table.Name, firewalldTable): // such as firewalld_policy_drop, which exists while firewalld starts
		return false
	case ofIP:
		return p.Forward || !strings.HasPrefix(p.In, kernel.Prefix) || chain.Table.Name != "filter" || chain.Name != "FORWARD"
	}
	return family == nftables.TableFamilyINet
}

// hasLocalAccepts reports whether isthmus overrides the policy of chain for its packets inside WireGuard.
func hasLocalAccepts(chain *nftables.Chain) bool {
	isFilter6 := chain.Table.Family == nftables.TableFamilyIPv6 && chain.Table.Name == "filter"
	return isFilter6 && (chain.Name == inputChain || chain.Name == outputChain)
}

// traversesLocal reports whether a packet that this host sends or receives itself traverses chain, and chain is a
// third-party chain.
func traversesLocal(p kernel.Packet, chain *nftables.Chain) bool {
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

// linkIndex returns the index of an interface, or 0 if it does not exist.
func (fw *firewall) linkIndex(name string) int {
	l, err := fw.handle.LinkByName(name)
	if err != nil {
		return 0
	}
	return l.Attrs().Index
}
