//go:build e2e

package e2e

import (
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestLXC runs the quick start and each feature on hosts that are unprivileged LXC containers.
func TestLXC(t *testing.T) {
	t.Parallel()

	s := quickStartSite(t, lab.Config{LXC: true, Engine: policyEngine})

	runAllParts(t, []part{
		s.part("features", featuresInLXC),
		s.part("diagnosis", diagnosisInLXC),
		s.part("outages", namesDuringOutages),
		s.part("logs", noBareRefusals),
		s.part("bcqueue", broadcastQueueInLXC),
	})
}

// featuresInLXC runs every feature. The managed plugin has no TUN device in LXC, so encryption needs WireGuard in the kernel.
// Without it, creating an encrypted network must fail with the cause and the remedy.
func featuresInLXC(t *testing.T, s *site) {
	h := s.Host(1)

	if kernelSupports(t, h, "type wireguard") {
		everyFeature(t, s)
		return
	}

	isEncrypted := func(row featureRow) bool { return strings.Contains(row.args, "encrypt=") }
	runFeatures(t, s, slices.DeleteFunc(slices.Clone(featureRows), isEncrypted))

	t.Run("encryption-refused", func(t *testing.T) {
		const remedy = "unprivileged container; run `modprobe wireguard` on the machine that runs the container"

		_, err := createNetwork(t.Context(), h, "encrypted", "--subnet", "10.70.0.0/24", "-o", "encrypt=wireguard")
		if err == nil || !strings.Contains(err.Error(), remedy) {
			t.Errorf("got %v, want an error with %q", err, remedy)
		}
	})
}

// diagnosisInLXC checks that the missing fast path is explained, and is not a problem.
func diagnosisInLXC(t *testing.T, s *site) {
	const cause = "the kernel does not allow eBPF in a user namespace"

	boxes := selectRows("vxlan")[0].start(t, s)
	h := boxes[0].host

	awaitPrints(t, h, "isthmus status", cause, "All is well.", "status=0")
	awaitPrints(t, h, "isthmus doctor --json", cause, "status=0")
	awaitPrints(t, h, "isthmus trace "+boxes[0].name+" "+boxes[1].name, "answered by isthmus", "status=0")
}

// namesDuringOutages checks that Docker's resolver answers while the plugin is away, and that the plugin then takes over again.
// Only the plugin returns the service address.
func namesDuringOutages(t *testing.T, s *site) {
	boxes := selectRows("vxlan")[0].start(t, s)
	local, remote := boxes[0], boxes[1]

	for _, outage := range pluginOutages {
		if outage.name == "killed" { // That outage also stops the engine, and with it Docker's resolver.
			continue
		}

		t.Run(outage.name, func(t *testing.T) {
			sh(t, local.host, outage.stop)
			defer sh(t, local.host, outage.resume)

			local.awaitLookup(t, "peer", local.ip4)
		})

		local.awaitLookup(t, "peer", featureService)
		local.awaitLookup(t, remote.name, remote.ip4)
	}
}

// broadcastQueueInLXC checks that a container with the option bcqueue either starts or fails with the cause. Only some kernels
// reserve that option for root of the machine.
func broadcastQueueInLXC(t *testing.T, s *site) {
	h := s.Host(1)
	s.createNetwork(t, "queue", strings.Fields(featureLAN+" -o mode=macvlan -o parent=eth0 -o bcqueue=2000"), h)

	if _, err := start(t.Context(), h, "queued", "queue"); err != nil && !strings.Contains(err.Error(), "does not allow the option bcqueue") {
		t.Error(err)
	}
}

// noBareRefusals checks that the plugin has logged no refusal of the kernel without its cause.
func noBareRefusals(t *testing.T, s *site) {
	for _, h := range s.Hosts() {
		for line := range strings.Lines(h.Logs()) {
			isRefusal := strings.Contains(line, "operation not permitted") || strings.Contains(line, "permission denied")
			if isRefusal && strings.Contains(line, " plugin=") {
				t.Errorf("%s: %s", h.Name, line)
			}
		}
	}
}
