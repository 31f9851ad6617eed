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
)

const soakSubnet = "10.60.0.0/24"

// atLength is the larger of two sizes where there is time (make soak).
func atLength[T any](usual, long T) T {
	if os.Getenv("ISTHMUS_SOAK") != "" {
		return long
	}
	return usual
}

// soakTime is how long the soak goes on: ISTHMUS_SOAK, as 10m, or three
// quarters of a minute.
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

// soak starts and stops containers at random on five hosts, while hosts lose
// each other, their plugin, their power, and their last minutes of memory, are
// copied, and are removed, and small subnets are full. At no moment may two
// containers hold one address, every start that fails says why, status tells of
// faults within 30 s, and in the end nothing is held for nobody.
func soak(t *testing.T, s *site) {
	d := soakTime(t)
	seed := uint64(time.Now().UnixNano())
	t.Logf("seed %d, for %s", seed, d)
	ctx, stop := context.WithCancel(t.Context())
	k := &soaker{t: t, site: s, why: map[string]int{}, removed: map[*lab.Host]bool{}, busy: make([]sync.Mutex, len(s.Hosts()))}
	k.plugins = [2]string{s.ref, s.next(t)}
	k.upgraded, k.first = map[*lab.Host]int{}, map[*lab.Host]footprint{}
	var wait sync.WaitGroup
	for _, h := range s.Hosts() {
		wait.Go(func() { k.live(ctx, h, rand.New(rand.NewPCG(seed, uint64(h.Index)))) })
	}
	wait.Go(func() { k.harm(ctx, rand.New(rand.NewPCG(seed, 0))) })
	wait.Go(func() { k.watch(ctx) })
	begun := time.Now()
	err := retry(d+5*time.Minute, time.Second, func() error { // a busy machine needs longer for as much
		switch {
		case t.Failed():
			return nil
		case time.Since(begun) < d:
			return errors.New("its time is not over")
		}
		return k.enough()
	})
	stop()
	wait.Wait()
	if t.Failed() {
		return
	}
	t.Logf("%d starts, %d stops, %d faults (%s), %d looks at all addresses; starts refused: %v", k.starts, k.stops, len(k.faults), strings.Join(k.faults, " "), k.looks, k.why)
	if err != nil {
		t.Error(err)
	}
	if slices.Sort(k.told); len(k.told) > 0 {
		t.Logf("status was right %s after a change in the median, and %s at most", k.told[len(k.told)/2], k.told[len(k.told)-1])
	}
	k.measure()
	k.settle()
}

// soaker counts what was done.
type soaker struct {
	t    *testing.T
	site *site

	mu            sync.Mutex
	starts, stops int
	looks         int
	faults        []string
	why           map[string]int // reasons of refused starts

	looking sync.RWMutex // held for a whole look at all addresses
	// removed are the hosts that the cluster has removed. Their containers are
	// cut off, and what they had is others' at once.
	removed map[*lab.Host]bool
	busy    []sync.Mutex // of each host: held while its containers are changed

	plugins  [2]string // two releases
	upgraded map[*lab.Host]int

	first map[*lab.Host]footprint // after the first round of faults

	told []time.Duration // how long it took until status was right, each time
}

func (k *soaker) count(n *int) {
	k.mu.Lock()
	defer k.mu.Unlock()
	*n++
}

// enough reports whether so little happened that nothing is proven.
func (k *soaker) enough() error {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.starts < 20 || len(k.faults) < atLength(2, 3) || k.looks < 10 {
		return errors.New("too little happened for this to say anything")
	}
	return nil
}

// live starts and stops containers on one host until ctx ends.
func (k *soaker) live(ctx context.Context, h *lab.Host, r *rand.Rand) {
	const most = 6
	pause := func() { // the reason of a failure does not go away at once
		select {
		case <-ctx.Done():
		case <-time.After(500 * time.Millisecond):
		}
	}
	var names []string
	for n := 0; ctx.Err() == nil; n++ {
		if len(names) == most || len(names) > 0 && r.IntN(3) == 0 {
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

// reasons are what isthmus may refuse a start for.
var reasons = []string{
	"is used by", "in use", "may be using it", "is held by", "belongs to", "is full", "no free address", "voters reachable", "not trusted", "set back",
	"was removed from the cluster", "was copied from there", "cut off", "does not answer", "did not answer in time", "not ready", "is starting",
	"given back", "connection refused", "EOF", "connection reset", "no such file", "not done within",
	"is not known to this plugin", // whose state was set back, or reset, in the midst of a start
	"keeps block",                 // that was set back, and whose block was granted to another host after node rm
	"empty body",                  // the engine asked again after the plugin was killed in the midst of a call
}

// explain wants each refusal of isthmus to say why. What the engine and the lab
// say of an engine or a host that is down is their own.
func (k *soaker) explain(h *lab.Host, err error) {
	text, why := err.Error(), ""
	if !strings.Contains(text, "IpamDriver.") && !strings.Contains(text, "NetworkDriver.") {
		why = "engine or host away"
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
	k.why[why]++
	if why == "engine or host away" {
		k.t.Logf("%s: %v", h.Name, err)
	}
}

// watch looks at all addresses, again and again.
func (k *soaker) watch(ctx context.Context) {
	for ctx.Err() == nil {
		k.look(ctx)
		select {
		case <-ctx.Done():
		case <-time.After(500 * time.Millisecond): // the engines have other work
		}
	}
}

func (k *soaker) look(ctx context.Context) {
	k.looking.RLock()
	defer k.looking.RUnlock()
	in := slices.DeleteFunc(k.site.Hosts(), func(h *lab.Host) bool { return k.removed[h] })
	for _, bad := range twice(ctx, in, "soak") {
		k.t.Errorf("duplicate: %s", bad)
	}
	k.count(&k.looks)
}

// settleTime is within which everything that Docker gave up is free again, also
// what it released while the plugin's state was an older one: a look into all
// sandboxes finds within a minute that one is gone. Its endpoint is dropped after
// another; one whose interface was never seen in a sandbox, only after five.
// Without an endpoint for a minute, the address is freed. Each step begins up to
// ten seconds after the one before, and the clocks start with the plugin.
const settleTime = 8 * time.Minute

// settle waits until all hosts are whole again, removes every container, and
// wants every address back.
func (k *soaker) settle() {
	t, s := k.t, k.site
	if err := s.Heal(); err != nil {
		t.Fatal(err)
	}
	s.awaitMembers(t, len(s.Hosts()))
	if bad := twice(t.Context(), s.Hosts(), "soak"); len(bad) > 0 {
		t.Errorf("in the end: %v", bad)
	}
	each(t, s.Hosts(), func(h *lab.Host) error { return removeAll(t.Context(), h, "soak") })
	begun := time.Now()
	for _, h := range s.Hosts() {
		// Rarely: these minutes the plugins have other work than to answer.
		if err := retry(settleTime-time.Since(begun), time.Second, func() error { return settled(t.Context(), s, h) }); err != nil {
			t.Fatalf("not within %s: %v", settleTime, err)
		}
		t.Logf("%s counts nothing as used %s after the last container was removed", h.Name, time.Since(begun).Round(time.Second))
	}
	for _, h := range s.Hosts() {
		eventually(t, wholeTime, func() error { return confirmed(t.Context(), h) })
	}
}

// confirmed wants the voters whole, as a host sees them, and the host itself
// trusted: the last fault may have set it back.
func confirmed(ctx context.Context, h *lab.Host) error {
	st, err := statusOf(ctx, h)
	switch {
	case err != nil:
		return err
	case !st.Ledger.Reachable || len(st.Ledger.Voters) != 3 || slices.ContainsFunc(st.Ledger.Voters, func(v voter) bool { return !v.Healthy }):
		return fmt.Errorf("%s: the voters are not whole again: %+v", h.Name, st.Ledger)
	case strings.Contains(fmt.Sprint(st.Problems), "containers of this host are cut off"):
		return fmt.Errorf("%s is not confirmed: %+v", h.Name, st.Problems)
	}
	return nil
}

// settled wants nothing used on a host, and no block held for a host that is
// gone.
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
		free += b.Free // of this host's blocks
	}
	for _, share := range pool.Shares {
		if share.Name == h.Name && share.Addresses != free {
			return fmt.Errorf("%s holds %d addresses, of which %d are free", h.Name, share.Addresses, free)
		}
	}
	return nil
}

// A footprint is what the plugin of a host takes.
type footprint struct {
	log     int // bytes of the replicated log
	state   int // bytes of all files of the plugin, the log among them
	memory  int // resident, in KiB
	threads int
	files   int // open ones
	lines   int // that it logged since the host was made
}

func (f footprint) String() string {
	return fmt.Sprintf("log %d kB, state %d kB, memory %d MB, %d threads, %d open files, %d lines logged",
		f.log/1000, f.state/1000, f.memory/1000, f.threads, f.files, f.lines)
}

// growth is what a footprint may have more than the first one, however long the soak goes on: the log is compacted every
// 1024 entries, memory depends on when the collector ran, and connections on the last fault.
var growth = footprint{log: 8 << 20, state: 32 << 20, memory: 64 << 10, threads: 32, files: 64}

// measure compares the footprints with the first ones.
func (k *soaker) measure() {
	for _, h := range k.site.Hosts() {
		var now footprint
		err := retry(30*time.Second, time.Second, func() (err error) { // the last fault may have ended the plugin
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
	dir, err := stateDir(undisturbed, h)
	if err != nil {
		return f, err
	}
	out, err := h.Exec(undisturbed, "sh", "-c", `
		awk '/^(VmRSS|Threads):/ { print $2 }' /proc/$(pidof isthmus)/status
		ls /proc/$(pidof isthmus)/fd | wc -l
		find `+dir+` -type f -printf '%f %s\n' | awk '$1 == "log.db" { log_ += $2 } { all += $2 } END { print log_ + 0, all + 0 }'`)
	if err == nil {
		_, err = fmt.Sscan(out, &f.memory, &f.threads, &f.files, &f.log, &f.state)
	}
	f.lines = strings.Count(h.Logs(), " plugin=")
	return f, err
}

// told has what isthmus status says on some hosts: something for each of the expressions.
type told map[*lab.Host][]string

func everywhere(hosts []*lab.Host, says ...string) told {
	out := told{}
	for _, h := range hosts {
		out[h] = says
	}
	return out
}

// What status says of another host. Gossip may believe in one that is gone for longer than it takes to miss its answers.
func outOfReach(h *lab.Host) string { return `those on [^:]*` + h.Name + `.*\[host-silent\]` }
func absent(h *lab.Host) string {
	return `containers on .*` + h.Name + `.* are out of reach|isthmus is off on .*` + h.Name + `|` + outOfReach(h) + "|" + saysAlone
}
func hasMTU(h *lab.Host, mtu int) string {
	return fmt.Sprintf(`(?m)^ *%s .* %d `, h.Name, mtu) // in the table of members
}
func alive(h *lab.Host) string { return fmt.Sprintf(`(?m)^ *%s +\S+ +alive `, h.Name) }

// What status says of the host itself, and of networks.
const (
	saysAlone   = "containers here reach no other host"
	saysRemoved = "was removed from the cluster"
	saysCopied  = "was copied from another machine"
	saysOldDisk = "the disk was set back"
	saysNarrow  = "big packets .*get lost"
)

// shown waits until status tells of a fault, ends that, and waits until status does not tell of it
// any more.
func (k *soaker) shown(ctx context.Context, says told, end func() error) error {
	return errors.Join(k.tells(ctx, says, true), end(), k.tells(ctx, says, false))
}

// tells waits until status says all of it, or nothing, which may take 30 s.
func (k *soaker) tells(ctx context.Context, says told, want bool) error {
	begun, missed := time.Now(), ""
	err := retry(30*time.Second, time.Second, func() error {
		err := says.wrong(want)
		if ctx.Err() != nil {
			return nil
		}
		if err != nil {
			missed, _, _ = strings.Cut(err.Error(), "\n")
		}
		return err
	})
	took := time.Since(begun).Round(time.Second)
	k.told = append(k.told, took)
	if took > 10*time.Second {
		k.t.Logf("status was right after %s; last missed: %s", took, missed)
	}
	return err
}

// wrong is the first of all that status does not say, or says where it should not.
func (says told) wrong(want bool) error {
	for h, all := range says {
		out, err := isthmus(undisturbed, h, "status")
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

// split cuts some hosts off from the others, and waits until each side misses the other one.
func (k *soaker) split(ctx context.Context, few []*lab.Host) error {
	says, err := k.cutOff(few)
	if err != nil {
		return err
	}
	return k.shown(ctx, says, k.site.Heal)
}

// cutOff returns what each side says then.
func (k *soaker) cutOff(few []*lab.Host) (told, error) {
	says := told{}
	for _, a := range few {
		for _, b := range k.site.Hosts() {
			if slices.Contains(few, b) {
				continue
			}
			if err := k.site.Cut(a.Index, b.Index); err != nil {
				return nil, err
			}
			says[a], says[b] = append(says[a], absent(b)), append(says[b], absent(a))
		}
	}
	if len(few) == 1 {
		says[few[0]] = []string{saysAlone}
	}
	return says, nil
}
