package networks

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"path/filepath"
	"slices"
	"testing"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/engine/enginetest"
)

// TestTemplates checks that a network yields the same template regardless of the engine version and the driver name.
func TestTemplates(t *testing.T) {
	prefix, prefix6 := netip.MustParsePrefix("10.1.0.0/16"), netip.MustParsePrefix("fd01::/64")
	pool := cluster.PoolKey{Space: "x", Prefix: prefix}
	r := &cluster.State{Pools: map[cluster.PoolKey]cluster.Pool{pool: {Key: pool, Gateway: netip.MustParseAddr("10.1.0.1")}}}
	details := engine.Network{
		Name: "app", Driver: "isthmus:latest", EnableIPv6: true, Options: map[string]string{"space": "x", "parent.host1": "eth1"}, Labels: map[string]string{},
		IPAM: engine.IPAM{Driver: "isthmus:latest", Config: []engine.IPAMConfig{
			{Subnet: "10.1.0.0/16", IPRange: "10.1.1.0/24", AuxiliaryAddresses: map[string]string{"printer": "10.1.0.9"}},
			{Subnet: "fd01::/64", Gateway: "fd01::7"},
		}},
	}
	want := templateOf(details, "isthmus:latest", r)
	if got := want.Pools(); len(got) != 2 || got[0] != pool || got[1] != (cluster.PoolKey{Space: "x", Prefix: prefix6}) {
		t.Errorf("its pools are %v", got)
	}
	again := networkFromTemplate(want, "isthmus")
	if again.Driver != "isthmus" || again.IPAM.Driver != "isthmus" || again.IPAM.Config[1].Gateway != "fd01::7" {
		t.Errorf("on another host it is made from %+v", again)
	}
	again.EnableIPv4 = new(true)
	again.IPAM.Config[0].Gateway = "10.1.0.1" // engine 28 and later add the gateway
	again.IPAM.Config[1].Gateway = "fd01::7/64"
	if got := templateOf(again, "isthmus", r); !got.Equal(want) {
		t.Errorf("there it is %+v, not %+v", got, want)
	}
	if got := templateOf(details, "isthmus", r); got.IPAM != "isthmus:latest" {
		t.Errorf("another IPAM driver is lost: %+v", got)
	}
}

// TestCreateWithoutIPv4 checks that isthmus detects an engine that silently ignores the request to disable IPv4.
func TestCreateWithoutIPv4(t *testing.T) {
	enginetest.Run(t)
	socket := filepath.Join(t.TempDir(), "docker.sock")
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	answer, removed := "", false
	srv := &http.Server{Handler: enginetest.Versioned(func(w http.ResponseWriter, r *http.Request) {
		switch r.Method {
		case http.MethodPost:
			fmt.Fprint(w, `{"Id":"77aa"}`)
		case http.MethodDelete:
			removed = true
		default:
			fmt.Fprint(w, answer)
		}
	})}
	go srv.Serve(l)
	defer srv.Close()
	e := Engine{Client: engine.New(socket), Socket: "/run/isthmus.sock", State: func() *cluster.State { return &cluster.State{} }}
	for _, c := range []struct {
		answer  string
		refused bool
	}{{`[{"Id":"77aa","Name":"app","EnableIPv4":false}]`, false}, {`[{"Id":"77aa","Name":"app"}]`, true}} {
		answer, removed = c.answer, false
		if _, err := e.Create(t.Context(), cluster.Template{Name: "app", NoIPv4: true, IPv6: true}); (err != nil) != c.refused || removed != c.refused {
			t.Errorf("%s: %v; removed: %v", c.answer, err, removed)
		}
	}
}

// TestAnotherEngine checks that the network list of a second engine on the same host is not used.
func TestAnotherEngine(t *testing.T) {
	enginetest.Run(t)
	socket := filepath.Join(t.TempDir(), "docker.sock")
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	plugins := ""
	srv := &http.Server{Handler: enginetest.Versioned(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/plugins" {
			fmt.Fprint(w, plugins)
			return
		}
		fmt.Fprint(w, `[{"Id":"77aa","Name":"bridge"}]`)
	})}
	go srv.Serve(l)
	defer srv.Close()
	e := Engine{Client: engine.New(socket), Socket: "/run/docker/plugins/isthmus.sock", Managed: true}
	for text, ours := range map[string]bool{
		`[]`: false,
		`[{"Name":"other:latest","Enabled":true,"Config":{"Interface":{"Socket":"other.sock"}}}]`:     false,
		`[{"Name":"isthmus:latest","Enabled":true,"Config":{"Interface":{"Socket":"isthmus.sock"}}}]`: true,
	} {
		plugins = text
		if listed, err := e.List(t.Context()); (err == nil) != ours || len(listed) > 0 != ours {
			t.Errorf("with the plugins %s: %v, %v", text, listed, err)
		}
	}
}

// TestRelatedSparePools checks that forgetting any subnet of a removed network selects all of its spare pools.
func TestRelatedSparePools(t *testing.T) {
	of := func(subnets ...string) []cluster.PoolKey {
		pools := []cluster.PoolKey{}
		for _, s := range subnets {
			pools = append(pools, cluster.PoolKey{Prefix: netip.MustParsePrefix(s)})
		}
		return pools
	}
	r := &cluster.State{Networks: map[uint32]cluster.Network{
		1: {Pools: of("10.1.0.0/24", "fd01::/64")},
		2: {Pools: of("10.2.0.0/24", "fd02::/64")},
	}}
	kept := of("10.1.0.0/24", "10.2.0.0/24", "10.3.0.0/24", "fd01::/64")
	for named, want := range map[string][]cluster.PoolKey{
		"10.1.0.0/24": of("10.1.0.0/24", "fd01::/64"),
		"fd01::/64":   of("10.1.0.0/24", "fd01::/64"),
		"10.2.0.0/24": of("10.2.0.0/24"), // the network's other pool is in use again
		"10.3.0.0/24": of("10.3.0.0/24"), // no network uses this pool
		"fd02::/64":   of(),
	} {
		got := relatedSparePools(kept, r, func(p cluster.PoolKey) bool { return p.Prefix.String() == named })
		if fmt.Sprint(got) != fmt.Sprint(want) {
			t.Errorf("forget %s: %v, want %v", named, got, want)
		}
	}
}

func TestNetworkSweeper(t *testing.T) {
	type step struct {
		name         string
		view, listed []string // nil if the view is outdated, or if the engine must not be asked
		known        []string
		want         []string // the networks that are removed
	}
	ab := []string{"a", "b"}
	steps := []step{
		{"all there", []string{"a", "b", "x"}, nil, ab, nil},
		{"b missing once", []string{"a"}, nil, ab, nil},
		{"b was only being created", ab, nil, ab, nil},
		{"b missing", []string{"a"}, nil, ab, nil},
		{"the view is outdated", nil, nil, ab, nil},
		{"the view has missed an event", []string{"a"}, ab, ab, nil},
		{"the engine confirms", []string{"a"}, []string{"a"}, ab, []string{"b"}},
		{"gone", []string{"a"}, nil, []string{"a"}, nil},
		{"all missing", []string{}, nil, ab, nil},
		{"all missing again", []string{}, []string{}, ab, ab},
	}
	var now step
	var forgotten []string
	s := Sweeper{
		View: func() engine.View {
			v := engine.View{IsCurrent: now.view != nil, Networks: map[string]engine.Network{}}
			for _, id := range now.view {
				v.Networks[id] = engine.Network{ID: id}
			}
			return v
		},
		List: func(context.Context) (networks []engine.Network, _ error) {
			if now.listed == nil {
				return nil, errors.New("a needless request")
			}
			for _, id := range now.listed {
				networks = append(networks, engine.Network{ID: id})
			}
			return networks, nil
		},
		Known:  func() []string { return slices.Clone(now.known) },
		Forget: func(_ context.Context, id string) error { forgotten = append(forgotten, id); return nil },
		Log:    &logrus.Logger{Out: io.Discard},
	}
	for _, now = range steps {
		forgotten = nil
		if err := s.sweep(t.Context()); err != nil {
			t.Errorf("%s: %v", now.name, err)
		}
		if !slices.Equal(forgotten, now.want) {
			t.Errorf("%s: forgot %v, want %v", now.name, forgotten, now.want)
		}
	}
}

// TestNetworkSweeperRetries checks that a failed removal is retried in the very next sweep.
func TestNetworkSweeperRetries(t *testing.T) {
	tries := 0
	s := Sweeper{
		View:   func() engine.View { return engine.View{IsCurrent: true} },
		List:   func(context.Context) ([]engine.Network, error) { return nil, nil },
		Known:  func() []string { return []string{"a"} },
		Forget: func(context.Context, string) error { tries++; return errors.New("disk full") },
		Log:    &logrus.Logger{Out: io.Discard},
	}
	for range 3 {
		_ = s.sweep(context.Background())
	}
	if tries != 2 {
		t.Errorf("tried %d times in three sweeps, want 2", tries)
	}
}
