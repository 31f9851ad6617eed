package update

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestNetworkNamedLikeSubnet(t *testing.T) {
	state := &cluster.State{Networks: map[uint32]cluster.Network{}}
	for id, name := range map[uint32]string{1: "app", 2: "10.1.0.0/16"} {
		pool := cluster.PoolKey{Prefix: netip.MustParsePrefix(fmt.Sprintf("10.%d.0.0/16", id))}
		state.Networks[id] = cluster.Network{ID: id, Pools: []cluster.PoolKey{pool}, Shared: &cluster.Shared{Name: name}}
	}

	if _, err := selectNetwork(state, nil, "10.1.0.0/16"); !strings.Contains(fmt.Sprint(err), "ambiguous") {
		t.Errorf("got %v, want a refusal", err)
	}
}
