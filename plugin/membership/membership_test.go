package membership

import (
	"bytes"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/plugin/disk"
)

const host1 = cluster.HostID("aaaaaaaa000000000000000000000000")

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

		err := checkQuorumWithout(host1, st, members)
		hasWrongText := err != nil && !strings.Contains(err.Error(), c.want)
		if (err == nil) != (c.want == "") || hasWrongText {
			t.Errorf("%s: %v, want %q", c.name, err, c.want)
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
		host("iiiiiiii99", "new", false), {ID: "jjjjjjjj00", Name: "new-jjjjjjjj", Replaced: "iiiiiiii99"},
		host("kkkkkkkk11", "lan", false), {ID: "llllllll22", Name: "lan", Tombstone: true, MissedRebuild: true},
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
		{"old", true, "dddddddd44", ""},
		{"web", true, "aaaaaaaa11", ""},
		{"new", false, "", "it matches iiiiiiii99 (new) and jjjjjjjj00 (new-jjjjjjjj, replaced by iiiiiiii)"},
		{"new-jjjjjjjj", true, "jjjjjjjj00", ""},
		{"iiiiiiii", false, "iiiiiiii99", ""},
		{"lan", false, "kkkkkkkk11", ""},
		{"lan", true, "", "it matches kkkkkkkk11 (lan) and llllllll22 (lan, removed)"},
		{"former", false, "", "former has already left the cluster"},
		{"hhhhhhhh", false, "", "hhhhhhhh has already left the cluster"},
		{"nobody", false, "", "unknown host nobody; the cluster has these hosts: app, app2, lan, new, web"},
		{"app", false, "", "app is ambiguous: it matches ffffffff66 (app, 10.0.0.6, alive) and gggggggg77 (app2, 10.0.0.7, failed); specify the host ID"},
		{"app", true, "", "app is ambiguous: it matches ffffffff66 (app, 10.0.0.6, alive) and gggggggg77 (app2, 10.0.0.7, failed); specify the host ID"},
		{"app2", false, "gggggggg77", ""},
		{"ffffffff", false, "ffffffff66", ""},
		{"", false, "", "specify a host"},
	} {
		h, err := findHost(r, members, c.what, c.dead)
		hasWrongText := err != nil && !strings.Contains(err.Error(), c.err)
		if string(h.ID) != c.id || (err == nil) != (c.err == "") || hasWrongText {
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

func TestIdentity(t *testing.T) {
	dir := t.TempDir()
	first, err := Identity(dir)
	if err != nil {
		t.Fatal(err)
	}
	info, err := os.Stat(filepath.Join(dir, "identity"))
	if err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("mode %v, %v; want 0600", info.Mode(), err)
	}
	again, err := Identity(dir)
	if err != nil || !bytes.Equal(first, again) {
		t.Errorf("the identity changed: %v", err)
	}
	if err := os.WriteFile(filepath.Join(dir, "identity"), []byte("-----BEGIN"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := Identity(dir); err == nil || !strings.Contains(err.Error(), "isthmus reset") {
		t.Errorf("a damaged identity: %v; want the remedy", err)
	}
	other, err := Identity(t.TempDir())
	if err != nil || bytes.Equal(first, other) {
		t.Errorf("two hosts have one identity: %v", err)
	}
}

// TestEffectiveMachine checks that the adopting machine keeps the adopted identity even with a new network card, and
// that a copy of the state on a third machine does not.
func TestEffectiveMachine(t *testing.T) {
	was := cluster.Machine{ID: "a", UUID: "1", MAC: "02:00:00:00:00:01"}
	for _, c := range []struct {
		what       string
		here, next cluster.Machine
		want       bool
	}{
		{"the same machine", cluster.Machine{ID: "a", UUID: "2"}, cluster.Machine{ID: "a", UUID: "2"}, true},
		{"another network card", cluster.Machine{ID: "a", UUID: "2", MAC: "02:00:00:00:00:02"}, cluster.Machine{ID: "a", UUID: "2", MAC: "02:00:00:00:00:03"}, true},
		{"another mainboard", cluster.Machine{ID: "a", UUID: "2"}, cluster.Machine{ID: "a", UUID: "3"}, false},
		{"another installation", cluster.Machine{ID: "b", UUID: "2"}, cluster.Machine{ID: "c", UUID: "2"}, false},
		{"the network card is all that is known", cluster.Machine{MAC: "02:00:00:00:00:02"}, cluster.Machine{MAC: "02:00:00:00:00:03"}, false},
	} {
		dir := t.TempDir()
		if got := EffectiveMachine(dir, c.here); got != c.here {
			t.Errorf("%s: %+v before anything was adopted", c.what, got)
		}
		if err := disk.WriteJSON(filepath.Join(dir, adoptedFile), adoption{Known: was, Here: c.here}); err != nil {
			t.Fatal(err)
		}
		want := c.next
		if c.want {
			want = was
		}
		if got := EffectiveMachine(dir, c.next); got != want {
			t.Errorf("%s: %+v, want %+v", c.what, got, want)
		}
	}
}
