//go:build e2e

package e2e

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestUpdateUnderLoad repeats the updates that replace routes or interfaces. The traffic is dense, so that even a brief
// gap in which a host resets connections would be noticed.
func TestUpdateUnderLoad(t *testing.T) {
	t.Parallel()

	s := newSite(t, lab.Config{Hosts: 2})

	for i, option := range []string{"mode=vxlan", "gateway=distributed", "gateway=host:host1", "mode=host-gw", "mode=routed"} {
		t.Run(option, func(t *testing.T) {
			n := newUpdatedNetwork(t, s, i+1, "-o "+option)
			defer n.remove(t)

			n.interval = "200us"
			for i, b := range n.boxes {
				other := n.boxes[1-i]
				n.connect(t, b, []*box{other}, other.ip4, other.ip6)
			}

			for range 4 {
				for _, args := range []string{"encrypt=on", "encrypt=off", "mtu=1340", "--unset mtu"} {
					n.checkTraffic(t, false)
					n.update(t, args)
				}
			}

			n.checkTraffic(t, false)
		})
	}
}

// TestUpdateKilled kills each plugin at several moments of an update, including those at which it replaces interfaces.
func TestUpdateKilled(t *testing.T) {
	t.Parallel()

	s := newSite(t, lab.Config{Hosts: 3, Engine: policyEngine})
	n := newUpdatedNetwork(t, s, 1, "")
	n.update(t, "mtu=1340")

	for round := range 12 {
		victim := s.Host(1 + round%3)
		isPlain := round%2 == 1

		args := "encrypt=on allow_from=peer vip.peer=10.48.1.200"
		if isPlain {
			args = "--unset encrypt,allow_from,vip.peer"
		}

		command := begin(t, s.Host(2), "sh", "-c", "echo started; exec isthmus networks update --timeout 0s "+n.name+" "+args+" 2>&1")
		sh(t, victim, fmt.Sprintf("sleep 0.%03d; kill -KILL $(pidof isthmus)", 25*round))
		t.Log(command.wait(time.Minute))

		eventually(t, time.Minute, func() error { return haveSameOptions(t, s) })
		s.awaitHealthy(t)
		n.checkTraffic(t, false)
		n.updateAndCapture(t, args, isPlain)
	}
}

func haveSameOptions(t *testing.T, s *site) error {
	found := map[string]bool{}

	for _, h := range s.Hosts() {
		out, err := h.Exec(t.Context(), "sh", "-c", "isthmus networks | grep 'current options'")
		if err != nil {
			return err
		}

		found[strings.TrimSpace(out)] = true
	}

	if len(found) > 1 {
		return fmt.Errorf("the hosts disagree: %v", found)
	}

	return nil
}
