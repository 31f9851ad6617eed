//go:build e2e

package e2e

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestTrafficWithOtherHosts checks that a host with the previous release, a starved plugin and a stopped plugin cause no report.
func TestTrafficWithOtherHosts(t *testing.T) {
	t.Parallel()

	s := &site{Lab: lab.New(t, lab.Config{Hosts: 3, Engine: "sid"})}
	current := lab.Must(t)(s.StorePlugin(pluginDir(t)))
	earlier := lab.Must(t)(s.StorePluginAs(builtRelease(t, previousRelease), previousRelease))

	for i, ref := range []string{current, current, earlier} {
		s.ref = ref
		if err := s.install(t.Context(), s.Host(i+1)); err != nil {
			t.Fatal(err)
		}
	}

	s.awaitMembers(t, 3)
	s.createShared(t, "app", "--subnet 10.65.0.0/24 -o allow_from=any:7000")
	boxes := s.oneOnEach(t, "app")

	runAllParts(t, []part{
		{"update", func(t *testing.T) {
			updateNetwork(t, s.Host(1), "app encrypt=wireguard")
			checkAttempts(t, allowed(boxes[0], boxes[2].ip4, "tcp:7000"), allowed(boxes[0], boxes[1].ip4, "tcp:7000"))

			updateNetwork(t, s.Host(3), "app encrypt=off")
			awaitDelivered(t, boxes[0], boxes[1].ip4)
		}},
		{"starved", func(t *testing.T) { starvedPluginLosesNothing(t, s, boxes) }},
		{"stopped", func(t *testing.T) {
			docker(t, s.Host(2), "plugin", "disable", "-f", "isthmus")
			time.Sleep(time.Minute) // long enough for any fault to be reported
			docker(t, s.Host(2), "plugin", "enable", "isthmus")

			s.awaitHealthy(t)
		}},
		{"no-report", func(t *testing.T) {
			for _, h := range s.Hosts() {
				reportsOnly(t, h, nil)
			}

			nothingDenied(t, boxes[2])
		}},
	})
}

// starvedPluginLosesNothing lets a plugin run only in short slices, so that it stalls at arbitrary steps of an exchange.
func starvedPluginLosesNothing(t *testing.T, s *site, boxes []*box) {
	const starve = "echo started; for pause in $(seq 0.3 0.2 3.9); do kill -STOP %[1]s; sleep $pause; kill -CONT %[1]s; sleep 0.01; done"

	starving := begin(t, s.Host(2), "sh", "-c", fmt.Sprintf(starve, pluginPID(t, s.Host(2))))

	for began := time.Now(); time.Since(began) < 40*time.Second; {
		for _, ends := range [][2]*box{{boxes[0], boxes[1]}, {boxes[1], boxes[0]}} {
			if out, _ := isthmus(t.Context(), s.Host(1), "trace", ends[0].ip4, ends[1].ip4); strings.Contains(out, "do not arrive") {
				t.Error(out)
			}
		}
	}

	lab.Must(t)(starving.wait(time.Minute))
}
