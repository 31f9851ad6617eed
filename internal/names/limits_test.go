package names

import (
	"fmt"
	"slices"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
)

// TestNamesOfOneHostAreBounded publishes containers that have ten times as many names as one host may publish. Gossip cannot
// send that much, so other hosts would learn nothing about this host, not even the addresses of its containers.
func TestNamesOfOneHostAreBounded(t *testing.T) {
	var aliases []string
	for n := range 300 {
		aliases = append(aliases, fmt.Sprintf("%0200d", n))
	}
	endpoints := map[string]engine.Endpoint{"db": reported("db", "postgres")}
	records := []cluster.Record{{Network: 1, Endpoint: cluster.EndpointIDOf("db")}}
	for n := range 10 * cluster.HostNamesMax / len(cluster.NamesOf(aliases)) {
		name := fmt.Sprint("proxy-", n)
		endpoints[name] = reported(name, aliases...)
		records = append(records, cluster.Record{Network: 1, Endpoint: cluster.EndpointIDOf(name)})
	}
	slices.Reverse(records)
	g := &fakeGossip{}
	p := Publisher{Local: local{endpoints: endpoints}, Gossip: g}
	p.Publish(records)
	size := 0
	for _, r := range g.published {
		size += len(r.Names)
		if names := r.Names.List(); len(names) < 2 || names[0] != r.Name {
			t.Fatalf("container %s has only the names %q", r.Name, names)
		}
	}
	if len(g.published) != len(records) || size > cluster.HostNamesMax {
		t.Errorf("published %d of %d endpoints with %d bytes of names, want at most %d", len(g.published), len(records), size, cluster.HostNamesMax)
	}
	if cut := p.Truncated(); cut == "" || cut == "db" {
		t.Errorf("the status names the container %q, want a proxy", cut)
	}
}
