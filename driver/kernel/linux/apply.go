package linux

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/google/nftables"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// Dump implements Kernel: one dump of all links, one of all forwarding entries,
// one of each family's neighbours and of its routes of our protocol, one of the
// addresses, the rules, our tables, and WireGuard's peers.
func (k *Kernel) Dump(ctx context.Context) (kernel.State, error) { return k.DumpBut(ctx, nil) }

// DumpBut implements Kernel.
func (k *Kernel) DumpBut(ctx context.Context, resting map[string]bool) (kernel.State, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	state := kernel.State{}
	links, err := k.dumpLinks(ctx, state)
	if err == nil {
		err = k.dumpPeers(state)
	}
	if err == nil && len(links.ours) > 0 {
		if err = k.dumpEntries(ctx, state, links, resting); err == nil {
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
		err = k.firewall.read(func(conn *nftables.Conn) error { return k.firewall.dump(conn, state) })
	}
	if err != nil {
		return nil, fmt.Errorf("read kernel state: %w", err)
	}
	return state, nil
}

// Do implements Kernel. After a link failed, what stands on it is not tried:
// one error instead of thousands. A VXLAN device or bridge whose drop guard
// failed is not brought up.
func (k *Kernel) Do(ctx context.Context, ops []kernel.Op) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	var errs []error
	failed := map[string]int{} // links that failed, and how many operations were skipped for it
	index := map[string]int{}
	var peers []kernel.Key // that were changed
	for i := 0; i < len(ops); i++ {
		if err := ctx.Err(); err != nil {
			errs = append(errs, fmt.Errorf("%d operations were not attempted: %w", len(ops)-i, err))
			break
		}
		op := ops[i]
		key := op.Object.Key()
		if on, ok := standsOn(op.Object, failed); ok && op.Action != kernel.Remove {
			failed[on]++
			continue
		}
		var err error
		switch o := op.Object.(type) {
		case kernel.Guard, kernel.Pool, kernel.Passage, kernel.Source, kernel.PublishedPort, kernel.Gateway, kernel.Uplink:
			// A run of what is in our tables is one transaction.
			n := i + 1
			for n < len(ops) && inTables(ops[n].Object) {
				n++
			}
			var others error
			tables := sandbox.Enter(int(k.ns), func() error { // it may need a /proc of its own
				return k.firewall.read(func(conn *nftables.Conn) (err error) {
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
					if g, ok := op.Object.(kernel.Guard); ok && g.Dev != "" && g.Rule != kernel.AcceptForward && op.Action != kernel.Remove {
						failed[g.Dev] = 0
					}
				}
			}
			i = n - 1
		case kernel.Link:
			delete(index, o.Name)
			if err = k.link(op.Action, o); err != nil {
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
		case kernel.FDB, kernel.Neighbour:
			if _, ok := index[key.Dev]; !ok {
				index[key.Dev], err = k.ownIndex(key.Dev)
			}
			if at := index[key.Dev]; err == nil && at != 0 {
				err = k.entry(op, at)
			} else if err == nil && op.Action != kernel.Remove {
				err = errNoLink
			}
			if n, ok := o.(kernel.Neighbour); ok && n.IP.Is6() && errors.Is(err, unix.EINVAL) {
				if err = k.enableIPv6(n.Dev); err == nil {
					err = k.entry(op, index[key.Dev])
				}
				if err != nil {
					failed[n.Dev+ofIPv6] = 0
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

// inTables reports whether o is in our tables of nftables.
func inTables(o kernel.Object) bool {
	switch o.(type) {
	case kernel.Guard, kernel.Gateway, kernel.Uplink, kernel.Source, kernel.Pool, kernel.Passage, kernel.PublishedPort:
		return true
	}
	return false
}

// ofIPv6 marks, behind a link's name, that its IPv6 failed.
const ofIPv6 = " (IPv6)"

// standsOn returns the failed thing that o depends on, if there is one.
func standsOn(o kernel.Object, failed map[string]int) (string, bool) {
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
	if n, ok := o.(kernel.Neighbour); ok && n.IP.Is6() {
		_, ok = failed[dev+ofIPv6]
		return dev + ofIPv6, ok
	}
	return "", false
}

// enableIPv6 switches IPv6 on for one of our own links: without it the kernel
// takes no IPv6 neighbours there, and many servers have it off for all links.
// The host still takes no part: it has no address on the link, and what comes
// in is dropped.
func (k *Kernel) enableIPv6(dev string) error {
	l, err := k.handle.LinkByName(dev)
	if err != nil {
		return err
	}
	if mtu := l.Attrs().MTU; mtu < 1280 {
		return fmt.Errorf("the MTU of %s is %d, but IPv6 needs at least 1280; raise the MTU, or do not use IPv6 addresses in this network", dev, mtu)
	}
	return sandbox.Enter(int(k.ns), func() error { return allowIPv6(dev) })
}

var errNoLink = errors.New("no such isthmus interface")
