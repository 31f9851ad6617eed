package bootstrap

import (
	"slices"
	"testing"
	"time"
)

func never() bool { return false }

// TestIdleRate checks the query rate of hosts that are waiting for their first network, both in the first ten seconds
// and in the long run.
func TestIdleRate(t *testing.T) {
	for _, tt := range []struct {
		hosts int
		rate  float64 // queries per host per second
	}{{4, 0.4}, {48, 1.2}} {
		w, list := newSimulation(t, 1), names(tt.hosts)
		for _, name := range list {
			w.host(name, list...)
		}
		for _, h := range w.hosts {
			h.start()
		}
		w.runUntil(10*time.Second, never)
		for _, h := range w.hosts {
			if len(h.asked) > 40 {
				t.Errorf("%s of %d hosts asked %d times in ten seconds", h.name, tt.hosts, len(h.asked))
			}
		}
		w.runUntil(time.Minute, never)
		for _, h := range w.hosts {
			h.asked = nil
		}
		w.runUntil(11*time.Minute, never)
		for _, h := range w.hosts {
			if rate := float64(len(h.asked)) / 600; rate > tt.rate || slices.ContainsFunc(h.m.Members(), func(c Contact) bool { return c.Error != "" }) {
				t.Errorf("%s of %d hosts asks %.2f times a second, and knows %v", h.name, tt.hosts, rate, h.m.Members())
			}
		}
		t.Logf("%d hosts: %.2f questions per host and second", tt.hosts, float64(len(w.hosts[0].asked))/600)
	}
}

// Even after a long backoff, a command gets a cluster in time, and a host that starts with a cluster is found promptly.
func TestPromptAfterBackoff(t *testing.T) {
	for seed := range uint64(50) {
		w := newSimulation(t, seed)
		list := names(2 + w.rng.IntN(12))
		for _, name := range list {
			w.host(name, list...)
		}
		for _, h := range w.hosts {
			h.start()
		}
		w.runUntil(w.between(time.Minute, 2*time.Minute), never)
		h := w.hosts[w.rng.IntN(len(list))]
		if h.want(); !w.runUntil(w.now+2*time.Second, func() bool { return in(h) }) {
			t.Errorf("seed %d: %s has no cluster two seconds after a command: %v", seed, h.name, w.journal)
		}

		w = newSimulation(t, seed)
		for _, name := range list {
			w.host(name)
		}
		h = w.host("waiting", list...)
		h.start()
		w.runUntil(w.between(time.Minute, 2*time.Minute), never)
		late := w.hosts[w.rng.IntN(len(list))]
		late.cluster = "c1"
		if late.start(); !w.runUntil(w.now+3*time.Second, func() bool { return in(h) }) {
			t.Errorf("seed %d: %s was not found within three seconds", seed, late.name)
		}
	}
}

// A host that the cluster rejects backs off, but retries immediately when a command is waiting.
func TestRefusedJoinBacksOff(t *testing.T) {
	m, tries := New(Config{Host: "own", Join: []string{"a"}}), 0
	var step func(Event)
	step = func(e Event) {
		for _, effect := range m.Step(e) {
			switch effect.(type) {
			case Ask:
				step(Answered{Peer: "a", Answer: Answer{Host: "a", Cluster: "c1"}})
			case JoinCluster:
				tries++
				step(Joined{Err: "name taken"})
			}
		}
	}
	for range 10*retryPause + 2 {
		step(Tick{})
	}
	before := tries
	if step(Wanted{}); before < 10 || before > 15 || tries != before+1 {
		t.Errorf("%d tries while idle, %d for a command", before, tries-before)
	}
}
