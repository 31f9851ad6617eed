package plan_test

import (
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
)

// Linux 5.10 never reports a broadcast queue, so an interface that the reconciler compares must not have one.
func TestHostLinkHasNoBroadcastQueue(t *testing.T) {
	got := plan.Make(parseScenario(t, `self host1 vtep 192.0.2.1 mtu 1500
		link eth0 kind device mtu 1500 mac 02:00:00:00:00:01 addr 192.0.2.1/24
		network lan pool 10.1.0.0/16 id 1 mode macvlan parent eth0 bcqueue 2000 access on host 10.1.0.9`))

	name := plan.HostLink(got.Segments[0].Pools)
	if link, ok := got.State[kernel.Link{Name: name}.Key()].(kernel.Link); !ok || link.BCQueue != 0 {
		t.Errorf("the host's interface is %v", link)
	}
}
