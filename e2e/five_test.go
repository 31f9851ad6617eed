//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestFiveHosts tests consensus: the guarantees that hold when hosts are partitioned, lose their disks or are removed.
func TestFiveHosts(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 5})
	s.createNetwork(t, "soak", []string{"--subnet", soakSubnet})
	runParts(t, []part{
		s.part("voters", voters),
		s.part("static-ip", staticAddresses),
		s.part("minority", minority),
		s.part("power-cycle", powerCycle),
		s.part("clone", clonedHost),
		s.part("hardware", adoptHardware),
		s.part("rollback", rollbackDuringStarts),
		s.part("node-rm", removedHost),
		s.part("leave", leaveCluster),
		s.part("backup", backupState),
		s.part("soak", soak),
		s.part("recover", recoverQuorum),
		s.part("second-cluster", secondCluster),
		s.part("restore", restoreBackup),
	})
}

// ledgerStatus is the part of isthmus status that describes the cluster state.
type ledgerStatus struct {
	Cluster string
	Ledger  struct {
		Role      string
		Gen       uint64
		Reachable bool
		Error     string
		Voters    []voter
	}
	Problems []struct{ Cause, Remedy string }
}

type voter struct {
	Name    string
	Leader  bool
	Healthy bool
}

func statusOf(ctx context.Context, h *lab.Host) (ledgerStatus, error) {
	var st ledgerStatus
	out, err := isthmus(ctx, h, "status", "--json")
	if err != nil {
		return st, err
	}
	return st, decode(out, &st)
}

// voterNames returns the voters that a host reports, with the leader first.
func voterNames(ctx context.Context, h *lab.Host) ([]string, error) {
	st, err := statusOf(ctx, h)
	if err != nil {
		return nil, err
	}
	var names []string
	for _, v := range st.Ledger.Voters {
		if v.Leader {
			names = append([]string{v.Name}, names...)
		} else {
			names = append(names, v.Name)
		}
	}
	return names, nil
}

// voters checks that five hosts automatically choose three voters, and that every host knows them.
func voters(t *testing.T, s *site) {
	for _, h := range s.Hosts() {
		eventually(t, 90*time.Second, func() error {
			st, err := statusOf(t.Context(), h)
			if err != nil {
				return err
			}
			leaders := 0
			for _, v := range st.Ledger.Voters {
				if v.Leader {
					leaders++
				}
			}
			if len(st.Ledger.Voters) != 3 || leaders != 1 {
				return fmt.Errorf("%s sees the voters %+v, want three with one leader", h.Name, st.Ledger.Voters)
			}
			return nil
		})
	}
}

// staticAddresses checks that a host gives up a free address in its block when another host requests it with --ip. If
// the address is in use, the error must name the host that uses it.
func staticAddresses(t *testing.T, s *site) {
	there := run(t, s.Host(2), "exact-there", "soak")
	defer removeBoxes(t, there)
	pool, err := poolOf(t.Context(), s.Host(2), soakSubnet)
	if err != nil {
		t.Fatal(err)
	}
	var block string
	for _, b := range pool.Blocks {
		if b.Here && b.Free > 0 {
			block = b.Block
		}
	}
	if block == "" {
		t.Fatalf("host2 has no block with a free address: %+v", pool)
	}
	free := freeAddressIn(t, s, block, there.ip4)
	began := time.Now()
	here, err := start(t.Context(), s.Host(1), "exact-here", "soak", "--ip", free)
	if err != nil {
		t.Fatalf("--ip %s, free in block %s of host2: %v", free, block, err)
	}
	t.Logf("--ip out of another host's block: docker run took %s", time.Since(began).Round(time.Millisecond))
	defer removeBoxes(t, here)
	if here.ip4 != free {
		t.Errorf("got %s, want %s", here.ip4, free)
	}
	here.must(t, "ping", "-c", "1", "-W", "2", there.ip4)
	_, err = start(t.Context(), s.Host(1), "exact-taken", "soak", "--ip", there.ip4)
	removeBoxes(t, &box{host: s.Host(1), name: "exact-taken"})
	if err == nil || !strings.Contains(err.Error(), "host2") || !strings.Contains(err.Error(), there.ip4) {
		t.Errorf("--ip of a container on host2: %v, want it refused with the address and the host", err)
	}
}

// freeAddressIn returns an address in a block that no container uses.
func freeAddressIn(t *testing.T, s *site, block, not string) string {
	t.Helper()
	taken := map[string]bool{not: true}
	for _, h := range addrsInUse(t.Context(), s.Hosts()) {
		taken[h.ip] = true
	}
	prefix, err := netip.ParsePrefix(block)
	if err != nil {
		t.Fatal(err)
	}
	for a := prefix.Addr(); prefix.Contains(a); a = a.Next() {
		// Skip the network, gateway and broadcast addresses.
		if last := a.As4()[3]; !taken[a.String()] && last > 1 && last < 255 {
			return a.String()
		}
	}
	t.Fatalf("no free address in %s", block)
	return ""
}

// minority partitions two of the five hosts from the others. In the minority, running containers keep working, and new
// containers start until the local addresses run out. After that, starts fail within 10 s with the reason. The majority
// is unaffected, and no repair is needed afterwards.
func minority(t *testing.T, s *site) {
	const subnet = "10.61.0.0/24"
	s.createNetwork(t, "few", []string{"--subnet", subnet})
	boxes := s.oneOnEach(t, "few")
	var extra []*box
	defer func() {
		removeBoxes(t, append(boxes, extra...)...)
		s.removeNetwork(t, "few")
	}()
	names, err := voterNames(t.Context(), s.Host(1))
	if err != nil {
		t.Fatal(err)
	}
	// The two hosts may include at most one voter, or they would have quorum.
	var few, many []*lab.Host
	few = append(few, hostNamed(s, names[1]))
	for _, h := range s.Hosts() {
		switch {
		case h == few[0]:
		case len(few) < 2 && !slices.Contains(names, h.Name):
			few = append(few, h)
		default:
			many = append(many, h)
		}
	}
	stream := boxes[few[0].Index-1].begin(t, "box", "stream", "--over", "udp", "--for", "20s", "--interval", "10ms", boxes[few[1].Index-1].ip4)
	for _, a := range few {
		for _, b := range many {
			if err := s.Cut(a.Index, b.Index); err != nil {
				t.Fatal(err)
			}
		}
	}
	var refused error
	for i := 0; refused == nil; i++ {
		if i > 100 {
			t.Fatal("a hundred containers started in the minority, and no end")
		}
		b, err := start(t.Context(), few[0], fmt.Sprintf("few-%d", i), "few")
		if err == nil {
			extra = append(extra, b)
			continue
		}
		refused = err
		extra = append(extra, &box{host: few[0], name: fmt.Sprintf("few-%d", i)})
	}
	t.Logf("%d containers started in the minority, then: %v", len(extra)-1, refused)
	if len(extra) < 3 {
		t.Errorf("only %d containers started from the addresses at hand", len(extra)-1)
	}
	if !strings.Contains(refused.Error(), "voters reachable") {
		t.Errorf("refused with %q, want it to say how many voters are in reach", refused)
	}
	for _, h := range many {
		if b, err := start(t.Context(), h, "few-"+h.Name+"-more", "few"); err != nil {
			t.Errorf("majority: %v", err)
		} else {
			extra = append(extra, b)
		}
	}
	if _, err := createNetwork(t.Context(), many[0], "fewer", "--subnet", "10.62.0.0/24"); err != nil {
		t.Errorf("majority: %v", err)
	} else {
		s.removeNetwork(t, "fewer", many[0])
	}
	out, err := stream.wait(60 * time.Second)
	var f flow
	if err == nil {
		err = decode(out, &f)
	}
	if err != nil || f.Lost != 0 || f.Sent < 500 {
		t.Errorf("traffic inside the minority: %+v, %v", f, err)
	}
	if err := s.Heal(); err != nil {
		t.Fatal(err)
	}
	took := eventually(t, 30*time.Second, func() error {
		b, err := start(t.Context(), few[0], "few-healed", "few")
		if err != nil {
			few[0].Docker(t.Context(), "rm", "-f", "few-healed")
			return err
		}
		extra = append(extra, b)
		return nil
	})
	t.Logf("the next container started %s after the cut ended", took.Round(10*time.Millisecond))
	if bad := duplicateAddrs(t.Context(), s.Hosts(), "few"); len(bad) > 0 {
		t.Errorf("after healing: %v", bad)
	}
	eventually(t, 30*time.Second, func() error {
		for from, to := range map[*box]*box{boxes[0]: boxes[1], boxes[1]: boxes[2], boxes[2]: boxes[3], boxes[3]: boxes[4], boxes[4]: boxes[0]} {
			if _, err := from.exec(t.Context(), "ping", "-c", "1", "-W", "1", to.ip4); err != nil {
				return err
			}
		}
		return nil
	})
}

// nonVoters returns the hosts that are not voters.
func nonVoters(t *testing.T, s *site) []*lab.Host {
	t.Helper()
	names, err := voterNames(t.Context(), s.Host(1))
	if err != nil {
		t.Fatal(err)
	}
	return slices.DeleteFunc(s.Hosts(), func(h *lab.Host) bool { return slices.Contains(names, h.Name) })
}

func hostNamed(s *site, name string) *lab.Host {
	for _, h := range s.Hosts() {
		if h.Name == name {
			return h
		}
	}
	return nil
}

// powerCycle powers off all hosts at once and boots them while they cannot reach each other. Containers with a restart
// policy must come back without quorum, and containers with --ip must keep their addresses.
func powerCycle(t *testing.T, s *site) {
	s.createNetwork(t, "power", []string{"--subnet", "10.63.0.0/24"})
	boxes := s.oneOnEach(t, "power", "--restart=always")
	fixed := make([]*box, len(s.Hosts()))
	each(t, s.Hosts(), func(h *lab.Host) (err error) {
		fixed[h.Index-1], err = start(t.Context(), h, "power-fixed-"+h.Name, "power", "--restart=always", "--ip", fmt.Sprintf("10.63.0.%d", 200+h.Index))
		return err
	})
	each(t, s.Hosts(), func(h *lab.Host) error { return h.PowerOff(t.Context()) })
	for a := 1; a <= len(s.Hosts()); a++ {
		if err := s.Isolate(a); err != nil {
			t.Fatal(err)
		}
	}
	each(t, s.Hosts(), func(h *lab.Host) error { return h.Reboot(t.Context()) })
	back := func(all ...*box) {
		t.Helper()
		for _, b := range all {
			eventually(t, 60*time.Second, func() error {
				b.ip4 = ""
				if err := b.inspect(t.Context()); err != nil {
					return err
				}
				if b.ip4 == "" {
					return fmt.Errorf("%s is not up", b.name)
				}
				return nil
			})
		}
	}
	back(boxes...)
	back(fixed...)
	for i, b := range fixed {
		if want := fmt.Sprintf("10.63.0.%d", 201+i); b.ip4 != want {
			t.Errorf("%s came back with %s, want %s", b.name, b.ip4, want)
		}
	}
	for _, h := range s.Hosts() {
		if st, err := statusOf(t.Context(), h); err != nil || st.Ledger.Reachable {
			t.Errorf("%s, alone: %v, ledger %+v; want it unreachable", h.Name, err, st.Ledger)
		}
	}
	if err := s.Heal(); err != nil {
		t.Fatal(err)
	}
	if bad := duplicateAddrs(t.Context(), s.Hosts(), "power"); len(bad) > 0 {
		t.Error(bad)
	}
	eventually(t, 60*time.Second, func() error {
		for i, b := range boxes {
			if _, err := b.exec(t.Context(), "ping", "-c", "1", "-W", "1", fixed[(i+1)%len(fixed)].ip4); err != nil {
				return err
			}
		}
		return nil
	})
	removeBoxes(t, append(boxes, fixed...)...)
	s.removeNetwork(t, "power")
}

// cloneError matches the errors with which the cluster rejects a clone.
var cloneError = regexp.MustCompile(`state was copied from that machine|state is a copy`)

// clonedHost copies the state of one host to another machine. The clone must be rejected and the original must keep
// working, regardless of which one connects first.
func clonedHost(t *testing.T, s *site) {
	free := nonVoters(t, s)
	original, copied := free[0], free[1]
	first := run(t, original, "clone-original", "soak")
	must := lab.Must(t)
	image := must(saveState(t.Context(), original, "image"))
	// The original is powered off, so the clone connects first.
	if err := original.PowerOff(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := swapState(t.Context(), copied, func() error { return copyState(t.Context(), original, image, copied) }); err != nil {
		t.Fatal(err)
	}
	eventually(t, 30*time.Second, func() error {
		st, err := statusOf(t.Context(), copied)
		if err == nil && !cloneError.MatchString(st.Ledger.Error) {
			err = fmt.Errorf("the clone does not say so: %+v", st)
		}
		return err
	})
	if _, err := start(t.Context(), copied, "clone-box", "soak"); err == nil {
		t.Error("a container started on the clone")
	} else if !cloneError.MatchString(err.Error()) {
		t.Errorf("the start on the clone fails with %v, want it to name the cause", err)
	}
	copied.Docker(t.Context(), "rm", "-f", "clone-box")
	if err := original.Reboot(t.Context()); err != nil {
		t.Fatal(err)
	}
	docker(t, original, "start", first.name)
	if err := first.inspect(t.Context()); err != nil { // older engines do not request the previous address
		t.Fatal(err)
	}
	second := run(t, original, "clone-second", "soak")
	if bad := duplicateAddrs(t.Context(), s.Hosts(), "soak"); len(bad) > 0 {
		t.Error(bad)
	}
	// The remedy on the clone must not take anything from the original.
	err := runStatusRemedy(t.Context(), copied, clonedPattern, "isthmus reset", copied)
	if err != nil && strings.Contains(err.Error(), "isthmus reset --force") { // the copied state includes the original's containers
		err = runRemedy(t.Context(), err.Error(), "isthmus reset --force", copied)
	}
	if err != nil {
		t.Fatal(err)
	}
	if err := recreate(t.Context(), copied, "soak", soakSubnet); err != nil {
		t.Fatal(err)
	}
	if err := runStatusRemedy(t.Context(), copied, "This host was reinstalled", "isthmus node rm", copied); err != nil {
		t.Fatal(err)
	}
	s.awaitMembers(t, len(s.Hosts()))
	third := run(t, copied, "clone-third", "soak")
	for _, b := range []*box{first, second} {
		third.must(t, "ping", "-c", "1", "-W", "2", b.ip4)
	}
	pool, err := poolOf(t.Context(), s.Host(1), soakSubnet)
	if err != nil {
		t.Fatal(err)
	}
	held := 0
	for _, b := range pool.Blocks {
		if b.Host == original.Name {
			held++
		}
	}
	if held == 0 {
		t.Errorf("%s holds no block any more: %+v", original.Name, pool.Blocks)
	}
	if bad := duplicateAddrs(t.Context(), s.Hosts(), "soak"); len(bad) > 0 {
		t.Error(bad)
	}
	removeBoxes(t, first, second, third)
}

// adoptHardware simulates moving a host to different hardware. After the remedy from status, the host keeps its
// identity, and its running container is reachable at the same address.
func adoptHardware(t *testing.T, s *site) {
	h := nonVoters(t, s)[0]
	moved, other := run(t, h, "hardware-moved", "soak"), run(t, s.Host(1+h.Index%len(s.Hosts())), "hardware-other", "soak")
	if err := swapState(t.Context(), h, func() error { return h.WriteFile("/etc/machine-id", strings.Repeat("5e", 16)+"\n", 0o644) }); err != nil {
		t.Fatal(err)
	}
	if err := runStatusRemedy(t.Context(), h, clonedPattern, "isthmus adopt", h); err != nil {
		t.Fatal(err)
	}
	eventually(t, 30*time.Second, func() error {
		_, err := other.exec(t.Context(), "ping", "-c", "1", "-W", "1", moved.ip4)
		return err
	})
	removeBoxes(t, moved, other)
}

// removedHost runs node rm for a powered-off host on two hosts concurrently. The addresses of the removed host become
// available. When it comes back, it is rejected until a reset makes it a new member.
func removedHost(t *testing.T, s *site) {
	gone := s.Host(5)
	lost := run(t, gone, "gone-box", "soak", "--restart=always", "--ip", "10.60.0.250")
	if err := gone.PowerOff(t.Context()); err != nil {
		t.Fatal(err)
	}
	var wait sync.WaitGroup
	for _, i := range []int{1, 2} {
		wait.Go(func() {
			if out, err := s.Host(i).Exec(t.Context(), "isthmus", "node", "rm", gone.Name); err != nil {
				t.Errorf("node rm on host%d: %v: %s", i, err, out)
			}
		})
	}
	wait.Wait()
	taken := run(t, s.Host(1), "gone-next", "soak", "--ip", lost.ip4)
	if err := gone.Reboot(t.Context()); err != nil {
		t.Fatal(err)
	}
	eventually(t, 40*time.Second, func() error {
		st, err := statusOf(t.Context(), gone)
		if err == nil && !strings.Contains(fmt.Sprint(st.Problems, st.Ledger.Error), "reset") {
			err = fmt.Errorf("the removed host does not say so: %+v", st)
		}
		return err
	})
	// Two containers now have the address. Only the one in the cluster must be reachable.
	watcher := run(t, s.Host(2), "gone-watcher", "soak")
	got := watcher.must(t, "box", "get", "http://"+lost.ip4+"/")
	if !strings.Contains(got, "gone-next") {
		t.Errorf("%s answers as %q, want gone-next", lost.ip4, got)
	}
	removeBoxes(t, lost)
	if err := runStatusRemedy(t.Context(), gone, removedPattern, "isthmus reset", gone); err != nil {
		t.Fatal(err)
	}
	if err := recreate(t.Context(), gone, "soak", soakSubnet); err != nil {
		t.Fatal(err)
	}
	removeBoxes(t, taken, watcher)
}

// recreate removes a network from a host's engine and creates it again. The plugin may no longer know the network.
func recreate(ctx context.Context, h *lab.Host, name, subnet string) error {
	var removed error
	err := retry(90*time.Second, 500*time.Millisecond, func() error {
		removed = removeNetwork(h, name)
		_, err := createNetwork(ctx, h, name, "--subnet", subnet)
		return err
	})
	if err != nil {
		left, _ := h.Docker(ctx, "network", "inspect", "-f", "{{json .Containers}}", name)
		return fmt.Errorf("%w (%v: %s)", err, removed, left)
	}
	return nil
}

// leaveCluster checks that a host that leaves releases all its blocks and is not reported as failed.
func leaveCluster(t *testing.T, s *site) {
	h := s.Host(5)
	b := run(t, h, "leave-box", "soak")
	if out, err := h.Exec(t.Context(), "isthmus", "leave"); err == nil {
		t.Errorf("leave with a running container succeeds: %s", out)
	}
	removeBoxes(t, b)
	for _, try := range []struct{ command, remedy string }{
		{"isthmus leave", "docker network rm"},
		{"isthmus node rm " + h.Name, "isthmus leave"},
	} {
		_, err := h.Exec(t.Context(), "sh", "-c", try.command)
		if err == nil {
			t.Fatalf("%s: not refused", try.command)
		}
		if err := runRemedy(t.Context(), err.Error(), try.remedy, h); err != nil {
			t.Fatal(err)
		}
	}
	eventually(t, 10*time.Second, func() error {
		pool, err := poolOf(t.Context(), s.Host(1), soakSubnet)
		for _, b := range pool.Blocks {
			if b.Host == h.Name {
				return fmt.Errorf("host5 left, and holds %s", b.Block)
			}
		}
		return err
	})
	docker(t, h, "plugin", "disable", "-f", driverName)
	docker(t, h, "plugin", "enable", driverName)
	eventually(t, 40*time.Second, func() error {
		_, err := createNetwork(t.Context(), h, "soak", "--subnet", soakSubnet)
		return err
	})
}

// backupState checks that the cluster state can be saved to a file that only its owner can read, and that restore
// refuses to overwrite a working cluster.
func backupState(t *testing.T, s *site) {
	h := s.Host(2)
	must := lab.Must(t)
	must(h.Exec(t.Context(), "isthmus", "backup", "/var/tmp/registry.json"))
	if mode := strings.TrimSpace(must(h.Exec(t.Context(), "stat", "-c", "%a", "/var/tmp/registry.json"))); mode != "600" {
		t.Errorf("the backup has mode %s, want 600", mode)
	}
	text := must(h.Exec(t.Context(), "cat", "/var/tmp/registry.json"))
	if !strings.Contains(text, soakSubnet) || strings.Contains(text, clusterKey) {
		t.Errorf("the backup lacks the network, or has the key: %s", text)
	}
	if out, err := h.Exec(t.Context(), "isthmus", "restore", "/var/tmp/registry.json"); err == nil {
		t.Errorf("restored over a living cluster: %s", out)
	} else if !strings.Contains(err.Error(), "restore") {
		t.Errorf("restore over a living cluster: %v, want the reason", err)
	}
}

// recoverQuorum permanently loses two of the three voters and runs isthmus recover on a surviving host. The cluster
// must continue with everything that was committed.
func recoverQuorum(t *testing.T, s *site) {
	names, err := voterNames(t.Context(), s.Host(1))
	if err != nil {
		t.Fatal(err)
	}
	var lost, left []*lab.Host
	for _, h := range s.Hosts() {
		if slices.Contains(names[:2], h.Name) {
			lost = append(lost, h)
		} else {
			left = append(left, h)
		}
	}
	keep := run(t, left[0], "recover-keep", "soak")
	for _, h := range lost {
		if err := h.PowerOff(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	_, err = createNetwork(t.Context(), left[0], "late", "--subnet", "10.64.0.0/24")
	if err == nil || !strings.Contains(err.Error(), "voters reachable") {
		t.Fatalf("a network without a quorum: %v, want it refused with the reason", err)
	}
	eventually(t, 60*time.Second, func() error { // the remedy appears after the host has probed the voters and its router
		if err != nil && strings.Contains(err.Error(), "isthmus recover") {
			return nil
		}
		_, err = createNetwork(t.Context(), left[0], "late", "--subnet", "10.64.0.0/24")
		return fmt.Errorf("no advice in: %w", err)
	})
	if err := runRemedy(t.Context(), err.Error(), "isthmus recover", left[0]); err != nil {
		t.Fatal(err)
	}
	var more []*box
	eventually(t, 60*time.Second, func() error {
		_, err := createNetwork(t.Context(), left[1], "late", "--subnet", "10.64.0.0/24")
		return err
	})
	more = append(more, run(t, left[1], "recover-late", "late"), run(t, left[1], "recover-more", "soak"))
	more[1].must(t, "ping", "-c", "1", "-W", "2", keep.ip4)
	// The lost voters come back after all. They must follow the recovered cluster without duplicate addresses.
	each(t, lost, func(h *lab.Host) error { return h.Reboot(t.Context()) })
	for _, h := range lost {
		eventually(t, 60*time.Second, func() error {
			b, err := start(t.Context(), h, "recover-"+h.Name, "soak")
			if err != nil {
				h.Docker(t.Context(), "rm", "-f", "recover-"+h.Name)
				return err
			}
			more = append(more, b)
			_, err = b.exec(t.Context(), "ping", "-c", "1", "-W", "2", keep.ip4)
			return err
		})
	}
	if bad := duplicateAddrs(t.Context(), s.Hosts(), "soak"); len(bad) > 0 {
		t.Error(bad)
	}
	removeBoxes(t, append(more, keep)...)
	s.removeNetwork(t, "late", left[1])
}

// rollbackDuringStarts rolls back a host's state while its engine is starting containers, so that the plugin forgets
// those containers. Starts may fail, but no address may be allocated twice.
func rollbackDuringStarts(t *testing.T, s *site) {
	h := nonVoters(t, s)[0]
	var early, late atomic.Int32
	begin := func(started *atomic.Int32, name string) {
		if _, err := startQuick(t.Context(), h, name, "soak"); err == nil {
			started.Add(1)
		}
	}
	for round := range 4 {
		saved := lab.Must(t)(saveState(t.Context(), h, "before"))
		var wait sync.WaitGroup
		for i := range 5 {
			wait.Go(func() {
				time.Sleep(time.Duration(i*150) * time.Millisecond) // each start is at a different step when the plugin stops
				begin(&early, fmt.Sprintf("early-%d", i))
			})
		}
		time.Sleep(time.Duration(600+200*round) * time.Millisecond) // vary that step between rounds
		if err := swapState(t.Context(), h, func() error { return putState(t.Context(), h, saved) }); err != nil {
			t.Fatal(err)
		}
		for i := range 6 {
			begin(&late, fmt.Sprintf("late-%d", i))
		}
		wait.Wait()
		if bad := duplicateAddrs(t.Context(), s.Hosts(), "soak"); len(bad) > 0 {
			t.Error(bad)
		}
		if err := removeAll(t.Context(), h, "soak"); err != nil {
			t.Fatal(err)
		}
	}
	t.Logf("%d containers started while the state was rolled back, %d after", early.Load(), late.Load())
	if early.Load() == 0 || late.Load() == 0 {
		t.Error("too few containers started for the test to be meaningful")
	}
}
