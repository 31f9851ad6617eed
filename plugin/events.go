package plugin

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/events"
	"github.com/isthmus-net/isthmus/plugin/report"
	"github.com/isthmus-net/isthmus/plugin/underlay"
)

// eventsFile is the name of the event log in the state directory.
const eventsFile = "events"

const (
	// eventBatchInterval is the minimum time between two checks for events, so that related changes are reported
	// together.
	eventBatchInterval = 2 * time.Second
	// problemCheckBackoff limits the CPU usage of problem checks, which need a plan of all networks. After a check, the
	// next one is delayed by this multiple of the time that the check took.
	problemCheckBackoff = 200
)

// repairQueue collects the repairs that the driver has made since the last check for events, and signals each
// reconcile. Every change passes through the reconcile loop, so no other trigger is needed.
type repairQueue struct {
	mu         sync.Mutex
	repairs    []driver.Repair
	reconciled chan struct{}
}

func (p *repairQueue) add(repairs []driver.Repair) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.repairs = append(p.repairs, repairs...)
	notify.Send(p.reconciled)
}

func (p *repairQueue) take() []driver.Repair {
	p.mu.Lock()
	defer p.mu.Unlock()
	out := p.repairs
	p.repairs = nil
	return out
}

// events returns the recent events of this host, oldest first.
func (n *instance) events() []report.Event { return n.eventLog.Newest() }

// recordEvents watches the instance for changes and adds them to the event log until ctx is canceled.
func (n *instance) recordEvents(ctx context.Context) error {
	o := events.NewObserver(n.eventSnapshot())
	var due time.Time // time of the next problem check
	for {
		var soon <-chan time.Time
		if o.HasPending() {
			soon = notify.Tick(eventBatchInterval)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-n.repairs.reconciled:
		case <-soon:
		}
		select {
		case <-ctx.Done():
			return nil
		case <-notify.Tick(eventBatchInterval):
		}
		now := time.Now()
		n.eventLog.Add(o.Observe(now, n.eventSnapshot(), n.repairs.take())...)
		if now.After(due) {
			st, _ := n.quickStatus()
			n.recordProblemChanges(n.knownProblems.Update(now, st.Problems))
			due = now.Add(problemCheckBackoff * time.Since(now))
		}
	}
}

// recordProblemChanges writes new and resolved problems to the event log and to the plugin log.
func (n *instance) recordProblemChanges(changes events.Changes) {
	n.eventLog.Add(changes.Limited()...)
	for _, e := range changes.All() {
		line := n.log.WithField("code", e.Code)
		switch problem.Level(e.Level) {
		case problem.Fault:
			line.WithField("remedy", e.Remedy).Error(e)
		case problem.Warning:
			line.WithField("remedy", e.Remedy).Warn(e)
		default:
			line.Info(e)
		}
	}
}

// eventSnapshot captures the state of this host that the event observer compares.
func (n *instance) eventSnapshot() events.Snapshot {
	v := events.Snapshot{Cluster: n.ledger.ID(), Networks: map[string]string{}, Containers: map[string]events.Container{}, Blocks: map[events.Block]bool{}}
	if n.gossip.Converged() {
		v.Members = slices.DeleteFunc(n.gossip.Members(), func(m cluster.Member) bool { return m.ID == n.id })
	}
	subnets := map[uint32]string{}
	for _, h := range n.driver.HeldNetworks() {
		subnets[h.Network] = report.PoolsText(h.Pools)
		v.Networks[subnets[h.Network]] = h.Mode
	}
	names := map[cluster.EndpointID]string{}
	for key, r := range n.names.publisher.Records() {
		names[key.Endpoint] = r.Name
	}
	for _, j := range n.driver.JoinedEndpoints() {
		name := cmp.Or(names[j.Endpoint], n.nameFromRequest(cluster.Record{Network: j.Network, IPv4: j.Addr}))
		v.Containers[j.Endpoint.String()] = events.Container{Name: name, Addr: j.Addr, Network: subnets[j.Network]}
	}
	for l := range n.ledger.State().Leases.OfHost(n.id) {
		v.Blocks[events.Block{Pool: l.Pool, Block: l.Block}] = true
	}
	return v
}

// startEvent returns the event for a plugin start. It inspects the earlier events to report a version change or an
// unclean shutdown.
func startEvent(version string, log []report.Event) report.Event {
	e := report.Event{Kind: "plugin", Text: "isthmus " + version + " started"}
	i := len(log) - 1
	for ; i >= 0; i-- {
		if log[i].Kind == "plugin" && startText.MatchString(log[i].Text) {
			break
		}
	}
	if i < 0 {
		return e
	}
	if former := startText.FindStringSubmatch(log[i].Text)[1]; former != version {
		e.Text += "; the previous version was " + former
	}
	if !slices.ContainsFunc(log[i:], func(e report.Event) bool { return e.Text == stopText }) {
		e.Level, e.Text = "warning", e.Text+"; the previous run was killed or the host went down"
	}
	return e
}

var startText = regexp.MustCompile(`^isthmus (\S*) started`)

// stopText is the text of the stop event. It must not change, because every release looks for it in the stored event log to
// detect an unclean shutdown.
const stopText = "isthmus stops; packets of containers go on"

// closeEventStreams records the stop event and then ends all event streams.
func (s *server) closeEventStreams() {
	s.eventLog.Add(report.Event{Kind: "plugin", Text: stopText})
	close(s.stopping)
}

// recordInstanceExit adds an event if an instance stopped for a reason that matters to users. If the state is about to
// be deleted, it also clears the earlier events.
func (s *server) recordInstanceExit(reason error) {
	text := ""
	var move underlay.Change
	switch {
	case errors.Is(reason, errRotated):
		text = "the cluster key was rotated"
	case errors.As(reason, &move):
		recordUnderlayChange(s.eventLog, s.log, move)
		return
	case errors.Is(reason, errAdopted):
		text = "this machine took over the identity of the host whose state it has (isthmus adopt)"
	case errors.Is(reason, errReset):
		s.eventLog.Clear()
		text = "this host was reset and has a new identity"
	case errors.Is(reason, errLeft):
		s.eventLog.Clear()
		text = "this host left its cluster (isthmus leave)"
	default:
		return
	}
	s.eventLog.Add(report.Event{Kind: "plugin", Text: text})
}

// serveEvents writes the recent events as JSON lines. If the request asks to follow, it then streams new events as they
// occur.
func (s *server) serveEvents(w http.ResponseWriter, r *http.Request) {
	var since time.Time
	var err error
	newest, follow := -1, false
	q := r.URL.Query()
	if text := q.Get("since"); text != "" {
		since, err = time.Parse(time.RFC3339Nano, text)
	}
	if text := q.Get("newest"); text != "" && err == nil {
		newest, err = strconv.Atoi(text)
	}
	if text := q.Get("follow"); text != "" && err == nil {
		follow, err = strconv.ParseBool(text)
	}
	if err != nil {
		encodeError(w, badRequest{fmt.Errorf("read request: %w", err)})
		return
	}
	list, next, more := s.eventLog.From(0)
	list = slices.DeleteFunc(list, func(e report.Event) bool { return !e.Time.After(since) })
	if newest >= 0 {
		list = list[max(0, len(list)-newest):]
	}
	w.Header().Set("Content-Type", "application/jsonl")
	lines, out := json.NewEncoder(w), http.NewResponseController(w)
	for ending := !follow; ; list, next, more = s.eventLog.From(next) {
		for _, e := range list {
			if lines.Encode(e) != nil {
				return
			}
		}
		if out.Flush() != nil || ending {
			return
		}
		select {
		case <-more:
		case <-s.stopping:
			ending = true // send the stop event first
		case <-r.Context().Done():
			return
		}
	}
}
