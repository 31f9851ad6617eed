package plugin

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/everywhere"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/events"
	"github.com/isthmus-net/isthmus/plugin/keys"
	"github.com/isthmus-net/isthmus/plugin/membership"
	"github.com/isthmus-net/isthmus/plugin/report"
	"github.com/isthmus-net/isthmus/plugin/underlay"
)

// eventsFile is the name of the event log in the state directory.
const eventsFile = "events"

// eventSnapshot captures the state of this host that the event observer compares.
func (n *instance) eventSnapshot() events.Snapshot {
	v := events.Snapshot{
		Cluster:    n.ledger.ID(),
		Networks:   map[string]string{},
		Options:    map[string]map[string]string{},
		Containers: map[string]events.Container{},
		Blocks:     map[events.Block]bool{},
	}
	if n.gossip.Converged() {
		v.Members = slices.DeleteFunc(n.gossip.Members(), func(m cluster.Member) bool { return m.ID == n.id })
	}

	subnets := map[uint32]string{}
	for _, h := range n.driver.HeldNetworks() {
		subnets[h.Network] = report.PoolsText(h.Pools)
		v.Networks[subnets[h.Network]] = h.Mode
	}

	for network, options := range n.driver.SharedOptions() {
		v.Options[subnets[network]] = options
	}

	names := map[cluster.EndpointID]string{}
	for key, r := range n.names.Publisher.Records() {
		names[key.Endpoint] = r.Name
	}

	for _, j := range n.driver.JoinedEndpoints() {
		name := cmp.Or(names[j.Endpoint], n.names.NameFromRequest(cluster.Record{Network: j.Network, IPv4: j.Addr}))
		v.Containers[j.Endpoint.String()] = events.Container{Name: name, Addr: j.Addr, Network: subnets[j.Network]}
	}

	for l := range n.ledger.State().Leases.OfHost(n.id) {
		v.Blocks[events.Block{Pool: l.Pool, Block: l.Block}] = true
	}

	return v
}

// recordRemoval adds the event for a shared network that was removed from all hosts.
func (n *instance) recordRemoval(h everywhere.History) {
	text := fmt.Sprintf("shared network %s was %s; its options were %s, and `isthmus networks export %[1]s` prints the command that creates it",
		problem.Quote(h.Shared.Name), h.Removal(), report.OptionsText(h.Shared.Options))

	n.log.Info(text)
	n.eventLog.Add(report.Event{Kind: "network", Network: report.PoolsText(h.Shared.Pools()), Host: h.RemovedOn, Text: text})
}

// closeEventStreams records the stop event and then ends all event streams.
func (s *server) closeEventStreams() {
	s.eventLog.Add(report.Event{Kind: "plugin", Text: events.StopText})
	close(s.stopping)
}

// recordInstanceExit adds an event if an instance stopped for a reason that matters to users. If the state is about to
// be deleted, it also clears the earlier events.
func (s *server) recordInstanceExit(reason error) {
	text := ""
	var move underlay.Change
	switch {
	case errors.Is(reason, keys.ErrRotated):
		text = "the cluster key was rotated"
	case errors.As(reason, &move):
		recordUnderlayChange(s.eventLog, s.log, move)
		return
	case errors.Is(reason, membership.ErrAdopted):
		text = "this machine took over the identity of the host whose state it has (isthmus adopt)"
	case errors.Is(reason, membership.ErrReset):
		s.eventLog.Clear()
		text = "this host was reset and has a new identity"
	case errors.Is(reason, membership.ErrLeft):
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
	newest := -1
	follow := false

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
		encodeError(w, report.BadRequest(fmt.Errorf("read request: %w", err)))
		return
	}

	list, next, more := s.eventLog.From(0)
	list = slices.DeleteFunc(list, func(e report.Event) bool { return !e.Time.After(since) })
	if newest >= 0 {
		list = list[max(0, len(list)-newest):]
	}

	w.Header().Set("Content-Type", "application/jsonl")
	lines := json.NewEncoder(w)
	out := http.NewResponseController(w)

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
