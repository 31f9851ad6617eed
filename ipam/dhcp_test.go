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
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// fakeDHCPServer is a DHCP server that is shared by the fakeDHCPClient of each host.
type fakeDHCPServer struct {
	mu    sync.Mutex
	free  []netip.Addr
	given map[string]netip.Addr // assigned addresses by client
	log   []string
	err   error
	gate  chan struct{} // if set, Obtain waits for this channel before it returns
	steps chan string   // receives a description of each operation
}

// await waits until the server has performed the operation want.
func (o *fakeDHCPServer) await(t *testing.T, want string) {
	t.Helper()
	late := time.After(time.Minute)
	for {
		select {
		case got := <-o.steps:
			if got == want {
				return
			}
		case <-late:
			t.Fatalf("not seen: %s", want)
		}
	}
}

// step records an operation. The caller must hold o.mu.
func (o *fakeDHCPServer) step(what string) {
	select {
	case o.steps <- what:
	default:
	}
}

// fakeDHCPClient implements DHCP for one host.
type fakeDHCPClient struct {
	*fakeDHCPServer
	host string
	held map[cluster.PoolKey][]netip.Addr
	n    int
}

func (d *fakeDHCPClient) Obtain(_ context.Context, pool cluster.PoolKey, e Endpoint) (netip.Addr, error) {
	d.mu.Lock()
	if d.err != nil {
		defer d.mu.Unlock()
		return netip.Addr{}, d.err
	}
	who := d.host + " " + e.Name
	if e.Name == "" {
		d.n++
		who = fmt.Sprint(d.host, " #", d.n)
	}
	a, ok := d.given[who]
	if !ok {
		if at := slices.Index(d.free, e.Want); at >= 0 {
			a = e.Want
			d.free = slices.Delete(d.free, at, at+1)
		} else if len(d.free) > 0 {
			a, d.free = d.free[0], d.free[1:]
		} else {
			defer d.mu.Unlock()
			return a, errors.New("no DHCP server responded")
		}
	}
	d.given[who] = a
	if !slices.Contains(d.held[pool], a) {
		d.held[pool] = append(d.held[pool], a)
	}
	turn := d.gate
	d.step("obtained " + a.String())
	d.mu.Unlock()
	if turn != nil {
		<-turn
	}
	return a, nil
}

func (d *fakeDHCPClient) Expect(_ cluster.PoolKey, e Endpoint) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.log = append(d.log, d.host+" expects "+e.Name+" at "+e.Want.String())
}

func (d *fakeDHCPClient) Held() map[cluster.PoolKey][]netip.Addr {
	d.mu.Lock()
	defer d.mu.Unlock()
	out := map[cluster.PoolKey][]netip.Addr{}
	for k, v := range d.held {
		out[k] = slices.Clone(v)
	}
	return out
}

func (d *fakeDHCPClient) drop(verb string, pool cluster.PoolKey, a netip.Addr, free bool) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	at := slices.Index(d.held[pool], a)
	if at < 0 {
		return nil
	}
	d.log = append(d.log, d.host+" "+verb+" "+a.String())
	d.held[pool] = slices.Delete(d.held[pool], at, at+1)
	for who, x := range d.given {
		if x == a {
			delete(d.given, who)
		}
	}
	d.step(verb + " " + a.String())
	if free {
		d.free = append([]netip.Addr{a}, d.free...)
	}
	return nil
}

func (d *fakeDHCPClient) Release(_ context.Context, pool cluster.PoolKey, a netip.Addr) error {
	return d.drop("releases", pool, a, true)
}

func (d *fakeDHCPClient) ReleaseIdle(_ context.Context, pool cluster.PoolKey) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.log = append(d.log, d.host+" leaves "+pool.String())
}

func (d *fakeDHCPClient) Decline(_ context.Context, pool cluster.PoolKey, a netip.Addr, _ string) error {
	return d.drop("declines", pool, a, false)
}

func (o *fakeDHCPServer) takeLog() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	out := strings.Join(o.log, ", ")
	o.log = nil
	return out
}

func (o *fakeDHCPServer) newClient(h *host) *fakeDHCPClient {
	d := &fakeDHCPClient{fakeDHCPServer: o, host: h.name, held: map[cluster.PoolKey][]netip.Addr{}}
	h.cfg.DHCP = d
	return d
}

// newDHCPLab returns a DHCP server and two hosts that have a DHCP network on 10.0.0.0/24.
func newDHCPLab(t *testing.T, free ...string) (*fakeDHCPServer, []*host, string) {
	t.Helper()
	o := &fakeDHCPServer{given: map[string]netip.Addr{}, steps: make(chan string, 100)}
	for _, a := range free {
		o.free = append(o.free, addr(a))
	}
	l := newLab(t, "h1", "h2")
	var id string
	for _, h := range l.hosts {
		o.newClient(h)
		id = must[string](t)(h.dhcpNetwork("10.0.0.1"))
	}
	return o, l.hosts, id
}

// dhcpNetwork is like network, but creates the pool with dhcp=on.
func (h *host) dhcpNetwork(gateway string) (string, error) {
	id, _, err := h.requestPool("10.0.0.0/24", "", options{"dhcp": "on"})
	if err != nil {
		return "", err
	}
	if _, err := h.requestAddress(id, gateway, forGateway); err != nil {
		return "", err
	}
	if err := h.Prepare(h.lab.t.Context(), []cluster.PoolKey{keyOf(id)}); err != nil {
		return "", err
	}
	h.setNetworked(keyOf(id), true)
	return id, nil
}

func TestDHCPRequests(t *testing.T) {
	h := newLab(t, "h1").hosts[0]
	_, _, err := h.requestPool("10.0.0.0/24", "", options{"dhcp": "on"})
	wantErr(t, err, "--ipam-opt dhcp=on: DHCP is not available on this host")
	(&fakeDHCPServer{given: map[string]netip.Addr{}}).newClient(h)
	for _, c := range []struct{ subnet, within, value, want string }{
		{"", "", "on", "--ipam-opt dhcp=on requires --subnet; set it to the subnet of the LAN"},
		{"0.0.0.0/24", "", "on", "--ipam-opt dhcp=on requires --subnet; set it to the subnet of the LAN"},
		{"10.0.0.0/24", "10.0.0.128/25", "on", "--ip-range 10.0.0.128/25 cannot be combined with --ipam-opt dhcp=on; configure the range on the DHCP server instead"},
		{"10.0.0.0/24", "", "maybe", "--ipam-opt dhcp=maybe: must be on or off"},
	} {
		_, _, err := h.requestPool(c.subnet, c.within, options{"dhcp": c.value})
		wantErr(t, err, c.want)
	}
	for subnet, want := range map[string]string{"10.0.0.0/24": "|10.0.0.0/24|dhcp", "fd00:1::/64": "|fd00:1::/64"} {
		id, _, err := h.requestPool(subnet, "", options{"dhcp": "on"})
		if back, perr := parsePoolID(id); err != nil || perr != nil || id != want || back.String() != id {
			t.Errorf("pool id %q of %s: %v, %v", id, subnet, err, perr)
		}
	}
	if id, _, err := h.requestPool("10.1.0.0/24", "", options{"dhcp": "off"}); err != nil || id != "|10.1.0.0/24" {
		t.Errorf("dhcp=off: %q, %v", id, err)
	}
}

// The server chooses the addresses, and each is leased from the cluster. No block is leased ahead, and unused addresses
// are returned to the server.
func TestDHCPAddresses(t *testing.T) {
	o, hosts, id := newDHCPLab(t, "10.0.0.70", "10.0.0.71", "10.0.0.72")
	h, other := hosts[0], hosts[1]
	key := keyOf(id)
	h.runBackground()
	if st := h.Status()[0]; len(st.Blocks) > 0 {
		t.Errorf("leased before anybody asked: %+v", st.Blocks)
	}
	web := must[netip.Addr](t)(h.start(id, "", "web"))
	db := must[netip.Addr](t)(other.start(id, "", "db"))
	if web != addr("10.0.0.70") || db != addr("10.0.0.71") {
		t.Errorf("got %s and %s", web, db)
	}
	for _, x := range []struct {
		h *host
		a netip.Addr
	}{{h, web}, {other, db}} {
		x.h.runBackground()
		x.h.lan.releaseUnused(t.Context())
		if x.h.LeaseOf(key, x.a) == 0 || len(x.h.Status()[0].Blocks) != 1 {
			t.Errorf("%s: %+v", x.h.name, x.h.Status()[0].Blocks)
		}
	}
	if got := o.takeLog(); got != "" {
		t.Errorf("gave back what is in use: %s", got)
	}
	h.stop(id, web)
	h.lan.releaseUnused(t.Context())
	if got := o.takeLog(); got != "h1 releases 10.0.0.70" {
		t.Errorf("after the stop: %s", got)
	}
	// A container with the same name requests its previous address. With --ip, the server is contacted later.
	o.free = []netip.Addr{addr("10.0.0.80"), addr("10.0.0.70"), addr("10.0.0.81")}
	if a := must[netip.Addr](t)(h.start(id, "", "web")); a != web {
		t.Errorf("web had %s, and got %s", web, a)
	}
	if a := must[netip.Addr](t)(h.start(id, "10.0.0.81", "mail")); a != addr("10.0.0.81") {
		t.Errorf("--ip got %s", a)
	}
	if got := o.takeLog(); got != "h1 expects mail at 10.0.0.81" {
		t.Errorf("with --ip: %s", got)
	}
}

// The gateway of a removed network does not replace the router of the DHCP server.
func TestDHCPAfterWrongGateway(t *testing.T) {
	l := newLab(t, "h1", "h2")
	o := &fakeDHCPServer{given: map[string]netip.Addr{}}
	for _, h := range l.hosts {
		o.newClient(h)
		h.remove(must[string](t)(h.network("10.0.0.0/24", "", "10.0.0.99")))
	}
	for _, h := range l.hosts {
		id, _, err := h.requestPool("10.0.0.0/24", "", options{"dhcp": "on"})
		if err != nil {
			t.Fatal(err)
		}
		if g := must[netip.Addr](t)(h.requestAddress(id, "", forGateway)); g != addr("10.0.0.0") {
			t.Errorf("%s has the gateway %s", h.name, g)
		}
	}
}

// Idle DHCP leases are released while the network's LAN interface still exists.
func TestDHCPNetworkRemoved(t *testing.T) {
	o, hosts, id := newDHCPLab(t, "10.0.0.70")
	h := hosts[0]
	h.stop(id, must[netip.Addr](t)(h.start(id, "", "web")))
	if err := h.release(id); err != nil {
		t.Fatal(err)
	}
	if got := o.takeLog(); got != "h1 releases 10.0.0.70, h1 leaves 10.0.0.0/24" {
		t.Errorf("said %s", got)
	}
}

// A DHCP address can move between hosts, because the server knows nothing about the cluster's leases.
func TestDHCPAddressMoves(t *testing.T) {
	_, hosts, id := newDHCPLab(t, "10.0.0.70")
	for range 3 {
		for _, h := range hosts {
			a := must[netip.Addr](t)(h.start(id, "", "web"))
			h.stop(id, a)
			h.lan.releaseUnused(t.Context())
		}
	}
}

// An address that another host holds and does not release is declined, so that the server offers a different one.
func TestDHCPAddressHeldElsewhere(t *testing.T) {
	o, hosts, id := newDHCPLab(t, "10.0.0.70", "10.0.0.71", "10.0.0.72", "10.0.0.73")
	h, other := hosts[0], hosts[1]
	for range 2 {
		must[netip.Addr](t)(other.start(id, "", ""))
	}
	o.mu.Lock() // The server has lost its leases.
	o.given = map[string]netip.Addr{}
	o.free = []netip.Addr{addr("10.0.0.70"), addr("10.0.0.71"), addr("10.0.0.72")}
	o.mu.Unlock()
	if a := must[netip.Addr](t)(h.start(id, "", "web")); a != addr("10.0.0.72") {
		t.Errorf("got %s", a)
	}
	if got := o.takeLog(); got != "h1 declines 10.0.0.70, h1 declines 10.0.0.71" {
		t.Errorf("said %s", got)
	}
	// A second request under the name of a running container fails, and the container keeps its address.
	if _, err := h.start(id, "", "web"); err == nil || !strings.Contains(err.Error(), "10.0.0.72 of subnet 10.0.0.0/24 is in use by web on this host") {
		t.Errorf("a second web: %v", err)
	}
	h.lan.releaseUnused(t.Context())
	if got := o.takeLog(); got != "" {
		t.Errorf("said %s", got)
	}
}

func TestDHCPRefusals(t *testing.T) {
	o, hosts, id := newDHCPLab(t, "192.168.7.9", "10.0.0.1")
	h := hosts[0]
	_, err := h.start(id, "", "web")
	wantErr(t, err, "the DHCP server assigned 192.168.7.9, which is outside --subnet 10.0.0.0/24; create the network with the subnet of the LAN")
	h.lan.releaseUnused(t.Context())
	if got := o.takeLog(); got != "h1 releases 192.168.7.9" {
		t.Errorf("said %s", got)
	}
	o.free = []netip.Addr{addr("10.0.0.1")}
	if _, err := h.start(id, "10.0.0.1", "web"); err == nil || !strings.Contains(err.Error(), "is the gateway of subnet 10.0.0.0/24") {
		t.Errorf("the gateway: %v", err)
	}
	o.err = errors.New("no DHCP server responded")
	_, err = h.start(id, "", "web")
	wantErr(t, err, "subnet 10.0.0.0/24: no DHCP server responded")
	if used := h.Used(keyOf(id)); len(used) > 0 {
		t.Errorf("used %v", used)
	}
}

// An address is not released between the server's reply and its allocation, but it is released after a crash in that
// window.
func TestDHCPReleaseWaitsForAllocation(t *testing.T) {
	o, hosts, id := newDHCPLab(t, "10.0.0.70", "10.0.0.71")
	h := hosts[0]
	o.gate = make(chan struct{})
	done := make(chan error)
	go func() {
		_, err := h.start(id, "", "web")
		done <- err
	}()
	d := h.cfg.DHCP.(*fakeDHCPClient)
	o.await(t, "obtained 10.0.0.70")
	h.lan.releaseUnused(t.Context())
	if got := o.takeLog(); got != "" {
		t.Errorf("gave back what is being handed out: %s", got)
	}
	close(o.gate)
	if err := <-done; err != nil {
		t.Fatal(err)
	}
	if _, err := d.Obtain(t.Context(), keyOf(id), Endpoint{Name: "db"}); err != nil { // The host crashes before it allocates the address.
		t.Fatal(err)
	}
	h.reboot()
	h.cfg.DHCP = d
	h.lan.releaseUnused(t.Context())
	if got := o.takeLog(); got != "h1 releases 10.0.0.71" {
		t.Errorf("after a crash: %s", got)
	}
	// Addresses of a pool that the host no longer knows are released as well.
	h.cfg.DHCP = d
	d.held[cluster.PoolKey{Prefix: prefix("10.9.0.0/24")}] = []netip.Addr{addr("10.9.0.9")}
	h.lan.releaseUnused(t.Context())
	if got := o.takeLog(); got != "h1 releases 10.9.0.9" {
		t.Errorf("of an unknown pool: %s", got)
	}
}

// Run releases unused DHCP addresses in the background.
func TestDHCPRun(t *testing.T) {
	o, hosts, id := newDHCPLab(t, "10.0.0.70")
	h := hosts[0]
	ctx, cancel := context.WithCancel(t.Context())
	ended := make(chan error)
	go func() { ended <- h.Run(ctx) }()
	h.stop(id, must[netip.Addr](t)(h.start(id, "", "web")))
	o.await(t, "releases 10.0.0.70")
	if got := o.takeLog(); got != "h1 releases 10.0.0.70" {
		t.Errorf("said %q", got)
	}
	cancel()
	if err := <-ended; err != nil {
		t.Error(err)
	}
}
