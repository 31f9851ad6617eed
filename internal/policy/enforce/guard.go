package enforce

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/google/nftables"
	"github.com/mdlayher/netlink"
	route "github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/policy"
)

// support records the features that the kernel has turned out to lack.
type support struct {
	noEgress   atomic.Bool // the egress hook of family netdev (Linux 5.16)
	noWildcard atomic.Bool // hooks for interfaces that do not exist yet (Linux 6.17)
}

var errNoEgress = errors.New("the kernel has no nftables egress hook (Linux 5.16)")

// writeGuard makes the netdev table equal to policy.Table.Guard, and reports whether it has replaced the rules. It
// prefers a single hook for all interfaces, which also covers the interfaces that Docker adds after Join.
func (k *kernel) writeGuard(t policy.Table) (written bool, err error) {
	if k.support.noEgress.Load() {
		return false, errNoEgress
	}
	if !k.support.noWildcard.Load() {
		if written, err = k.guardAll(t.Guard()); !unsupported(err) {
			return written, err
		}
		k.support.noWildcard.Store(true)
		if err := k.reopen(); err != nil {
			return false, err
		}
	}
	if written, err = k.guardEach(t.Guard()); unsupported(err) {
		k.support.noEgress.Store(true)
		return false, errors.Join(errNoEgress, k.reopen())
	}
	return written, err
}

func unsupported(err error) bool {
	return errors.Is(err, unix.EOPNOTSUPP) || errors.Is(err, unix.EAFNOSUPPORT) || errors.Is(err, errNoWildcard)
}

func (k *kernel) reopen() error {
	k.close()
	return k.open()
}

func egressChain(c policy.Chain, device string) policy.Chain {
	c.Type, c.Hooknum, c.Priority, c.Device = nftables.ChainTypeFilter, nftables.ChainHookEgress, nftables.ChainPriorityFilter, device
	return c
}

// guardAll attaches the first chain to all present and future interfaces.
func (k *kernel) guardAll(chains []policy.Chain) (written bool, err error) {
	table := k.table(netdev)
	chains[0] = egressChain(chains[0], "")
	if k.has(netdev, policy.Ruleset{Chains: chains}) {
		return false, nil
	}
	have := k.chains(netdev)
	if len(have) != len(chains) || have[0].Name != chains[0].Name || !sameHook(have[0], &chains[0].Chain) {
		if err := k.createWildcardChain(chains[0].Name); err != nil {
			return false, err
		}
	}
	k.conn.FlushTable(table)
	for _, c := range chains[1:] {
		c.Table = table
		k.conn.AddChain(&c.Chain)
	}
	k.addRules(table, chains)
	err = k.commit()
	return err == nil, err
}

var errNoWildcard = errors.New("the kernel does not support wildcard hooks")

// createWildcardChain replaces the netdev table with a table whose only chain hooks all interfaces, which it selects by
// the empty name prefix. It builds the messages itself, because the nftables library can only name one interface.
func (k *kernel) createWildcardChain(name string) error {
	const hookDevices, devicePrefix = 4, 2 // NFTA_HOOK_DEVS, NFTA_DEVICE_PREFIX
	table, chain := netlink.NewAttributeEncoder(), netlink.NewAttributeEncoder()
	table.String(unix.NFTA_TABLE_NAME, k.name)
	chain.ByteOrder = binary.BigEndian
	chain.String(unix.NFTA_CHAIN_TABLE, k.name)
	chain.String(unix.NFTA_CHAIN_NAME, name)
	chain.String(unix.NFTA_CHAIN_TYPE, string(nftables.ChainTypeFilter))
	chain.Nested(unix.NFTA_CHAIN_HOOK, func(hook *netlink.AttributeEncoder) error {
		hook.Uint32(unix.NFTA_HOOK_HOOKNUM, uint32(*nftables.ChainHookEgress))
		hook.Uint32(unix.NFTA_HOOK_PRIORITY, 0)
		hook.Nested(hookDevices, func(devices *netlink.AttributeEncoder) error { devices.String(devicePrefix, ""); return nil })
		return nil
	})
	tableName, err := table.Encode()
	if err != nil {
		return err
	}
	definition, err := chain.Encode()
	if err != nil {
		return err
	}
	batch := func(kind netlink.HeaderType) netlink.Message {
		return netlink.Message{Header: netlink.Header{Type: kind, Flags: netlink.Request}, Data: []byte{unix.AF_UNSPEC, unix.NFNETLINK_V0, 0, unix.NFNL_SUBSYS_NFTABLES}}
	}
	_, err = k.socket.SendMessages([]netlink.Message{
		batch(unix.NFNL_MSG_BATCH_BEGIN),
		request(unix.NFT_MSG_NEWTABLE, netdev, netlink.Create, tableName),
		request(unix.NFT_MSG_DELTABLE, netdev, 0, tableName),
		request(unix.NFT_MSG_NEWTABLE, netdev, netlink.Create, tableName),
		request(unix.NFT_MSG_NEWCHAIN, netdev, netlink.Create|netlink.Acknowledge, definition),
		batch(unix.NFNL_MSG_BATCH_END),
	})
	if err == nil {
		_, err = k.socket.Receive()
	}
	switch {
	case errors.Is(err, unix.EINVAL):
		return errNoWildcard
	case err == nil:
		k.commits++
	}
	return err
}

// guardEach attaches a copy of the first chain to each interface that exists now, including those that are still down.
// The name of each copy contains the index and the name of its interface, because some kernels bind a hook to the
// interface and others to its name.
func (k *kernel) guardEach(chains []policy.Chain) (written bool, err error) {
	links, err := dump(route.LinkList)
	if err != nil {
		return false, err
	}
	all := slices.Clone(chains[1:])
	for _, l := range links {
		c := egressChain(chains[0], l.Attrs().Name)
		c.Name = fmt.Sprintf("%s_%d_%x", c.Name, l.Attrs().Index, l.Attrs().Name)
		all = append(all, c)
	}
	if k.has(netdev, policy.Ruleset{Chains: all}) {
		return false, nil
	}
	k.recreate(k.table(netdev))
	k.addChains(k.table(netdev), all)
	err = k.commit()
	return err == nil, err
}
