//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestRecover runs isthmus recover where status recommends it, and in similar situations where it must refuse. It may
// rebuild the cluster state only if the voters are powered off.
func TestRecover(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 3})
	s.createNetwork(t, "app", []string{"--subnet", "10.64.0.0/24"})
	h, voters := s.Host(1), s.Hosts()[1:]
	must := func(t *testing.T, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	onVoters := func(t *testing.T, args ...string) {
		t.Helper()
		each(t, voters, func(v *lab.Host) error { _, err := v.Docker(t.Context(), args...); return err })
	}
	refused := func(t *testing.T, why string) {
		t.Helper()

		// Until the connection to the leader times out, the command is refused because the cluster has a leader.
		eventually(t, 30*time.Second, func() error {
			out, err := h.Exec(t.Context(), "isthmus", "recover")
			if err != nil && strings.Contains(err.Error(), "the cluster still has a leader") {
				return err
			}
			if err == nil || !strings.Contains(err.Error(), why) {
				t.Fatalf("isthmus recover: %v, want it refused with %q: %s", err, why, out)
			}

			t.Log(err)
			return nil
		})
	}
	cutOff := func(t *testing.T, code string) {
		t.Helper()
		awaitCauses(t, h, code)
		_, err := createNetwork(t.Context(), h, "late", "--subnet", "10.65.0.0/24")
		status := lab.Must(t)(isthmus(t.Context(), h, "status", "--json"))
		if err == nil || strings.Contains(err.Error()+status, "isthmus recover") {
			t.Errorf("a partitioned host creates a network or recommends recovery: %v\n%s", err, status)
		}
		refused(t, "this host has lost connectivity")
	}
	awaitGeneration(t, s, 1)

	t.Run("cable-out", func(t *testing.T) {
		must(t, s.HostDown(1))
		cutOff(t, "link-down")
		must(t, s.HostUp(1))
		awaitGeneration(t, s, 1)
	})
	t.Run("switch-silent", func(t *testing.T) {
		lab.Must(t)(h.Exec(t.Context(), "nft", `add table netdev dead; add chain netdev dead in { type filter hook ingress device eth0 priority 0; policy drop; }`))
		cutOff(t, "router-silent")
		lab.Must(t)(h.Exec(t.Context(), "nft", "delete table netdev dead"))
		awaitGeneration(t, s, 1)
	})
	t.Run("plugins-off", func(t *testing.T) {
		onVoters(t, "plugin", "disable", "-f", driverName)
		awaitCauses(t, h, "plugin-off", "voters-away")
		refused(t, "host2 is still running")
		onVoters(t, "plugin", "enable", driverName)
		awaitGeneration(t, s, 1)
	})
	t.Run("voters-lost", func(t *testing.T) {
		each(t, voters, func(v *lab.Host) error { return v.PowerOff(t.Context()) })
		advice := awaitCauses(t, h, "host-off", "voters-away")[1]

		// script provides a terminal.
		asked, err := h.Exec(t.Context(), "sh", "-c", "echo n | script -qec 'isthmus recover' /dev/null; echo status $?")
		if err != nil || !strings.Contains(asked, "No response from host2, host3.") || !strings.Contains(asked, "status 1") {
			t.Errorf("in a terminal: %v: %s", err, asked)
		}
		if st, err := statusOf(t.Context(), h); err != nil || st.Ledger.Gen != 1 {
			t.Fatalf("after no for an answer: %v, %+v", err, st.Ledger)
		}

		must(t, runRemedy(t.Context(), advice, "isthmus recover", h))
		s.createNetwork(t, "late", []string{"--subnet", "10.65.0.0/24"}, h)
		awaitCauses(t, h, "host-off")
	})
}

// awaitCauses waits until the root causes in a host's status have exactly the given codes, and returns their remedies.
func awaitCauses(t *testing.T, h *lab.Host, want ...string) (remedies []string) {
	t.Helper()
	var printed []string
	took := eventually(t, time.Minute, func() error {
		var st struct {
			Problems []struct{ Code, Because, Cause, Remedy string }
		}
		out, err := isthmus(t.Context(), h, "status", "--json")
		if err == nil {
			err = decode(out, &st)
		}
		var codes []string
		remedies, printed = nil, nil
		for _, p := range st.Problems {
			if p.Because == "" {
				codes, remedies, printed = append(codes, p.Code), append(remedies, p.Remedy), append(printed, p.Cause+": "+p.Remedy)
			}
		}
		if err == nil && !slices.Equal(codes, want) {
			err = fmt.Errorf("%s says %+v, want %q", h.Name, st.Problems, want)
		}
		return err
	})
	t.Logf("%s after %.0f s: %q", h.Name, took.Seconds(), printed)
	return remedies
}

// awaitGeneration waits until all hosts see three healthy voters and the given generation of the cluster state.
func awaitGeneration(t *testing.T, s *site, gen uint64) {
	t.Helper()
	for _, h := range s.Hosts() {
		eventually(t, 90*time.Second, func() error { return checkGeneration(t.Context(), h, gen) })
	}
	s.awaitMembers(t, len(s.Hosts()))
}

func checkGeneration(ctx context.Context, h *lab.Host, gen uint64) error {
	st, err := statusOf(ctx, h)
	if err == nil && st.Ledger.Gen != gen {
		return fmt.Errorf("%s has generation %d, want %d", h.Name, st.Ledger.Gen, gen)
	}
	if err == nil && st.Ledger.Role != "voter" {
		return fmt.Errorf("%s is no voter yet", h.Name)
	}
	return confirmed(ctx, h)
}

const keptSubnet = "10.168.0.0/24"

// restored is the output of isthmus restore --json.
type restored struct {
	Cluster       string
	Gen           uint64
	Heard, Fenced []struct{ Name string }
	Refused       []struct{ Name, Why string }
}

// restoreBackup makes all hosts but one lose their state, including all voters. An empty host then rebuilds the cluster
// state from a backup and from the local copy of the remaining host, which was partitioned when the backup was taken.
func restoreBackup(t *testing.T, s *site) {
	survivor := nonVoters(t, s)[0]
	lost := slices.DeleteFunc(s.Hosts(), func(h *lab.Host) bool { return h == survivor })
	empty, keepsContainers := lost[0], lost[len(lost)-1]
	s.createNetwork(t, "kept", []string{"--subnet", keptSubnet})
	vni := vxlanOf(t, survivor, keptSubnet)
	before := s.oneOnEach(t, "kept")
	boxes := []*box{before[survivor.Index-1]}
	if err := s.Isolate(survivor.Index); err != nil {
		t.Fatal(err)
	}
	// The backup is newer than the partitioned host's copy, but lacks the addresses that this host allocates from its
	// own block.
	before = append(before, runIdle(t, keepsContainers, "more", "kept", 14)...)
	boxes = append(boxes, runIdle(t, survivor, "alone", "kept", 2)...)
	backup := lab.Must(t)(lost[1].Exec(t.Context(), "isthmus", "backup"))
	was, err := clusterOf(t.Context(), survivor)
	if err != nil {
		t.Fatal(err)
	}

	// One host keeps its containers, whose addresses are recorded only in the backup. Stop all plugins before
	// restarting any, or the first one would rejoin the remaining hosts.
	each(t, lost, func(h *lab.Host) error {
		if h != keepsContainers {
			if err := removeAll(t.Context(), h, "kept"); err != nil {
				return err
			}
		}
		_, err := h.Docker(t.Context(), "plugin", "disable", "-f", driverName)
		return err
	})
	each(t, lost, func(h *lab.Host) error {
		if err := loseState(t.Context(), h); err != nil {
			return err
		}
		_, err := h.Docker(t.Context(), "plugin", "enable", driverName)
		return err
	})
	if err := s.Heal(); err != nil {
		t.Fatal(err)
	}
	if err := empty.WriteFile("/var/tmp/registry.json", backup, 0o600); err != nil {
		t.Fatal(err)
	}
	// The formerly partitioned host reports its old leader for a few more seconds, and that host cannot deny being the
	// leader while it is starting. Until then, restore correctly refuses.
	var out string
	eventually(t, 20*time.Second, func() error {
		if out, err = isthmus(t.Context(), empty, "restore", "/var/tmp/registry.json", "--json"); err != nil && strings.Contains(err.Error(), "the cluster still has a leader") {
			return err
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	var done restored
	if err := decode(out, &done); err != nil {
		t.Fatal(err)
	}
	received := func(name string) bool {
		return slices.ContainsFunc(done.Heard, func(h struct{ Name string }) bool { return h.Name == name })
	}
	if done.Cluster != was || !received(survivor.Name) || len(done.Fenced) != len(lost) || len(done.Refused) > 0 {
		t.Errorf("restored %s; want cluster %s, a response from %s, the previous identities of the %d other hosts fenced, and no claim refused", out, was, survivor.Name, len(lost))
	}
	for _, h := range s.Hosts() {
		eventually(t, 60*time.Second, func() error {
			st, err := statusOf(t.Context(), h)
			if err == nil && (st.Cluster != was || st.Ledger.Gen != done.Gen || !st.Ledger.Reachable) {
				err = fmt.Errorf("%s is of cluster %s with %+v, want generation %d of %s", h.Name, st.Cluster, st.Ledger, done.Gen, was)
			}
			return err
		})
	}

	// The networks are restored unchanged, and the host that kept its state keeps its blocks.
	reinstalled := slices.DeleteFunc(slices.Clone(lost), func(h *lab.Host) bool { return h == keepsContainers })
	for _, h := range reinstalled {
		for name, subnet := range map[string]string{"kept": keptSubnet, "soak": soakSubnet} {
			if err := recreate(t.Context(), h, name, subnet); err != nil {
				t.Fatal(err)
			}
		}
		if got := vxlanOf(t, h, keptSubnet); got != vni {
			t.Errorf("the network is %s on %s, and was %s", got, h.Name, vni)
		}
		boxes = append(boxes, runIdle(t, h, "anew", "kept", 12)...)
	}
	boxes = append(boxes, runIdle(t, survivor, "after", "kept", 12)...)
	wantDistinctAddrs(t, slices.Concat(boxes, before[len(s.Hosts()):], []*box{before[keepsContainers.Index-1]}))
	if bad := duplicateAddrs(t.Context(), s.Hosts(), "kept"); len(bad) > 0 {
		t.Error(bad)
	}
	if st, err := statusOf(t.Context(), survivor); err != nil || strings.Contains(fmt.Sprint(st.Problems), "the cluster revoked this host's lease") {
		t.Errorf("%s: %v, %+v; want none of its addresses revoked", survivor.Name, err, st.Problems)
	}
	eventually(t, 30*time.Second, func() error {
		for _, h := range reinstalled {
			from := boxes[slices.IndexFunc(boxes, func(b *box) bool { return b.host == h })]
			for _, b := range boxes {
				if b.host != survivor {
					continue
				}
				if _, err := from.exec(t.Context(), "ping", "-c", "1", "-W", "1", b.ip4); err != nil {
					return err
				}
			}
		}
		return nil
	})

	// The addresses of the other hosts stay reserved until an operator removes their previous identities.
	first := before[lost[1].Index-1]
	_, err = start(t.Context(), empty, "instead", "kept", "--ip", first.ip4)
	empty.Docker(t.Context(), "rm", "-f", "instead")
	if err == nil || !strings.Contains(err.Error(), "isthmus node rm") {
		t.Errorf("--ip of a container that %s had: %v, want it refused with the remedy", lost[1].Name, err)
	}
	each(t, []*lab.Host{keepsContainers}, func(h *lab.Host) error { return removeAll(t.Context(), h, "kept") })
	for name, subnet := range map[string]string{"kept": keptSubnet, "soak": soakSubnet} {
		if err := recreate(t.Context(), keepsContainers, name, subnet); err != nil {
			t.Fatal(err)
		}
	}
	for _, h := range lost {
		if err := runStatusRemedy(t.Context(), h, "This host was reinstalled", "isthmus node rm", h); err != nil {
			t.Error(err)
		}
	}
	instead := run(t, empty, "instead", "kept", "--ip", first.ip4)
	instead.must(t, "ping", "-c", "1", "-W", "2", boxes[0].ip4)
	each(t, s.Hosts(), func(h *lab.Host) error { return removeAll(t.Context(), h, "kept") })
	s.awaitMembers(t, len(s.Hosts()))
}

// previousIdentity returns the member name under which a host that lost its state still holds its old blocks.
func previousIdentity(t *testing.T, h *lab.Host) string {
	t.Helper()
	var name string
	eventually(t, 20*time.Second, func() error {
		st, err := statusOf(t.Context(), h)
		if err != nil {
			return err
		}
		for _, p := range st.Problems {
			if _, what, ok := strings.Cut(p.Remedy, "isthmus node rm "); ok && strings.HasPrefix(what, h.Name+"-") {
				name, _, _ = strings.Cut(what, " --dead`")
				return nil
			}
		}
		return fmt.Errorf("%s does not name its previous identity: %+v", h.Name, st.Problems)
	})
	return name
}
