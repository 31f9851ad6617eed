package networks

import (
	"fmt"
	"strings"
	"testing"

	"github.com/sirupsen/logrus/hooks/test"

	"github.com/isthmus-net/isthmus/internal/engine"
)

// TestLocalBridges checks that only a bridge with addresses from isthmus causes a notice, and that it is logged once.
func TestLocalBridges(t *testing.T) {
	const driver = "isthmus:latest"
	network := func(name, driver, ipam string) engine.Network {
		return engine.Network{Name: name, Driver: driver, IPAM: engine.IPAM{Driver: ipam}}
	}
	others := []engine.Network{network("bridge", "bridge", "default"), network("app", driver, driver), network("lan", "macvlan", driver)}
	log, logged := test.NewNullLogger()
	var b localBridges
	for range 2 {
		b.update(append(others, network("oops", "bridge", driver)), driver, log)
	}
	if got := fmt.Sprint(b.Notices()); !strings.Contains(got, "addresses of oops:") || !strings.Contains(got, "`-d isthmus:latest`") {
		t.Errorf("got the Notices %s", got)
	}
	if len(logged.Entries) != 1 || logged.LastEntry().Data["network"] != "oops" {
		t.Errorf("logged %v, want one line about oops", logged.Entries)
	}
	if b.update(others, driver, log); b.Notices() != nil {
		t.Errorf("got the Notices %s after the network was removed", b.Notices())
	}
}
