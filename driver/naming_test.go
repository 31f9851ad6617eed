package driver

import (
	"context"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// projectEngine lists the networks that a test has added.
type projectEngine struct {
	fakeContainers

	listMu   sync.Mutex
	networks map[string]engine.Network
}

func (*projectEngine) SocketMasked() bool { return false }

func (e *projectEngine) Networks(context.Context) ([]engine.Network, error) {
	e.listMu.Lock()
	defer e.listMu.Unlock()

	return slices.Collect(maps.Values(e.networks)), nil
}

// list adds a network, or removes it if its name is empty.
func (e *projectEngine) list(id string, identity engine.Network) {
	e.listMu.Lock()
	defer e.listMu.Unlock()

	identity.ID = id
	e.networks[id] = identity
	if identity.Name == "" {
		delete(e.networks, id)
	}
}

// projectHost is a host on which each network has the same subnets, and has its ID as its name.
type projectHost struct {
	*host
	engine *projectEngine
}

func startProjectHost(t *testing.T) projectHost {
	h := projectHost{newHost(t, t.TempDir()), &projectEngine{networks: map[string]engine.Network{}}}
	h.containers = h.engine
	h.start(fastIntervals)
	t.Cleanup(func() { h.stop() })

	return h
}

func (h projectHost) add(name string, options ...string) {
	h.t.Helper()
	h.ok(h.create(name, shopSubnets, options...))
	h.engine.list(name, engine.Network{Name: name})
	h.Driver.names.refresh(context.Background())
}

func (h projectHost) drop(name string) {
	h.t.Helper()
	h.ok(h.delete(name))
	h.engine.list(name, engine.Network{})
}

// try creates and deletes an endpoint.
func (h projectHost) try(name string) error {
	if err := h.endpoint("probe", name, "10.1.0.2/16"); err != nil {
		return err
	}

	return h.DeleteEndpoint(context.Background(), &network.DeleteEndpointRequest{EndpointID: "probe"})
}

// onHost2 makes host2 hold the network, and publish the given names for it.
func (h projectHost) onHost2(names ...string) {
	attach := &cluster.AttachNetwork{Pools: pools(shopSubnets...), Def: cluster.Definition{Mode: "vxlan"}}
	_, err := h.ledger.propose(anyContext, cluster.Command{Host: "host2", AttachNetwork: attach})
	h.ok(err)

	h.gossip.announce("host2", cluster.Record{Network: 1, NetworkNames: cluster.NamesOf(names)})
}

// reports checks the codes of the problems with names.
func (h projectHost) reports(want ...problem.Code) {
	h.t.Helper()

	var got []problem.Code

	status, _ := h.Report()
	for _, p := range status.Problems {
		if p.Code == problem.NetworkTaken || p.Code == problem.NetworkMixed {
			got = append(got, p.Code)
		}
	}

	if !slices.Equal(got, want) {
		h.t.Fatalf("the problems are %v, want %v", status.Problems, want)
	}
}

func (h projectHost) awaitRecord(what string, isWanted func(cluster.Record) bool) {
	h.t.Helper()
	h.await(what, func() bool {
		h.gossip.mu.Lock()
		defer h.gossip.mu.Unlock()

		return slices.ContainsFunc(h.gossip.published, isWanted)
	})
}

func TestSecondProjectOnOneHost(t *testing.T) {
	h := startProjectHost(t)
	h.add("prod")
	h.awaitRecord("the name is published", func(r cluster.Record) bool { return r.NetworkNames == "prod" })

	h.refused(h.create("staging", shopSubnets),
		"create network: network prod on this host already has the subnets 10.1.0.0/16; choose another subnet, or add -o same_as=prod to share that network on purpose")
	h.ok(h.try("prod"))

	h.add("typo", "same_as=pord")
	h.refusedWith(h.try("typo"), "network prod")
	h.drop("typo")

	h.add("tools", "same_as=prod")
	h.ok(h.try("tools"))

	// The first project can return to its guest, but no other project can.
	h.drop("prod")
	h.add("staging")
	h.refusedWith(h.try("staging"), "same_as=prod")
	h.drop("staging")

	h.add("prod")
	h.ok(h.try("prod"))
	h.reports()
}

func TestNetworkThatDockerHasLost(t *testing.T) {
	h := startProjectHost(t)
	h.add("prod")
	h.engine.list("prod", engine.Network{})

	h.add("staging")
	h.ok(h.try("staging"))
	h.check(!h.HasNetwork("prod"), "the lost network remains")
	h.drop("staging")

	h.ok(h.create("never-listed", shopSubnets))
	h.add("staging")
	h.ok(h.try("staging"))
}

func TestSecondProjectOnAnotherHost(t *testing.T) {
	h := startProjectHost(t)
	h.onHost2("prod")
	h.check(h.NetworkName(1) == "prod" && h.NetworkName(2) == "", "wrong name of a network that this host lacks")

	h.add("staging", "allow_from=web")
	h.restart(fastIntervals)
	h.ledger.setUnreachable(true)

	h.refused(h.try("staging"), "create endpoint: Network 10.1.0.0/16: Containers cannot start in network staging, because its subnets belong to network prod on host2. "+
		"Recreate staging with another subnet. To share prod on purpose, recreate staging with -o same_as=prod instead.")
	h.reports(problem.NetworkTaken)
	h.awaitRecord("the refused network publishes nothing about itself", func(r cluster.Record) bool { return r == cluster.Record{Network: 1} })
	h.check(h.CheckProtection("staging", h.ledger.State().Networks[1]) != nil, "the refused network may become a shared network")

	// The subnets are free while the first project is down, but only a container takes them.
	h.gossip.announce("host2")
	h.reports()
	h.check(h.NetworkName(1) == "", "the refused network has taken the subnets")

	h.ok(h.try("staging"))
	h.check(h.NetworkName(1) == "staging", "the admitted network has no name")
}

func TestFirstProjectReturns(t *testing.T) {
	h := startProjectHost(t)
	h.add("prod")
	h.onHost2() // The network there is refused.
	h.reports()

	h.drop("prod")
	h.add("prod")
	h.ok(h.try("prod"))
}

func TestSharingAcrossHosts(t *testing.T) {
	for _, c := range []struct {
		remote, name, poolName, option string
		isAdmitted                     bool
	}{
		{"prod", "prod", "", "", true},
		{"", "staging", "", "", true}, // The other host has no Docker socket, or an older release.
		{"prod", "tools", "", "same_as=prod", true},
		{"prod tools", "prod", "", "", true},
		{"prod tools", "tools", "", "", true}, // the last step of renaming
		{"a app", "b", "app", "", true},
		{"a app", "b", "", "", false},
		{"prod", "staging", "", "same_as=staging", false},
	} {
		h := startProjectHost(t)
		h.onHost2(strings.Fields(c.remote)...)

		h.engine.list("id", engine.Network{Name: c.name, IPAM: engine.IPAM{Options: map[string]string{"network": c.poolName}}})
		h.ok(h.create("id", shopSubnets, strings.Fields(c.option)...))

		if err := h.try("id"); (err == nil) != c.isAdmitted {
			t.Errorf("%+v: %v", c, err)
		} else if c.isAdmitted {
			h.reports()
		}
	}
}

func TestNameOfSharedNetworkDecides(t *testing.T) {
	h := startProjectHost(t)
	h.onHost2()
	h.ledger.update(func(state *cluster.State) {
		n := state.Networks[1]
		n.Shared = &cluster.Shared{Host: "host2", Name: "prod"}
		state.Networks = map[uint32]cluster.Network{1: n}
	})

	h.add("staging")
	h.refusedWith(h.try("staging"), "network prod on host2")
}

// TestNameArrivesLate starts two projects at once. The host that has registered its network second waits for the other name.
func TestNameArrivesLate(t *testing.T) {
	h := startProjectHost(t)
	h.onHost2()
	h.add("staging")
	h.check(h.mayLearnMore("staging"), "the host does not wait for the first host")

	patient := fastIntervals
	patient.nameWait = time.Second
	h.restart(patient)

	result := make(chan error)
	go func() { result <- h.try("staging") }()

	h.onHost2("prod")
	h.refusedWith(<-result, "network prod")
}

// TestMixedNetworks covers both a race and the networks of an earlier release, which are stored as admitted.
func TestMixedNetworks(t *testing.T) {
	h := startProjectHost(t)
	h.add("prod")
	h.onHost2("staging")

	h.ok(h.try("prod"))
	h.reports(problem.NetworkMixed)

	h.drop("prod")
	h.restart(fastIntervals)

	h.add("third")
	h.refusedWith(h.try("third"), "network staging")
	h.drop("third")

	h.add("prod")
	h.ok(h.try("prod"))
	h.reports(problem.NetworkMixed)

	// A chain of common names ends the report.
	h.gossip.announce("host3", cluster.Record{Network: 1, NetworkNames: cluster.NamesOf([]string{"prod", "staging"})})
	h.reports()

	h.drop("prod")
	h.check(len(h.store.Intent().Mixed) == 0, "the exception remains")
}

func TestMixedNetworksOnOneHost(t *testing.T) {
	h := startProjectHost(t)
	h.add("prod")

	h.engine.list("staging", engine.Network{Name: "staging"})
	h.ok(h.store.Edit(func(in *intent.Intent) error {
		n := in.Networks["prod"]
		n.ID, n.Name = "staging", "staging"
		in.Networks[n.ID] = n

		return nil
	}))

	for _, name := range []string{"prod", "staging"} {
		h.reports(problem.NetworkMixed)
		h.drop(name)
		h.reports()

		h.add(name)
		h.ok(h.try(name))
	}
}

func TestExceptionsToOneNetworkPerSubnet(t *testing.T) {
	const swarmID = "0123456789abcdefghijklmno"

	t.Run("LAN", func(t *testing.T) {
		h := startProjectHost(t)

		for _, name := range []string{"printers", "cameras"} {
			h.add(name, "mode=macvlan", "parent=eth0")
			h.ok(h.try(name))
		}

		h.reports()
	})

	t.Run("Swarm", func(t *testing.T) {
		h := startProjectHost(t)
		h.add("prod")
		h.add(swarmID)
		h.refusedWith(h.try(swarmID), "network prod")

		h.onHost2(swarmID)
		h.ok(h.try(swarmID))
	})

	t.Run("race of a shared network", func(t *testing.T) {
		h := startProjectHost(t)
		h.onHost2("app")
		h.add("app")
		h.copiesCreated.Store("app", time.Now())

		second := h.store.Intent().Networks["app"]
		second.ID = "second"
		second.Options.Everywhere = true
		h.ok(h.checkSiblings(h.store.Intent(), second))

		h.copiesCreated.Store("app", time.Now().Add(-copyRaceTime))
		h.refusedWith(h.checkSiblings(h.store.Intent(), second), "same_as=app")
	})
}

func TestProjectsWithoutSocket(t *testing.T) {
	h := projectHost{host: startHost(t)}
	h.onHost2("prod")

	h.ok(h.create("stated", shopSubnets, "same_as=staging"))
	h.refusedWith(h.try("stated"), "network prod")
	h.ok(h.delete("stated"))

	h.ok(h.create("unknown", shopSubnets))
	h.ok(h.try("unknown"))
	h.refusedWith(h.create("second", shopSubnets), "isthmus networks forget unknown")
}

func TestUnlistedNetworkGetsNoContainer(t *testing.T) {
	h := startProjectHost(t)
	h.onHost2("prod")
	h.ok(h.create("id", shopSubnets))
	h.refusedWith(h.try("id"), "Docker has not reported the name")

	h.engine.list("id", engine.Network{Name: "prod"})
	h.ok(h.try("id"))
}
