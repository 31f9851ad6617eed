package linux

import (
	"context"
	"reflect"
	"slices"
	"sync"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/netfilter"
	"github.com/isthmus-net/isthmus/driver/kernel/nft"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// counted is the newest answer of Counted. It holds until the rules change.
type counted struct {
	sync.Mutex
	generation uint32
	legacy     []netfilter.Legacy
	asked      []kernel.Flows
	found      map[kernel.Flows]string
}

// Counted implements Kernel.
func (fw *firewall) Counted(_ context.Context, flows []kernel.Flows) (map[kernel.Flows]string, error) {
	if len(flows) == 0 {
		return nil, nil
	}
	c := &fw.counted
	c.Lock()
	defer c.Unlock()
	err := sandbox.Enter(int(fw.ns), func() error {
		generation, err := fw.generation()
		if err != nil {
			return err
		}
		legacy, err := fw.legacyTables()
		if err != nil || c.generation == generation && slices.Equal(c.asked, flows) && reflect.DeepEqual(c.legacy, legacy) {
			return err
		}
		found, err := steady(fw.generation, func() (map[kernel.Flows]string, error) { return countedBy(legacy, flows) })
		if err == nil {
			c.generation, c.legacy, c.asked, c.found = generation, legacy, flows, found
		}
		return err
	})
	return c.found, err
}

func countedBy(legacy []netfilter.Legacy, flows []kernel.Flows) (map[kernel.Flows]string, error) {
	var nftables netfilter.Nftables
	chains := nftables.Chains(nft.TableName)
	for _, t := range legacy {
		chains = append(chains, t.Chains()...)
	}
	found := map[kernel.Flows]string{}
	for _, f := range flows {
		if chain := netfilter.Counted(chains, f); chain != "" {
			found[f] = chain
		}
	}
	return found, nftables.Err
}

// legacyTables reads those of iptables-legacy that exist and see each packet.
func (fw *firewall) legacyTables() (tables []netfilter.Legacy, err error) {
	for _, family := range []*xfamily{xtables4, xtables6} {
		for _, name := range []string{"raw", "mangle", "filter", "security"} {
			f := legacyFilter{fw, family}
			if err := f.open(name, func(fd int) error {
				t, err := f.read(fd, name)
				if err == nil {
					tables = append(tables, netfilter.Legacy{Name: name, IPv6: family == xtables6, Rules: t.parts()})
				}
				return err
			}); err != nil {
				return nil, err
			}
		}
	}
	return tables, nil
}

// parts are those of all rules, without their counters.
func (t *xtable) parts() map[string][]netfilter.LegacyRule {
	chains := map[string][]netfilter.LegacyRule{}
	for _, r := range t.rules {
		chains[r.chain] = append(chains[r.chain], netfilter.LegacyRule{
			IP: t.data[r.at : r.at+t.family.sizes], Matches: t.data[r.at+t.family.matches : r.target], Target: t.data[r.target:r.end], Jump: t.raw(r).jump,
		})
	}
	return chains
}
