package linux

import (
	"context"
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/netfilter"
	"github.com/isthmus-net/isthmus/driver/kernel/nft"
	"github.com/isthmus-net/isthmus/internal/nftconn"
)

// externalAddress represents any internet destination when rules are evaluated. No packet is sent to it.
var externalAddress = netip.MustParsePrefix("198.51.100.1/32")

// LacksMasquerade implements Kernel.
func (k *Kernel) LacksMasquerade(ctx context.Context, bridge string, subnet netip.Prefix) (bool, error) {
	flows := kernel.Flows{In: bridge, Out: "+", Src: subnet, Dst: externalAddress}
	if uplink, err := k.LinkTowards(ctx, netip.Addr{}); err == nil {
		flows.Out = uplink.Name
	}
	translated, err := k.mayTranslate(flows)
	if err != nil {
		return false, fmt.Errorf("read the NAT rules for %s: %w", bridge, err)
	}
	if translated {
		return false, nil
	}
	links, err := k.Links(ctx) // checked last, because it is expensive on a host with many containers
	return slices.ContainsFunc(links, func(d kernel.Device) bool { return d.Master == bridge }), err
}

// mayTranslate reports whether a third-party source NAT rule in nftables or iptables-legacy can apply to flows.
func (fw *firewall) mayTranslate(flows kernel.Flows) (translated bool, err error) {
	err = fw.inHost(func() error {
		legacy, err := fw.legacyChains("nat")
		if err != nil {
			return err
		}
		translated, err = nftconn.ReadConsistent(fw.querier().Generation, func() (bool, error) {
			var nftables netfilter.Nftables
			found := netfilter.MayTranslate(append(nftables.NATChains(nft.TableName), legacy...), flows)
			return found, nftables.Err
		})
		return err
	})
	return translated, err
}

// legacyChains returns the built-in chains of those IPv4 tables of iptables-legacy that exist.
func (fw *firewall) legacyChains(tables ...string) (chains []netfilter.Chain, err error) {
	f := legacyFilter{fw, xtables4}

	for _, name := range tables {
		err := f.open(name, func(fd int) error {
			t, err := f.read(fd, name)
			if err == nil {
				chains = append(chains, netfilter.Legacy{Name: name, Rules: t.parts()}.Chains()...)
			}

			return err
		})
		if err != nil {
			return nil, err
		}
	}

	return chains, nil
}
