package linux

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// Dump implements Kernel. It makes one netlink dump each of the interfaces, the FDB entries, the addresses and the
// routing rules, and one per address family of the neighbor entries and of the routes with our protocol number. It also
// reads our nftables tables and the WireGuard peers.
func (k *Kernel) Dump(ctx context.Context) (kernel.State, error) { return k.DumpExcept(ctx, nil) }

// DumpExcept implements Kernel.
func (k *Kernel) DumpExcept(ctx context.Context, skip map[string]bool) (kernel.State, error) {
	k.mu.Lock()
	defer k.mu.Unlock()

	all, err := k.listLinks(ctx)
	if err != nil {
		return nil, fmt.Errorf("read kernel state: list interfaces: %w", err)
	}

	state := kernel.State{}
	links := dumpLinks(all, state)

	err = k.dumpPeers(state)
	if err == nil && len(links.ours) > 0 {
		if err = k.dumpEntries(ctx, state, links, skip); err == nil {
			err = k.dumpAddrs(ctx, state, links.ours)
		}
	}
	if err == nil {
		err = k.dumpRoutes(ctx, state, links.all)
	}
	if err == nil {
		err = k.dumpHostRules(ctx, state)
	}
	if err == nil {
		err = k.firewall.read(func(conn *nftconn.Conn) error { return k.firewall.dump(conn, state, all) })
	}
	if err != nil {
		return nil, fmt.Errorf("read kernel state: %w", err)
	}
	return state, nil
}

// Do implements Kernel. If an operation on an interface fails, Do skips the operations that depend on that interface,
// which yields one error instead of thousands. A VXLAN device or bridge is not brought up if its drop guard could not
// be installed.
func (k *Kernel) Do(ctx context.Context, ops []kernel.Op) error {
	k.mu.Lock()
	defer k.mu.Unlock()

	k.additions.expect(ops)

	var errs []error
	failed := map[string]int{} // failed interfaces, with the number of operations skipped for each
	index := map[string]int{}
	var peers []kernel.Key // WireGuard peers that were changed
	for i := 0; i < len(ops); i++ {
		if err := ctx.Err(); err != nil {
			errs = append(errs, fmt.Errorf("%d operations were not attempted: %w", len(ops)-i, err))
			break
		}
		op := ops[i]
		key := op.Object.Key()
		if on, ok := failedDependency(op.Object, failed); ok && op.Action != kernel.Remove {
			failed[on]++
			continue
		}
		var err error
		switch o := op.Object.(type) {
		case kernel.Guard, kernel.Pool, kernel.Passage, kernel.Source, kernel.PublishedPort, kernel.Gateway, kernel.Uplink:
			// Apply consecutive firewall operations in one transaction.
			n := i + 1
			for n < len(ops) && inTables(ops[n].Object) {
				n++
			}
			var others error
			tables := sandbox.Enter(int(k.ns), func() error { // use a disposable thread, which may need to mount its own /proc
				return k.firewall.read(func(conn *nftconn.Conn) (err error) {
					err, others = k.firewall.apply(conn, ops[i:n])
					return err
				})
			})
			if others != nil {
				errs = append(errs, others)
			}
			if tables != nil {
				errs = append(errs, kernel.Failed(tables, keysOf(ops[i:n])...))
				for _, op := range ops[i:n] {
					if g, ok := op.Object.(kernel.Guard); ok && g.Dev != "" && g.Chain() == "" && op.Action != kernel.Remove {
						failed[g.Dev] = 0
					}
				}
			}
			i = n - 1
		case kernel.Link:
			delete(index, o.Name)
			if err = k.link(ctx, op.Action, o); err != nil {
				failed[o.Name] = 0
			}
		case kernel.Peer:
			err, peers = k.peer(op, o), append(peers, key)
		case kernel.Addr:
			err = k.addr(op, o)
		case kernel.Route:
			err = k.route(op, o)
		case kernel.HostRule:
			err = k.hostRule(op, o)
		case kernel.FDB, kernel.Neighbor:
			if _, ok := index[key.Dev]; !ok {
				index[key.Dev], err = k.ownIndex(key.Dev)
			}
			if at := index[key.Dev]; err == nil && at != 0 {
				err = k.entry(op, at)
			} else if err == nil && op.Action != kernel.Remove {
				err = errNoLink
			}
			if n, ok := o.(kernel.Neighbor); ok && n.IP.Is6() && errors.Is(err, unix.EINVAL) {
				if err = k.enableIPv6(n.Dev); err == nil {
					err = k.entry(op, index[key.Dev])
				}
				if err != nil {
					failed[n.Dev+ipv6Suffix] = 0
				}
			}
			if errors.Is(err, errNoLink) {
				failed[key.Dev] = 0
			}
		}
		if err != nil {
			errs = append(errs, kernel.Failed(fmt.Errorf("%s %s: %w", op.Action, key, err), key))
		}
	}
	if len(peers) > 0 && k.wg.device != nil {
		if err := k.wg.device.Save(); err != nil {
			errs = append(errs, kernel.Failed(err, peers...))
		}
	}
	for _, dev := range slices.Sorted(maps.Keys(failed)) {
		if failed[dev] > 0 {
			errs = append(errs, fmt.Errorf("%s: skipped %d operations that depend on it", dev, failed[dev]))
		}
	}
	return errors.Join(errs...)
}

func keysOf(ops []kernel.Op) []kernel.Key {
	keys := make([]kernel.Key, len(ops))
	for i, op := range ops {
		keys[i] = op.Object.Key()
	}
	return keys
}

// inTables reports whether o is stored in our nftables tables.
func inTables(o kernel.Object) bool {
	switch o.(type) {
	case kernel.Guard, kernel.Gateway, kernel.Uplink, kernel.Source, kernel.Pool, kernel.Passage, kernel.PublishedPort:
		return true
	}
	return false
}

// ipv6Suffix is appended to an interface name to record that only IPv6 failed on the interface.
const ipv6Suffix = " (IPv6)"

// failedDependency returns the key in failed that o depends on, and reports whether there is one.
func failedDependency(o kernel.Object, failed map[string]int) (string, bool) {
	dev := o.Key().Dev
	switch o := o.(type) {
	case kernel.Route:
		dev = o.Dev
	case kernel.Link:
		if _, ok := failed[o.Parent]; ok {
			dev = o.Parent
		}
	}
	if _, ok := failed[dev]; ok {
		return dev, true
	}
	if n, ok := o.(kernel.Neighbor); ok && n.IP.Is6() {
		_, ok = failed[dev+ipv6Suffix]
		return dev + ipv6Suffix, ok
	}
	return "", false
}

// enableIPv6 enables IPv6 on one of our interfaces. Many servers disable IPv6 on all interfaces, and the kernel then
// rejects IPv6 neighbor entries. This does not connect the host to the network, because the host has no address on the
// interface and drops incoming packets.
func (k *Kernel) enableIPv6(dev string) error {
	l, err := k.handle.LinkByName(dev)
	if err != nil {
		return err
	}
	if mtu := l.Attrs().MTU; mtu < minIPv6MTU {
		return fmt.Errorf("the MTU of %s is %d, but IPv6 needs at least 1280; raise the MTU, or do not use IPv6 addresses in this network", dev, mtu)
	}
	return sandbox.Enter(int(k.ns), func() error { return allowIPv6(dev) })
}

var errNoLink = errors.New("no such isthmus interface")
