package paths

import (
	"cmp"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// With up to fewHosts other hosts, each path is probed as soon as it is due. With more hosts, probes are rate limited,
// down to one every 2 s for 80 or more hosts, so that a thousand hosts cost no more than that. Faults are then detected
// first on the paths that containers are using.
const (
	fewHosts        = 20
	maxSlotInterval = 2 * time.Second
)

// idleAfter is how long a path must carry no container traffic before it counts as idle. An idle path gets short
// series, and only one offload probe per idleAfter. These probes make up much of an idle host's traffic, and detect
// faults that do not affect anything yet.
const idleAfter = 5 * time.Minute

// dueHost is a host whose path is due to be probed.
type dueHost struct {
	ID          cluster.HostID
	Last        time.Time // when the path was last probed
	Suspect     bool      // the path may be faulty
	Active      bool      // local containers have recently sent to the host
	Idle        bool      // the path has carried no container traffic for idleAfter
	LastOffload time.Time // when the last offload probe was sent
}

// probeSpec specifies the probes to send to a host.
type probeSpec struct {
	ID      cluster.HostID
	Packets int  // length of the series that measures loss
	Offload bool // also send an offload probe
}

// Series lengths, in packets. At a loss rate of 3%, a series of 20 loses at least one packet with a probability of 46%,
// so a few series detect the loss. Series of 100 then measure the rate.
const (
	seriesFew  = 20
	seriesMany = 4
	seriesIdle = 2
	seriesLong = 100

	offloadInterval = 25 * time.Second // interval between offload probes to one host
	offloadEveryNth = 8                // when rate limited, one in this many probes includes an offload probe
)

// scheduler decides which hosts to probe next. The zero value is ready to use.
type scheduler struct {
	next time.Time
	n    int
}

// Take selects the hosts to probe now from those that are due. all is the total number of hosts. Take reorders due.
func (t *scheduler) Take(now time.Time, all int, due []dueHost) (out []probeSpec) {
	if all <= fewHosts {
		for _, h := range due {
			if h.Idle && !h.Suspect {
				out = append(out, probeSpec{h.ID, seriesIdle, now.Sub(h.LastOffload) >= idleAfter})
			} else {
				out = append(out, probeSpec{h.ID, length(h, seriesFew), h.Suspect || now.Sub(h.LastOffload) >= offloadInterval})
			}
		}
		return out
	}
	gap := min(time.Duration(all)*10*time.Second/(fewHosts*fewHosts), maxSlotInterval)
	if now.Sub(t.next) > time.Minute {
		t.next = now // do not catch up on missed slots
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
		out = append(out, probeSpec{h.ID, length(h, seriesMany), h.Suspect || t.n%offloadEveryNth == 0})
	}
	return out
}

// rank returns the priority of a host in the current slot; lower values come first. In every third slot, all hosts have
// the same priority.
func (t *scheduler) rank(h dueHost) int {
	switch {
	case t.n%3 == 1 && h.Suspect, t.n%3 == 2 && h.Active:
		return 0
	case t.n%3 != 0 && (h.Suspect || h.Active):
		return 1
	}
	return 2
}

func length(h dueHost, usual int) int {
	if h.Suspect {
		return seriesLong
	}
	return usual
}

// A full queue drops many packets at once, and even a good path drops one in several thousand. A path therefore counts
// as lossy only if it loses packets repeatedly.
const (
	lossThreshold   = 0.015
	lossSent        = 300 // minimum number of packets sent
	lossMinDuration = 18 * time.Second
	lossKept        = 8 // number of series to keep
	lossClearAfter  = 2 // this many consecutive series without loss clear the fault
)

// loss stores the results of the most recent series in one direction.
type loss struct{ series []series }

type series struct {
	at         time.Time
	sent, lost int
}

// Add records the result of a series.
func (l *loss) Add(at time.Time, sent, arrived int) {
	l.series = append(l.series, series{at, sent, sent - arrived})
	l.series = l.series[max(0, len(l.series)-lossKept):]
}

// Rate returns the fraction of packets that were lost, from 0 to 1.
func (l *loss) Rate() float64 {
	sent, lost := l.count()
	return float64(lost) / float64(max(sent, 1))
}

func (l *loss) count() (sent, lost int) {
	for _, s := range l.series {
		sent, lost = sent+s.sent, lost+s.lost
	}
	return sent, lost
}

// Recent reports whether packets were lost recently, which calls for a more precise measurement.
func (l *loss) Recent() bool {
	return slices.ContainsFunc(l.series[max(0, len(l.series)-lossClearAfter):], func(s series) bool { return s.lost > 0 })
}

// Persistent reports whether the path loses packets persistently.
func (l *loss) Persistent() bool {
	lossy := slices.DeleteFunc(slices.Clone(l.series), func(s series) bool { return s.lost == 0 })
	sent, _ := l.count()
	return l.Recent() && l.Rate() >= lossThreshold && sent >= lossSent && lossy[len(lossy)-1].at.Sub(lossy[0].at) >= lossMinDuration
}
