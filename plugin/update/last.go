package update

import (
	"context"
	"slices"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// lastUpdate lets a repeated command distinguish the traffic that the latest update of a network has cut from unrelated
// losses. The cluster state lacks the old options, so hosts keep this in memory, and return it with each check.
type lastUpdate struct {
	Revision    uint64            `json:"revision"`
	Undo        string            `json:"undo"`
	Unconfirmed []report.Delivery `json:"unconfirmed"` // worked before the update, and has not been seen to work since
}

// lastOf returns what this host knows about the current revision of a network, or nil.
func (h *Host) lastOf(n cluster.Network) *lastUpdate {
	value, _ := h.last.Load(n.Shared.ID)
	if last, ok := value.(*lastUpdate); ok && last.Revision == n.Shared.Revision {
		return last
	}

	return nil
}

func (h *Host) remember(_ context.Context, n cluster.Network, req request) (none driver.UpdateCheck, err error) {
	if req.Last != nil && req.Last.Revision == n.Shared.Revision {
		h.last.Store(n.Shared.ID, req.Last)
	}

	return none, nil
}

// track selects the traffic to verify after an attempt, and remembers it.
func (c *Coordinator) track(a attempt, working []report.Delivery, res *report.UpdateResponse) {
	last := lastUpdate{Revision: a.Update.Revision, Undo: res.Undo, Unconfirmed: working}
	if a.isNeeded {
		last.Revision = a.Index
	}

	if isRepeated := len(res.Changes) == 0; isRepeated {
		if a.last == nil {
			res.CauseUnknown = a.Update.Revision != 0 && len(res.LostBefore) > 0
			return
		}

		last.Undo = a.last.Undo
		last.Unconfirmed = a.last.Unconfirmed
		_, res.LostBefore = partition(res.LostBefore, last.Unconfirmed)
	}

	res.Undo = last.Undo
	res.Working = last.Unconfirmed
	c.last.Store(a.ID, &last)
}

// confirm notes the traffic that works after an update. The hosts of one loss get a copy, which survives a restart here.
func (c *Coordinator) confirm(ctx context.Context, at report.SharedState, n cluster.Network, arrived, lost []report.Delivery) {
	last := c.lastOf(n)
	if last == nil || last.Revision > at.Index {
		return
	}

	next := *last
	_, next.Unconfirmed = partition(last.Unconfirmed, arrived)

	if c.last.CompareAndSwap(at.ID, last, &next) && len(lost) > 0 {
		c.ask(ctx, rememberMethod, request{SharedState: at, Last: &next}, lost[0].FromHost, lost[0].ToHost)
	}
}

// newest returns the copy with the least unconfirmed traffic, because that list only shrinks.
func newest(answers []answer, revision uint64) (found *lastUpdate) {
	for _, a := range answers {
		if a.Last == nil || a.Last.Revision != revision {
			continue
		}
		if found == nil || len(a.Last.Unconfirmed) < len(found.Unconfirmed) {
			found = a.Last
		}
	}

	return found
}

// partition separates the deliveries whose directions occur in others from the rest.
func partition(list, others []report.Delivery) (common, rest []report.Delivery) {
	for _, d := range list {
		if slices.ContainsFunc(others, func(o report.Delivery) bool { return o.Direction == d.Direction }) {
			common = append(common, d)
		} else {
			rest = append(rest, d)
		}
	}

	return common, rest
}
