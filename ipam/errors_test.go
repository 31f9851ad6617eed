package ipam

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

// TestErrorsNameTheCause checks the error that a user sees when a container or a network cannot be created, for each
// kind of cluster failure. The ledger's part of the message is passed through unchanged.
func TestErrorsNameTheCause(t *testing.T) {
	const (
		noQuorum  = "reach the voters host2 (10.0.0.2:7950), host3 (10.0.0.3:7950): connection refused; new networks and blocks wait until one of them returns"
		notJoined = "join a cluster: host1 (10.0.0.1:7950) does not answer; networks and blocks wait until then"
		forgotten = "host h1 (0a1b2c3d) was removed from the cluster: run `isthmus reset` on it, then it joins as a new host"
		clone     = "host h1 (0a1b2c3d) runs on another machine: this one is a clone of it: run `isthmus reset` here"
	)
	for _, c := range []struct {
		name    string
		err     error
		network string // error for a new network
		address string // error for a container when no local address is left
		exact   string // error for an --ip outside this host's blocks
	}{
		{
			"no quorum", errors.New(noQuorum), noQuorum,
			"this host has no free address in subnet 10.0.0.0/29 and cannot lease more: " + noQuorum,
			"address 10.0.0.6 is outside this host's blocks and cannot be leased: " + noQuorum,
		},
		{
			"not joined", errors.New(notJoined), notJoined,
			"this host has no free address in subnet 10.0.0.0/29 and cannot lease more: " + notJoined,
			"address 10.0.0.6 is outside this host's blocks and cannot be leased: " + notJoined,
		},
		{
			"forgotten", cluster.Refuse(cluster.Forgotten, forgotten), forgotten,
			"this host has no free address in subnet 10.0.0.0/29 and cannot lease more: " + forgotten,
			forgotten,
		},
		{
			"clone", cluster.Refuse(cluster.Clone, clone), clone,
			"this host has no free address in subnet 10.0.0.0/29 and cannot lease more: " + clone,
			clone,
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			h := newLab(t, "h1").hosts[0]
			id := must[string](t)(h.network("10.0.0.0/29", "", ""))
			h.refuse = func(context.Context) error { return c.err }
			_, err := h.network("10.1.0.0/24", "", "")
			wantErr(t, err, c.network)
			for range 2 {
				must[netip.Addr](t)(h.start(id, "", "")) // Local addresses can still be allocated.
			}
			_, err = h.start(id, "", "")
			wantErr(t, err, c.address)
			_, err = h.start(id, "10.0.0.6", "")
			wantErr(t, err, c.exact)
			var refusal *cluster.Refusal
			if errors.As(err, &refusal) != errors.As(c.err, &refusal) {
				t.Errorf("%v hides the refusal", err)
			}
		})
	}
}

// TestNoCallHangs checks that every call returns within its timeout when the cluster never responds, even if many calls
// wait for each other.
func TestNoCallHangs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLab(t, "h1", "h2")
		h := l.hosts[0]
		id := must[string](t)(h.network("10.0.0.0/28", "", ""))
		must[string](t)(l.hosts[1].network("10.0.0.0/28", "", ""))
		for range 6 {
			must[netip.Addr](t)(h.start(id, "", ""))
		}
		h.refuse = func(ctx context.Context) error {
			<-ctx.Done()
			return errors.New("reach the voter host2 (10.0.0.2:7950): no answer; new networks and blocks wait until it returns")
		}
		l.hosts[1].unresponsive = true
		calls := map[string]func() error{
			"address": func() error { _, err := h.start(id, "", ""); return err },
			"--ip":    func() error { _, err := h.start(id, "10.0.0.9", ""); return err },
			"network": func() error { _, err := h.network("10.1.0.0/24", "", ""); return err },
			"picked":  func() error { _, _, err := h.requestPool("", "", nil); return err },
			"gateway": func() error { _, err := h.requestAddress(id, "10.0.0.14", forGateway); return err },
		}
		var wg sync.WaitGroup
		for name, call := range calls {
			for range 4 {
				wg.Go(func() {
					begin := time.Now()
					err := call()
					if took := time.Since(begin); took > callTimeout {
						t.Errorf("%s answered after %s", name, took)
					}
					namesCause := err != nil && (strings.Contains(err.Error(), "reach the voter host2") ||
						strings.Contains(err.Error(), "wait for an earlier request on pool"))
					if err == nil || (name != "gateway" && !namesCause) {
						t.Errorf("%s: %v", name, err)
					}
				})
			}
		}
		wg.Wait()
	})
}

// fakeLAN implements LAN with a configurable set of external devices.
type fakeLAN struct {
	mu       sync.Mutex
	devices  map[netip.Addr]string // MAC address of the device that uses each address
	found    map[netip.Addr]bool   // addresses that Probe found in use
	probed   []netip.Addr
	proxyMAC string // if set, this device responds for every address
}

func (s *fakeLAN) install(h *host) { h.cfg.LAN = s }

func (s *fakeLAN) Probe(_ context.Context, _ cluster.PoolKey, a netip.Addr) (string, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.probed = append(s.probed, a)
	who, taken := s.devices[a]
	if s.proxyMAC != "" {
		who, taken = s.proxyMAC, true
	}
	if delete(s.found, a); taken {
		s.found[a] = true
	}
	return who, taken
}

func (s *fakeLAN) Conflicts(key cluster.PoolKey) []netip.Addr {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.DeleteFunc(slices.Collect(maps.Keys(s.found)), func(a netip.Addr) bool { return !key.Prefix.Contains(a) })
}

func newFakeLAN(t *testing.T, used ...string) (*fakeLAN, *host) {
	t.Helper()
	s := &fakeLAN{devices: map[netip.Addr]string{}, found: map[netip.Addr]bool{}}
	for _, a := range used {
		s.devices[addr(a)] = "02:00:00:00:00:63"
	}
	h := newLab(t, "h1", "h2").hosts[0]
	s.install(h)
	return s, h
}

func conflicts(h *host) string {
	var out []string
	for _, s := range h.Status() {
		for _, c := range s.Conflicts {
			out = append(out, c.Addr.String()+" "+c.Holder)
		}
	}
	return strings.Join(out, ", ")
}

// An address that an external device uses is skipped and shown in the status. It is allocated once the device is gone.
func TestLANConflictsAreSkipped(t *testing.T) {
	s, h := newFakeLAN(t, "10.0.0.2", "10.0.0.4")
	id := must[string](t)(h.network("10.0.0.0/24", "", ""))
	for _, want := range []string{"10.0.0.3", "10.0.0.5", "10.0.0.6"} {
		if a := must[netip.Addr](t)(h.start(id, "", "")); a != addr(want) {
			t.Errorf("got %s, want %s", a, want)
		}
	}
	if want := []netip.Addr{addr("10.0.0.2"), addr("10.0.0.3"), addr("10.0.0.4"), addr("10.0.0.5"), addr("10.0.0.6")}; !slices.Equal(s.probed, want) {
		t.Errorf("probed %v, want each once", s.probed)
	}
	if got := conflicts(h); got != "10.0.0.2 02:00:00:00:00:63, 10.0.0.4 02:00:00:00:00:63" {
		t.Errorf("status: %s", got)
	}
	if used := h.Used(keyOf(id)); len(used) != 3 {
		t.Errorf("used %v", used)
	}
	s.found = map[netip.Addr]bool{addr("10.0.0.4"): true} // The device at 10.0.0.2 is gone.
	delete(s.devices, addr("10.0.0.2"))
	h.lan.clearOldConflicts()
	if got := conflicts(h); got != "10.0.0.4 02:00:00:00:00:63" {
		t.Errorf("status: %s", got)
	}
	h.lab.advance(unusedPoolRetention)
	seen := map[netip.Addr]bool{}
	for range 10 {
		seen[must[netip.Addr](t)(h.start(id, "", ""))] = true
	}
	if !seen[addr("10.0.0.2")] || seen[addr("10.0.0.4")] {
		t.Errorf("handed out %v", seen)
	}
}

// A recall does not release addresses that external devices use.
func TestLANConflictsAreNotRecalled(t *testing.T) {
	_, h := newFakeLAN(t, "10.0.0.2", "10.0.0.3")
	other := h.lab.hosts[1]
	id := must[string](t)(h.network("10.0.0.0/29", "", "")) // .2 to .6 are available for containers
	h.stop(id, must[netip.Addr](t)(h.start(id, "", "")))
	far := must[string](t)(other.network("10.0.0.0/29", "", ""))
	for range 3 {
		if a := must[netip.Addr](t)(other.start(far, "", "")); a.Less(addr("10.0.0.4")) {
			t.Errorf("got %s", a)
		}
	}
}

func TestExactAddressInUseOnLAN(t *testing.T) {
	s, h := newFakeLAN(t, "10.0.0.2")
	id := must[string](t)(h.network("10.0.0.0/24", "", ""))
	for range 2 {
		_, err := h.start(id, "10.0.0.2", "web")
		wantErr(t, err, "address 10.0.0.2 of subnet 10.0.0.0/24 is in use on the LAN by 02:00:00:00:00:63; choose another address, or reconfigure the device with that MAC address")
	}
	if used := h.Used(keyOf(id)); len(used) > 0 {
		t.Errorf("used %v", used)
	}
	delete(s.devices, addr("10.0.0.2")) // A repeated request probes the address again.
	if a := must[netip.Addr](t)(h.start(id, "10.0.0.2", "web")); a != addr("10.0.0.2") || conflicts(h) != "" {
		t.Errorf("got %s, conflicts %s", a, conflicts(h))
	}
}

// Gateway and auxiliary addresses are expected to belong to other devices, so they are not probed.
func TestGatewayIsNotProbed(t *testing.T) {
	s, h := newFakeLAN(t, "10.0.0.1", "10.0.0.9")
	must[string](t)(h.network("10.0.0.0/24", "", "10.0.0.1", "10.0.0.9"))
	if len(s.probed) > 0 {
		t.Errorf("probed %v", s.probed)
	}
}

func TestProxyARP(t *testing.T) {
	s, h := newFakeLAN(t)
	s.proxyMAC = "02:00:00:00:00:01"
	id := must[string](t)(h.network("10.0.0.0/24", "", ""))
	_, err := h.start(id, "", "")
	wantErr(t, err, "8 consecutive addresses of subnet 10.0.0.0/24 are in use on the LAN (the last, 10.0.0.17, by 02:00:00:00:00:01); "+
		"use --ip-range or --aux-address to exclude the addresses of external devices, or disable proxy ARP if one device responds for all addresses")
	if used := h.Used(keyOf(id)); len(used) > 0 {
		t.Errorf("used %v", used)
	}
	// The network can be removed, and its addresses are released after a day.
	h.remove(id)
	s.found = nil
	h.lan.clearOldConflicts()
	h.lab.advance(unusedPoolRetention)
	h.runBackground()
	if st := h.Status(); len(st) > 0 {
		t.Errorf("status %+v", st)
	}
}

// TestUnleased checks that PoolStatus.Unleased counts each address once if it is in the range of a local network and no
// host has leased it.
func TestUnleased(t *testing.T) {
	for _, c := range []struct {
		subnet string
		ranges []string // one --ip-range per network on the host
		size   int      // usable addresses in the union of the ranges
	}{
		{"10.0.0.0/24", []string{""}, 253},
		{"10.0.0.0/24", []string{"10.0.0.128/25"}, 127},
		{"10.0.0.0/24", []string{"10.0.0.64/26", "10.0.0.128/25"}, 64 + 127},
		{"10.0.0.0/24", []string{"10.0.0.128/26", "10.0.0.128/25"}, 127},
		{"10.0.0.0/24", []string{"10.0.0.128/26", ""}, 253},
		{"fd00::/48", []string{"fd00::/64", "fd00:0:0:1::/64"}, math.MaxInt},
	} {
		h := newLab(t, "h1").hosts[0]
		for _, within := range c.ranges {
			must[string](t)(h.network(c.subnet, within, ""))
		}
		s := h.Status()[0]
		want := c.size
		if want < math.MaxInt {
			want -= s.Free
		}
		if s.Free == 0 || s.Unleased != want {
			t.Errorf("%s %v: %d unleased with %d in blocks, want %d", c.subnet, c.ranges, s.Unleased, s.Free, want)
		}
	}
}

// TestStoredEncoding pins the on-disk format, because later releases must be able to read it.
func TestStoredEncoding(t *testing.T) {
	key := cluster.PoolKey{Space: "lab", Prefix: netip.MustParsePrefix("10.1.0.0/24")}
	addr := netip.MustParseAddr("10.1.0.9")
	at := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	rec := record{Pool: cluster.Pool{Key: key}, Index: 7, Auto: true, Uses: map[string]int{"lab|10.1.0.0/24": 1}, UnusedSince: at}
	ops := append(opsOf([]lease.Write{
		{Generation: &lease.Generation{Cluster: "c1", Seen: 3, Confirmed: 2}},
		{Lease: 258, Pool: key, Block: &lease.Block{Lease: 258, Pool: key, Prefix: netip.MustParsePrefix("10.1.0.8/29"), Draining: true, Exact: true, Holes: []netip.Addr{addr}}},
		{Pool: key, Addr: addr, Used: &lease.Use{Name: "web", Since: at, Seq: 5}},
		{Pool: key, Addr: addr, Freed: &lease.Freed{Name: "web", At: at}},
	}), put(poolBucket, poolKey(key), rec))
	want := []string{
		`host "standing" {"cluster":"c1","known":3,"held":2}`,
		`blocks "\x00\x00\x00\x00\x00\x00\x01\x02" {"pool":"lab|10.1.0.0/24","block":"10.1.0.8/29","draining":true,"exact":true,"holes":["10.1.0.9"]}`,
		`used "lab|10.1.0.0/24\x00\n\x01\x00\t" {"name":"web","since":"2026-01-02T03:04:05Z"}`,
		`freed "lab|10.1.0.0/24\x00\n\x01\x00\t" `,
		`used "lab|10.1.0.0/24\x00\n\x01\x00\t" `,
		`freed "lab|10.1.0.0/24\x00\n\x01\x00\t" {"at":"2026-01-02T03:04:05Z","name":"web"}`,
		`pools "lab|10.1.0.0/24" {"pool":{"key":"lab|10.1.0.0/24","gateway":"","reserved":null,"holders":null,"cursor":""},"index":7,"auto":true,"uses":{"lab|10.1.0.0/24":1},"parked":"2026-01-02T03:04:05Z"}`,
	}
	for n, o := range ops {
		if got := fmt.Sprintf("%s %q %s", o.bucket, o.key, o.value); got != want[n] {
			t.Errorf("write %d:\n got %s\nwant %s", n, got, want[n])
		}
	}
}
