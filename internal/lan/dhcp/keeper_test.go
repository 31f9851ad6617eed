package dhcp_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/insomniacslk/dhcp/dhcpv4"
	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/lan/dhcp"
)

// memStore is an in-memory Store.
type memStore struct {
	mu     sync.Mutex
	leases map[dhcp.Key]dhcp.Lease
	broken error
}

func (d *memStore) Load() (map[dhcp.Key]dhcp.Lease, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return maps.Clone(d.leases), d.broken
}

func (d *memStore) Put(k dhcp.Key, l dhcp.Lease) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.broken == nil {
		d.leases[k] = l
	}
	return d.broken
}

func (d *memStore) Delete(k dhcp.Key) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	delete(d.leases, k)
	return d.broken
}

// keeperFixture is a fixture with a running Keeper.
type keeperFixture struct {
	*fixture
	*dhcp.Keeper
	disk    *memStore
	log     bytes.Buffer
	holders map[netip.Addr]string // MAC addresses of other devices that use an address
	peers   dhcp.Peers
	stop    func()
}

func withKeeper(t *testing.T, test func(k *keeperFixture)) {
	t.Helper()
	bubble(t, func(b *fixture) {
		k := &keeperFixture{fixture: b, disk: &memStore{leases: map[dhcp.Key]dhcp.Lease{}}, holders: map[netip.Addr]string{}}
		k.run()
		defer func() { k.stop() }()
		test(k)
	})
}

// stored returns the leases in the store.
func (k *keeperFixture) stored() map[dhcp.Key]dhcp.Lease {
	leases, _ := k.disk.Load()
	return leases
}

// setHolder lets another device use an address. An empty MAC address removes the device.
func (k *keeperFixture) setHolder(a netip.Addr, mac string) {
	k.do(func() { k.holders[a] = mac })
}

// held returns the addresses of the Keeper's leases in a group, sorted.
func (k *keeperFixture) held(group string) (out []netip.Addr) {
	for _, s := range k.Status() {
		if s.Key.Group == group {
			out = append(out, s.Key.Addr)
		}
	}
	return out
}

// run starts a Keeper with the current contents of the store.
func (k *keeperFixture) run() {
	k.Helper()
	log := logrus.New()
	log.SetOutput(&k.log)
	var err error
	k.Keeper, err = dhcp.NewKeeper(dhcp.Config{Store: k.disk, Log: log, Client: &k.Client, Peers: k.peers,
		Probe: func(_ context.Context, _ string, a netip.Addr) (holder string) {
			k.do(func() { holder = k.holders[a] })
			return holder
		}})
	if err != nil {
		k.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	go func() { ended <- k.Keeper.Run(ctx) }()
	k.stop = func() {
		cancel()
		if err := <-ended; err != nil {
			k.Error(err)
		}
	}
}

func (k *keeperFixture) restart(down time.Duration) {
	k.Helper()
	k.stop()
	time.Sleep(down)
	k.run()
	time.Sleep(time.Second)
}

func (k *keeperFixture) get(name string) dhcp.Key {
	k.Helper()
	return dhcp.Key{Group: "lab", Addr: k.obtainKept(requestFor(name)).Prefix.Addr()}
}

func (k *keeperFixture) obtainKept(r dhcp.Request) dhcp.Lease {
	k.Helper()
	l, err := k.Keeper.Obtain(k.Context(), "lab", r)
	if err != nil {
		k.Fatal(err)
	}
	return l
}

func (k *keeperFixture) must(err error) {
	k.Helper()
	if err != nil {
		k.Fatal(err)
	}
}

// advanceTo advances virtual time to the given offset from the start of the test.
func (k *keeperFixture) advanceTo(to time.Duration) {
	k.Helper()
	time.Sleep(time.Until(k.start.Add(to)))
	synctest.Wait()
}

// wantStatus checks that there is exactly one lease and that it has the given status.
func (k *keeperFixture) wantStatus(lost bool, problem string) {
	k.Helper()
	st := k.Keeper.Status()
	if len(st) != 1 || st[0].Lost != lost || (problem == "") != (st[0].Problem == "") || !strings.Contains(st[0].Problem, problem) {
		k.Errorf("after %s: status %+v, want lost=%v, problem %q", time.Since(k.start), st, lost, problem)
	}
}

// times returns the type and the time, rounded to seconds, of each message that was sent since the previous call.
func (k *keeperFixture) times() string {
	var out []string
	for _, s := range k.Sent() {
		m, err := dhcpv4.FromBytes(s.Frame[42:])
		if err != nil {
			k.Fatal(err)
		}
		out = append(out, fmt.Sprintf("%s %s", s.At.Sub(k.start).Round(time.Second), m.MessageType()))
	}
	return strings.Join(out, ", ")
}

// A one-hour lease is renewed every half hour, over the course of a day.
func TestKeeperRenews(t *testing.T) {
	withKeeper(t, func(k *keeperFixture) {
		k.reaches = func(netip.Addr) bool { return true }
		changed := k.Subscribe()
		key := k.get("web")
		k.takeLog()
		<-changed
		k.advanceTo(24 * time.Hour)
		if n := strings.Count(k.takeLog(), "to me, in use 192.0.2.10"); n != 47 && n != 48 {
			k.Errorf("%d renewals in a day", n)
		}
		k.wantStatus(false, "")
		if l, _ := k.Keeper.Lease(key); l.Expires.Before(time.Now().Add(30*time.Minute)) || k.stored()[key].Expires != l.Expires {
			k.Errorf("lease until %s, on disk %s", l.Expires, k.stored()[key].Expires)
		}
		select {
		case <-changed:
			k.Error("a renewal that changed only the times notified subscribers")
		default:
		}
		k.do(func() {
			k.extra = func(m *dhcpv4.DHCPv4) { m.UpdateOption(dhcpv4.OptRouter([]byte{192, 0, 2, 254})) }
		})
		time.Sleep(time.Hour)
		<-changed
		if l, _ := k.Keeper.Lease(key); l.Router != addr("192.0.2.254") {
			k.Errorf("router %s", l.Router)
		}
	})
}

// The container has a different MAC address than the one in the request. If the server refuses the new MAC address, the
// lease continues with the old one.
func TestKeeperSetMAC(t *testing.T) {
	withKeeper(t, func(k *keeperFixture) {
		k.reaches = func(netip.Addr) bool { return true }
		key := k.get("web")
		was, _ := k.Keeper.Lease(key)
		k.must(k.SetMAC(key, was.MAC, false))
		k.must(k.SetMAC(dhcp.Key{Group: "lab", Addr: addr("192.0.2.99")}, mac(77), true))
		k.takeLog()
		k.advanceTo(time.Minute)
		k.wantReceived()
		k.must(k.SetMAC(key, mac(77), true))
		k.advanceTo(2 * time.Minute)
		l, _ := k.Keeper.Lease(key)
		if l.MAC != mac(77) || k.stored()[key].MAC != mac(77) || !bytes.Equal(l.ClientID, was.ClientID) {
			k.Errorf("the lease is %+v, on disk %+v", l, k.stored()[key])
		}
		k.wantStatus(false, "")
		k.do(func() { k.refuse = "no" })
		k.takeLog()
		k.must(k.SetMAC(key, mac(78), true))
		k.advanceTo(10 * time.Minute)
		k.wantReceived("REQUEST from 02:00:00:00:00:4e, wants 192.0.2.10, called web")
		if s := k.Status()[0]; s.Lease.MAC != mac(77) || s.Lease.UserMAC != mac(78) || !s.MACRefused {
			k.Errorf("the status is %+v", s)
		}
		k.wantStatus(false, "")
		k.do(func() { k.refuse = "" })
		k.advanceTo(24 * time.Hour)
		k.wantStatus(false, "")
	})
}

// SetName sends the name to the server, and moves it from the container's previous lease to its current lease.
func TestKeeperSetName(t *testing.T) {
	withKeeper(t, func(k *keeperFixture) {
		old, key := k.get("web"), k.get("db")
		k.MarkIdle(old)
		k.takeLog()
		k.must(k.SetName(key, "web"))
		time.Sleep(time.Second)
		k.wantReceived("REQUEST from 02:00:00:00:00:32, wants 192.0.2.11, called web")
		if k.stored()[old].Hostname != "" || k.stored()[key].Hostname != "web" {
			k.Errorf("on disk: %+v", k.stored())
		}
	})
}

// The server stops responding for longer than the lease lasts (RFC 2131 section 4.4.5). The container keeps its
// address, and the lease is reacquired when the server returns.
func TestKeeperServerOutage(t *testing.T) {
	withKeeper(t, func(k *keeperFixture) {
		k.reaches = func(netip.Addr) bool { return true }
		k.get("web")
		k.do(func() { k.silent = true })
		k.Sent()
		k.advanceTo(29 * time.Minute)
		if got := k.times(); got != "" {
			k.Error(got)
		}
		k.advanceTo(52 * time.Minute)
		// Each attempt consists of three unicast REQUESTs, three broadcast REQUESTs and three DISCOVERs. The next
		// attempt follows after half of the time until T2.
		if got := k.times(); !strings.HasPrefix(got, "30m0s REQUEST, 30m1s REQUEST, 30m3s REQUEST, 30m6s REQUEST, 30m7s REQUEST, 30m9s REQUEST, 30m12s DISCOVER, 30m13s DISCOVER, 30m15s DISCOVER, 41m24s REQUEST, ") {
			k.Error(got)
		}
		k.wantStatus(false, "renew address 192.0.2.10 by DHCP on eth0: no DHCP server responded")
		k.advanceTo(54 * time.Minute)
		k.takeLog()
		k.advanceTo(59 * time.Minute)
		if got := k.takeLog(); strings.Contains(got, "to me") || !strings.Contains(got, "in use 192.0.2.10") {
			k.Errorf("rebinding: %s", got)
		}
		k.wantStatus(false, "rebind address")
		k.advanceTo(65 * time.Minute)
		k.wantStatus(true, "reacquire address 192.0.2.10")
		if n := strings.Count(k.log.String(), "a DHCP lease has ended"); n != 1 {
			k.Errorf("the loss was logged %d times", n)
		}
		k.takeLog()
		k.advanceTo(75 * time.Minute)
		if n := strings.Count(k.takeLog(), "DISCOVER"); n < 20 || n > 30 { // three transmissions per attempt
			k.Errorf("%d DISCOVERs in ten minutes", n)
		}
		k.do(func() { k.silent = false })
		k.advanceTo(77 * time.Minute)
		k.wantStatus(false, "")
		if !strings.Contains(k.log.String(), "reacquired a DHCP lease") {
			k.Error("the reacquired lease was not logged")
		}
	})
}

// A server that has lost its leases sends a NAK. The address is still free, so the client reacquires it.
func TestKeeperRefused(t *testing.T) {
	withKeeper(t, func(k *keeperFixture) {
		key := k.get("web")
		k.do(func() {
			k.given = map[string]netip.Addr{}
			k.reaches = func(netip.Addr) bool { return true }
			k.refuse = "who are you"
		})
		k.takeLog()
		k.advanceTo(31 * time.Minute)
		k.wantStatus(true, "reacquire address 192.0.2.10 by DHCP on eth0: DHCP server 192.0.2.1 refused the address: who are you")
		k.do(func() { k.refuse = "" })
		k.advanceTo(33 * time.Minute)
		k.wantStatus(false, "")
		k.do(func() { k.given = map[string]netip.Addr{"another": key.Addr}; k.refuse = "who are you" })
		k.advanceTo(64 * time.Minute)
		k.wantStatus(true, "offered 192.0.2.11 instead")
		k.takeLog()
		if err := k.Keeper.Release(k.Context(), key); err != nil {
			k.Error(err)
		}
		k.wantReceived() // No RELEASE is sent for an address that belongs to another client.
	})
}

func TestKeeperRestart(t *testing.T) {
	const confirm = "REQUEST from 02:00:00:00:00:32, wants 192.0.2.10, called web"
	withKeeper(t, func(k *keeperFixture) {
		key := k.get("web")
		k.takeLog()
		k.restart(time.Minute)
		k.wantReceived(confirm)
		k.wantStatus(false, "")
		if again := k.get("web"); again != key {
			k.Errorf("asked again: %s", again.Addr)
		}
		k.wantReceived(confirm)

		k.do(func() { k.silent = true })
		k.restart(time.Minute)
		time.Sleep(15 * time.Second)
		k.wantStatus(false, "confirm address 192.0.2.10 by DHCP on eth0: no DHCP server responded")
		k.do(func() { k.silent = false })
		time.Sleep(20 * time.Minute)
		k.wantStatus(false, "")
		k.takeLog()

		k.restart(2 * time.Hour) // the lease expires in the meantime
		k.wantReceived("DISCOVER from 02:00:00:00:00:32, wants 192.0.2.10, called web",
			"REQUEST from 02:00:00:00:00:32, wants 192.0.2.10, of 192.0.2.1, called web")
		k.wantStatus(false, "")

		k.do(func() { k.given = map[string]netip.Addr{string(dhcp.Identity("web")): addr("192.0.2.12")} })
		k.restart(time.Minute) // the server now has a different address for the client
		time.Sleep(10 * time.Second)
		k.wantStatus(true, "offered 192.0.2.12 instead")
		if next := k.get("web"); next.Addr != addr("192.0.2.12") {
			k.Errorf("asked again: %s", next.Addr)
		}
		k.do(func() { k.disk.broken = errors.New("disk is full") })
		if _, err := dhcp.NewKeeper(dhcp.Config{Store: k.disk, Log: logrus.New()}); !errors.Is(err, k.disk.broken) {
			k.Error(err)
		}
	})
}

func TestKeeperReleaseAndDecline(t *testing.T) {
	withKeeper(t, func(k *keeperFixture) {
		web, db := k.get("web"), k.get("db")
		if got := k.held("lab"); len(got) != 2 || got[0] != web.Addr || got[1] != db.Addr || len(k.held("other")) > 0 {
			k.Errorf("held %v", got)
		}
		k.takeLog()
		for range 2 {
			if err := k.Keeper.Release(k.Context(), web); err != nil {
				k.Error(err)
			}
		}
		k.wantReceived("RELEASE from 02:00:00:00:00:32 to me, in use 192.0.2.10, of 192.0.2.1")
		if _, ok := k.stored()[web]; ok || len(k.stored()) != 1 || len(k.held("lab")) != 1 {
			k.Errorf("on disk %v", k.stored())
		}
		if err := k.Keeper.Decline(k.Context(), db, "leased to another host"); err != nil {
			k.Error(err)
		}
		k.wantReceived("DECLINE from 02:00:00:00:00:32, wants 192.0.2.11, of 192.0.2.1: leased to another host")

		// The lease is deleted even if the server is unreachable.
		web = k.get("web")
		k.Fail(errors.New("network is down"))
		if err := k.Keeper.Release(k.Context(), web); err != nil || len(k.stored()) > 0 {
			k.Errorf("%v, on disk %v", err, k.stored())
		}
		if !strings.Contains(k.log.String(), "network is down") {
			k.Error("the failure was not logged")
		}
		k.Fail(nil)
		k.disk.broken = errors.New("disk is full")
		if _, err := k.Keeper.Obtain(k.Context(), "lab", requestFor("web")); !errors.Is(err, k.disk.broken) || len(k.held("lab")) > 0 {
			k.Errorf("without a disk: %v, held %v", err, k.held("lab"))
		}
	})
}

// If no server responds, RFC 2131 section 3.2 allows a client to keep using its lease until it expires.
func TestKeeperWithoutServer(t *testing.T) {
	for _, c := range []struct {
		name   string
		before func(k *keeperFixture, key dhcp.Key)
		after  time.Duration // delay until the container starts
		want   string        // expected error; if empty, the container gets its previous address
	}{
		{"a container restarts", func(k *keeperFixture, key dhcp.Key) { k.MarkIdle(key) }, time.Second, ""},
		{"all power was cut", func(k *keeperFixture, key dhcp.Key) { k.restart(20 * time.Minute); k.MarkIdle(key) }, time.Minute, ""},
		{"all power was cut, and the engine was killed", func(k *keeperFixture, _ dhcp.Key) { k.restart(20 * time.Minute) }, 5 * time.Minute, ""},
		{"the lease ended meanwhile", func(k *keeperFixture, key dhcp.Key) { k.restart(50 * time.Minute); k.MarkIdle(key) }, 11 * time.Minute, "no DHCP server responded"},
		{"somebody has it", func(k *keeperFixture, key dhcp.Key) { k.MarkIdle(key); k.setHolder(key.Addr, "02:00:00:00:00:63") }, time.Second, "no DHCP server responded"},
		{"another one is wanted", func(k *keeperFixture, key dhcp.Key) { k.MarkIdle(key) }, 0, "no DHCP server responded"},
	} {
		t.Run(c.name, func(t *testing.T) {
			withKeeper(t, func(k *keeperFixture) {
				key := k.get("web")
				was := k.stored()[key]
				k.do(func() { k.silent = true })
				c.before(k, key)
				time.Sleep(c.after)
				r, start := requestFor("web"), time.Now()
				if c.after == 0 {
					r.Addr, r.Exact = addr("192.0.2.12"), true
				}
				l, err := k.Keeper.Obtain(k.Context(), "lab", r)
				if c.want != "" {
					hasUnexpectedLease := len(k.stored()) > 0 && c.name != "the lease ended meanwhile"
					if err == nil || !strings.Contains(err.Error(), c.want) || hasUnexpectedLease {
						k.Errorf("%+v, %v; on disk %v", l, err, k.stored())
					}
					return
				}
				if err != nil || l.Prefix != was.Prefix || !l.Expires.Equal(was.Expires) || time.Since(start) > 5*time.Second {
					k.Errorf("lease %+v, %v, after %s; had %+v", l, err, time.Since(start), was)
				}
				time.Sleep(15 * time.Second)
				k.wantStatus(false, "no DHCP server responded")
				k.do(func() { k.silent = false })
				time.Sleep(2 * time.Minute)
				k.wantStatus(false, "")
				if l, ok := k.Keeper.Lease(key); !ok || !l.Expires.After(was.Expires) {
					k.Errorf("it is not renewed: %+v", l)
				}
			})
		})
	}
}

// If Docker does not provide container names, a different container with a different MAC address may take over a lease.
// The server learns the new MAC address when it returns.
func TestKeeperWithoutServerMAC(t *testing.T) {
	for _, after := range []time.Duration{0, time.Second} { // After a second, a request with the old MAC address is in progress.
		withKeeper(t, func(k *keeperFixture) {
			key := k.get("web")
			k.must(k.SetMAC(key, mac(77), true))
			time.Sleep(time.Second)
			k.do(func() { k.silent = true })
			k.MarkIdle(key)
			if l := k.obtainKept(requestFor("web")); l.MAC != mac(50) {
				k.Errorf("MAC %s", l.MAC)
			}
			time.Sleep(after)
			k.must(k.SetMAC(key, mac(78), true))
			time.Sleep(time.Minute)
			k.do(func() { k.silent = false })
			time.Sleep(2 * time.Minute)
			if l, _ := k.Keeper.Lease(key); l.MAC != mac(78) || strings.Contains(k.log.String(), "refused to move a lease") {
				k.Errorf("the lease is %+v; log:\n%s", l, &k.log)
			}
			k.wantStatus(false, "")
		})
	}
}

// An unused lease is kept for a while, and for longer while the server is unreachable.
func TestKeeperMarkIdle(t *testing.T) {
	const release = "RELEASE from 02:00:00:00:00:32 to me, in use 192.0.2.10, of 192.0.2.1"
	withKeeper(t, func(k *keeperFixture) {
		key := k.get("web")
		k.takeLog()
		k.MarkIdle(key)
		time.Sleep(20 * time.Second)
		k.MarkIdle(key)
		k.wantReceived()
		time.Sleep(11 * time.Second)
		k.wantReceived(release)
		if s := k.Keeper.Status(); !k.stored()[key].Released || len(s) != 1 || !s[0].Idle || !s[0].Lost {
			k.Errorf("on disk %v, status %v", k.stored(), k.Keeper.Status())
		}

		key = k.get("web") // A container with the same MAC address on another host takes over the address.
		k.takeLog()
		k.MarkIdle(key)
		k.setHolder(key.Addr, "02:00:00:00:00:32")
		time.Sleep(time.Minute)
		k.wantReceived()
		k.setHolder(key.Addr, "")

		key = k.get("web") // The container restarts.
		k.MarkIdle(key)
		k.get("web")
		k.takeLog()
		time.Sleep(10 * time.Minute)
		k.wantReceived()

		k.MarkIdle(key) // The container then requests a different address.
		other := requestFor("web")
		other.Addr, other.Exact = addr("192.0.2.12"), true
		if l := k.obtainKept(other); l.Addr != other.Addr {
			k.Errorf("got %s", l.Addr)
		}
		k.wantReceived(release, "DISCOVER from 02:00:00:00:00:32, wants 192.0.2.12, called web",
			"REQUEST from 02:00:00:00:00:32, wants 192.0.2.12, of 192.0.2.1, called web")

		k.do(func() { k.silent = true })
		k.restart(time.Minute)
		k.MarkIdle(dhcp.Key{Group: "lab", Addr: other.Addr})
		time.Sleep(10 * time.Minute)
		if got := k.takeLog(); strings.Contains(got, "RELEASE") || len(k.stored()) != 1 {
			k.Errorf("without a server: said %s", got)
		}
		k.do(func() { k.silent = false })
		time.Sleep(2 * time.Minute)
		if got := k.takeLog(); !strings.Contains(got, "RELEASE") {
			k.Errorf("after its return: said %s", got)
		}
	})
}

// The server assigns an address that another device on the LAN uses.
func TestKeeperDeclines(t *testing.T) {
	withKeeper(t, func(k *keeperFixture) {
		k.setHolder(addr("192.0.2.10"), "02:00:00:00:00:63")
		k.setHolder(addr("192.0.2.11"), "02:00:00:00:00:63")
		if key := k.get("web"); key.Addr != addr("192.0.2.12") {
			k.Errorf("got %s", key.Addr)
		}
		if n := strings.Count(k.takeLog(), "DECLINE from 02:00:00:00:00:32, wants 192.0.2.1"); n != 2 {
			k.Errorf("%d declined", n)
		}
		k.do(func() { k.declined = nil; k.free = append(k.free, addr("192.0.2.13")) })
		k.setHolder(addr("192.0.2.13"), "02:00:00:00:00:63")
		_, err := k.Keeper.Obtain(k.Context(), "lab", requestFor("db"))
		if err == nil || !strings.Contains(err.Error(), "DHCP server 192.0.2.1 assigned address 192.0.2.1") || !strings.Contains(err.Error(), "which is in use on the LAN by 02:00:00:00:00:63") {
			k.Errorf("all taken: %v", err)
		}
	})
}

// Release cancels a renewal in progress, which must not store the lease again.
func TestKeeperReleaseDuringRenewal(t *testing.T) {
	withKeeper(t, func(k *keeperFixture) {
		k.reaches = func(netip.Addr) bool { return true }
		web := k.get("web")
		k.do(func() { k.silent = true })
		k.advanceTo(30*time.Minute + 2*time.Second)
		k.do(func() { k.silent = false })
		k.must(k.Keeper.Release(k.Context(), web))
		k.takeLog()
		time.Sleep(2 * time.Hour)
		k.wantReceived()
		if len(k.held("lab"))+len(k.stored()) > 0 {
			k.Errorf("held %v, on disk %v", k.held("lab"), k.stored())
		}
	})
}

// Ten times maxRenewals leases become due at the same time, both with and without a responding server.
func TestKeeperManyLeases(t *testing.T) {
	const count = 320
	withKeeper(t, func(k *keeperFixture) {
		k.reaches = func(netip.Addr) bool { return true }
		k.free = nil
		for a := addr("192.0.3.1"); len(k.free) < count; a = a.Next() {
			k.free = append(k.free, a)
		}
		for n := range count {
			k.get(fmt.Sprint("c", n))
		}
		renewed := func(since time.Time) (n int) {
			for _, s := range k.Status() {
				if s.Lease.Granted.After(since) && s.Problem == "" {
					n++
				}
			}
			return n
		}
		before := time.Now()
		if k.restart(time.Minute); renewed(before) != count {
			k.Errorf("%d leases are confirmed a second after a restart", renewed(before))
		}
		k.do(func() { k.silent = true })
		before = time.Now()
		k.restart(time.Minute)
		time.Sleep(5 * time.Minute)
		k.do(func() { k.silent = false })
		if time.Sleep(90 * time.Second); renewed(before) != count {
			k.Errorf("%d leases are confirmed after the server's return", renewed(before))
		}
	})
}

// A server that has no record of a lease does not reply to requests for it, and does not offer an address that responds
// to its ping.
func TestKeeperServerLostLease(t *testing.T) {
	withKeeper(t, func(k *keeperFixture) {
		key := k.get("web")
		k.do(func() {
			clear(k.given)
			k.extra = func(m *dhcpv4.DHCPv4) {
				if m.MessageType() == dhcpv4.MessageTypeOffer {
					m.YourIPAddr = []byte{192, 0, 2, 12}
				}
			}
		})
		k.restart(time.Minute)
		time.Sleep(10 * time.Second)
		k.wantStatus(false, "")
		k.do(func() {
			if got := k.given[string(dhcp.Identity("web"))]; got != key.Addr {
				k.Errorf("the server has %s", got)
			}
		})
	})
}

// The reply of a slow server arrives after Obtain has failed. The next call uses it without another exchange.
func TestKeeperSlowServer(t *testing.T) {
	withKeeper(t, func(k *keeperFixture) {
		k.Delay = 12 * time.Second
		if _, err := k.Keeper.Obtain(k.Context(), "lab", requestFor("web")); !errors.Is(err, dhcp.ErrNoResponse) || time.Since(k.start) != 7*time.Second {
			k.Errorf("the first call: %v after %s", err, time.Since(k.start))
		}
		k.advanceTo(time.Minute)
		k.takeLog()
		if key := k.get("web"); key.Addr != addr("192.0.2.10") || time.Since(k.start) != time.Minute {
			k.Errorf("the second call: %s after %s", key.Addr, time.Since(k.start))
		}
		k.wantReceived()
	})
}

// Obtain keeps waiting as long as the server replies to other clients.
func TestKeeperBusyServer(t *testing.T) {
	withKeeper(t, func(k *keeperFixture) {
		k.ignore = func(m *dhcpv4.DHCPv4) bool { return m.HostName() == "web" && time.Since(k.start) < 17*time.Second }
		var others sync.WaitGroup
		defer others.Wait()
		others.Go(func() {
			for range 6 {
				time.Sleep(3 * time.Second)
				if _, err := k.Client.Obtain(k.Context(), requestFor("on another host")); err != nil {
					k.Error(err)
				}
			}
		})
		k.get("web")
	})
}

// If the server is down at boot, only the first container waits for it. Containers whose leases have expired fail to
// start, and request their previous addresses later.
func TestKeeperBoot(t *testing.T) {
	names := []string{"web", "db", "mail"}
	for _, off := range []time.Duration{time.Minute, 2 * time.Hour} {
		withKeeper(t, func(k *keeperFixture) {
			keys := map[string]dhcp.Key{}
			for _, name := range names {
				keys[name] = k.get(name)
			}
			k.do(func() { k.silent, k.given = true, map[string]netip.Addr{} })
			k.restart(off)
			start := time.Now()
			for _, name := range names {
				k.MarkIdle(keys[name])
				if _, err := k.Keeper.Obtain(k.Context(), "lab", requestFor(name)); errors.Is(err, dhcp.ErrNoResponse) != (off > time.Hour) {
					k.Errorf("%s after %s without power: %v", name, off, err)
				}
			}
			if took := time.Since(start); took > 8*time.Second {
				k.Errorf("the starts took %s", took)
			}
			time.Sleep(5 * time.Minute)
			k.do(func() { k.silent = false })
			time.Sleep(2 * time.Minute)
			for _, name := range slices.Backward(names) {
				if key := k.get(name); key != keys[name] {
					k.Errorf("%s has %s instead of %s", name, key.Addr, keys[name].Addr)
				}
			}
		})
	}
}

// Released leases are remembered across restarts, up to a limit.
func TestKeeperRemembers(t *testing.T) {
	withKeeper(t, func(k *keeperFixture) {
		first, second := k.get("web"), k.get("db")
		k.MarkIdle(first)
		k.MarkIdle(second)
		time.Sleep(time.Minute)
		k.stop()
		for n, a := 0, addr("10.0.0.1"); n < 1100; n, a = n+1, a.Next() {
			k.disk.leases[dhcp.Key{Group: "lab", Addr: a}] = dhcp.Lease{Request: requestFor(a.String()), Released: true}
		}
		k.run()
		if key := k.get("db"); key != second || len(k.stored()) != 1001 {
			k.Errorf("db has %s, and %d leases are stored", key.Addr, len(k.stored()))
		}
		if key := k.get("web"); key != first {
			k.Errorf("web has %s", key.Addr)
		}
	})
}

// A server that has lost its leases offers the address of a container on this host. ARP probes from the parent
// interface cannot detect that conflict.
func TestKeeperOwnContainer(t *testing.T) {
	withKeeper(t, func(k *keeperFixture) {
		k.free = nil
		for a := addr("192.0.2.101"); len(k.free) < 101; a = a.Next() {
			k.free = append(k.free, a)
		}
		for n := range 100 {
			k.get(fmt.Sprint("web", n))
		}

		want := maps.Clone(k.given)
		k.do(func() { clear(k.given) })
		want[string(dhcp.Identity("db"))] = k.get("db").Addr

		if !maps.Equal(k.given, want) || len(k.declined) > 0 || len(k.stored()) != 101 {
			k.Errorf("the server has %d leases, and %v were declined", len(k.given), k.declined)
		}
	})
}

// peerFunc is another host that uses every address that responds to ARP.
type peerFunc func()

func (peerFunc) Use(dhcp.Key) bool                 { return true }
func (p peerFunc) Reclaim(context.Context, string) { p() }

// The address of a container on another host is declined only if that host does not reclaim it.
func TestKeeperContainerOfPeer(t *testing.T) {
	for _, responds := range []bool{true, false} {
		withKeeper(t, func(k *keeperFixture) {
			remote := k.obtain(requestFor("remote"))
			k.setHolder(remote.Addr, mac(51).String())
			k.do(func() { clear(k.given) })

			k.peers = peerFunc(func() {
				if responds {
					_, err := k.Reacquire(k.Context(), remote)
					k.must(err)
				}
			})
			k.restart(0)

			if db := k.get("db"); db.Addr == remote.Addr || (len(k.declined) == 0) != responds {
				k.Errorf("the peer responds: %t; db has %s, and %v were declined", responds, db.Addr, k.declined)
			}
		})
	}
}

// The additional address of the host is on an interface of the host, but is not the host's own lease.
func TestKeeperAdditionalAddress(t *testing.T) {
	withKeeper(t, func(k *keeperFixture) {
		key := k.get("host")
		k.Own = append(k.Own, key.Addr)
		k.IsAdditional = func(a netip.Addr) bool { return a == key.Addr }

		k.do(func() { clear(k.given) })
		k.restart(2 * time.Hour)
		k.wantStatus(false, "")

		k.do(func() { clear(k.given) })
		if web := k.get("web"); web == key {
			k.Errorf("web has the additional address %s", key.Addr)
		}
	})
}

// The host obtains a new additional address while it still uses the refused one. If it requested the old address after
// a restart, the server would end the lease of the new address.
func TestKeeperReplacedAddress(t *testing.T) {
	const confirm = "REQUEST from 02:00:00:00:00:32, wants 192.0.2.12, called host"

	for _, interrupted := range []bool{false, true} {
		withKeeper(t, func(k *keeperFixture) {
			old := k.get("host")
			k.do(func() { k.given[string(dhcp.Identity("host"))] = addr("192.0.2.12") })
			k.get("host")

			if interrupted {
				k.restart(0)
			}
			synctest.Wait()
			k.takeLog()

			k.MarkIdle(old)
			time.Sleep(time.Minute)
			k.wantReceived(confirm)

			k.restart(0)
			k.wantReceived(confirm)
			k.wantStatus(false, "")
		})
	}
}

func TestNameOfHostIsNotSent(t *testing.T) {
	for name, sent := range map[string]string{"nas": "isthmus-nas", "NAS": "isthmus-nas", "nas.lan": "isthmus-nas", "nas2": "nas2"} {
		withKeeper(t, func(k *keeperFixture) {
			k.HostNames = []string{"node1", "nas.lan"}
			lease := k.obtainKept(requestFor(name))
			k.restart(0)

			if log := k.takeLog() + "\n"; strings.Count(log, "called "+sent+"\n") != 3 || lease.Hostname != name {
				k.Errorf("the lease of %s has the name %s, and the server received\n%s", name, lease.Hostname, log)
			}
		})
	}
}

// A second container with the same MAC address must not decline the lease of the first container.
func TestKeeperDuplicateMAC(t *testing.T) {
	withKeeper(t, func(k *keeperFixture) {
		k.setHolder(addr("192.0.2.10"), mac(50).String())
		_, err := k.Keeper.Obtain(k.Context(), "lab", requestFor("web"))
		if said := k.takeLog(); err == nil || !strings.Contains(err.Error(), "already in use on the LAN") || strings.Contains(said, "DECLINE") {
			k.Errorf("%v; the server heard\n%s", err, said)
		}
	})
}

// A lease that expires while the plugin is stopped counts as lost until the server grants the same address again.
func TestKeeperStoppedBeyondExpiry(t *testing.T) {
	withKeeper(t, func(k *keeperFixture) {
		key := k.get("web")
		k.takeLog()

		k.stop()
		time.Sleep(2 * time.Hour)
		k.wantReceived()

		var err error
		k.Keeper, err = dhcp.NewKeeper(dhcp.Config{Store: k.disk, Log: &logrus.Logger{}, Client: &k.Client})
		k.must(err)
		k.stop = func() {}
		k.wantStatus(true, "")

		changed := k.Subscribe()
		ctx, cancel := context.WithTimeout(k.Context(), 10*time.Second)
		defer cancel()
		k.must(k.Keeper.Run(ctx))

		k.wantStatus(false, "")
		if _, held := k.Keeper.Lease(key); !held || len(changed) == 0 {
			k.Errorf("the address is held: %t; notifications: %d", held, len(changed))
		}
	})
}
