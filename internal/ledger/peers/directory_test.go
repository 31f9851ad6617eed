package peers

import (
	"context"
	"errors"
	"maps"
	"net/netip"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
	"github.com/isthmus-net/isthmus/internal/transport"
)

func TestMembers(t *testing.T) {
	at := netip.MustParseAddrPort("192.0.2.1:7946")
	d := Directory{Self: &Self{Host: "self"}, addresses: map[cluster.HostID]netip.AddrPort{"heard": at, "former": at, "removed": at}}
	got := d.Members(&cluster.State{Hosts: map[cluster.HostID]cluster.Host{
		"self": {Address: at}, "registered": {Address: at}, "heard": {}, "nowhere": {},
		"former": {Replaced: "heard"}, "removed": {Tombstone: true},
	}})
	if ids := slices.Sorted(maps.Keys(got)); !slices.Equal(ids, []cluster.HostID{"heard", "registered"}) {
		t.Errorf("the members are %v", ids)
	}
}

func TestSample(t *testing.T) {
	at := func(s string) netip.AddrPort { return netip.MustParseAddrPort(s + ":7946") }
	file, err := storage.OpenFile(filepath.Join(t.TempDir(), "db"), time.Second, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	cache, err := storage.OpenCache(storage.DB{DB: file}, file.Path()+".journal")
	if err != nil {
		t.Fatal(err)
	}
	cache.Feed(nil).Replace(&cluster.State{Index: 1, Hosts: map[cluster.HostID]cluster.Host{"left": {ID: "left", Tombstone: true}}})
	d := Directory{
		Self: &Self{Host: "self"}, Cache: cache,
		addresses: map[cluster.HostID]netip.AddrPort{"self": at("192.0.2.1"), "a": at("192.0.2.2"), "b": at("192.0.2.3"), "left": at("192.0.2.4")},
		joined:    map[string][]netip.AddrPort{"a.example": {at("192.0.2.2")}},
	}
	if got := d.Sample(); !slices.Equal(got, []netip.AddrPort{at("192.0.2.3")}) {
		t.Errorf("besides the host of JOIN, %v is asked", got)
	}
}

// A search that is interrupted by its caller must not clear an earlier key mismatch. Otherwise the host would wrongly
// advise `isthmus recover`.
func TestRefusalSurvivesInterruptedSearch(t *testing.T) {
	d := &Directory{Self: &Self{Available: &Availability{}}, hints: []netip.AddrPort{netip.MustParseAddrPort("192.0.2.1:7950")}}
	over, cancel := context.WithCancel(t.Context())
	cancel()
	for _, step := range []struct {
		name    string
		ctx     context.Context
		answer  error
		refused bool
	}{
		{"another key", t.Context(), &transport.DialError{Cause: transport.OtherKey, Err: errors.New("another key")}, true},
		{"cut short", over, context.Canceled, true},
		{"silence", t.Context(), context.DeadlineExceeded, false},
	} {
		_, err := d.search(step.ctx, "c1", func(context.Context, netip.AddrPort) (rpc.HostInfo, error) { return rpc.HostInfo{}, step.answer })
		if err == nil || d.Refused() != step.refused {
			t.Errorf("%s: refused is %v, after %v", step.name, d.Refused(), err)
		}
	}
}
