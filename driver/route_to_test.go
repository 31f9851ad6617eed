package driver

import (
	"fmt"
	"maps"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

const (
	encrypted = " encrypt=wireguard"
	toSecond  = " route_to=10.2.0.0/16"
)

func startWithKey(t *testing.T, encryptsByDefault bool) *host {
	h := newHost(t, t.TempDir())
	h.secret = cluster.WireGuardKey{1}
	h.encrypt = encryptsByDefault
	h.start(fastIntervals)
	t.Cleanup(func() { h.stop() })

	return h
}

// createRouted creates the network nN with the subnet 10.N.0.0/16.
func (h *host) createRouted(number int, options string) error {
	r := request(fmt.Sprint("n", number), []string{fmt.Sprintf("10.%d.0.0/16", number)}, strings.Fields(options)...)
	r.IPv4Data[0].Gateway = fmt.Sprintf("10.%d.0.1/16", number)

	return h.CreateNetwork(anyContext, r)
}

// registerRouted puts the network nN into the cluster state without a check, as an earlier release does.
func (h *host) registerRouted(number int, options string, holders ...cluster.HostID) {
	texts := map[string]string{}
	for option := range strings.FieldsSeq(options) {
		key, value, _ := strings.Cut(option, "=")
		texts[key] = value
	}

	parsed, err := intent.ParseOptions(texts, "")
	h.ok(err)

	def := plan.ModeOf(parsed.Mode).Define(intent.Network{Options: parsed}, h.planInput())
	n := cluster.Network{
		ID:      uint32(100 + number),
		Pools:   pools(fmt.Sprintf("10.%d.0.0/16", number)),
		Def:     intent.Complete(def, cluster.Definition{VNI: uint32(5000 + number)}),
		Holders: holders,
	}

	if parsed.Everywhere {
		n.Shared = &cluster.Shared{ID: "id", Name: fmt.Sprint("n", number), Options: texts}
	}

	h.ledger.update(func(state *cluster.State) {
		state.Networks = maps.Clone(state.Networks)
		state.Networks[n.ID] = n
	})
}

// updateRouted checks an update of the shared network nN, and commits it if this host accepts it.
func (h *host) updateRouted(args string) error {
	name, args, _ := strings.Cut(args, " ")
	set, unset, _ := strings.Cut(args, "--unset")

	state := h.ledger.State()
	n := state.Networks[100+uint32(name[1]-'0')]

	draft, err := h.updates.Draft(n, strings.Fields(set), strings.Fields(unset))
	h.ok(err)

	next := draft.Command.ApplyTo(n, state.Index+1)
	if _, err := h.updates.Check(anyContext, n, next); err != nil {
		return err
	}

	h.setNetwork(next, state.Index+1)

	return nil
}

func (h *host) failsWith(err error, text string) {
	h.t.Helper()
	h.check((err == nil) == (text == "") && strings.Contains(errorText(err), text), fmt.Sprintf("got the error %v, want %q", err, text))
}

// routeProblems returns the codes and the networks of the conflicts that the status reports.
func (h *host) routeProblems() string {
	var found []string
	for _, p := range h.Status().Problems {
		if p.Code == problem.RouteToBlocked || p.Code == problem.RouteToPlaintext {
			found = append(found, fmt.Sprint(p.Code, " ", p.Network))
		}
	}

	return strings.Join(found, ", ")
}

// TestConnectedNetworks covers each pair of kinds, with encryption on either side. The first network has route_to.
func TestConnectedNetworks(t *testing.T) {
	kinds := []string{"mode=host-gw", "mode=routed", "gateway=distributed", "gateway=host:host1"}
	kinds = append(kinds, kinds[0]+encrypted, kinds[1]+encrypted, kinds[2]+encrypted, kinds[3]+encrypted)

	for _, first := range kinds {
		for _, second := range kinds {
			t.Run(first+" to "+second, func(t *testing.T) {
				options := map[int]string{1: first + toSecond, 2: second}
				refusal, report := expectedConflict(first, second)

				for _, order := range [][]int{{1, 2}, {2, 1}} {
					h := startWithKey(t, false)
					h.ok(h.createRouted(order[0], options[order[0]]))
					h.failsWith(h.createRouted(order[1], options[order[1]]), refusal)
				}

				h := startWithKey(t, false)
				h.registerRouted(1, options[1], "host2")
				h.registerRouted(2, options[2], "host2")
				h.ok(h.createRouted(1, options[1]))
				h.ok(h.createRouted(2, options[2]))

				if got := h.routeProblems(); got != report {
					t.Errorf("existing networks have the problems %q, want %q", got, report)
				}
			})
		}
	}
}

// expectedConflict returns a part of the error for new networks, and the problem of existing networks.
func expectedConflict(first, second string) (refusal, report string) {
	subnet := "10.2.0.0/16"
	if !strings.Contains(first, encrypted) || (strings.Contains(first, "gateway=host:") && strings.Contains(second, encrypted)) {
		first, second = second, first
		subnet = "10.1.0.0/16"
	}

	switch isRouted := strings.HasPrefix(first, "mode="); {
	case !strings.Contains(first, encrypted):
		return "", ""
	case !strings.Contains(second, encrypted) && isRouted:
		return "to the unencrypted network " + subnet, "route-to-blocked " + subnet
	case !strings.Contains(second, encrypted):
		return "to the unencrypted network " + subnet, "route-to-plaintext " + subnet
	case isRouted && strings.Contains(second, "gateway=host:"):
		return "-o gateway=distributed", "route-to-blocked " + subnet
	}

	return "", ""
}

func TestConnectedNetworksWithDefaultEncryption(t *testing.T) {
	h := startWithKey(t, true)
	h.registerRouted(2, "mode=routed", "host2")

	h.failsWith(h.createRouted(1, "mode=routed"+toSecond), "add -o encrypt=off")
	h.ok(h.createRouted(1, "mode=routed encrypt=off"+toSecond))
	h.ok(h.createRouted(2, "mode=routed"))
}

func TestConnectedNetworksAtOnce(t *testing.T) {
	h := startWithKey(t, false)

	var calls sync.WaitGroup
	calls.Go(func() { _ = h.createRouted(1, "mode=routed"+encrypted+toSecond) })
	calls.Go(func() { _ = h.createRouted(2, "mode=routed") })
	calls.Wait()

	h.check(len(h.store.Intent().Networks) < 2, "both networks were created")
}

func TestConnectedOverlayThatOverlaps(t *testing.T) {
	h := startWithKey(t, false)
	h.addresses.spaces = []string{"other"}
	h.registerRouted(2, "mode=routed"+encrypted, "host2")

	h.ok(h.createRouted(1, "gateway=distributed"+encrypted+toSecond))
	h.ok(h.createRouted(2, "mode=routed"))
	h.ok(h.create("twin", []string{"10.1.0.0/16"}, "space=other", "overlap=on"))

	h.check(h.routeProblems() == "route-to-blocked 10.1.0.0/16", "the problems are "+h.routeProblems())
}

// The cluster state keeps the networks after docker compose down.
func TestRecreateConnectedNetworks(t *testing.T) {
	const plain, front = "mode=routed", "mode=routed" + toSecond

	for name, c := range map[string]struct{ before, first, second, refusal string }{
		"an existing conflict":   {front + encrypted, front + encrypted, plain, ""},
		"another option":         {front + encrypted, front + encrypted + " mtu=1300", plain, ""},
		"encryption for both":    {front, front + encrypted, plain + encrypted, ""},
		"encryption for one":     {front, front + encrypted, plain, "add -o encrypt=wireguard"},
		"a connection is added":  {plain + encrypted, front + encrypted, plain, "add -o encrypt=wireguard"},
		"the conflict is solved": {front + encrypted, front + encrypted, plain + encrypted, ""},
	} {
		t.Run(name, func(t *testing.T) {
			h := startWithKey(t, false)
			h.registerRouted(1, c.before)
			h.registerRouted(2, plain)

			h.ok(h.createRouted(1, c.first))
			h.failsWith(h.createRouted(2, c.second), c.refusal)
		})
	}
}

// After docker compose down, the other hosts need a moment to remove their copies.
func TestConnectedNetworkThatIsBeingRemoved(t *testing.T) {
	h := startWithKey(t, false)
	h.everywhere = &fakeSharing{has: func(string) bool { return true }}
	h.restart(fastIntervals)
	h.registerRouted(2, "mode=routed", "host2")

	created := make(chan error)
	go func() { created <- h.createRouted(1, "everywhere=on mode=routed"+encrypted+toSecond) }()

	h.await("the conflict is found", func() bool {
		_, found := h.registrar.newConflicts.Load(networkPair{"10.1.0.0/16", "10.2.0.0/16"})
		return found
	})

	h.registerRouted(2, "mode=routed")
	h.ok(<-created)
}

var updateCommands = regexp.MustCompile("`isthmus networks update ([^`]*)`")

// TestUpdateConnectedNetworks follows the advice of each refusal. The networks n1, n2 and n3 form a chain.
func TestUpdateConnectedNetworks(t *testing.T) {
	h := startWithKey(t, false)
	h.registerRouted(1, "everywhere=on mode=host-gw fallback=gre"+toSecond, "host2")
	h.registerRouted(2, "everywhere=on gateway=distributed route_to=10.1.0.0/16", "host2")
	h.registerRouted(3, "everywhere=on mode=routed route_to=10.2.0.0/16,10.9.0.0/16", "host2")
	h.registerRouted(4, "everywhere=on mode=routed"+encrypted, "host2")

	for _, c := range []struct{ args, encrypt string }{
		{"n2 encrypt=wireguard", "wireguard"},
		{"n1 encrypt=off", "off"},
		{"n4 route_to=10.3.0.0/16", "wireguard"},
		{"n3 --unset encrypt", "off"},
	} {
		err := h.updateRouted(c.args)
		h.failsWith(err, "to set encrypt="+c.encrypt)

		for _, command := range updateCommands.FindAllStringSubmatch(err.Error(), -1) {
			h.ok(h.updateRouted(command[1]))
		}

		h.ok(h.updateRouted(c.args))

		networks := h.ledger.State().Networks
		for id, routes := range map[uint32]string{101: "10.2.0.0/16", 102: "10.1.0.0/16", 103: "10.2.0.0/16,10.9.0.0/16"} {
			if def := networks[id].Def; def.Encrypt != c.encrypt || def.RouteTo != routes {
				t.Errorf("after the advice for %s, network %d is %+v", c.args, id, def)
			}
		}
	}
}

func TestUpdateOfOneConnectedNetwork(t *testing.T) {
	const shared = "everywhere=on mode=routed"

	for _, c := range []struct{ first, second, args, refusal string }{
		{shared + toSecond, "mode=routed", "n1" + encrypted, "remove the networks 10.1.0.0/16, 10.2.0.0/16 on all hosts, and create them again with -o encrypt=wireguard"},
		{shared + toSecond, "everywhere=on gateway=host:host1", "n1" + encrypted, "-o gateway=distributed"},
		{shared, shared + encrypted, "n1" + toSecond, "run `isthmus networks update n1 encrypt=wireguard`, then"},
		{shared, shared, "n1" + encrypted + toSecond, "to set encrypt=wireguard"},
		{shared + toSecond, shared, "n1" + encrypted + " --unset route_to", ""},
		{shared + toSecond, "everywhere=on mode=vxlan", "n1" + encrypted, ""},

		// An existing conflict prevents neither other updates nor its repair.
		{shared + toSecond + encrypted, shared, "n1 mtu=1300", ""},
		{shared + toSecond + encrypted, shared, "n1 encrypt=off", ""},
		{shared + toSecond + encrypted, shared, "n2" + encrypted, ""},
	} {
		t.Run(fmt.Sprint(c), func(t *testing.T) {
			h := startWithKey(t, false)
			h.registerRouted(1, c.first, "host2")
			h.registerRouted(2, c.second, "host2")

			h.failsWith(h.updateRouted(c.args), c.refusal)
		})
	}
}
