package plugin

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/cli"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// TestReset checks that a reset is rejected while containers are attached, and that a forced reset removes everything
// and gives the host a new identity.
func TestReset(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 2, "a secret of the cluster")
	for _, h := range hosts {
		h.start()
		h.awaitUp()
	}
	h := hosts[1]
	h.awaitAlive(2)
	h.createNetwork(id64("01"), "10.32.0.0/16")
	pool := h.call("IpamDriver.RequestPool", map[string]any{"AddressSpace": "isthmus", "Pool": "10.32.0.0/16"})["PoolID"].(string)
	h.startContainer(id64("01"), pool, id64("e1"))
	old := h.status().Host
	if _, err := runCommand(t, "--socket", h.cfg.Socket, "reset"); err == nil || !strings.Contains(err.Error(), "attached") {
		t.Errorf("reset with a container: %v", err)
	}
	if _, err := runCommand(t, "--socket", hosts[0].cfg.Socket, "reset"); err == nil || !strings.Contains(err.Error(), "only voter") {
		t.Errorf("reset of the voter: %v", err)
	}
	out, err := runCommand(t, "--socket", h.cfg.Socket, "reset", "--force")
	if err != nil || out != "This host was reset and has a new identity.\n" {
		t.Fatalf("reset --force: %v\n%s", err, out)
	}
	if s := h.status(); !s.Ready || s.Host == old {
		t.Errorf("it answered before there is a new host: %+v", s)
	}
	h.await("is a new host", func() bool { s := h.status(); return s.Ready && s.Host != old && s.Cluster != "" && s.Ledger.Fresh })
	if text := h.kernel.String(); strings.Contains(strings.ReplaceAll(text, "sandbox", ""), "link is-") && !strings.HasPrefix(text, "sandbox") {
		t.Errorf("left in the kernel:\n%s", text)
	}
	if s := h.status(); len(s.Networks) != 0 || s.Endpoints != 0 {
		t.Errorf("the new host has networks: %+v", s.Networks)
	}
	// The cluster releases everything that the old identity held.
	hosts[0].await("the cluster dropped the network", func() bool {
		var pools []report.Pool
		hosts[0].get("ipam", &pools)
		return len(pools) == 0
	})
}

// threeVoters starts a cluster of three hosts and waits until all of them see three healthy voters.
func threeVoters(t *testing.T) []*host {
	hosts := newHosts(t, 3, "a secret of the cluster")
	for _, h := range hosts {
		h.start()
		h.awaitUp()
	}
	hosts[0].createNetwork(id64("01"), "10.32.0.0/16")
	for _, h := range hosts {
		h.await("knows three voters", func() bool { st := h.status().Ledger; return st.Reachable && st.Quorum.Reachable == 3 })
	}
	return hosts
}

// TestResetVoters resets two voters at the same time. Each reset must either hand over the voter role before it
// returns, or be rejected.
func TestResetVoters(t *testing.T) {
	t.Parallel()
	hosts := threeVoters(t)
	var resets sync.WaitGroup
	var gone [2]cluster.HostID
	for i, h := range hosts[:2] {
		id := h.status().Host
		resets.Go(func() {
			if _, err := runCommand(t, "--socket", h.cfg.Socket, "reset"); err == nil {
				gone[i] = id
			} else if !strings.Contains(err.Error(), "voter") {
				t.Errorf("%s: %v", h.cfg.Name, err)
			}
		})
	}
	resets.Wait()
	if gone == [2]cluster.HostID{} {
		t.Error("both were refused")
	}
	rest := hosts[2]
	rest.await("has a leader, and no voter that was reset", func() bool {
		st := rest.status().Ledger
		return st.Reachable && !slices.ContainsFunc(st.Voters, func(v ledger.Server) bool { return slices.Contains(gone[:], v.Host) })
	})
}

// TestResetWithFailedVoter checks that the cluster remains usable if one of three voters is reset while another is
// down.
func TestResetWithFailedVoter(t *testing.T) {
	t.Parallel()
	hosts := threeVoters(t)
	hosts[2].stop()
	hosts[0].await("misses a voter", func() bool { st := hosts[0].status().Ledger; return st.Reachable && st.Quorum.Reachable == 2 })
	if _, err := runCommand(t, "--socket", hosts[0].cfg.Socket, "reset"); err != nil {
		t.Fatal(err)
	}
	hosts[0].stop()
	hosts[1].createNetwork(id64("02"), "10.33.0.0/16")
}

func TestCheckQuorumWithout(t *testing.T) {
	for _, c := range []struct {
		name   string
		leader bool
		others string // h: healthy, s: not responding, l: left, n: healthy non-voter
		want   string
	}{
		{"all are healthy", true, "hh", ""},
		{"one is down", true, "hs", "1 of 3 voters would be available (quorum is 2)"},
		{"one was just reset", true, "hl", "the voters l"},
		{"a non-voter does not count", true, "hsn", "1 of 3 voters would be available"},
		{"one of five is down", true, "hhhs", ""},
		{"two of five are down", true, "hhss", "the voters s, s"},
		{"partitioned", false, "ss", ""},
		{"election, and all are alive", false, "hh", ""},
		{"election, and one is down", false, "hs", "the voters s"},
		{"election, and two of five are down", false, "hhss", "the voters s, s"},
		{"partitioned with one other of five", false, "hsss", ""},
		{"no leader, and one was reset", false, "sl", "the voters l"},
		{"one of two", false, "h", "try again"},
	} {
		st := ledger.Status{Reachable: c.leader, Voters: []ledger.Server{{Host: host1, Suffrage: ledger.Voting, Healthy: true}}}
		var members []cluster.Member
		for i, is := range c.others {
			v := ledger.Server{Host: cluster.HostID(fmt.Sprint(i)), Name: string(is), Suffrage: ledger.Voting, Healthy: is != 's'}
			switch is {
			case 'n':
				v.Suffrage = ledger.Nonvoting
			case 'h':
				members = append(members, cluster.Member{ID: v.Host, State: cluster.Alive})
			case 's':
				members = append(members, cluster.Member{ID: v.Host, State: cluster.Failed})
			case 'l':
				members = append(members, cluster.Member{ID: v.Host, State: cluster.Left})
			}
			st.Voters = append(st.Voters, v)
		}
		st.Quorum.Voters = len(st.Voters) - strings.Count(c.others, "n")
		st.Quorum.Needed = st.Quorum.Voters/2 + 1
		if err := checkQuorumWithout(host1, st, members); (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %v, want %q", c.name, err, c.want)
		}
	}
}

// TestResetWithCorruptState checks that a host reports corrupt state and can still be reset.
func TestResetWithCorruptState(t *testing.T) {
	t.Parallel()
	h := newHosts(t, 1, "")[0]
	h.start()
	h.awaitUp()
	h.createNetwork(id64("01"), "10.32.0.0/16")
	h.await("has a device", func() bool { return h.kernel.String() != "" })
	h.stop()
	if err := os.WriteFile(filepath.Join(h.cfg.State, "identity"), []byte("garbage"), 0o600); err != nil {
		t.Fatal(err)
	}
	h.start()
	h.await("says what is wrong", func() bool {
		_, err := cli.Connect(context.Background(), h.cfg.Socket)
		if err != nil {
			return false
		}
		s := h.status()
		return len(s.Problems) == 1 && strings.Contains(s.Problems[0].Cause, "isthmus reset")
	})
	if _, err := runCommand(t, "--socket", h.cfg.Socket, "reset"); err == nil || !strings.Contains(err.Error(), "--force") {
		t.Errorf("reset without --force: %v", err)
	}
	if out, err := runCommand(t, "--socket", h.cfg.Socket, "reset", "--force"); err != nil {
		t.Errorf("reset --force: %v\n%s", err, out)
	}
	h.awaitUp()
	if s := h.status(); len(s.Networks) != 0 || len(s.Problems) != 0 || h.kernel.String() != "" {
		t.Errorf("after the reset: %+v\n%s", s, h.kernel)
	}
}

// TestResetOffline checks that a reset without a running plugin clears the kernel and the state directory.
func TestResetOffline(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 1, "")
	h := hosts[0]
	h.start()
	h.awaitUp()
	h.createNetwork(id64("01"), "10.32.0.0/16")
	h.await("has a device", func() bool { return h.kernel.String() != "" })
	h.stop()
	if err := resetOffline(context.Background(), h.kernel, h.cfg.State); err != nil {
		t.Fatal(err)
	}
	if text := h.kernel.String(); text != "" {
		t.Errorf("left in the kernel:\n%s", text)
	}
	if entries, err := filepath.Glob(filepath.Join(h.cfg.State, "*")); err != nil || len(entries) != 0 {
		t.Errorf("left on disk: %v, %v", entries, err)
	}
}

// TestRelatedSparePools checks that forgetting any subnet of a removed network selects all of its spare pools.
func TestRelatedSparePools(t *testing.T) {
	of := func(subnets ...string) []cluster.PoolKey {
		pools := []cluster.PoolKey{}
		for _, s := range subnets {
			pools = append(pools, pool(s))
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

func TestFindHost(t *testing.T) {
	host := func(id, name string, gone bool) cluster.Host {
		return cluster.Host{ID: cluster.HostID(id), Name: name, Tombstone: gone}
	}
	r := &cluster.State{Hosts: map[cluster.HostID]cluster.Host{}}
	for _, h := range []cluster.Host{
		host("aaaaaaaa11", "web", false), host("bbbbbbbb22", "web", true), host("cccccccc33", "db", true),
		host("dddddddd44", "old", true), host("eeeeeeee55", "old", true), host("ffffffff66", "app", false), host("gggggggg77", "app2", false),
	} {
		r.Hosts[h.ID] = h
	}
	members := []cluster.Member{ // the last member was renamed to the name of another
		{ID: "hhhhhhhh88", State: cluster.Left, Info: cluster.HostInfo{Name: "former"}},
		{ID: "ffffffff66", State: cluster.Alive, Address: netip.MustParseAddrPort("10.0.0.6:7950"), Info: cluster.HostInfo{Name: "app"}},
		{ID: "gggggggg77", State: cluster.Failed, Address: netip.MustParseAddrPort("10.0.0.7:7950"), Info: cluster.HostInfo{Name: "app"}},
	}
	for _, c := range []struct {
		what    string
		dead    bool
		id, err string
	}{
		{"web", false, "aaaaaaaa11", ""},
		{"bbbbbbbb", false, "bbbbbbbb22", ""},
		{"cccccccc33", false, "cccccccc33", ""},
		{"db", false, "cccccccc33", ""},
		{"old", false, "dddddddd44", ""},
		{"old", true, "", "old is ambiguous: it matches dddddddd44 and eeeeeeee55; specify the host ID"},
		{"former", false, "", "former has already left the cluster"},
		{"hhhhhhhh", false, "", "hhhhhhhh has already left the cluster"},
		{"nobody", false, "", "unknown host nobody; the cluster has these hosts: app, app2, web"},
		{"app", false, "", "app is ambiguous: it matches ffffffff66 (10.0.0.6) and gggggggg77 (10.0.0.7); specify the host ID"},
		{"app", true, "", "app is ambiguous: it matches ffffffff66 (10.0.0.6) and gggggggg77 (10.0.0.7); specify the host ID"},
		{"app2", false, "gggggggg77", ""},
		{"ffffffff", false, "ffffffff66", ""},
		{"", false, "", "specify a host"},
	} {
		h, err := findHost(r, members, c.what, c.dead)
		if string(h.ID) != c.id || (err == nil) != (c.err == "") || err != nil && !strings.Contains(err.Error(), c.err) {
			t.Errorf("%q: %s, %v; want %s, %q", c.what, h.ID, err, c.id, c.err)
		}
	}
}

// TestFenceReason checks that a host is fenced if the cluster rejects it or its leases remain unconfirmed, but not
// while it is still consulting the other hosts.
func TestFenceReason(t *testing.T) {
	for _, c := range []struct {
		name    string
		status  ledger.Status
		boot    cluster.Boot
		suspect string
		barred  string
		want    string
	}{
		{"well", ledger.Status{}, cluster.Boot{Settled: true}, "", "", ""},
		{"asking", ledger.Status{}, cluster.Boot{}, "not asked yet", "", ""},
		{"asking, and rebuilt since", ledger.Status{}, cluster.Boot{}, "rebuilt", "rebuilt", "rebuilt"},
		{"set back", ledger.Status{}, cluster.Boot{Settled: true}, "set back", "", "set back"},
		{"removed", ledger.Status{Refused: cluster.Forgotten, Error: "reset it"}, cluster.Boot{}, "", "removed", "reset it"},
		{"clone", ledger.Status{Refused: cluster.Clone, Error: "a clone"}, cluster.Boot{Settled: true}, "", "", "a clone"},
		{"name taken", ledger.Status{Refused: cluster.NameTaken, Error: "taken"}, cluster.Boot{Settled: true}, "", "", ""},
	} {
		if got := fenceReason(c.status, c.boot, c.suspect, c.barred); got != c.want {
			t.Errorf("%s: %q, want %q", c.name, got, c.want)
		}
	}
}

func (h *host) awaitProblem(code problem.Code) {
	h.t.Helper()
	h.await("says "+string(code), func() bool { _, ok := problem.Find(h.status().Problems, code); return ok })
}

// TestRecoverySafetyChecks checks that, without --force, the commands that treat a host as lost fail while that host's
// machine responds or while the local host is isolated.
func TestRecoverySafetyChecks(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 2, "a secret of the cluster")
	for i, h := range hosts {
		h.start()
		h.awaitUp()
		h.createNetwork(id64(fmt.Sprint("0", i)), "10.32.0.0/16")
	}
	voter, h := hosts[0], hosts[1]
	run := func(line string) error {
		_, err := runCommand(t, append([]string{"--socket", h.cfg.Socket}, strings.Fields(line)...)...)
		return err
	}
	refused := func(why string, lines ...string) {
		t.Helper()
		for _, line := range lines {
			if err := run(line); err == nil || !strings.Contains(err.Error(), why) || !strings.Contains(err.Error(), "--force") {
				t.Errorf("isthmus %s: %v, want it refused with %q", line, err, why)
			}
		}
	}
	refused("host1 is still running", "node rm host1 --dead")

	voter.stop()
	h.awaitProblem(problem.PluginOff)
	h.awaitProblem(problem.VotersAway)
	backup := filepath.Join(t.TempDir(), "backup")
	if err := run("backup " + backup); err != nil {
		t.Fatal(err)
	}
	refused("host1 is still running", "recover", "restore "+backup)

	h.kernel.SetDevice(kernel.Device{Name: "eth0", Kind: "device", MTU: 1500, Up: true})
	refused("this host has lost connectivity", "recover", "restore "+backup)
	_, err := h.tryOnce("IpamDriver.RequestPool", map[string]any{"AddressSpace": "isthmus", "Pool": "10.33.0.0/16"})
	st := h.status()
	if causes, _ := problem.Causes(st.Problems); len(causes) != 1 || causes[0].Code != problem.LinkDown {
		t.Errorf("without a cable: %v", causes)
	}
	if said := fmt.Sprint(err, st.Problems, st.Ledger.Error); err == nil || strings.Contains(said, "isthmus recover") {
		t.Errorf("without a cable: %s", said)
	}
	if st.Ledger.Gen != 1 {
		t.Fatalf("generation %d after refusals", st.Ledger.Gen)
	}

	if err := run("recover --force"); err != nil || h.status().Ledger.Gen != 2 {
		t.Errorf("recover --force: %v, generation %d", err, h.status().Ledger.Gen)
	}
	if err := run("node rm host1 --dead --force"); err != nil {
		t.Error(err)
	}
}
