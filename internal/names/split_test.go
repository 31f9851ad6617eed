package names

import (
	"fmt"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestSplitNames(t *testing.T) {
	type list = []cluster.Record

	stateful := func(network uint32, names string) cluster.Record {
		return cluster.Record{Network: network, Names: cluster.NamesOf(strings.Fields(names)), LocalData: true}
	}

	db := stateful(1, "shop-db-1 db")
	elsewhere := stateful(2, "shop-db-1 db")
	stateless := cluster.Record{Network: 1, Names: db.Names}

	for _, c := range []struct {
		what string
		a, b list
		want string
	}{
		{"two hosts", list{db}, list{db}, "[{db [a b]}]"},
		{"two common networks", list{db, elsewhere}, list{db, elsewhere}, "[{db [a b]}]"},
		{"only a common alias", list{db}, list{stateful(1, "x DB")}, "[{db [a b]}]"},
		{"one host", list{db, stateful(1, "shop-db-2 db")}, nil, "[]"},
		{"one volume", list{db}, list{stateless}, "[]"},
		{"separate networks", list{db}, list{elsewhere}, "[]"},
		{"separate names", list{db}, list{stateful(1, "standby")}, "[]"},
	} {
		var d Directory
		d.SetNetworks([]uint32{1, 2})

		for host, containers := range map[cluster.HostID]list{"a": c.a, "b": c.b} {
			published := records{}
			for i, r := range containers {
				r.Endpoint = cluster.EndpointIDOf(fmt.Sprint(host, i))
				published[r.Key()] = r
			}

			d.Set(host, published)
		}

		if got := fmt.Sprint(d.splitNames()); got != c.want {
			t.Errorf("%s: got %s, want %s", c.what, got, c.want)
		}
	}
}
