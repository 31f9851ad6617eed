package bootstrap

import (
	"strings"
	"testing"
	"time"
)

// TestTwoClustersInJoin places two clusters at random positions in a JOIN list whose other entries are dead or have no
// cluster. The host must join neither, regardless of which responds first and how many later responses are lost. Once
// only one cluster remains, the host must join it in time.
func TestTwoClustersInJoin(t *testing.T) {
	for seed := range uint64(100) {
		w := newSimulation(t, seed)
		list := names(2 + w.rng.IntN(20))
		for _, name := range list {
			if h := w.host(name); w.rng.IntN(2) == 0 {
				h.start()
			}
		}
		order := w.rng.Perm(len(list))
		a, b := w.hosts[order[0]], w.hosts[order[1]]
		a.cluster, b.cluster = "c1", "c2"
		a.start()
		b.start()
		h := w.host("new", list...)
		h.start()
		w.runUntil(time.Minute, never)
		w.loss = 0.3
		w.runUntil(2*time.Minute, never)
		w.loss = 0
		w.runUntil(4*time.Minute, never)
		if text, stuck := h.m.Text(); in(h) || !stuck || !strings.Contains(text, "c1 at "+a.name) || !strings.Contains(text, "c2 at "+b.name) {
			t.Fatalf("seed %d: it is in cluster %q: %s", seed, h.cluster, text)
		}
		b.wipe()
		b.start()
		if !w.runUntil(w.now+2*time.Minute, func() bool { return h.cluster == "c1" }) {
			t.Fatalf("seed %d: it is in cluster %q after the other one was reset", seed, h.cluster)
		}
	}
}

// A host waits two timeouts for an unresponsive entry, or one timeout while a command is waiting.
func TestWaitForUnresponsiveEntry(t *testing.T) {
	for wanted, timeouts := range map[bool]int{false: 2, true: 1} {
		m := New(Config{Host: "own", Join: []string{"a", "silent"}})
		m.Step(Tick{})
		if wanted {
			m.Step(Wanted{})
		}
		got := m.Step(Answered{Peer: "a", Answer: Answer{Host: "a", Cluster: "c1"}})
		for range timeouts {
			if _, joins := effect[JoinCluster](got); joins {
				t.Errorf("wanted %t: it joins too early", wanted)
			}
			got = m.Step(Answered{Peer: "silent", Err: "no answer"})
		}
		if _, joins := effect[JoinCluster](got); !joins {
			t.Errorf("wanted %t: it does not join after %d timeouts: %v", wanted, timeouts, got)
		}
	}
}

// A conflict is also detected if one entry of JOIN resolves to hosts of two clusters.
func TestOneNameForTwoClusters(t *testing.T) {
	m := New(Config{Host: "own", Join: []string{"all"}})
	m.Step(Tick{})
	got := m.Step(Answered{Peer: "all", Answer: Answer{Host: "a", Cluster: "c1"}, Other: "c2"})
	if text, stuck := m.Text(); len(got) > 0 || !stuck || !strings.Contains(text, "cluster c1 at all; cluster c2 at all") {
		t.Errorf("%v: %s", got, text)
	}
}
