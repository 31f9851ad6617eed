package ipam

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	docker "github.com/docker/go-plugins-helpers/ipam"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestStartsNeedNoClusterAfterPrepare(t *testing.T) {
	for _, subnet := range []string{"10.0.0.0/24", "fd00:1::/64"} {
		h := newLab(t, "h1").hosts[0]
		id := must[string](t)(h.network(subnet, "", ""))
		h.SetReachable(false)
		for range 5 {
			a := must[netip.Addr](t)(h.start(id, "", ""))
			h.stop(id, a)
			h.reboot()
		}
	}
}

func TestParallelStartsGetDistinctAddresses(t *testing.T) {
	h := newLab(t, "h1").hosts[0]
	id := must[string](t)(h.network("10.0.0.0/24", "", ""))
	var wg sync.WaitGroup
	got := make([]netip.Addr, 50)
	for n := range got {
		wg.Go(func() {
			a, err := h.start(id, "", fmt.Sprint("c", n))
			if err != nil {
				t.Error(err)
			}
			got[n] = a
		})
	}
	wg.Wait()
	slices.SortFunc(got, netip.Addr.Compare)
	if n := len(slices.Compact(slices.Clone(got))); n != 50 {
		t.Fatalf("%d distinct addresses of 50: %v", n, got)
	}
	for _, a := range got {
		wg.Go(func() {
			if err := h.ReleaseAddress(t.Context(), &docker.ReleaseAddressRequest{PoolID: id, Address: a.String()}); err != nil {
				t.Error(err)
			}
		})
	}
	wg.Wait()
	if used := h.Used(keyOf(id)); len(used) != 0 {
		t.Errorf("still used: %v", used)
	}
}

func TestAddressSurvivesRestartByName(t *testing.T) {
	l := newLab(t, "h1")
	h := l.hosts[0]
	id := must[string](t)(h.network("10.0.0.0/24", "", ""))
	a := must[netip.Addr](t)(h.start(id, "", "web"))
	must[netip.Addr](t)(h.start(id, "", "db"))
	h.stop(id, a)
	if b := must[netip.Addr](t)(h.start(id, "", "other")); b == a {
		t.Errorf("%s given to another at once", a)
	}
	h.reboot()
	if b := must[netip.Addr](t)(h.start(id, "", "web")); b != a {
		t.Errorf("web had %s, and got %s", a, b)
	}
	// After an unclean shutdown, Docker has not released the address, and its endpoint is gone.
	h.reboot()
	h.setLive(id, a, false)
	if b := must[netip.Addr](t)(h.start(id, "", "web")); b != a {
		t.Errorf("web had %s, and got %s after an unclean shutdown", a, b)
	}
	// A second endpoint with the same name, in another Docker network on the pool, gets a different address.
	if b := must[netip.Addr](t)(h.start(id, "", "web")); b == a {
		t.Errorf("%s given twice", a)
	}
	if lease := h.LeaseOf(keyOf(id), a); lease == 0 || lease != h.Used(keyOf(id))[0].Lease {
		t.Errorf("lease of %s is %d", a, lease)
	}
}

func TestFreedAddressesAreReusedLast(t *testing.T) {
	l := newLab(t, "h1")
	h := l.hosts[0]
	id := must[string](t)(h.network("10.0.0.0/24", "", ""))
	h.SetReachable(false)
	a := must[netip.Addr](t)(h.start(id, "", ""))
	b := must[netip.Addr](t)(h.start(id, "", ""))
	h.stop(id, b)
	l.advance(time.Second)
	h.stop(id, a)
	var order []netip.Addr
	for range 6 {
		order = append(order, must[netip.Addr](t)(h.start(id, "", "")))
	}
	if order[4] != b || order[5] != a {
		t.Errorf("freed %s, then %s; handed out %v", b, a, order)
	}
}

func TestStaticAddresses(t *testing.T) {
	l := newLab(t, "h1", "h2")
	h1, h2 := l.hosts[0], l.hosts[1]
	id := must[string](t)(h1.network("10.0.0.0/24", "10.0.0.0/26", ""))
	must[string](t)(h2.network("10.0.0.0/24", "", ""))

	own := must[netip.Addr](t)(h1.start(id, "10.0.0.2", "own"))
	must[netip.Addr](t)(h1.start(id, "10.0.0.200", "far")) // outside the --ip-range
	for _, c := range []struct {
		name, address, want string
		h                   *host
	}{
		{"network address", "10.0.0.0", "address 10.0.0.0 is the network or broadcast address of subnet 10.0.0.0/24; choose another address", h1},
		{"gateway", "10.0.0.1", "address 10.0.0.1 is the gateway of subnet 10.0.0.0/24; choose another address", h1},
		{"elsewhere", "10.1.0.1", "address 10.1.0.1 is outside subnet 10.0.0.0/24", h1},
		{"live here", "10.0.0.200", "address 10.0.0.200 of subnet 10.0.0.0/24 is in use by far on this host; choose another address or release this one first", h1},
		{"live here, own block", own.String(), "address 10.0.0.2 of subnet 10.0.0.0/24 is in use by own on this host; choose another address or release this one first", h1},
		{"used there", "10.0.0.200", "address 10.0.0.200 of subnet 10.0.0.0/24 is in use by far on h1; choose another address or release this one first", h2},
	} {
		_, err := c.h.start(id, c.address, "new")
		if c.want == "" {
			t.Fatal(c.name)
		}
		wantErr(t, err, c.want)
	}
	h2.holders[addr("10.0.0.200")] = "h1"
	_, err := h2.start(id, "10.0.0.200", "new")
	wantErr(t, err, "address 10.0.0.200 of subnet 10.0.0.0/24 is in use by host h1 or one of its containers; choose another address")
	delete(h2.holders, addr("10.0.0.200"))

	// Once the address is free, it can move to the other host and back.
	for range 2 {
		h1.stop(id, addr("10.0.0.200"))
		must[netip.Addr](t)(h2.start(id, "10.0.0.200", "far"))
		h2.stop(id, addr("10.0.0.200"))
		must[netip.Addr](t)(h1.start(id, "10.0.0.200", "far"))
	}
	// The address is not allocated to other containers while other addresses are free.
	h1.stop(id, addr("10.0.0.200"))
	for range 20 {
		if a := must[netip.Addr](t)(h1.start(id, "", "")); a == addr("10.0.0.200") {
			t.Errorf("%s given to somebody who did not ask for it", a)
		}
	}
	h1.SetReachable(false)
	must[netip.Addr](t)(h1.start(id, "10.0.0.200", "far"))
}

func TestRepeatedAddressRequest(t *testing.T) {
	l := newLab(t, "h1")
	h := l.hosts[0]
	id := must[string](t)(h.network("10.0.0.0/24", "", ""))
	for range 2 { // Docker repeats a request if the response is lost.
		must[netip.Addr](t)(h.requestAddress(id, "10.0.0.5", nil))
		must[netip.Addr](t)(h.requestAddress(id, "10.0.0.99", options{endpointName: "web"}))
	}
	_, err := h.requestAddress(id, "10.0.0.99", options{endpointName: "db"})
	wantErr(t, err, "address 10.0.0.99 of subnet 10.0.0.0/24 is in use by web on this host; choose another address or release this one first")
	l.advance(endpointGracePeriod)
	must[netip.Addr](t)(h.requestAddress(id, "10.0.0.99", options{endpointName: "db"}))
	if used := h.Used(keyOf(id)); len(used) != 2 || used[1].Name != "db" {
		t.Errorf("used %+v", used)
	}
}

func TestUnknownPoolOfAddress(t *testing.T) {
	h := newLab(t, "h1").hosts[0]
	_, err := h.requestAddress("|10.0.0.0/24", "", nil)
	wantErr(t, err, "pool 10.0.0.0/24 is not known on this host; remove the Docker network and create it again")
	_, err = h.RequestAddress(t.Context(), &docker.RequestAddressRequest{PoolID: "LocalDefault/10.0.0.0/24"})
	wantErr(t, err, `pool ID "LocalDefault/10.0.0.0/24" was not issued by isthmus`)
	wantErr(t, h.Prepare(t.Context(), []cluster.PoolKey{{Prefix: prefix("10.0.0.0/24")}}),
		"prepare pool 10.0.0.0/24: Docker has not requested the pool from isthmus on this host; create the network with --ipam-driver")
	for _, a := range []string{"10.0.0.1", "", "x"} {
		for _, id := range []string{"|10.0.0.0/24", "x"} {
			if err := h.ReleaseAddress(t.Context(), &docker.ReleaseAddressRequest{PoolID: id, Address: a}); err != nil {
				t.Errorf("release of %q in %q: %v", a, id, err)
			}
		}
	}
}

// TestFullPool runs on virtual time. In real time, a machine that stalls for two seconds would make a recall time out
// and fail the test spuriously.
func TestFullPool(t *testing.T) { synctest.Test(t, testFullPool) }

func testFullPool(t *testing.T) {
	l := newLab(t, "host1", "host2")
	h1, h2 := l.hosts[0], l.hosts[1]
	id := must[string](t)(h1.network("10.0.0.0/29", "", ""))
	must[string](t)(h2.network("10.0.0.0/29", "", ""))
	for range 4 {
		must[netip.Addr](t)(h1.start(id, "", "")) // recalled from host2 if it holds unused addresses
	}
	must[netip.Addr](t)(h2.start(id, "", ""))
	for _, h := range l.hosts {
		_, err := h.start(id, "", "")
		wantErr(t, err, "subnet 10.0.0.0/29 is full: all 5 addresses are allocated (per host: host1 4, host2 1); release an address or create a larger network")
	}
	h1.stop(id, h1.Used(keyOf(id))[3].Addr)
	must[netip.Addr](t)(h2.start(id, "", ""))

	small := must[string](t)(h1.network("10.1.0.0/24", "10.1.0.0/30", ""))
	for range 2 {
		must[netip.Addr](t)(h1.start(small, "", ""))
	}
	_, err := h1.start(small, "", "")
	wantErr(t, err, "range 10.1.0.0/30 of subnet 10.1.0.0/24 is full: all 2 addresses are allocated (per host: host1 2); release an address or create a larger network")
	_, err = h1.network("10.2.0.0/32", "", "10.2.0.0")
	wantErr(t, err, "subnet 10.2.0.0/32 has no usable address for containers; create a larger network")
}

func TestDiskFull(t *testing.T) {
	h := newLab(t, "h1").hosts[0]
	id := must[string](t)(h.network("10.0.0.0/24", "", ""))
	a := must[netip.Addr](t)(h.start(id, "", ""))
	h.db.Close()
	_, err := h.start(id, "", "")
	wantErr(t, err, "store addresses: database not open")
	if err := h.Free(t.Context(), keyOf(id), a); err == nil {
		t.Error("freed without a disk")
	}
	if used := h.Used(keyOf(id)); len(used) != 1 || used[0].Addr != a {
		t.Errorf("used %v", used)
	}
}

func TestWaitIsBounded(t *testing.T) {
	h := newLab(t, "h1").hosts[0]
	id, _, err := h.requestPool("10.0.0.0/24", "", nil)
	if err != nil {
		t.Fatal(err)
	}
	p, _ := h.find(keyOf(id))
	p.proposalLock <- struct{}{} // simulates an earlier request that never completes
	defer func() { <-p.proposalLock }()
	ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
	defer cancel()
	_, err = h.RequestAddress(ctx, &docker.RequestAddressRequest{PoolID: id})
	if !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("error %v", err)
	}
}

// TestReleasedWhileLive checks that an address is not allocated again while an endpoint uses it, even if Docker has
// released it.
func TestReleasedWhileLive(t *testing.T) {
	l := newLab(t, "h1")
	h := l.hosts[0]
	id := must[string](t)(h.network("fd00:1::/126", "", "")) // two addresses for containers
	web := must[netip.Addr](t)(h.start(id, "", "web"))
	h.free(id, web)
	for range 3 {
		other := must[netip.Addr](t)(h.start(id, "", ""))
		if other == web {
			t.Fatalf("%s is handed out again", web)
		}
		h.stop(id, other)
	}
	h.setLive(id, web, false) // the container has exited
	for range 2 {
		h.sweep()
		l.advance(idleTimeout)
	}
	if used := h.Used(keyOf(id)); len(used) > 0 {
		t.Errorf("still used: %v", used)
	}
	h.orphans = true // Docker removes a container whose endpoint the driver has no record of.
	h.free(id, must[netip.Addr](t)(h.start(id, "", "")))
	if used := h.Used(keyOf(id)); len(used) > 0 {
		t.Errorf("used by a removed container: %v", used)
	}
}

// TestExactAddressInRemoteBlock checks that an --ip may be in the block of another host, which then releases only that
// address.
func TestExactAddressInRemoteBlock(t *testing.T) {
	l := newLab(t, "h1", "h2", "h3")
	h1, h2, h3 := l.hosts[0], l.hosts[1], l.hosts[2]
	var id string
	for _, h := range l.hosts {
		id = must[string](t)(h.network("10.0.0.0/24", "", ""))
	}
	web := must[netip.Addr](t)(h1.start(id, "", "web"))
	block := blocksOf(h1, id)[0]
	db := last(block)
	must[netip.Addr](t)(h2.start(id, db.String(), "db"))
	if !blocksOf(h1, id)[0].Contains(web) || !slices.Equal(h1.Status()[0].Blocks[0].Holes, []netip.Addr{db}) {
		t.Fatalf("h1 has %+v", h1.Status()[0].Blocks)
	}
	if h1.LeaseOf(keyOf(id), db) != 0 || h2.LeaseOf(keyOf(id), db) == 0 {
		t.Error("the lease did not move")
	}
	// h1 never allocates the address from its block again, not even after it has recalled the address.
	for range 8 {
		if a := must[netip.Addr](t)(h1.start(id, "", "")); a == db {
			t.Fatalf("%s given to h1", a)
		}
	}
	_, err := h1.start(id, db.String(), "thief")
	wantErr(t, err, "address "+db.String()+" of subnet 10.0.0.0/24 is in use by db on h2; choose another address or release this one first")
	h2.stop(id, db)
	must[netip.Addr](t)(h3.start(id, db.String(), "db"))
	h3.stop(id, db)
	must[netip.Addr](t)(h1.start(id, db.String(), "db"))
	h1.reboot()
	if h1.LeaseOf(keyOf(id), db) == 0 {
		t.Error("the address that came back is not leased after a restart")
	}
}

func last(p netip.Prefix) netip.Addr { return offset(p, 1<<(p.Addr().BitLen()-p.Bits())-1) }

// TestHoleIsStoredBeforeRelease crashes the holder before and after it proposes the Release, and checks that the two
// hosts never both allocate the address.
func TestHoleIsStoredBeforeRelease(t *testing.T) {
	for _, at := range []string{"before", "after"} {
		t.Run(at, func(t *testing.T) {
			l := newLab(t, "h1", "h2")
			h1, h2 := l.hosts[0], l.hosts[1]
			id := must[string](t)(h1.network("10.0.0.0/24", "", ""))
			must[string](t)(h2.network("10.0.0.0/24", "", ""))
			must[netip.Addr](t)(h1.start(id, "", "web"))
			h1.crashAt = func(c cluster.Command) (bool, bool) {
				mine := c.Release != nil
				return mine && at == "before", mine && at == "after"
			}
			if _, err := h2.start(id, "10.0.0.5", "db"); err == nil {
				t.Fatal("the holder crashed, and the address was handed out")
			}
			h1.crashAt = nil
			h1.open()
			if err := h1.Hello(); err != nil {
				t.Fatal(err)
			}
			if _, err := h1.requestAddress(id, "10.0.0.5", options{endpointName: "other"}); err != nil {
				t.Fatal(err) // h1 should get a new lease on that single address
			}
			for _, b := range h1.Status()[0].Blocks {
				if b.Block.Bits() < 32 && !slices.Contains(b.Holes, addr("10.0.0.5")) {
					t.Errorf("the hole is gone: %+v", b)
				}
			}
			h1.free(id, addr("10.0.0.5"))
			must[netip.Addr](t)(h2.start(id, "10.0.0.5", "db"))
			h1.runBackground()
			if due := h1.keeper.Releases(keyOf(id)); len(due) > 0 {
				t.Errorf("releases still pending: %+v", due)
			}
		})
	}
}

func TestHolderThatIsDown(t *testing.T) {
	l := newLab(t, "h1", "h2")
	h1, h2 := l.hosts[0], l.hosts[1]
	id := must[string](t)(h1.network("10.0.0.0/24", "", ""))
	must[string](t)(h2.network("10.0.0.0/24", "", ""))
	h1.crash()
	_, err := h2.start(id, "10.0.0.5", "db")
	wantErr(t, err, "address 10.0.0.5 of subnet 10.0.0.0/24 is in a block of host h1, which is not responding (connection refused); choose another address or bring h1 back online; if the host is permanently gone, `isthmus node rm h1 --dead` releases its addresses")
}

// TestUnresponsiveHoldersCauseLittleDelay checks that unresponsive hosts neither prevent a recall from a responsive
// host nor delay a container start beyond the timeout.
func TestUnresponsiveHoldersCauseLittleDelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLab(t, "h0", "h1", "h2", "h3")
		var id string
		for _, h := range l.hosts {
			id = must[string](t)(h.network("10.0.0.0/28", "", ""))
			must[netip.Addr](t)(h.start(id, "", h.name))
		}
		h0, h1 := l.hosts[0], l.hosts[1]
		for range 9 {
			must[netip.Addr](t)(h0.start(id, "", ""))
		}
		l.hosts[2].unresponsive, l.hosts[3].unresponsive = true, true
		begin := time.Now()
		_, err := h0.start(id, "", "")
		wantErr(t, err, "subnet 10.0.0.0/28 is full: all 13 addresses are allocated (per host: h0 10, h1 1, h2 1, h3 1); release an address or create a larger network (h2, h3 are not responding, so their unused addresses cannot be reclaimed now; `isthmus node rm` releases the addresses of a host that is permanently gone)")
		if took := time.Since(begin); took > recallTimeout {
			t.Errorf("refused after %s", took)
		}
		h1.stop(id, h1.Used(keyOf(id))[0].Addr)
		begin = time.Now()
		must[netip.Addr](t)(h0.start(id, "", ""))
		if took := time.Since(begin); took > recallTimeout {
			t.Errorf("started after %s", took)
		}
		begin = time.Now()
		_, err = h0.start(id, l.hosts[2].Used(keyOf(id))[0].Addr.String(), "")
		if err == nil || !strings.Contains(err.Error(), "is in a block of host h2, which is not responding") {
			t.Errorf("--ip of a silent host: %v", err)
		}
		if took := time.Since(begin); took > recallTimeout {
			t.Errorf("refused after %s", took)
		}
	})
}
