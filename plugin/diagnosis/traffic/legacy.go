package traffic

import (
	"time"

	"github.com/isthmus-net/isthmus/plugin/diagnosis/traffic/tap"
)

// A host with release 0.8.0 sends all packets to tap.Port, and reports every loss of them. If they have never arrived on a
// path, a firewall may refuse them. This host then offers no container, so that neither host sends or reports anything.

// legacyListenTime is how long release 0.8.0 expects its peer to listen.
const legacyListenTime = 3 * time.Second

// planLegacy returns the packets that release 0.8.0 expects.
func (h *history) planLegacy(isShielded bool) plan {
	p := plan{Kinds: tap.Discarded, isRepeating: h.failures > 0}
	if isShielded || !h.passed.IsZero() {
		p.Required = tap.Discarded
	}

	return p
}

// learnLegacy adds the result of a test with release 0.8.0. missing are the packets that were lost in either direction.
func (h *history) learnLegacy(now time.Time, r Result, own plan, missing tap.Kinds) {
	h.refusesLegacy = own.Required == 0 && missing&^tap.LargeUDP != 0
	h.isDown = r.fails
	h.last = r
	h.tested = now

	if h.failures++; missing == 0 {
		h.failures = 0
		h.passed = now
	}
}

// observeLegacy returns the observations for a caller that does not share its own.
func (c *Checker) observeLegacy(sides []*side, req exchangeRequest) []endResult {
	own := c.observe(sides, time.Now().Add(legacyListenTime))

	c.mu.Lock()
	defer c.mu.Unlock()

	for i, s := range sides {
		if req.IsLosing && s.tap != nil {
			c.schedule.suspect(time.Now(), s.Test)
		}

		r := c.newResult(s)
		missing := tap.Discarded &^ own[i].Arrived

		r.isOpen = missing == 0
		r.fails = missing != 0

		if !own[i].Unreliable {
			s.history.learnLegacy(time.Now(), r, s.plan, missing)
		}
	}

	return own
}
