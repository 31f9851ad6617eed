package bootstrap

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// simulation runs state machines in virtual time, over a network that delays and drops messages.
type simulation struct {
	t       *testing.T
	rng     *rand.Rand
	now     time.Duration
	seq     int
	queue   []scheduledEvent
	hosts   []*host
	created []cluster.ID
	loss    float64
	ids     int
	journal []string
	timeout time.Duration
}

type scheduledEvent struct {
	at  time.Duration
	seq int
	do  func()
}

// host is a simulated host. It has stored state, and a Machine while it is up.
type host struct {
	w       *simulation
	name    string
	join    []string
	force   bool
	id      cluster.HostID
	cluster cluster.ID // on disk
	promise Promise    // on disk
	log     cluster.ID // on disk: cluster of the log that it created
	m       *Machine
	run     int
	wants   int
	asked   []time.Duration // times of its queries to other hosts
}

func newSimulation(t *testing.T, seed uint64) *simulation {
	return &simulation{t: t, rng: rand.New(rand.NewPCG(seed, 1)), timeout: 1400 * time.Millisecond}
}

func (w *simulation) after(d time.Duration, do func()) {
	w.seq++
	w.queue = append(w.queue, scheduledEvent{w.now + d, w.seq, do})
}

func (w *simulation) between(a, b time.Duration) time.Duration {
	return a + time.Duration(w.rng.Int64N(int64(b-a)))
}

// runUntil advances the virtual time until then, or until ok returns true.
func (w *simulation) runUntil(then time.Duration, ok func() bool) bool {
	for len(w.queue) > 0 {
		i := 0
		for j, h := range w.queue {
			if cmp.Or(cmp.Compare(h.at, w.queue[i].at), cmp.Compare(h.seq, w.queue[i].seq)) < 0 {
				i = j
			}
		}
		h := w.queue[i]
		if h.at > then {
			break
		}
		w.queue = slices.Delete(w.queue, i, i+1)
		w.now = h.at
		h.do()
		if ok() {
			return true
		}
	}
	w.now = then
	return ok()
}

func (w *simulation) log(format string, args ...any) {
	w.journal = append(w.journal, fmt.Sprintf("%6.3fs ", w.now.Seconds())+fmt.Sprintf(format, args...))
}

func (w *simulation) host(name string, join ...string) *host {
	h := &host{w: w, name: name, join: join}
	w.hosts = append(w.hosts, h)
	h.wipe()
	return h
}

func (w *simulation) find(name string) *host {
	for _, h := range w.hosts {
		if h.name == name {
			return h
		}
	}
	w.t.Fatalf("no host %s", name)
	return nil
}

func (h *host) wipe() {
	h.w.ids++
	h.id = cluster.HostID(fmt.Sprintf("%s#%d", h.name, h.w.ids))
	h.cluster, h.promise, h.log = "", Promise{}, ""
}

func (h *host) start() {
	h.run++
	h.w.log("%s starts (cluster %q, promise %q)", h.name, h.cluster, h.promise.Cluster)
	h.m = New(Config{Host: h.id, Join: h.join, Force: h.force, Promise: h.promise})
	if h.wants = 0; h.log != "" && h.cluster == "" {
		h.m = nil // it does not respond until the log is replayed
		h.replay()
		return
	}
	h.tick(h.run)
}

// replay simulates reading the cluster ID from the log on disk.
func (h *host) replay() {
	run := h.run
	h.w.after(h.w.between(200*time.Millisecond, 600*time.Millisecond), func() {
		if h.run == run {
			h.m = cmp.Or(h.m, New(Config{Host: h.id}))
			h.cluster, h.promise = h.log, Promise{}
		}
	})
}

func (h *host) crash() {
	h.run++
	h.m = nil
	h.w.log("%s crashes", h.name)
}

func (h *host) up() bool { return h.m != nil }

func (h *host) tick(run int) {
	if h.run != run || h.cluster != "" {
		return
	}
	h.w.ids++
	h.step(Tick{NextID: cluster.ID(fmt.Sprintf("%04x-%d", h.w.rng.IntN(1<<16), h.w.ids)), Jitter: h.w.rng.Float64()})
	h.w.after(h.w.between(250*time.Millisecond, 500*time.Millisecond), func() { h.tick(run) })
}

// want simulates a command that waits up to five seconds for a cluster.
func (h *host) want() {
	if !h.up() || h.cluster != "" {
		return
	}
	run := h.run
	h.wants++
	h.step(Wanted{})
	h.w.after(5*time.Second, func() {
		if h.run == run {
			if h.wants--; h.wants == 0 {
				h.step(NotWanted{})
			}
		}
	})
}

func (h *host) answer() Answer {
	a := Answer{Host: h.id, Name: h.name, Cluster: h.cluster, Promise: h.promise}
	if h.cluster == "" {
		a.Bootstrapping = h.m.Bootstrapping()
	}
	return a
}

// call simulates an RPC to another host.
func (h *host) call(timeout time.Duration, to *host, serve func(reply func(func())), failed func(string)) {
	w, run, done := h.w, h.run, false
	finish := func(f func()) {
		if !done && h.run == run && h.up() {
			done = true
			f()
		}
	}
	lost := func() bool { return w.rng.Float64() < w.loss }
	w.after(timeout, func() { finish(func() { failed("no answer") }) })
	if lost() {
		return
	}
	delay := func() time.Duration { return w.between(time.Millisecond, 30*time.Millisecond) }
	w.after(delay(), func() {
		if !to.up() {
			w.after(delay(), func() { finish(func() { failed("connection refused") }) })
			return
		}
		serve(func(back func()) {
			if !lost() {
				w.after(delay(), func() { finish(back) })
			}
		})
	})
}

func (h *host) step(e Event) {
	if !h.up() || h.cluster != "" {
		if e, ok := e.(PromiseAsked); ok {
			e.Token.(func(bool))(false)
		}
		return
	}
	for _, effect := range h.m.Step(e) {
		h.do(effect)
	}
}

func (h *host) do(e Effect) {
	w, run := h.w, h.run
	switch e := e.(type) {
	case Ask:
		to := w.find(e.Peer)
		if to != h {
			h.asked = append(h.asked, w.now)
		}
		h.call(w.timeout, to, func(reply func(func())) {
			a := to.answer()
			reply(func() { h.step(Answered{Peer: e.Peer, Self: to == h, Answer: a}) })
		}, func(err string) { h.step(Answered{Peer: e.Peer, Self: to == h, Err: err, Down: !to.up()}) })
	case AskPromise:
		to := w.find(e.Peer)
		h.call(w.timeout, to, func(reply func(func())) {
			to.step(PromiseAsked{Promise: Promise{Cluster: e.Cluster, Bootstrapper: h.id, Name: h.name}, Force: e.Force, Token: func(ok bool) {
				a := to.answer()
				reply(func() { h.step(PromiseAnswered{Peer: e.Peer, Cluster: e.Cluster, OK: ok, Answer: a}) })
			}})
		}, func(err string) { h.step(PromiseAnswered{Peer: e.Peer, Cluster: e.Cluster, Err: err}) })
	case AskToBootstrap:
		to := w.find(e.Peer)
		h.call(4*time.Second, to, func(reply func(func())) {
			to.want()
			until := w.now + 5*time.Second
			var look func()
			look = func() {
				if to.up() && to.cluster != "" {
					a := to.answer()
					reply(func() { h.step(BootstrapAnswered{Peer: e.Peer, Answer: a}) })
				} else if to.up() && w.now < until {
					w.after(20*time.Millisecond, look)
				}
			}
			look()
		}, func(err string) { h.step(BootstrapAnswered{Peer: e.Peer, Err: err}) })
	case SavePromise:
		h.promise = e.Promise
		w.log("%s keeps %q of %s", h.name, e.Promise.Cluster, e.Promise.Bootstrapper)
	case AnswerPromise:
		e.Token.(func(bool))(e.OK)
	case CreateCluster:
		w.after(w.between(time.Millisecond, 20*time.Millisecond), func() {
			if h.run != run {
				return
			}
			w.log("%s bootstraps %s", h.name, e.Cluster)
			w.created = append(w.created, e.Cluster)
			h.log = e.Cluster
			h.replay()
		})
	case JoinCluster:
		var ok []string
		for _, p := range e.Peers {
			if w.find(p).up() && w.find(p).cluster == e.Cluster {
				ok = append(ok, p)
			}
		}
		w.after(w.between(2*time.Millisecond, 300*time.Millisecond), func() {
			switch {
			case h.run != run:
			case len(ok) == 0:
				h.step(Joined{Err: "nobody there"})
			default:
				w.log("%s enters %s", h.name, e.Cluster)
				h.cluster, h.promise = e.Cluster, Promise{}
			}
		})
	default:
		w.t.Fatalf("unknown effect %T", e)
	}
}

func (w *simulation) all(ok func(*host) bool) func() bool {
	return func() bool { return !slices.ContainsFunc(w.hosts, func(h *host) bool { return !ok(h) }) }
}

func in(h *host) bool { return h.cluster != "" }

// check fails the test if more than one cluster was bootstrapped.
func (w *simulation) check(seed uint64) {
	w.t.Helper()
	if len(w.created) > 1 {
		for _, line := range w.journal {
			w.t.Log(line)
		}
		w.t.Fatalf("seed %d: clusters %v were bootstrapped", seed, w.created)
	}
}

func names(n int) []string {
	var out []string
	for i := range n {
		out = append(out, fmt.Sprintf("host%d", i+1))
	}
	return out
}

// Hosts with the same JOIN list start in random order, and all want a cluster. Exactly one cluster must form, within
// five seconds after the last host starts.
func TestSameListGivesOneCluster(t *testing.T) {
	for seed := range uint64(2000) {
		w := newSimulation(t, seed)
		list := names(1 + w.rng.IntN(7))
		last := time.Duration(0)
		for _, name := range list {
			h := w.host(name, list...)
			at := time.Duration(0)
			if seed%3 > 0 {
				at = w.between(0, 4*time.Second)
			}
			last = max(last, at)
			w.after(at, h.start)
			w.after(at+w.between(0, time.Second), h.want)
		}
		again := last + time.Millisecond
		for _, h := range w.hosts {
			w.after(again, h.want)
		}
		ok := w.runUntil(again+5*time.Second, w.all(in))
		w.check(seed)
		if !ok {
			for _, h := range w.hosts {
				if !in(h) {
					text, stuck := h.m.Text()
					t.Logf("%s: %s (stuck %v)", h.name, text, stuck)
				}
			}
			t.Fatalf("seed %d: not all of %d hosts have a cluster: %v", seed, len(list), w.journal)
		}
	}
}

// No cluster is bootstrapped until a command needs one.
func TestNoBootstrapWithoutCommand(t *testing.T) {
	w := newSimulation(t, 1)
	for _, name := range names(3) {
		w.host(name, names(3)...)
	}
	w.host("host4")
	for _, h := range w.hosts {
		h.start()
	}
	w.runUntil(time.Minute, func() bool { return false })
	if len(w.created) != 0 {
		t.Errorf("bootstrapped %v", w.created)
	}
	if text, stuck := w.hosts[1].m.Text(); stuck || text != "no cluster yet; creating the first network bootstraps one; hosts in JOIN: host1 and host3 respond" {
		t.Errorf("%q, stuck %v", text, stuck)
	}
	if text, stuck := w.hosts[3].m.Text(); stuck || text != "no cluster yet; creating the first network bootstraps one" {
		t.Errorf("%q, stuck %v", text, stuck)
	}
}

// Hosts crash and restart, and messages are lost. All JOIN lists have the same entries, and lists of up to five entries
// may be in different orders. There must never be two clusters. If all lists have the same order, one cluster must
// eventually form.
func TestOneClusterUnderFaults(t *testing.T) {
	for seed := range uint64(600) {
		w := newSimulation(t, seed)
		w.loss = []float64{0, 0.1, 0.3}[seed%3]
		shuffled := seed%2 == 0
		list := names(2 + w.rng.IntN(4))
		if !shuffled {
			list = names(2 + w.rng.IntN(8))
		}
		for _, name := range list {
			own := slices.Clone(list)
			if shuffled {
				w.rng.Shuffle(len(own), func(i, j int) { own[i], own[j] = own[j], own[i] })
			}
			h := w.host(name, own...)
			w.after(w.between(0, time.Second), h.start)
			for range 10 {
				w.after(w.between(0, 30*time.Second), h.want)
			}
			for range w.rng.IntN(4) {
				w.after(w.between(time.Second, 20*time.Second), func() {
					if h.up() {
						h.crash()
						w.after(w.between(0, 3*time.Second), h.start)
					}
				})
			}
		}
		w.runUntil(31*time.Second, func() bool { return false })
		w.check(seed)
		w.loss = 0
		for range 4 {
			for _, h := range w.hosts {
				w.after(0, h.want)
			}
			w.runUntil(w.now+6*time.Second, w.all(in))
		}
		w.check(seed)
		if !shuffled && !w.all(in)() {
			t.Fatalf("seed %d: not all hosts have a cluster: %v", seed, w.journal)
		}
	}
}

// A first host that has lost its disk does not bootstrap a second cluster while any host that agreed to the first
// cluster is reachable.
func TestWipedFirstHostCreatesNoSecondCluster(t *testing.T) {
	for seed := range uint64(300) {
		w := newSimulation(t, seed)
		list := names(3 + w.rng.IntN(3))
		for _, name := range list {
			w.host(name, list...)
		}
		for _, h := range w.hosts {
			h.start()
		}
		first := w.hosts[0]
		w.after(w.between(0, time.Second), w.hosts[1].want)
		if !w.runUntil(10*time.Second, func() bool { return len(w.created) == 1 }) {
			t.Fatalf("seed %d: no cluster was bootstrapped", seed)
		}
		first.crash()
		first.wipe()
		// The random delay covers both peers that have already joined and peers that only hold a promise.
		w.after(w.between(0, 2*time.Second), first.start)
		for i := range 5 {
			w.after(time.Duration(i+1)*3*time.Second, first.want)
		}
		w.runUntil(w.now+20*time.Second, func() bool { return false })
		w.check(seed)
	}
}
