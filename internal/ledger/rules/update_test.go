package rules_test

import (
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestUpdateShared(t *testing.T) {
	const subnet = "10.1.0.0/24"

	l := newLog(t, "a", "b")
	l.must("a", attach(subnet))

	n := l.must("a", network(cluster.Definition{Mode: "host-gw"}, subnet)).Network
	service := reserve(subnet, "10.1.0.200")

	change := &cluster.UpdateShared{
		Network:  n.ID,
		ID:       "x1",
		Options:  map[string]string{"encrypt": "wireguard"},
		Def:      cluster.Definition{Mode: "vxlan", Encrypt: "wireguard", Fallback: "none"},
		Named:    []string{"encrypt"},
		Services: []cluster.Reserve{*service.Reserve},
	}
	command := cluster.Command{Version: cluster.UpdateVersion, UpdateShared: change}

	l.refused("b", command, cluster.Contradiction, "changed or removed")
	l.must("a", share(n.ID, "x1", "app", subnet))
	l.refused("b", command, cluster.Contradiction, "10.1.0.200")
	l.must("a", service)

	first := l.must("b", command)
	if def := first.Network.Def; def != (cluster.Definition{Mode: "host-gw", Encrypt: "wireguard", Fallback: "none"}) {
		t.Errorf("the definition is %+v", def)
	}

	l.refused("a", command, cluster.Contradiction, "changed or removed")

	change.Revision = first.Index
	change.Options = map[string]string{"space": "other"}
	l.refused("a", command, cluster.Invalid, "address space")

	change.Options = map[string]string{"allow_to": strings.Repeat("a", 1<<17)}
	l.refused("a", command, cluster.Invalid, "too large")

	change.Options = map[string]string{"fallback": "vxlan"}
	change.Def = cluster.Definition{Fallback: "vxlan"}
	change.Named = []string{"fallback"}

	second := l.must("a", command).Network
	if second.Def.VNI <= n.Def.VNI || second.Shared.NamedAt["encrypt"] != first.Index || len(first.Network.Shared.NamedAt) != 1 {
		t.Errorf("the network has %+v and %+v, and had %+v", second.Def, second.Shared, first.Network.Shared)
	}
}
