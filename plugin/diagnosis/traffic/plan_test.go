package traffic

import (
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/plugin/diagnosis/traffic/tap"
)

// TestRepeatedStepFindsUDPOutage has a path that starts to drop UDP, and a test without a result, as on an overloaded host.
func TestRepeatedStepFindsUDPOutage(t *testing.T) {
	var b budget

	h := newHistory()
	h.arrived[large] = true

	s := situation{now: time.Unix(0, 0), to: target{HasUDP: true}}
	s.spend = func(each probe, isOptional bool) bool { return b.spend(debit{probe: each, sent: s.now}, isOptional) }

	for step := range 6 {
		var p plan
		if h.addDatagrams(&p, s); p.Required != 0 {
			return
		}

		if hasResult := step != 1; hasResult {
			h.learn(s.now, Result{passes: true}, p, p.Kinds&tap.SYN)
		}

		s.now = s.now.Add(10 * time.Second)
	}

	t.Errorf("the loss of UDP does not count as a fault: %+v", h)
}
