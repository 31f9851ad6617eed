package paths

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/race"
)

// TestScheduler checks that a few hosts are probed as soon as they are due, and that many hosts are probed at a bounded
// rate. Active and suspect paths come first, but no host is starved.
func TestScheduler(t *testing.T) {
	if race.Enabled {
		t.Skip("one goroutine: nothing to find there")
	}
	const due = 10 * time.Second
	for _, c := range []struct {
		hosts, talk, doubt         int
		perSecond                  float64 // upper limit
		talker, doubted, everybody time.Duration
	}{
		{1, 0, 0, 0.1, due, due, due},
		{20, 3, 0, 2, due, due, due},
		{21, 3, 0, 1.92, 12 * time.Second, due, 21 * time.Second},
		{100, 5, 0, 0.5, 17 * time.Second, due, 10 * time.Minute},
		{999, 10, 0, 0.5, 33 * time.Second, due, 2 * time.Hour},
		{999, 10, 10, 0.5, 66 * time.Second, 66 * time.Second, 2 * time.Hour},
		{999, 0, 500, 0.5, due, time.Hour, 2 * time.Hour},
	} {
		t.Run(fmt.Sprint(c.hosts, c.talk, c.doubt), func(t *testing.T) {
			var turns scheduler
			index, last := map[cluster.HostID]int{}, make([]time.Time, c.hosts)
			hosts, longest, visits := make([]dueHost, c.hosts), map[string]time.Duration{}, 0
			for i := range hosts {
				hosts[i] = dueHost{ID: cluster.HostID(fmt.Sprint(i)), Active: i < c.talk, Suspect: i >= c.hosts-c.doubt}
				index[hosts[i].ID] = i
			}
			list := make([]dueHost, 0, c.hosts)
			start, took := time.Unix(1e9, 0), 150*time.Minute
			for now := start; now.Sub(start) < took; now = now.Add(time.Second) {
				list := list[:0]
				for _, h := range hosts {
					if now.Sub(h.Last) >= due {
						list = append(list, h)
					}
				}
				for _, v := range turns.Take(now, c.hosts, list) {
					visits++
					i, kind := index[v.ID], "everybody"
					if hosts[i].Active {
						kind = "talker"
					} else if hosts[i].Suspect {
						kind = "doubted"
					}
					if !last[i].IsZero() {
						longest[kind] = max(longest[kind], now.Sub(last[i]))
					}
					last[i], hosts[i].Last = now, now
				}
			}
			if rate := float64(visits) / took.Seconds(); rate > c.perSecond+0.01 {
				t.Errorf("%.2f visits a second", rate)
			}
			if slices.ContainsFunc(last, time.Time.IsZero) {
				t.Error("somebody was never visited")
			}
			for kind, most := range map[string]time.Duration{"talker": c.talker, "doubted": c.doubted, "everybody": c.everybody} {
				if longest[kind] > most {
					t.Errorf("%s waited for %s, want %s", kind, longest[kind], most)
				}
			}
		})
	}
}

// TestLoss simulates the measurements of a host, which sends 100 packets every 6 s after a loss and 20 packets every 10
// s otherwise.
func TestLoss(t *testing.T) {
	for _, c := range []struct {
		name        string
		drops       func(second int) float64 // loss probability, starting at second 600
		found, ends float64                  // fractions of the runs that report the loss within a minute, and that clear it 30 s after second 900
		never       bool
	}{
		{"3 %", func(int) float64 { return 0.03 }, 0.85, 0.98, false},
		{"5 %", func(int) float64 { return 0.05 }, 0.95, 0.98, false},
		{"one in a thousand", func(int) float64 { return 0.001 }, 0, 1, true},
		{"a burst", func(s int) float64 {
			if s < 615 {
				return 0.9
			}
			return 0
		}, 0, 1, true},
		{"a full queue every minute", func(s int) float64 {
			if s%60 < 2 {
				return 0.3
			}
			return 0
		}, 0, 1, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			const runs = 500
			found, ended := 0, 0
			for run := range uint64(runs) {
				random := rand.New(rand.NewPCG(run, 1))
				var l loss
				shown, start := 0, int(random.Uint32()%10)
				for s := start; s < 930; {
					n, next := seriesFew, 10
					if l.Recent() {
						n, next = seriesLong, 6
					}
					arrived := n
					for range n {
						if s >= 600 && s < 900 && random.Float64() < c.drops(s) {
							arrived--
						}
					}
					l.Add(time.Unix(int64(s), 0), n, arrived)
					if l.Persistent() && shown == 0 {
						shown = s
					}
					s += next
				}
				if shown > 0 && (shown <= 660 || c.never) {
					found++
				}
				if !l.Persistent() {
					ended++
				}
			}
			if part := float64(found) / runs; part < c.found || (c.never && part > 0) {
				t.Errorf("%.1f %% of the runs show it", part*100)
			}
			if part := float64(ended) / runs; part < c.ends {
				t.Errorf("it ended in %.1f %% of the runs", part*100)
			}
		})
	}
}
