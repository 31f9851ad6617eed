package linux

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"reflect"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/ipconv"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// The kernel compares prefix lengths only within one table. Two rules for each route in sandboxTable extend that
// comparison to the main table. They must precede the first rule that consults the main table.
//
// No fixed priority achieves that. wg-quick adds its rules without a priority, so the kernel puts them before all others
// (fib_default_rule_pref in net/core/fib_rules.c). Priority 0 would reverse their order. The rules therefore move when
// the container's rules change.

const (
	// After each update, a watcher pauses for rulePause plus rulePauseFactor times the duration of the update. This
	// limits the CPU time for a container that changes its routes constantly.
	rulePause       = 20 * time.Millisecond
	rulePauseFactor = 20

	// maxRulePause limits the pause, because an update is also slow when it has only waited for a busy machine.
	maxRulePause = 10 * time.Second
)

// ruleWatchers contains the function that stops the watcher of each sandbox.
type ruleWatchers struct {
	mu   sync.Mutex
	stop map[string]func()
}

// RankTableRoutes implements Kernel.
func (k *Kernel) RankTableRoutes(sandboxes ...string) error {
	w := &k.ruleWatchers
	w.mu.Lock()
	defer w.mu.Unlock()

	for path, stop := range w.stop {
		if !slices.Contains(sandboxes, path) {
			stop()
			delete(w.stop, path)
		}
	}

	var errs []error
	for _, path := range sandboxes {
		if w.stop[path] != nil {
			continue
		}

		stop, err := k.watchRules(path)
		if err == nil {
			w.stop[path] = stop
		} else if !errors.Is(err, kernel.ErrNoSandbox) {
			errs = append(errs, fmt.Errorf("watch the routes in network namespace %s: %w", path, err))
		}
	}

	return errors.Join(errs...)
}

// watchRules updates the rules of a sandbox now, and after each change of its rules or routes.
func (s sandboxes) watchRules(path string) (stop func(), err error) {
	var events *nl.NetlinkSocket
	err = s.inSandbox(path, func(*os.File, *netlink.Handle) (err error) {
		events, err = nl.Subscribe(unix.NETLINK_ROUTE, unix.RTNLGRP_IPV4_RULE, unix.RTNLGRP_IPV4_ROUTE)
		return err
	})
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithCancel(context.Background())
	changed := make(chan struct{}, 1)
	signal := func() { notify.Send(changed) }
	always := func(syscall.NetlinkMessage) bool { return true }

	var running sync.WaitGroup
	running.Go(func() { s.maintainRules(ctx, path, changed) })
	running.Go(func() {
		for errors.Is(receive(events, always, signal), unix.ENOBUFS) {
			signal()
		}
	})

	return func() {
		cancel()
		events.Close()
		running.Wait()
	}, nil
}

func (s sandboxes) maintainRules(ctx context.Context, path string, changed <-chan struct{}) {
	for ctx.Err() == nil {
		started := time.Now()

		err := s.inSandbox(path, func(_ *os.File, in *netlink.Handle) error { return updateRules(ctx, in) })
		if err != nil && !errors.Is(err, kernel.ErrNoSandbox) {
			s.log.WithError(err).WithField("sandbox", path).Warn("cannot update the rules for the static routes of a container; retrying within a minute")
		}

		notify.Wait(ctx, nil, min(rulePause+rulePauseFactor*time.Since(started), maxRulePause))
		notify.Wait(ctx, changed, time.Minute)
	}
}

// updateRules replaces the rules of a sandbox if they are outdated. The rules from addTableRules apply in the meantime.
func updateRules(ctx context.Context, in *netlink.Handle) error {
	rules, err := retry(ctx, func() ([]netlink.Rule, error) { return in.RuleList(netlink.FAMILY_V4) })
	if err != nil {
		return fmt.Errorf("list rules: %w", err)
	}

	static, networks, err := readDestinations(ctx, in)
	if err != nil {
		return err
	}

	var want []netlink.Rule
	if i := slices.IndexFunc(rules, consultsMainTable); i >= 0 {
		want = rankingRules(rules[i].Priority-1, static, networks)
	}

	have := slices.DeleteFunc(rules, func(r netlink.Rule) bool { return r.Protocol != kernel.Protocol })
	if slices.EqualFunc(have, want, sameRule) {
		return nil
	}

	for _, r := range slices.Backward(have) { // Each rule relies on the rules before it.
		if err := in.RuleDel(&r); err != nil && !errors.Is(err, unix.ENOENT) {
			return fmt.Errorf("delete the rule for %s: %w", r.Dst, err)
		}
	}

	for _, r := range want {
		if err := in.RuleAdd(&r); err != nil {
			return fmt.Errorf("add a rule for %s: %w", r.Dst, explainRuleError(err))
		}
	}

	return nil
}

// readDestinations returns the destinations in sandboxTable, longest prefix first, and the subnets of the container's
// Docker networks.
func readDestinations(ctx context.Context, in *netlink.Handle) (static, networks []netip.Prefix, err error) {
	links, err := retry(ctx, in.LinkList)
	if err != nil {
		return nil, nil, fmt.Errorf("list interfaces: %w", err)
	}

	fromDocker := map[int]bool{}
	isOurVeth := map[int]bool{}
	for _, l := range links {
		a := l.Attrs()
		fromDocker[a.Index] = a.NetNsID >= 0 // Its parent or peer is in another namespace.
		isOurVeth[a.Index] = a.Group == kernel.Group && l.Type() == string(kernel.Veth)
	}

	routes, err := retry(ctx, func() ([]netlink.Route, error) {
		return in.RouteListFiltered(netlink.FAMILY_V4, &netlink.Route{Table: unix.RT_TABLE_UNSPEC}, netlink.RT_FILTER_TABLE)
	})
	if err != nil {
		return nil, nil, fmt.Errorf("list routes: %w", err)
	}

	for _, r := range routes {
		dst := ipconv.Prefix(r.Dst)
		isSubnet := r.Gw == nil || isOurVeth[r.LinkIndex] // In a routed network, the route to the subnet has a gateway.

		switch {
		case isDefault(r):
		case r.Table == sandboxTable:
			static = append(static, dst)
		case r.Table == unix.RT_TABLE_MAIN && fromDocker[r.LinkIndex] && isSubnet && dst.Bits() > 1:
			networks = append(networks, dst)
		}
	}

	slices.SortFunc(static, func(a, b netip.Prefix) int { return cmp.Or(b.Bits()-a.Bits(), a.Compare(b)) })

	return slices.Compact(static), networks, nil
}

// rankingRules returns rules that select a static route unless the main table has a route that is at least as specific,
// or that leads to a Docker network.
func rankingRules(priority int, static, networks []netip.Prefix) (out []netlink.Rule) {
	for _, dst := range static {
		bits := dst.Bits()
		for _, subnet := range networks {
			if subnet.Overlaps(dst) {
				bits = min(bits, subnet.Bits())
			}
		}

		table := *netlink.NewRule()
		table.Priority = priority
		table.Protocol = kernel.Protocol
		table.Dst = ipNet(dst)
		table.Table = sandboxTable

		main := table
		main.Table = unix.RT_TABLE_MAIN
		main.SuppressPrefixlen = bits - 1

		out = append(out, main, table)
	}

	return out
}

// consultsMainTable reports whether a rule looks up all packets in the main table, and ignores at most default routes.
func consultsMainTable(r netlink.Rule) bool {
	plain := *netlink.NewRule()
	plain.Family = r.Family
	plain.Priority = r.Priority
	plain.Protocol = r.Protocol
	plain.Type = r.Type
	plain.Table = unix.RT_TABLE_MAIN
	plain.SuppressPrefixlen = min(r.SuppressPrefixlen, 1)

	return r.Priority > 0 && reflect.DeepEqual(r, plain)
}

func sameRule(a, b netlink.Rule) bool {
	return a.Priority == b.Priority && a.Table == b.Table && a.SuppressPrefixlen == b.SuppressPrefixlen && a.Dst.String() == b.Dst.String()
}
