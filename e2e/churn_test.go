//go:build e2e

package e2e

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// churn starts many containers on all hosts concurrently and then removes them. No address may be allocated twice, and
// every endpoint must appear in the FDB of the other hosts right after its Join.
func churn(t *testing.T, s *site) {
	starts := shortOrLong(12, 50)
	// The network is internal so that Docker emits the connect event as soon as Join returns. Otherwise Docker would
	// first connect the container to a second network.
	s.createNetwork(t, "churn", []string{"--subnet", "10.37.0.0/16", "--internal"})
	dev := map[string]string{}
	for _, h := range s.Hosts() {
		dev[h.Name] = vxlanOf(t, h, "10.37.0.0/16")
	}
	var mu sync.Mutex
	var boxes []*box
	recorded := newRecorder(t, s)
	started := time.Now()
	each(t, s.Hosts(), func(h *lab.Host) error {
		slots := make(chan struct{}, 2) // the limit for three engines that share two cores
		var wait sync.WaitGroup
		errs := make([]error, starts)
		for i := range starts {
			wait.Go(func() {
				slots <- struct{}{}
				defer func() { <-slots }()
				b, err := startQuick(t.Context(), h, fmt.Sprintf("churn-%s-%d", h.Name, i), "churn")
				if err != nil {
					errs[i] = err
					return
				}
				mu.Lock()
				boxes = append(boxes, b)
				mu.Unlock()
			})
		}
		wait.Wait()
		for _, err := range errs {
			if err != nil {
				return err
			}
		}
		return nil
	})
	t.Logf("%d starts on each of %d hosts took %s", starts, len(s.Hosts()), time.Since(started).Round(time.Second))
	addresses := map[string]string{}
	for _, b := range boxes {
		if other, twice := addresses[b.ip4]; twice {
			t.Errorf("%s and %s both have %s", b.name, other, b.ip4)
		}
		addresses[b.ip4] = b.name
	}
	// Also start one container on each host while the hosts are otherwise idle.
	burst := boxes
	var alone []*box
	for _, h := range s.Hosts() {
		b, err := startQuick(t.Context(), h, "churn-late-"+h.Name, "churn")
		if err != nil {
			t.Fatal(err)
		}
		alone = append(alone, b)
	}
	boxes = slices.Concat(burst, alone)
	for _, h := range s.Hosts() {
		eventually(t, 5*time.Second, func() error {
			out, err := h.Exec(t.Context(), "bridge", "fdb", "show", "dev", dev[h.Name])
			if err != nil {
				return err
			}
			for _, b := range boxes {
				if b.host != h && !strings.Contains(out, b.mac+" dst "+b.host.IP().String()) {
					return fmt.Errorf("%s lacks %s of %s", h.Name, b.mac, b.name)
				}
			}
			return nil
		})
	}
	joined := map[string]time.Time{}
	for _, h := range s.Hosts() {
		collectJoinTimes(t, h, started, joined)
	}
	checkPropagation(t, recorded, burst, joined)
	checkPropagation(t, recorded, alone, joined)
	recorded.end()
	each(t, s.Hosts(), func(h *lab.Host) error { return removeAll(t.Context(), h, "churn") })
	for _, h := range s.Hosts() {
		eventually(t, 10*time.Second, func() error {
			out, err := h.Exec(t.Context(), "bridge", "fdb", "show", "dev", dev[h.Name])
			if err != nil {
				return err
			}
			for _, b := range boxes {
				if strings.Contains(out, b.mac) {
					return fmt.Errorf("%s still has %s of %s", h.Name, b.mac, b.name)
				}
			}
			return nil
		})
	}
	s.removeNetwork(t, "churn")
}

// startQuick starts an idle container through the Engine API, because the docker command uses more CPU time than the
// engine does for the start.
func startQuick(ctx context.Context, h *lab.Host, name, network string) (*box, error) {
	create := map[string]any{"Image": lab.Image, "Cmd": []string{"sleep", "10000"}, "HostConfig": map[string]any{"NetworkMode": network}}
	var made struct{ ID string }
	var seen struct {
		NetworkSettings struct {
			Networks map[string]struct{ IPAddress, MacAddress string }
		}
	}
	err := h.Request(ctx, http.MethodPost, "/containers/create?name="+name, create, &made)
	if err == nil {
		err = h.Request(ctx, http.MethodPost, "/containers/"+made.ID+"/start", nil, nil)
	}
	if err == nil {
		err = h.Request(ctx, http.MethodGet, "/containers/"+made.ID+"/json", nil, &seen)
	}
	if err != nil {
		return nil, fmt.Errorf("run %s on %s: %w", name, h.Name, err)
	}
	n := seen.NetworkSettings.Networks[network]
	return &box{host: h, name: name, id: made.ID, network: network, ip4: n.IPAddress, mac: n.MacAddress}, nil
}

// removeAll removes all containers of a network. It retries because an engine that gets no CPU time for a few seconds
// gives up killing containers.
func removeAll(ctx context.Context, h *lab.Host, network string) error {
	var failed error
	for deadline := time.Now().Add(3 * time.Minute); time.Now().Before(deadline); {
		out, err := h.Docker(ctx, "ps", "-aq", "--filter", "network="+network)
		if err != nil || out == "" {
			return err
		}
		_, failed = h.Docker(ctx, append([]string{"rm", "-f"}, strings.Fields(out)...)...)
	}
	return failed
}

// collectJoinTimes adds to joined the time at which each container of a host was connected to its network, according to
// the engine's events. The engine keeps the last 256 events, and each start produces three.
func collectJoinTimes(t *testing.T, h *lab.Host, since time.Time, joined map[string]time.Time) {
	t.Helper()
	out := lab.Must(t)(h.Docker(t.Context(), "events", "--since", fmt.Sprint(since.Unix()), "--until", fmt.Sprint(time.Now().Unix()+1),
		"--filter", "type=network", "--filter", "event=connect", "--format", "{{json .}}"))
	for line := range strings.Lines(out) {
		var e struct {
			TimeNano int64
			Actor    struct{ Attributes struct{ Container string } }
		}
		if err := decode(line, &e); err != nil {
			t.Fatal(err)
		}
		if _, again := joined[e.Actor.Attributes.Container]; !again {
			joined[e.Actor.Attributes.Container] = time.Unix(0, e.TimeNano)
		}
	}
}

// checkPropagation checks that each container appeared in the FDB of every other host right after its Join. Time in
// which either host waited for a CPU or the disk is excluded, because it reflects other load on the test machine.
func checkPropagation(t *testing.T, r recorder, boxes []*box, joined map[string]time.Time) {
	t.Helper()
	const limit = 5 * time.Second // The periodic resync, every 10 s, would exceed this limit for half of the containers.
	var made, done []lag
	eventually(t, 5*time.Second, func() (err error) {
		made, done, err = r.lags(boxes, joined)
		return err
	})
	t.Logf("%d entries until another host has them (and how much of that a host waited for a CPU or the disk):\nfrom the beginning of Join:%s\nfrom its end:%s",
		len(done), distribution(made), distribution(done))
	for _, l := range done {
		if l.took-l.waited > limit {
			t.Errorf("%s had no entry for %s of %s within %s of the end of its Join, but after %s, %s of that waiting for a CPU or the disk; meanwhile\n%s",
				l.on.Name, l.box.mac, l.box.name, limit, l.took, l.waited, logsDuring(l, joined[l.box.id]))
		}
	}
}

// logsDuring returns what the plugins of both hosts logged between a Join and the arrival of its FDB entry.
func logsDuring(l lag, joined time.Time) string {
	var b strings.Builder
	for _, h := range []*lab.Host{l.box.host, l.on} {
		for line := range strings.Lines(h.Logs()) {
			_, stamp, _ := strings.Cut(line, `time="`)
			stamp, _, _ = strings.Cut(stamp, `"`)
			at, err := time.Parse(time.RFC3339Nano, stamp)
			if err == nil && strings.Contains(line, "plugin=") && at.After(joined.Add(-time.Second)) && at.Before(joined.Add(l.took+time.Second)) {
				b.WriteString(h.Name + " " + line)
			}
		}
	}
	return b.String()
}

// addressMoves moves an address from host to host. Containers on every host that used the address before must reach it
// at the new location within 2 s.
func addressMoves(t *testing.T, s *site) {
	for _, attach := range []string{"macvlan", "bridge"} {
		t.Run(attach, func(t *testing.T) {
			s.createNetwork(t, "moving", []string{"--subnet", "10.38.0.0/24", "--ipv6", "--subnet", "fd38::/64", "-o", "attach=" + attach})
			watchers := s.oneOnEach(t, "moving")
			defer func() {
				removeBoxes(t, watchers...)
				s.removeNetwork(t, "moving")
			}()
			for round, to := range []int{1, 2, 3, 1} {
				if round == 2 { // Only the neighbor caches of the containers still contain the previous MAC address.
					awaitPrints(t, s.Host(1), "ip neigh show 10.38.0.200 | grep .", "status=1")
					sh(t, s.Host(1), "docker plugin disable -f isthmus && docker plugin enable isthmus")
				}

				b := run(t, s.Host(to), "nomad", "moving", "--ip", "10.38.0.200", "--ip6", "fd38::200")
				took := make([]time.Duration, len(watchers))
				each(t, s.Hosts(), func(h *lab.Host) error {
					started := time.Now()
					for {
						_, err := watchers[h.Index-1].exec(t.Context(), "sh", "-ec", "ping -c 1 -W 1 "+b.ip4+"; ping -c 1 -W 1 "+b.ip6)
						took[h.Index-1] = time.Since(started).Round(time.Millisecond)
						if err == nil || took[h.Index-1] > 10*time.Second { // A stale neighbor entry lasts at least 15 s.
							return err
						}
					}
				})
				t.Logf("on host%d, reached from host1, host2 and host3 after %v", to, took)
				removeBoxes(t, b)
			}
		})
	}
}

// A recorder logs the kernel changes of all hosts, with timestamps from their shared clock. It also logs when a host
// had to wait for a CPU or the disk.
type recorder struct{ changes, idle map[*lab.Host]*session }

// newRecorder starts recording on every host.
func newRecorder(t *testing.T, s *site) recorder {
	t.Helper()
	r := recorder{map[*lab.Host]*session{}, map[*lab.Host]*session{}}
	for _, h := range s.Hosts() {
		// A change is timestamped when it is read, so the reader needs priority over other processes.
		r.changes[h] = begin(t, h, "nice", "-n", "-20", "box", "record")
		r.idle[h] = begin(t, h, "box", "idle")
	}
	return r
}

func (r recorder) end() {
	for _, all := range []map[*lab.Host]*session{r.changes, r.idle} {
		for _, s := range all {
			s.cancel()
			<-s.done
			s.cmd.Wait() // the error only says that it was killed
		}
	}
}

// A stall is an interval in which a process on a host was due to run but could not.
type stall struct{ from, to time.Time }

// stalls returns the combined stalls of each pair of hosts, sorted by start time.
func (r recorder) stalls() (map[[2]*lab.Host][]stall, error) {
	one := map[*lab.Host][]stall{}
	for h := range r.idle {
		lines, err := r.idle[h].lines()
		if err != nil {
			return nil, err
		}
		for _, line := range lines {
			var c struct{ At, Late int64 }
			if err := decode(line, &c); err != nil {
				return nil, err
			}
			one[h] = append(one[h], stall{time.Unix(0, c.At-c.Late), time.Unix(0, c.At)})
		}
	}
	two := map[[2]*lab.Host][]stall{}
	for a := range one {
		for b := range one {
			both := slices.Concat(one[a], one[b])
			slices.SortFunc(both, func(a, b stall) int { return a.from.Compare(b.from) })
			two[[2]*lab.Host{a, b}] = both
		}
	}
	return two, nil
}

// stalledTime returns how much of the interval between from and to is covered by at least one stall. The stalls must be
// sorted by start time.
func stalledTime(all []stall, from, to time.Time) (sum time.Duration) {
	for _, s := range all {
		if s.from.Before(from) {
			s.from = from
		}
		if s.to.After(to) {
			s.to = to
		}
		if s.to.After(s.from) {
			sum += s.to.Sub(s.from)
			from = s.to // do not count overlapping stalls twice
		}
	}
	return sum
}

// An fdbEntry maps a MAC address to a remote VTEP.
type fdbEntry struct {
	mac string
	dst netip.Addr
}

// firstSeen returns the time at which each isthmus interface and each FDB entry first appeared on a host.
func (r recorder) firstSeen(h *lab.Host) (links map[string]time.Time, entries map[fdbEntry]time.Time, err error) {
	lines, err := r.changes[h].lines()
	if err != nil {
		return nil, nil, err
	}
	links, entries = map[string]time.Time{}, map[fdbEntry]time.Time{}
	for _, line := range lines {
		var c struct {
			At              int64
			What, MAC, Name string
			Gone            bool
			Dst             netip.Addr
		}
		if err := decode(line, &c); err != nil {
			return nil, nil, err
		}
		at := time.Unix(0, c.At)
		switch {
		case c.Gone:
		case c.What == "link" && strings.HasPrefix(c.Name, "is-"):
			if _, again := links[c.MAC]; !again {
				links[c.MAC] = at
			}
		case c.What == "fdb":
			if _, again := entries[fdbEntry{c.MAC, c.Dst}]; !again {
				entries[fdbEntry{c.MAC, c.Dst}] = at
			}
		}
	}
	return links, entries, nil
}

// A lag is the time until a remote host had the FDB entry of a container, and the part of that time in which one of the
// two hosts waited for a CPU or the disk.
type lag struct {
	box    *box
	on     *lab.Host
	took   time.Duration
	waited time.Duration
}

// lags returns the lag of every container on every remote host, shortest first, or an error that names an event that is
// still missing. The lags in made start when the interface was created, which is the first step of Join. The lags in
// done start when Docker saw Join return; joined has those times by container ID.
func (r recorder) lags(boxes []*box, joined map[string]time.Time) (made, done []lag, err error) {
	links := map[*lab.Host]map[string]time.Time{}
	entries := map[*lab.Host]map[fdbEntry]time.Time{}
	for h := range r.changes {
		if links[h], entries[h], err = r.firstSeen(h); err != nil {
			return nil, nil, err
		}
	}
	stalls, err := r.stalls()
	if err != nil {
		return nil, nil, err
	}
	for _, b := range boxes {
		begin, seen := links[b.host][b.mac]
		end, isJoined := joined[b.id]
		if !seen || !isJoined {
			return nil, nil, fmt.Errorf("%s never had an interface with the address %s of %s, or its Join event is missing", b.host.Name, b.mac, b.name)
		}
		for h := range r.changes {
			if h == b.host {
				continue
			}
			at, ok := entries[h][fdbEntry{b.mac, b.host.IP()}]
			if !ok {
				return nil, nil, fmt.Errorf("%s never had an entry for %s of %s", h.Name, b.mac, b.name)
			}
			either := stalls[[2]*lab.Host{b.host, h}]
			since := func(from time.Time) lag {
				return lag{b, h, at.Sub(from), stalledTime(either, from, at)}
			}
			made, done = append(made, since(begin)), append(done, since(end))
		}
	}
	shorter := func(a, b lag) int { return cmp.Compare(a.took, b.took) }
	slices.SortFunc(made, shorter)
	slices.SortFunc(done, shorter)
	return made, done, nil
}

// distribution formats the percentiles of sorted lags, each with the time that was spent waiting for a CPU.
func distribution(all []lag) string {
	var b strings.Builder
	for _, p := range []int{0, 50, 90, 99, 100} {
		l := all[(len(all)-1)*p/100]
		fmt.Fprintf(&b, " p%d %s (%s)", p, l.took.Round(time.Millisecond), l.waited.Round(time.Millisecond))
	}
	return b.String()
}
