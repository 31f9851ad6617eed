//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// A fault is one kind of soak test fault. do injects it, waits until status reports it, and undoes it.
type fault struct {
	name    string
	lasting bool // destroys state, so the voters must be healthy first
	do      func() error
}

// injectFaults injects and undoes faults sequentially, each kind once per round. ISTHMUS_FAULTS selects the kinds, for
// example move,prune. The default is all kinds.
func (k *soaker) injectFaults(ctx context.Context, r *rand.Rand) {
	faults := k.faultsOf(ctx, r)
	if only := os.Getenv("ISTHMUS_FAULTS"); only != "" {
		faults = slices.DeleteFunc(faults, func(f fault) bool { return !slices.Contains(strings.Split(only, ","), f.name) })
	} else if shortOrLong(true, false) { // each of these takes longer than a short soak test
		faults = slices.DeleteFunc(faults, func(f fault) bool {
			return slices.Contains([]string{"engine-off", "same-names", "prune", "move", "vpn", "strict", "programs", "limits"}, f.name)
		})
	}
	var round []int
	for ctx.Err() == nil {
		if len(round) == 0 {
			round = r.Perm(len(faults))
		}
		f := faults[round[0]]
		round = round[1:]
		if f.lasting {
			if err := k.awaitVoters(ctx); err != nil {
				k.t.Errorf("before fault %s: %v", f.name, err)
				return
			}
			if ctx.Err() != nil {
				return
			}
		}
		k.t.Logf("fault %s", f.name)
		if err := f.do(); err != nil {
			k.t.Errorf("fault %s: %v", f.name, err)
			return
		}
		if err := k.site.Heal(); err != nil {
			k.t.Error(err)
			return
		}
		k.mu.Lock()
		k.faults = append(k.faults, f.name)
		k.mu.Unlock()
		if len(round) == 0 {
			k.measure()
		}
		k.pause(ctx, r, 2*time.Second, 6*time.Second)
	}
}

// pause waits for a random time between two limits, or until the soak test ends.
func (k *soaker) pause(ctx context.Context, r *rand.Rand, least, most time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(least + time.Duration(r.Int64N(int64(most-least)))):
	}
}

func (k *soaker) faultsOf(ctx context.Context, r *rand.Rand) []fault {
	s := k.site
	rest := func(least, most time.Duration) { k.pause(ctx, r, least, most) }
	// draw returns n random hosts.
	draw := func(n int) (hosts []*lab.Host) {
		for _, i := range r.Perm(len(s.Hosts()))[:n] {
			hosts = append(hosts, s.Host(1+i))
		}
		return hosts
	}
	return []fault{
		{"kill", false, func() error {
			_, err := draw(1)[0].Exec(uncanceled, "sh", "-c", "kill -9 $(pidof isthmus)")
			return err
		}},
		{"isolate", false, func() error { return k.split(ctx, draw(1)) }},
		{"minority", false, func() error { return k.split(ctx, draw(2)) }},
		{"one-way", false, func() error {
			pair := draw(2)
			err := s.CutOneWay(pair[0].Index, pair[1].Index)
			rest(5*time.Second, 15*time.Second)
			return err
		}},
		{"pair", false, func() error {
			pair := draw(2)
			err := s.Cut(pair[0].Index, pair[1].Index)
			return errors.Join(err, k.expectFault(ctx, statusPatterns{pair[0]: {unreachablePattern(pair[1])}, pair[1]: {unreachablePattern(pair[0])}}, s.Heal))
		}},
		{"lossy", false, func() error {
			pair := draw(2)
			err := s.Loss(pair[0].Index, pair[1].Index, 30)
			rest(5*time.Second, 10*time.Second)
			return err
		}},
		{"low-mtu", false, func() error {
			h := draw(1)[0]
			err := h.SetMTU(uncanceled, 1400)
			err = errors.Join(err, k.expectFault(ctx, onAllHosts(s.Hosts(), mtuPattern(h, 1400)), func() error { return h.SetMTU(uncanceled, 1500) }))
			return errors.Join(err, k.awaitStatus(ctx, onAllHosts(s.Hosts(), lowMTUPattern), false))
		}},
		{"upgrade", false, func() error {
			h := draw(1)[0]
			k.upgraded[h]++
			return replacePlugin(uncanceled, h, k.plugins[k.upgraded[h]%2])
		}},
		{"reboot", false, func() error { return draw(1)[0].Reboot(uncanceled) }},
		{"typo", false, func() error {
			h := draw(1)[0]
			return errors.Join(k.join(h, "JOIN=hots1"), k.join(h, s.join()))
		}},
		{"off", false, func() error {
			h := draw(1)[0]
			if err := h.PowerOff(uncanceled); err != nil {
				return err
			}
			wants := onAllHosts(s.Hosts(), offlinePattern(h))
			delete(wants, h)
			return k.expectFault(ctx, wants, func() error { return h.Reboot(uncanceled) })
		}},
		{"engine-off", false, func() error { return k.engineOff(ctx, draw(1)[0]) }},
		{"same-names", true, func() error { return k.sameNames(draw(3)) }},
		{"prune", true, func() error { return k.prune(draw(2)) }},
		{"move", true, func() error { return k.move(r) }},
		{"vpn", true, func() error { return k.withTraffic(draw(2), func(c trafficPairs) error { return k.vpn(c, r, rest) }) }},
		{"strict", true, func() error { return k.withTraffic(draw(2), trafficPairs.strict) }},
		{"programs", true, func() error { return k.withTraffic(draw(2), trafficPairs.programs) }},
		{"limits", true, func() error { return k.withTraffic(draw(2), trafficPairs.limits) }},
		{"full", true, func() error { return k.fill(draw(3)) }},
		{"rollback", true, func() error { return k.rollBack(draw(1)[0], rest) }},
		{"old-disk", true, func() error { return k.oldDisk(ctx, r) }},
		{"clone", true, func() error { return k.clone(ctx, r) }},
		{"node-rm", true, func() error { return k.remove(ctx, r) }},
	}
}

// A pauseFunc waits for a random time between two limits, or until the soak test ends.
type pauseFunc func(least, most time.Duration)

// uncanceled is the context for faults, which must be undone even if the soak test ends in the meantime.
var uncanceled = context.Background()

// voterRecoveryTime is the time after a fault within which the cluster must have three healthy voters again.
const voterRecoveryTime = 2 * time.Minute

// awaitVoters waits for three healthy voters before a destructive fault. A rollback permanently destroys a voter's log,
// and three voters cannot tolerate two such losses at once. The automatic recovery is itself under test.
func (k *soaker) awaitVoters(ctx context.Context) error {
	return retry(voterRecoveryTime, 500*time.Millisecond, func() error {
		err := confirmed(ctx, k.site.Host(1))
		if ctx.Err() != nil {
			return nil
		}
		return err
	})
}

// rollBack restores the plugin state from a few seconds ago on a host whose containers keep running.
func (k *soaker) rollBack(h *lab.Host, rest pauseFunc) error {
	copied, err := saveState(uncanceled, h, "soak")
	if err != nil {
		return err
	}
	rest(5*time.Second, 15*time.Second)
	return swapState(uncanceled, h, func() error { return putState(uncanceled, h, copied) })
}

// oldDisk restores a host's state from before the last start of its plugin, while the host can reach only one other
// host. That host knows of the later start, but the two have no quorum.
func (k *soaker) oldDisk(ctx context.Context, r *rand.Rand) error {
	voters, err := voterNames(uncanceled, k.site.Host(1))
	if err != nil {
		return err
	}
	var h, witness *lab.Host
	for _, i := range r.Perm(len(k.site.Hosts())) {
		switch other := k.site.Host(1 + i); {
		case witness == nil && !slices.Contains(voters, other.Name):
			witness = other
		case h == nil:
			h = other
		}
	}
	old, err := saveState(uncanceled, h, "old")
	if err != nil {
		return err
	}
	if err := swapState(uncanceled, h, func() error { return nil }); err != nil {
		return err
	}
	k.pause(ctx, r, 3*time.Second, 6*time.Second) // let the other hosts learn of that start
	if _, err := k.partition([]*lab.Host{h, witness}); err != nil {
		return err
	}
	if err := swapState(uncanceled, h, func() error { return putState(uncanceled, h, old) }); err != nil {
		return err
	}
	return k.expectFault(ctx, statusPatterns{h: {rollbackPattern}}, k.site.Heal)
}

// clone temporarily starts a host with the state of another host, while its own containers keep running. In half of the
// cases the original is powered off, so that the clone connects first.
func (k *soaker) clone(ctx context.Context, r *rand.Rand) error {
	drawn := r.Perm(len(k.site.Hosts()))
	original, copy, off := k.site.Host(1+drawn[0]), k.site.Host(1+drawn[1]), r.IntN(2) == 0
	own, err := saveState(uncanceled, copy, "own")
	if err != nil {
		return err
	}
	image, err := saveState(uncanceled, original, "image")
	if err != nil {
		return err
	}
	if off {
		if err := original.PowerOff(uncanceled); err != nil {
			return err
		}
	}
	if err := swapState(uncanceled, copy, func() error { return copyState(uncanceled, original, image, copy) }); err != nil {
		return err
	}
	wants := statusPatterns{copy: {clonedPattern}}
	for _, h := range k.site.Hosts() {
		switch {
		case h == copy, h == original && off:
		case off:
			wants[h] = []string{offlinePattern(copy), offlinePattern(original)}
		default:
			wants[h] = []string{offlinePattern(copy)}
		}
	}
	return k.expectFault(ctx, wants, func() error {
		if off {
			if err := original.Reboot(uncanceled); err != nil {
				return err
			}
		}
		return swapState(uncanceled, copy, func() error { return putState(uncanceled, copy, own) })
	})
}

// remove runs node rm on two hosts for a third host, which in half of the cases is powered off and boots later. The
// other hosts must stop reporting it as offline, and its own status must explain how to rejoin.
func (k *soaker) remove(ctx context.Context, r *rand.Rand) error {
	drawn := r.Perm(len(k.site.Hosts()))
	h, off := k.site.Host(1+drawn[0]), r.IntN(2) == 0
	missed := onAllHosts(k.site.Hosts(), offlinePattern(h))
	delete(missed, h)
	k.setRemoved(h, true)
	if off {
		if err := h.PowerOff(uncanceled); err != nil {
			return err
		}
		if err := k.awaitStatus(ctx, missed, true); err != nil {
			return err
		}
	}
	printed := make(chan error)
	for _, i := range drawn[1:3] {
		go func() { printed <- removeNode(uncanceled, k.site.Host(1+i), h.Name) }()
	}
	if err := errors.Join(<-printed, <-printed); err != nil {
		return err
	}
	if off {
		if err := k.awaitStatus(ctx, missed, false); err != nil {
			return err
		}
		if err := h.Reboot(uncanceled); err != nil {
			return err
		}
	}
	if err := errors.Join(k.awaitStatus(ctx, statusPatterns{h: {removedPattern}}, true), k.awaitStatus(ctx, missed, false)); err != nil {
		return err
	}
	k.busy[h.Index-1].Lock()
	defer k.busy[h.Index-1].Unlock()
	if err := k.clear(h); err != nil {
		return err
	}
	if err := runStatusRemedy(uncanceled, h, removedPattern, "isthmus reset", h); err != nil {
		return err
	}
	if err := recreate(uncanceled, h, "soak", soakSubnet); err != nil {
		return err
	}
	k.setRemoved(h, false)
	return errors.Join(k.awaitStatus(ctx, onAllHosts(k.site.Hosts(), alivePattern(h)), true), k.awaitStatus(ctx, missed, false))
}

// join changes the JOIN setting of a member. The member must reconnect with any value, because it remembers the other
// hosts.
func (k *soaker) join(h *lab.Host, setting string) error {
	err := swapState(uncanceled, h, func() error {
		_, err := h.Docker(uncanceled, "plugin", "set", driverName, setting)
		return err
	})
	if err != nil {
		return err
	}
	return retry(30*time.Second, time.Second, func() error {
		members, err := membersOf(uncanceled, h)
		if err == nil && len(members) < len(k.site.Hosts()) {
			err = fmt.Errorf("with %s, %s counts %d members", setting, h.Name, len(members))
		}
		return err
	})
}

const fullSubnet = "10.68.0.0/29" // room for 5 containers

// fill starts containers on several hosts until their subnet is full. The next start must fail with that reason, and
// then succeed with an address that another host releases.
func (k *soaker) fill(hosts []*lab.Host) error {
	for _, h := range hosts {
		if _, err := createNetwork(uncanceled, h, "full", "--subnet", fullSubnet); err != nil {
			return err
		}
	}
	var boxes []*box
	begin := func() error {
		h, name := hosts[len(boxes)%len(hosts)], fmt.Sprint("full-", len(boxes))
		b, err := startQuick(uncanceled, h, name, "full")
		if err != nil {
			_, left := h.Docker(uncanceled, "rm", "-f", name)
			return errors.Join(err, left)
		}
		boxes = append(boxes, b)
		return nil
	}
	// A start may first fail for another reason while a released block is being transferred.
	err := retry(30*time.Second, 500*time.Millisecond, func() error {
		for {
			err := begin()
			switch {
			case err == nil:
			case len(boxes) == 5 && strings.Contains(err.Error(), fullSubnet+" is full"):
				return nil
			default:
				return fmt.Errorf("%d containers started in %s, want 5, and then: %w", len(boxes), fullSubnet, err)
			}
		}
	})
	if err != nil {
		return err
	}
	if _, err := boxes[0].host.Docker(uncanceled, "rm", "-f", boxes[0].name); err != nil {
		return err
	}
	started := time.Now()
	if err := retry(30*time.Second, 500*time.Millisecond, begin); err != nil {
		return fmt.Errorf("after a container of %s was removed: %w", fullSubnet, err)
	}
	k.t.Logf("%s got the address that %s gave up after %s", boxes[5].host.Name, boxes[0].host.Name, time.Since(started).Round(10*time.Millisecond))
	for _, h := range hosts {
		if err := errors.Join(removeAll(uncanceled, h, "full"), removeNetwork(h, "full")); err != nil {
			return err
		}
	}
	return nil
}

func (k *soaker) setRemoved(h *lab.Host, removed bool) {
	k.checking.Lock()
	defer k.checking.Unlock()
	k.removed[h] = removed
}

// removeNode retries node rm on a host until it succeeds, because the cluster may have just lost its leader.
func removeNode(ctx context.Context, on *lab.Host, name string) error {
	return retry(45*time.Second, 500*time.Millisecond, func() error {
		_, err := on.Exec(ctx, "isthmus", "node", "rm", name)
		return err
	})
}
