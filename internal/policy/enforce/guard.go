package enforce

import (
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/google/nftables"
	route "github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
	"github.com/isthmus-net/isthmus/internal/policy"
)

// support records the features that the kernel has turned out to lack.
type support struct {
	noEgress   atomic.Bool // the egress hook of family netdev (Linux 5.16)
	noWildcard atomic.Bool // hooks for interfaces that do not exist yet (Linux 6.17)
}

var errNoEgress = errors.New("the kernel has no nftables egress hook (Linux 5.16)")

// writeGuard makes the netdev table equal to policy.Table.Guard, and reports whether it has replaced the rules. It
// prefers a single hook for all interfaces, which also covers the interfaces that Docker adds after Join. A container
// without lists never gets that hook, because it would make some versions of the nft program hang there.
func (k *kernel) writeGuard(t policy.Table) (written bool, err error) {
	if k.support.noEgress.Load() {
		return false, errNoEgress
	}

	if !k.support.noWildcard.Load() && !t.IsZero() {
		if written, err = k.guardAll(t.Guard().Chains); !unsupported(err) {
			return written, err
		}

		k.support.noWildcard.Store(true)

		if err := k.conn.Reopen(); err != nil {
			return false, err
		}
	}

	if written, err = k.guardEach(t.Guard()); unsupported(err) {
		k.support.noEgress.Store(true)
		return false, errors.Join(errNoEgress, k.conn.Reopen())
	}

	return written, err
}

func unsupported(err error) bool {
	return errors.Is(err, unix.EOPNOTSUPP) || errors.Is(err, unix.EAFNOSUPPORT) || errors.Is(err, nftconn.ErrNoWildcard)
}

func egressChain(c ruleset.Chain, device string) ruleset.Chain {
	c.Type = nftables.ChainTypeFilter
	c.Hooknum = nftables.ChainHookEgress
	c.Priority = nftables.ChainPriorityFilter
	c.Device = device

	return c
}

// guardAll attaches the first chain to all present and future interfaces.
func (k *kernel) guardAll(chains []ruleset.Chain) (written bool, err error) {
	table := k.table(netdev)
	chains[0] = egressChain(chains[0], "")

	if k.conn.Has(k.table(netdev), ruleset.Ruleset{Chains: chains}) {
		return false, nil
	}

	have := k.conn.Chains(table)
	if len(have) != len(chains) || have[0].Name != chains[0].Name || !nftconn.SameHook(have[0], &chains[0].Chain) {
		if err := k.conn.CreateWildcardChain(table, chains[0].Name); err != nil {
			return false, err
		}
	}

	k.conn.FlushTable(table)

	for _, c := range chains[1:] {
		c.Table = table
		k.conn.AddChain(&c.Chain)
	}

	if err := k.conn.AddRules(table, chains); err != nil {
		return false, err
	}

	err = k.conn.Flush()

	return err == nil, err
}

// guardEach attaches a copy of the first chain to each interface that exists now, including those that are still down.
// The name of each copy contains the index and the name of its interface, because some kernels bind a hook to the
// interface and others to its name.
func (k *kernel) guardEach(guard ruleset.Ruleset) (written bool, err error) {
	links, err := dump(route.LinkList)
	if err != nil {
		return false, err
	}

	frames := guard.Chains[0]
	guard.Chains = slices.Clone(guard.Chains[1:])

	for _, l := range links {
		c := egressChain(frames, l.Attrs().Name)
		c.Name = fmt.Sprintf("%s_%d_%x", c.Name, l.Attrs().Index, l.Attrs().Name)
		guard.Chains = append(guard.Chains, c)
	}

	if k.conn.Has(k.table(netdev), guard) {
		return false, nil
	}
	if err := k.conn.Replace(k.table(netdev), guard); err != nil {
		return false, err
	}

	err = k.conn.Flush()

	return err == nil, err
}
