package plan_test

import (
	"cmp"
	"fmt"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/rogpeppe/go-internal/txtar"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// eachScenario runs a test with each scenario in testdata.
func eachScenario(t *testing.T, test func(*testing.T, *intent.Intent, plan.Input)) {
	files, err := filepath.Glob("testdata/*.txtar")
	if err != nil || len(files) == 0 {
		t.Fatalf("find scenarios: %v, %d files", err, len(files))
	}

	for _, file := range files {
		t.Run(strings.TrimSuffix(filepath.Base(file), ".txtar"), func(t *testing.T) {
			archive, err := txtar.ParseFile(file)
			if err != nil {
				t.Fatal(err)
			}

			in, input := parseScenario(t, section(archive, "cluster"))
			registerHolders(input)
			test(t, in, input)
		})
	}
}

// registerHolders adds the holders that most scenarios omit from the cluster state.
func registerHolders(input plan.Input) {
	for _, stream := range input.Streams {
		for _, r := range stream.Records {
			if n, ok := input.ClusterState.Networks[r.Network]; ok && !slices.Contains(n.Holders, stream.Owner) {
				n.Holders = append(n.Holders, stream.Owner)
				input.ClusterState.Networks[r.Network] = n
			}
		}
	}
}

// changesTo returns the operations of a reconcile on a host whose kernel has the given state.
func changesTo(have kernel.State, in *intent.Intent, input plan.Input) []kernel.Op {
	for _, o := range have {
		if l, ok := o.(kernel.Link); ok && (l.Kind == kernel.VXLAN || l.Kind == kernel.Bridge) {
			input.Links = append(input.Links, kernel.Device{Name: l.Name, Kind: l.Kind, MTU: l.MTU, MAC: l.MAC, Ours: true, Up: true})
		}
	}
	slices.SortFunc(input.Links, func(a, b kernel.Device) int { return strings.Compare(a.Name, b.Name) })

	want := plan.Make(in, input)

	return kernel.Diff(have, want.State, kernel.Options{KeepRemote: input.GossipPending, Keep: want.Keep(input), Stale: want.Stale(have)})
}

// TestRestartChangesNothing checks the first plan of a restarted plugin, which has not heard from any other host.
func TestRestartChangesNothing(t *testing.T) {
	eachScenario(t, func(t *testing.T, in *intent.Intent, input plan.Input) {
		have := plan.Make(in, input).State

		input.Streams = nil
		input.DeadGateways = nil
		input.GossipPending = true

		for i, m := range input.Members {
			if m.ID != input.Host && m.State == cluster.Alive {
				input.Members[i].State = cluster.Failed
			}
		}

		for _, op := range changesTo(have, in, input) {
			t.Error(op)
		}
	})
}

// TestStoppedPluginsChangeNothing stops the plugins of all other hosts except relays, which forward packets in user space.
func TestStoppedPluginsChangeNothing(t *testing.T) {
	eachScenario(t, func(t *testing.T, in *intent.Intent, input plan.Input) {
		have := plan.Make(in, input).State

		for i, m := range input.Members {
			if m.ID != input.Host && m.State == cluster.Alive && !m.Info.Relays {
				input.Members[i].State = cluster.Failed
			}
		}

		for _, op := range changesTo(have, in, input) {
			t.Error(op)
		}
	})
}

// gatewayCluster is the view of host2. The named gateway is host3, and host1 is the first substitute. The arguments are the
// states and the roles of those two hosts, and further lines.
const gatewayCluster = `
self host2 vtep 192.0.2.2 mtu 1500
network app pool 10.1.0.0/16 id 1 vni 4097 attach bridge router host:host3 gateway 10.1.0.1 host 10.1.0.2
host host3 vtep 192.0.2.3 mtu 1500 %[1]s
record host3 network 1 ip 10.1.0.3 %[1]s
host host1 vtep 192.0.2.1 mtu 1500 %[2]s
record host1 network 1 ip 10.1.0.4 %[2]s
%[3]s`

func TestChooseGateway(t *testing.T) {
	const (
		active   = "role active"
		standby  = "role standby"
		off      = "state failed "
		old      = "role unknown"
		forwards = "probed host3 gateway 1 forwards yes\n"
		silent   = "probed host3 gateway 1 forwards no\n"
		acting   = "link is-v4097 kind vxlan\nlink is-b4097 kind bridge mac 7e:da:23:d4:b9:94\n"
	)

	for _, c := range []struct {
		name, named, first, more string
		want                     cluster.HostID
		isReported               bool
	}{
		{"all plugins run", active, standby, "", "host3", false},
		{"plugin stopped, not probed yet", off + active, standby, "", "host3", false},
		{"plugin stopped", off + active, standby, forwards, "host3", false},
		{"plugin stopped, underlay drops pings", off + active, standby, forwards + "deadgateway host3", "host3", false},
		{"plugin without a role stopped", off + old, old, forwards, "host3", false},
		{"plugin stopped before it became the gateway", off + standby, active, "", "host1", true},
		{"host failed, only pings show it", active, standby, "deadgateway host3", "host1", true},
		{"host failed", off + active, active, silent, "host1", true},
		{"host failed, substitute has no role", off + active, old, silent, "host1", true},
		{"only this host lost its probes", off + active, standby, silent, "host3", true},
		{"only the substitute lost its probes", off + active, active, forwards, "host3", false},
		{"this plugin restarted after the failure", off + active, active, "", "host1", true},
		{"this plugin restarted as the substitute", off + active, off + standby, acting, "host2", true},
		{"plugin of the substitute stopped", off + active, off + active, silent + "probed host1 gateway 1 forwards yes", "host1", true},
		{"substitute failed", off + active, off + active, silent + "probed host1 gateway 1 forwards no", "host2", true},
		{"a killed plugin cannot take over", off + active, off + standby, silent, "host2", true},
		{"a plugin that has just stopped cannot take over", active, standby + " stopped yes", "deadgateway host3", "host2", true},
		{"named host returned", active, active, acting, "host3", false},
	} {
		t.Run(c.name, func(t *testing.T) {
			p := plan.Make(parseScenario(t, fmt.Sprintf(gatewayCluster, c.named, c.first, c.more)))

			if got := p.Segments[0].GatewayHost; got != c.want {
				t.Errorf("the gateway is %s, want %s", cmp.Or(got, "no host"), c.want)
			}
			if (len(p.Problems) > 0) != c.isReported {
				t.Errorf("the problems are %v", p.Problems)
			}
			if isActive := p.Records[0].Gateway == cluster.GatewayActive; isActive != (c.want == "host2") {
				t.Errorf("this host publishes the role %d", p.Records[0].Gateway)
			}

			// The reconciliation loop announces each change of Owners.
			for host, addr := range map[cluster.HostID]string{"host1": "10.1.0.4", "host2": "10.1.0.2", "host3": "10.1.0.3"} {
				mac := p.Owners[plan.Address{Network: 1, IP: netip.MustParseAddr(addr)}]
				if mac.IsZero() || strings.Contains(acting, mac.String()) != (host == c.want) {
					t.Errorf("the address of %s has the MAC %s", host, mac)
				}
			}
		})
	}
}

func TestHostProbes(t *testing.T) {
	in, input := parseScenario(t, fmt.Sprintf(gatewayCluster, "stopped yes role active", "role standby", `
		network secret pool 10.2.0.0/16 id 2 vni 4098 encrypt wireguard
		host relayed inside 10.9.0.2 router 192.0.2.9 state failed
		record relayed network 2
		host unrelated vtep 192.0.2.5 state failed
		record unrelated network 3`))

	want := map[plan.HostCheck]string{
		{Host: "host3"}:             "192.0.2.3 192.0.2.3:7950 192.0.2.3:8475",
		{Host: "host3", Gateway: 1}: "10.1.0.3 10.1.0.3:7950 invalid AddrPort",
		{Host: "relayed"}:           cluster.WireGuardAddr("relayed").String() + " invalid AddrPort invalid AddrPort",
	}

	probes := input.HostProbes(plan.Make(in, input).Segments)
	if len(probes) != len(want) {
		t.Errorf("got %v, want %v", probes, want)
	}

	for check, p := range probes {
		if got := fmt.Sprint(p.Echo.Dst, p.Port.Dst, p.Tunnel.Dst); got != want[check] {
			t.Errorf("%v: got %s, want %s", check, got, want[check])
		}
	}
}

const stoppedRouter = `
	self host1 vtep 192.0.2.1 mtu 1500
	host host2 vtep 192.0.2.2 mtu 1500 state failed
	registry 100
	lease 5 pool 10.1.0.0/16 block 10.1.0.0/29 holder host1
	claim 5 pool 10.1.0.0/16 block 10.1.0.0/29
	network gw pool 10.1.0.0/16 id 1 mode host-gw fallback vxlan vni 4097 gateway 10.1.0.1 host 10.1.0.2
	network app pool 10.2.0.0/16 id 2 vni 4098
	record host2 network 1 ip 10.1.0.15
	record host2 network 1 endpoint db ip 10.1.0.9 mac 02:00:00:00:02:03
	record host2 network 1 endpoint web ip 10.1.0.8 mac 02:00:00:00:02:04
	record host2 network 2
	record host2 network 2 endpoint cache ip 10.2.0.3 mac 02:00:00:00:02:05`

func TestInsideProbes(t *testing.T) {
	in, input := parseScenario(t, stoppedRouter)
	p := input.HostProbes(plan.Make(in, input).Segments)[plan.HostCheck{Host: "host2"}]

	if got := fmt.Sprint(p.Tunnel.Dst, p.Inside); got != "192.0.2.2:8475 [{10.1.0.2 10.1.0.15} {10.1.0.2 10.1.0.8}]" {
		t.Errorf("got %s", got)
	}
}

// TestReinstalledHostProbes checks that the answers of a new installation do not count for the former identity.
func TestReinstalledHostProbes(t *testing.T) {
	at := netip.MustParseAddrPort("192.0.2.2:7950")

	for name, c := range map[string]struct {
		former, other cluster.Host
		probesMachine bool
	}{
		"same name":          {cluster.Host{Replaced: "other"}, cluster.Host{Address: at, Session: 9}, false},
		"another name":       {cluster.Host{Address: at, Session: 5}, cluster.Host{Address: at, Session: 9}, false},
		"the later identity": {cluster.Host{Address: at, Session: 9}, cluster.Host{Address: at, Session: 5}, true},
		"another address":    {cluster.Host{Address: at, Session: 5}, cluster.Host{Session: 9}, true},
	} {
		in, input := parseScenario(t, stoppedRouter)
		input.ClusterState.Hosts["host2"] = c.former
		input.ClusterState.Hosts["other"] = c.other

		p, isProbed := input.HostProbes(plan.Make(in, input).Segments)[plan.HostCheck{Host: "host2"}]
		if !isProbed || p.Echo.Dst.IsValid() != c.probesMachine || p.Port.Dst.IsValid() != c.probesMachine {
			t.Errorf("%s: got %+v", name, p)
		}
	}
}
