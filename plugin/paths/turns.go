package paths

import (
	"cmp"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Up to fewHosts others, a host visits each as soon as that is due. More of them take turns, one every 2 s from 80 on, so that it
// costs no more to have a thousand. A fault is then found first where containers are talking.
const (
	fewHosts = 20
	turnMost = 2 * time.Second
)

// idleAfter is how long containers send nothing before a path gets short series, and long segments only once in that time. Both are
// much of what an idle host sends, and tell of faults that hurt nobody yet.
const idleAfter = 5 * time.Minute

// dueHost is one whose path is due.
type dueHost struct {
	ID    cluster.HostID
	Last  time.Time // visit
	Doubt bool      // whether the path is well
	Talks bool      // with containers here
	Idle  bool      // the path has carried nothing of containers for idleAfter
	Bulk  time.Time // when long segments went there last
}

// turn says what to send to a host.
type turn struct {
	ID      cluster.HostID
	Packets int  // small ones, of which some may get lost
	Bulk    bool // long segments, too
}

// Sizes of a series of packets. Of twenty, one at least is lost with a probability of 46 % where 3 % are, so that a few visits
// find that out. A hundred then tell how many.
const (
	seriesFew  = 20
	seriesMany = 4
	seriesIdle = 2
	seriesLong = 100

	bulkEvery = 25 * time.Second // to one host
	bulkTurn  = 8                // of so many turns one has long segments
)

// turns says whose turn it is. The zero value is ready for use.
type turns struct {
	next time.Time
	n    int
}

// Take chooses some of the hosts that are due, of all that there are. It changes their order.
func (t *turns) Take(now time.Time, all int, due []dueHost) (out []turn) {
	if all <= fewHosts {
		for _, h := range due {
			if h.Idle && !h.Doubt {
				out = append(out, turn{h.ID, seriesIdle, now.Sub(h.Bulk) >= idleAfter})
			} else {
				out = append(out, turn{h.ID, length(h, seriesFew), h.Doubt || now.Sub(h.Bulk) >= bulkEvery})
			}
		}
		return out
	}
	gap := min(time.Duration(all)*10*time.Second/(fewHosts*fewHosts), turnMost)
	if now.Sub(t.next) > time.Minute {
		t.next = now // nothing is made up for
	}
	for ; len(due) > 0 && !now.Before(t.next); t.next = t.next.Add(gap) {
		best := 0
		for i, h := range due {
			if cmp.Or(cmp.Compare(t.rank(h), t.rank(due[best])), h.Last.Compare(due[best].Last)) < 0 {
				best = i
			}
		}
		h := due[best]
		due[best] = due[len(due)-1]
		due = due[:len(due)-1]
		t.n++
		out = append(out, turn{h.ID, length(h, seriesMany), h.Doubt || t.n%bulkTurn == 0})
	}
	return out
}

// rank is smaller for those who come first this time. Every third turn is for all alike.
func (t *turns) rank(h dueHost) int {
	switch {
	case t.n%3 == 1 && h.Doubt, t.n%3 == 2 && h.Talks:
		return 0
	case t.n%3 != 0 && (h.Doubt || h.Talks):
		return 1
	}
	return 2
}

func length(h dueHost, usual int) int {
	if h.Doubt {
		return seriesLong
	}
	return usual
}

// A full queue drops many packets at once, and a good path one in thousands. So a path loses packets only if these were lost
// again and again.
const (
	lossShown = 0.015
	lossSent  = 300 // packets at least
	lossLasts = 18 * time.Second
	lossKept  = 8 // series
	lossOver  = 2 // so many without a loss end it
)

// loss remembers the newest series of packets that went one way.
type loss struct{ series []series }

type series struct {
	at         time.Time
	sent, lost int
}

// Add notes a series.
func (l *loss) Add(at time.Time, sent, arrived int) {
	l.series = append(l.series, series{at, sent, sent - arrived})
	l.series = l.series[max(0, len(l.series)-lossKept):]
}

// Part is that of the packets that got lost, from 0 to 1.
func (l *loss) Part() float64 {
	sent, lost := l.count()
	return float64(lost) / float64(max(sent, 1))
}

func (l *loss) count() (sent, lost int) {
	for _, s := range l.series {
		sent, lost = sent+s.sent, lost+s.lost
	}
	return sent, lost
}

// Doubt reports that some were lost lately: a closer look is due.
func (l *loss) Doubt() bool {
	return slices.ContainsFunc(l.series[max(0, len(l.series)-lossOver):], func(s series) bool { return s.lost > 0 })
}

// Lasts reports whether the path loses packets all the time.
func (l *loss) Lasts() bool {
	lossy := slices.DeleteFunc(slices.Clone(l.series), func(s series) bool { return s.lost == 0 })
	sent, _ := l.count()
	return l.Doubt() && l.Part() >= lossShown && sent >= lossSent && lossy[len(lossy)-1].at.Sub(lossy[0].at) >= lossLasts
}
