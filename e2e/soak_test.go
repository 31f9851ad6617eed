//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/seed"
)

const soakSubnet = "10.60.0.0/24"

// shortOrLong returns long if ISTHMUS_SOAK is set (the parameter DURATION of scripts/test), and usual otherwise.
func shortOrLong[T any](usual, long T) T {
	if os.Getenv("ISTHMUS_SOAK") != "" {
		return long
	}
	return usual
}

// soakTime returns the duration of the soak test: the value of ISTHMUS_SOAK, for example 10m, or 45 s by default.
func soakTime(t *testing.T) time.Duration {
	t.Helper()
	v := os.Getenv("ISTHMUS_SOAK")
	if v == "" {
		return 45 * time.Second
	}
	d, err := time.ParseDuration(v)
	if err != nil {
		t.Fatalf("ISTHMUS_SOAK: %v", err)
	}
	return d
}

// soak randomly starts and stops containers on five hosts while it injects faults: partitions, killed plugins, power
// cuts, rollbacks, clones, removed hosts and full subnets. Two containers must never have the same address, every
// failed start must give a reason, status must report faults within 30 s, and no address may be leaked at the end.
func soak(t *testing.T, s *site) {
	d := soakTime(t)
	seed := seed.Value(t)
	ctx, stop := context.WithCancel(t.Context())
	k := &soaker{t: t, site: s, rejections: map[string]int{}, removed: map[*lab.Host]bool{}, busy: make([]sync.Mutex, len(s.Hosts()))}
	k.plugins = [2]string{s.ref, s.next(t)}
	k.upgraded, k.first = map[*lab.Host]int{}, map[*lab.Host]footprint{}
	var wait sync.WaitGroup
	for _, h := range s.Hosts() {
		wait.Go(func() { k.churn(ctx, h, rand.New(rand.NewPCG(seed, uint64(h.Index)))) })
	}
	wait.Go(func() { k.injectFaults(ctx, rand.New(rand.NewPCG(seed, 0))) })
	wait.Go(func() { k.watch(ctx) })
	started := time.Now()
	err := retry(d+5*time.Minute, time.Second, func() error { // a busy machine needs longer for the same amount of work
		switch {
		case t.Failed():
			return nil
		case time.Since(started) < d:
			return errors.New("its time is not over")
		}
		return k.enough()
	})
	stop()
	wait.Wait()
	if t.Failed() {
		return
	}
	t.Logf("%d starts, %d stops, %d faults (%s), %d checks for duplicates; starts refused: %v", k.starts, k.stops, len(k.faults), strings.Join(k.faults, " "), k.checks, k.rejections)
	if err != nil {
		t.Error(err)
	}
	if slices.Sort(k.statusDelays); len(k.statusDelays) > 0 {
		t.Logf("status was right %s after a change in the median, and %s at most", k.statusDelays[len(k.statusDelays)/2], k.statusDelays[len(k.statusDelays)-1])
	}
	k.measure()
	k.settle()
}

// soaker holds the state and the counters of a soak test.
type soaker struct {
	t    *testing.T
	site *site

	mu            sync.Mutex
	starts, stops int
	checks        int
	faults        []string
	rejections    map[string]int // failed starts by reason

	checking sync.RWMutex // held during a whole check for duplicate addresses
	// removed contains the hosts that were removed from the cluster. Their containers are fenced, and their addresses
	// are immediately available to other hosts.
	removed map[*lab.Host]bool
	busy    []sync.Mutex // per host, held while its containers are changed

	plugins  [2]string // two versions of the plugin
	upgraded map[*lab.Host]int

	first map[*lab.Host]footprint // measured after the first round of faults

	statusDelays []time.Duration // time until status was correct, for each change
}

func (k *soaker) count(n *int) {
	k.mu.Lock()
	defer k.mu.Unlock()
	*n++
}

// enough returns an error if too little has happened for the test to be meaningful.
func (k *soaker) enough() error {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.starts < 20 || len(k.faults) < shortOrLong(2, 3) || k.checks < 10 {
		return errors.New("too little happened for the test to be meaningful")
	}
	return nil
}

// churn starts and stops containers on one host until ctx is canceled.
func (k *soaker) churn(ctx context.Context, h *lab.Host, r *rand.Rand) {
	const most = 6
	pause := func() { // the cause of a failure does not clear immediately
		select {
		case <-ctx.Done():
		case <-time.After(500 * time.Millisecond):
		}
	}
	var names []string
	for n := 0; ctx.Err() == nil; n++ {
		if len(names) == most || (len(names) > 0 && r.IntN(3) == 0) {
			i := r.IntN(len(names))
			if k.end(ctx, h, names[i]) {
				names = append(names[:i], names[i+1:]...)
			} else {
				pause()
			}
			continue
		}
		name := fmt.Sprintf("soak-%s-%d", h.Name, n)
		args := []string{"run", "-d", "--restart=always", "--name", name, "--network", "soak"}
		if r.IntN(4) == 0 {
			args = append(args, "--ip", fmt.Sprintf("10.60.0.%d", 2+r.IntN(250)))
		}
		if k.begin(ctx, h, append(args, lab.Image, "sleep", "100000")) {
			names = append(names, name)
			continue
		}
		k.end(ctx, h, name)
		pause()
	}
}

// begin starts a container, and reports whether it runs.
func (k *soaker) begin(ctx context.Context, h *lab.Host, args []string) bool {
	k.busy[h.Index-1].Lock()
	defer k.busy[h.Index-1].Unlock()
	_, err := h.Docker(ctx, args...)
	switch {
	case err == nil:
		k.count(&k.starts)
	case ctx.Err() == nil:
		k.explain(h, err)
	}
	return err == nil
}

// end removes a container, and reports whether it is gone.
func (k *soaker) end(ctx context.Context, h *lab.Host, name string) bool {
	k.busy[h.Index-1].Lock()
	defer k.busy[h.Index-1].Unlock()
	_, err := h.Docker(ctx, "rm", "-f", name)
	if err == nil {
		k.count(&k.stops)
	}
	return err == nil || strings.Contains(err.Error(), "No such container")
}

// reasons lists the acceptable reasons for which isthmus may reject a start.
var reasons = []string{
	"is used by", "in use", "may be using it", "is held by", "belongs to", "is full", "no free address", "voters reachable", "not trusted", "rolled back",
	"was removed from the cluster", "was copied from", "state is a copy", "fenced", "not respond", "does not answer", "not ready", "is starting",
	"is restarting", "is not used by any network", "recalled", "been released", "connection refused", "EOF", "connection reset", "no such file", "timed out",
	"is unknown to the plugin", // the state was rolled back or reset during a start
	"still claims block",       // the former holder of the block was rolled back, or stopped before it withdrew its claim
	"empty body",               // the engine retried a call during which the plugin was killed
}

// explain checks that an error from isthmus gives a known reason. It accepts any error from the engine or the lab about
// a stopped engine or host.
func (k *soaker) explain(h *lab.Host, err error) {
	text, why := err.Error(), ""
	if !strings.Contains(text, "IpamDriver.") && !strings.Contains(text, "NetworkDriver.") {
		why = "engine or host down"
	}
	for _, reason := range reasons {
		if why == "" && strings.Contains(text, reason) {
			why = reason
		}
	}
	if why == "" {
		k.t.Errorf("a start on %s failed and does not say why: %v", h.Name, err)
		return
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	k.rejections[why]++
	if why == "engine or host down" {
		k.t.Logf("%s: %v", h.Name, err)
	}
}

// watch repeatedly checks for duplicate addresses.
func (k *soaker) watch(ctx context.Context) {
	for ctx.Err() == nil {
		k.checkDuplicates(ctx)
		select {
		case <-ctx.Done():
		case <-time.After(500 * time.Millisecond): // limits the load on the engines
		}
	}
}

func (k *soaker) checkDuplicates(ctx context.Context) {
	k.checking.RLock()
	defer k.checking.RUnlock()
	in := slices.DeleteFunc(k.site.Hosts(), func(h *lab.Host) bool { return k.removed[h] })
	for _, bad := range duplicateAddrs(ctx, in, "soak") {
		k.t.Errorf("duplicate: %s", bad)
	}
	k.count(&k.checks)
}

// settleTime is the time within which every address that Docker released must be free again, including addresses whose
// release was lost in a rollback. The sandbox scan notices a missing sandbox within one minute. The endpoint is dropped
// one minute later, or after five minutes if its interface was never seen in a sandbox. The address is freed after one
// more minute without an endpoint. Each step can start up to ten seconds late, and the timers restart with the plugin.
const settleTime = 8 * time.Minute

// settle waits until all hosts have recovered, removes every container, and checks that all addresses are released.
func (k *soaker) settle() {
	t, s := k.t, k.site
	if err := s.Heal(); err != nil {
		t.Fatal(err)
	}
	s.awaitMembers(t, len(s.Hosts()))
	if bad := duplicateAddrs(t.Context(), s.Hosts(), "soak"); len(bad) > 0 {
		t.Errorf("in the end: %v", bad)
	}
	each(t, s.Hosts(), func(h *lab.Host) error { return removeAll(t.Context(), h, "soak") })
	started := time.Now()
	for _, h := range s.Hosts() {
		// Poll slowly, because the plugins are busy during this time.
		if err := retry(settleTime-time.Since(started), time.Second, func() error { return settled(t.Context(), s, h) }); err != nil {
			t.Fatalf("not within %s: %v", settleTime, err)
		}
		t.Logf("%s counts nothing as used %s after the last container was removed", h.Name, time.Since(started).Round(time.Second))
	}
	for _, h := range s.Hosts() {
		eventually(t, voterRecoveryTime, func() error { return confirmed(t.Context(), h) })
	}
}

// confirmed checks that a host sees three healthy voters and that its own state is confirmed. The last fault may have
// rolled it back.
func confirmed(ctx context.Context, h *lab.Host) error {
	st, err := statusOf(ctx, h)
	switch {
	case err != nil:
		return err
	case !st.Ledger.Reachable || len(st.Ledger.Voters) != 3 || slices.ContainsFunc(st.Ledger.Voters, func(v voter) bool { return !v.Healthy }):
		return fmt.Errorf("%s: the voters have not recovered: %+v", h.Name, st.Ledger)
	case strings.Contains(fmt.Sprint(st.Problems), "Local containers are fenced off"):
		return fmt.Errorf("%s is not confirmed: %+v", h.Name, st.Problems)
	}
	return nil
}

// settled checks that a host has no addresses in use, and that no block is leased to a host that is gone.
func settled(ctx context.Context, s *site, h *lab.Host) error {
	pool, err := poolOf(ctx, h, soakSubnet)
	if err != nil {
		return err
	}
	if len(pool.Used) > 0 {
		return fmt.Errorf("%s still counts as used: %+v", h.Name, pool.Used)
	}
	members, err := membersOf(ctx, h)
	if err != nil {
		return err
	}
	free := 0
	for _, b := range pool.Blocks {
		if !slices.ContainsFunc(members, func(m member) bool { return m.ID == b.Holder && m.State == "alive" }) {
			return fmt.Errorf("%s sees block %s held by %s, which is no member", h.Name, b.Block, b.Host)
		}
		free += b.Free // nonzero only for local blocks
	}
	for _, share := range pool.Shares {
		if share.Name == h.Name && share.Addresses != free {
			return fmt.Errorf("%s holds %d addresses, of which %d are free", h.Name, share.Addresses, free)
		}
	}
	return nil
}

// A footprint is the resource usage of a host's plugin.
type footprint struct {
	log     int // size of the Raft log in bytes
	state   int // size of all state files in bytes, including the log
	memory  int // resident, in KiB
	threads int
	files   int // open files
	lines   int // log lines since the host was created
}

func (f footprint) String() string {
	return fmt.Sprintf("log %d kB, state %d kB, memory %d MB, %d threads, %d open files, %d lines logged",
		f.log/1000, f.state/1000, f.memory/1000, f.threads, f.files, f.lines)
}

// growth is how much a footprint may exceed the first one, regardless of the test's duration. The log is compacted
// every 1024 entries, memory depends on when the garbage collector ran, and the number of connections depends on the
// last fault.
var growth = footprint{log: 8 << 20, state: 32 << 20, memory: 64 << 10, threads: 32, files: 64}

// measure compares the current footprints with the first ones.
func (k *soaker) measure() {
	for _, h := range k.site.Hosts() {
		var now footprint
		err := retry(30*time.Second, time.Second, func() (err error) { // the last fault may have stopped the plugin
			now, err = footprintOf(h)
			return err
		})
		if err != nil {
			k.t.Errorf("measure the plugin of %s: %v", h.Name, err)
			return
		}
		k.t.Logf("after %d faults, %s: %s", len(k.faults), h.Name, now)
		first, measured := k.first[h]
		if !measured {
			k.first[h] = now
			continue
		}
		if now.log > first.log+growth.log || now.state > first.state+growth.state || now.memory > first.memory+growth.memory ||
			now.threads > first.threads+growth.threads || now.files > first.files+growth.files {
			k.t.Errorf("the plugin of %s grows: %s; at first: %s", h.Name, now, first)
		}
	}
}

func footprintOf(h *lab.Host) (f footprint, err error) {
	dir, err := stateDir(uncanceled, h)
	if err != nil {
		return f, err
	}
	out, err := h.Exec(uncanceled, "sh", "-c", `
		awk '/^(VmRSS|Threads):/ { print $2 }' /proc/$(pidof isthmus)/status
		ls /proc/$(pidof isthmus)/fd | wc -l
		find `+dir+` -type f -printf '%f %s\n' | awk '$1 == "log.db" { log_ += $2 } { all += $2 } END { print log_ + 0, all + 0 }'`)
	if err == nil {
		_, err = fmt.Sscan(out, &f.memory, &f.threads, &f.files, &f.log, &f.state)
	}
	f.lines = strings.Count(h.Logs(), " plugin=")
	return f, err
}

// statusPatterns maps hosts to regular expressions that must all match their output of isthmus status.
type statusPatterns map[*lab.Host][]string

func onAllHosts(hosts []*lab.Host, wants ...string) statusPatterns {
	out := statusPatterns{}
	for _, h := range hosts {
		out[h] = wants
	}
	return out
}

// The following functions return patterns for what status reports about another host. Probes may detect an offline host
// before gossip does.
func unreachablePattern(h *lab.Host) string {
	return `cannot reach containers on [^:]*` + h.Name + `.*\[host-silent\]`
}
func offlinePattern(h *lab.Host) string {
	return `Containers on .*` + h.Name + `.* (are|have been) unreachable|plugin has been down on .*` + h.Name + `|` + unreachablePattern(h) + "|" + isolatedPattern
}
func mtuPattern(h *lab.Host, mtu int) string {
	return fmt.Sprintf(`(?m)^ *%s .* %d `, h.Name, mtu) // in the member table
}
func alivePattern(h *lab.Host) string { return fmt.Sprintf(`(?m)^ *%s +\S+ +alive `, h.Name) }

// Patterns for what status reports about the local host and about networks.
const (
	isolatedPattern = "Local containers cannot reach other hosts"
	removedPattern  = "was removed from the cluster"
	clonedPattern   = "was copied from another machine"
	rollbackPattern = "the disk was rolled back"
	lowMTUPattern   = "Large packets .*are dropped"
)

// expectFault waits until status reports a fault, calls end, and waits until status no longer reports the fault.
func (k *soaker) expectFault(ctx context.Context, wants statusPatterns, end func() error) error {
	return errors.Join(k.awaitStatus(ctx, wants, true), end(), k.awaitStatus(ctx, wants, false))
}

// awaitStatus waits up to 30 s until status matches all patterns, or none of them if want is false.
func (k *soaker) awaitStatus(ctx context.Context, wants statusPatterns, want bool) error {
	started, missed := time.Now(), ""
	err := retry(30*time.Second, time.Second, func() error {
		err := wants.check(want)
		if ctx.Err() != nil {
			return nil
		}
		if err != nil {
			missed, _, _ = strings.Cut(err.Error(), "\n")
		}
		return err
	})
	took := time.Since(started).Round(time.Second)
	k.statusDelays = append(k.statusDelays, took)
	if took > 10*time.Second {
		k.t.Logf("status was right after %s; last missed: %s", took, missed)
	}
	return err
}

// check returns an error for the first pattern whose match result differs from want.
func (wants statusPatterns) check(want bool) error {
	for h, all := range wants {
		out, err := isthmus(uncanceled, h, "status")
		if err != nil {
			return err
		}
		for _, say := range all {
			if regexp.MustCompile(say).MatchString(out) != want {
				return fmt.Errorf("status of %s says %q: %t, want %t\n%s", h.Name, say, !want, want, out)
			}
		}
	}
	return nil
}

// split partitions some hosts from the others, and waits until each side reports the other side as unreachable.
func (k *soaker) split(ctx context.Context, few []*lab.Host) error {
	wants, err := k.partition(few)
	if err != nil {
		return err
	}
	return k.expectFault(ctx, wants, k.site.Heal)
}

// partition separates some hosts from the others and returns what each side must report.
func (k *soaker) partition(few []*lab.Host) (statusPatterns, error) {
	wants := statusPatterns{}
	for _, a := range few {
		for _, b := range k.site.Hosts() {
			if slices.Contains(few, b) {
				continue
			}
			if err := k.site.Cut(a.Index, b.Index); err != nil {
				return nil, err
			}
			wants[a], wants[b] = append(wants[a], offlinePattern(b)), append(wants[b], offlinePattern(a))
		}
	}
	if len(few) == 1 {
		wants[few[0]] = []string{isolatedPattern}
	}
	return wants, nil
}
