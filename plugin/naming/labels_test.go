package naming

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/labels"
)

// TestLabelAccess describes a container by its names in two networks. A single name comes from Docker's request.
func TestLabelAccess(t *testing.T) {
	networks := []driver.DockerNetwork{{ID: "front", Cluster: 1, Readers: "proxy=a"}, {ID: "back", Cluster: 2, Readers: "metrics=b"}}

	record := func(n driver.DockerNetwork, names string) cluster.Record {
		list := strings.Fields(names)
		r := cluster.Record{Names: cluster.NamesOf(list)}

		if len(list) > 1 {
			r.Listing = new(labels.Budget).Describe(&container.Report{Container: list[1]}, n.Readers)
		}

		return r
	}

	for _, c := range []struct {
		front, back            string
		isIncomplete, isMasked bool
		isWaiting              bool
		want                   string // the containers that it sees
	}{
		{front: "Proxy self", back: "x self", want: "in-front self"},
		{front: "x self", back: "proxy self", want: "denied"},
		{front: "proxy self", back: "metrics self", want: "in-back in-front self"},
		{front: "proxy self", back: "", want: "in-front self"},
		{front: "x self", back: "", want: "held"},
		{front: "", back: "x self", want: "held"},
		{front: "proxy", back: "x", want: "held"},
		{front: "proxy self", back: "x self", isIncomplete: true, want: "held"},
		{front: "x self", back: "x self", isIncomplete: true, want: "denied"},
		{front: "proxy self", back: "x self", isWaiting: true, want: "held"},
		{front: "proxy", back: "x", isMasked: true, want: "in-front"},
		{front: "", back: "", isMasked: true, want: "denied"},
	} {
		sources := labelSources{isComplete: !c.isIncomplete, networks: map[string]driver.DockerNetwork{}, members: map[uint32][]container.Member{}}

		for i, names := range []string{c.front, c.back} {
			n := networks[i]
			sources.networks[n.ID] = n
			sources.members[n.Cluster] = []container.Member{{Record: record(n, "web in-"+n.ID)}}

			client := newLabelClient("sandbox", n, record(n, names), c.isMasked)
			client.isWaiting = c.isWaiting
			sources.clients = append(sources.clients, client)
		}

		got := "held"
		if access := sources.accesses(sources.selections())["sandbox"]; access.IsDenied {
			got = "denied"
		} else if access.View != nil {
			got = strings.Join(slices.Sorted(maps.Keys(access.View.Containers)), " ")
		}

		if got != c.want {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}
