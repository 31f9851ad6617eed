//go:build e2e

package e2e

import (
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestEnginesDiagnosis repeats the parts of TestDiagnosis that depend on the engine's version on engine 29, with its nftables backend.
func TestEnginesDiagnosis(t *testing.T) {
	s := newSite(t, lab.Config{Hosts: 2, Engine: "moby"})
	withNftables(t, s)
	s.createNetwork(t, "app", []string{"--subnet", "10.64.0.0/24", "-o", "gateway=docker"})
	runAllParts(t, []part{
		s.part("untagged-driver", untaggedDriver),
		s.part("local-bridge", localBridge),
		s.part("log-levels", logLevels),
		{"ruleset-flushed", func(t *testing.T) { masqueradeLost(t, s, s.Host(1), "nft flush ruleset") }},
		s.part("masquerade-not-expected", masqueradeNotExpected),
	})
}
