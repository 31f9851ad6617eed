package driver

import (
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// startEncrypted returns a host whose network app is encrypted, either by the options or by the setting ENCRYPT.
func startEncrypted(t *testing.T, options ...string) *host {
	h := startHost(t)
	h.secret = cluster.WireGuardKey{1}
	h.encrypt = len(options) == 0
	h.restart(fastIntervals)
	h.app(options...)

	return h
}

// restoreOlder replaces the network app in the cluster state with an older version that has the ID 7.
func (h *host) restoreOlder(edit func(*cluster.Network)) {
	h.ledger.update(func(state *cluster.State) {
		n := state.Networks[1]
		n.ID = 7
		edit(&n)

		state.Networks = map[uint32]cluster.Network{n.ID: n}
		state.Index++
	})
}

func (h *host) reportsUnagreed(text string) bool {
	p, found := problem.Find(h.Status().Problems, problem.NetworkUnagreed)
	return found && strings.Contains(p.Cause, text)
}

func TestOlderStateKeepsEncryption(t *testing.T) {
	for name, c := range map[string]struct {
		options []string
		holders []cluster.HostID
	}{
		"option":                {[]string{"encrypt=wireguard"}, []cluster.HostID{"host1", "host2"}},
		"option, not a holder":  {[]string{"encrypt=wireguard"}, []cluster.HostID{"host2"}},
		"setting":               {nil, []cluster.HostID{"host1", "host2"}},
		"setting, not a holder": {nil, []cluster.HostID{"host2"}},
	} {
		t.Run(name, func(t *testing.T) {
			h := startEncrypted(t, c.options...)
			app := func() intent.Network { return h.store.Intent().Networks["app"] }

			h.restoreOlder(func(n *cluster.Network) {
				n.Def.Encrypt = "off"
				n.Def.VNI = 5000
				n.Holders = c.holders
			})
			h.await("the network has the cluster's numbers", func() bool { return app().Cluster == 7 && app().Def.VNI == 5000 })
			h.check(intent.Encrypted(app().Def), "the encryption has ended")

			h.restart(fastIntervals)
			h.await("the disagreement is reported", func() bool { return h.reportsUnagreed("encrypt") })

			err := h.create("another", []string{"10.1.0.0/16", "fd01::/64"})
			h.check(strings.Contains(errorText(err), "encrypt"), "a second network with the same subnets: "+errorText(err))

			_, err = h.ledger.propose(anyContext, cluster.Command{Host: "host2", DetachNetwork: &cluster.DetachNetwork{Network: 7}})
			h.ok(err)
			h.await("the cluster has the encrypted definition", func() bool {
				agreed, _ := h.ledger.State().NetworkOf(app().Pools)
				return intent.Encrypted(agreed.Def) && !h.reportsUnagreed("")
			})
		})
	}
}

func TestOlderStateOpensNoRoute(t *testing.T) {
	h := startHost(t)
	h.ok(h.create("app", []string{"10.1.0.0/16"}, "mode=routed"))
	h.ok(h.create("db", []string{"10.2.0.0/16"}, "mode=routed"))

	h.ledger.update(func(state *cluster.State) {
		n := state.Networks[1]
		n.Def.RouteTo = "10.2.0.0/16"
		n.Holders = append(slices.Clone(n.Holders), "host2")

		state.Networks = map[uint32]cluster.Network{1: n, 2: state.Networks[2]}
		state.Index++
	})
	h.ok(h.Sync(anyContext, 0))

	h.lacks(kernel.Passage{A: 1, B: 2}.String())
	h.await("the disagreement is reported", func() bool { return h.reportsUnagreed("route_to") })
}

func TestCheckProtection(t *testing.T) {
	const macvlan, ipvlan = "mode=macvlan parent=eth0 ", "mode=ipvlan parent=eth0 "

	for _, c := range []struct{ local, shared, want string }{
		{"", "encrypt=on allow_from=web mtu=1400 gateway=none", ""},
		{"encrypted=", "encrypt=wireguard", ""},
		{"encrypted=", "", "encrypt"},
		{"allow_from=web,db", "allow_from=DB", ""},
		{"allow_from=web", "allow_from=none", ""},
		{"allow_from=web:80", "allow_from=web", "allow_from"},
		{"allow_to=none", "", "allow_to"},
		{"gateway=none", "", "gateway"},
		{"", "gateway=distributed", "gateway"},
		{"", "mode=routed", "mode"},
		{"mode=routed route_to=10.8.0.0/16", "mode=routed", ""},
		{"mode=routed", "mode=routed route_to=10.8.0.0/16", "route_to"},
		{"mode=routed", "mode=routed bgp=on", "bgp"},
		{macvlan, macvlan + "macvlan_mode=bridge", ""},
		{macvlan, macvlan + "host_access=on", "host_access"},
		{macvlan, "mode=macvlan parent=eth1", "parent"},
		{macvlan + "macvlan_mode=private", macvlan, "macvlan_mode"},
		{macvlan + "macvlan_mode=source", macvlan + "macvlan_mode=source source=02:00:00:00:00:01", "source"},
		{ipvlan, ipvlan + "ipvlan_mode=l3s", "ipvlan_mode"},
		{ipvlan + "ipvlan_flag=private", ipvlan, "ipvlan_flag"},
		{"vni=9 vteps=192.168.202.8", "vni=9 vteps=192.168.202.8,192.168.202.9", "vteps"},
		{"mode=routed inbound=published", "mode=routed", ""},
		{"mode=routed", "mode=routed inbound=all", "inbound"},
		{"mode=routed", "mode=routed nat=off", "nat"},
		{"mode=routed", "mode=routed inbound=published", ""},
		{"--internal", "--internal", ""},
		{"--internal", "", "--internal"},
	} {
		local, _ := describeNetwork(t, c.local)
		_, shared := describeNetwork(t, c.shared)

		d := &Driver{cfg: Config{Host: "host1", Ledger: newFakeLedger("host1")}, store: &store{}}
		d.store.current.Store(&intent.Intent{Networks: map[string]intent.Network{"app": local}})

		err := d.CheckProtection("app", shared)
		hasWrongText := err != nil && !strings.Contains(err.Error(), "in "+c.want+" and may")
		if (err == nil) != (c.want == "") || hasWrongText {
			t.Errorf("from %q to %q: got %v, want %q", c.local, c.shared, err, c.want)
		}
	}
}

// describeNetwork returns a network with the given arguments, as a host and as the cluster store it.
func describeNetwork(t *testing.T, args string) (intent.Network, cluster.Network) {
	args, isInternal := strings.CutPrefix(args, "--internal")

	template := cluster.Template{Internal: isInternal, Options: map[string]string{}}
	for option := range strings.FieldsSeq(args) {
		key, value, _ := strings.Cut(option, "=")
		template.Options[key] = value
	}

	options, err := intent.ParseOptions(template.Options, "host1")
	if err != nil {
		t.Fatal(err)
	}
	options.Internal = isInternal

	n := intent.Network{Options: options, Pools: pools("10.1.0.0/16")}
	n.Def = plan.ModeOf(options.Mode).Define(n, plan.Input{})

	return n, cluster.Network{Def: n.Def, Shared: &cluster.Shared{Template: template}}
}

// An older cluster state can assign the numbers of one local network to another, which must not merge the two.
func TestReassignedNumbers(t *testing.T) {
	h := startEncrypted(t, "encrypt=wireguard")
	h.ok(h.create("plain", []string{"10.2.0.0/16"}))
	h.ledger.setUnreachable(true)

	h.ledger.update(func(state *cluster.State) {
		n := state.Networks[2]
		n.ID = 1
		n.Def.VNI = state.Networks[1].Def.VNI

		state.Networks = map[uint32]cluster.Network{1: n}
		state.Index++
	})
	h.await("the new ID is stored", func() bool { return h.store.Intent().Networks["plain"].Cluster == 1 })

	networks := h.store.Intent().Merged()
	h.check(len(networks) == 2 && networks[0].Def.VNI != networks[1].Def.VNI, "the networks share an ID or a VNI")
}

func TestWeakerCopy(t *testing.T) {
	_, shared := describeNetwork(t, "everywhere=on allow_from=web encrypt=wireguard")
	shared.Pools = pools("10.1.0.0/16")
	shared.Shared.Name, shared.Shared.Revision = "app", 5
	state := &cluster.State{Networks: map[uint32]cluster.Network{1: shared}}

	for _, c := range []struct {
		name, subnet, options string // A network gets its name after it is stored.
		want                  string
	}{
		{"", "10.1.0.0/16", "everywhere=on", "less secure in allow_from;"},
		{"", "10.1.0.0/16", "everywhere=on allow_from=web", ""},
		{"", "10.2.0.0/16", "everywhere=on", ""},
		{"app", "10.2.0.0/16", "everywhere=on", "less secure in allow_from, encrypt;"},
		{"other", "10.2.0.0/16", "everywhere=on", ""},
		{"app", "10.1.0.0/16", "everywhere=on", ""},
	} {
		n, _ := describeNetwork(t, c.options)
		n.Name, n.Pools, n.Cluster = c.name, pools(c.subnet), uint32(len(c.name))

		got := errorText(checkWeakerCopy(n, state))
		if !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
			t.Errorf("%+v: got %q", c, got)
		}
	}
}

// TestRepeatedCreation repeats the original command on a host that has just lost its copy of an updated network.
func TestRepeatedCreation(t *testing.T) {
	t.Parallel()

	h := startShared(t)
	h.everywhere.(*fakeSharing).has = h.HasNetwork
	h.commitUpdate("allow_from=none", "")
	h.stopContainer("web")
	h.ok(h.delete("app"))

	subnets := []string{"10.1.0.0/16", "fd01::/64"}
	if got := errorText(h.create("app", subnets, "everywhere=on")); !strings.Contains(got, "less secure in allow_from") {
		t.Errorf("got %q", got)
	}

	h.app("everywhere=on", "allow_from=none")
}
