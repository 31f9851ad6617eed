package plugin

import (
	"bytes"
	"context"
	"errors"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan/dhcp"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/restart"
	"github.com/isthmus-net/isthmus/plugin/cli"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// fakeDHCPServer is a DHCP server that assigns addresses starting at 10.50.0.100.
type fakeDHCPServer struct {
	mu       sync.Mutex
	leases   map[string]netip.Addr // by client identifier
	requests []dhcp.Request
	log      []string
	err      error
}

func (l *fakeDHCPServer) Obtain(_ context.Context, r dhcp.Request) (dhcp.Lease, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.requests = append(l.requests, r)
	if l.err != nil {
		return dhcp.Lease{}, l.err
	}
	a, ok := l.leases[string(r.ClientID)]
	for a = later(a, netip.MustParseAddr("10.50.0.100")); !ok; a = a.Next() {
		ok = true
		for _, other := range l.leases {
			ok = ok && other != a
		}
		if ok {
			break
		}
	}
	l.leases[string(r.ClientID)] = a
	return l.lease(dhcp.Lease{Request: r, Prefix: netip.PrefixFrom(a, 24)}), nil
}

func later(a, b netip.Addr) netip.Addr {
	if a.Less(b) {
		return b
	}
	return a
}

func (l *fakeDHCPServer) lease(old dhcp.Lease) dhcp.Lease {
	now := time.Now()
	old.Router, old.Server, old.MTU = netip.MustParseAddr("10.50.0.254"), netip.MustParseAddr("10.50.0.253"), 1400
	old.Granted, old.Renew, old.Rebind, old.Expires = now, now.Add(time.Hour), now.Add(2*time.Hour), now.Add(3*time.Hour)
	return old
}

func (l *fakeDHCPServer) extend(_ context.Context, old dhcp.Lease) (dhcp.Lease, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.err != nil {
		return old, l.err
	}
	return l.lease(old), nil
}

func (l *fakeDHCPServer) Reacquire(ctx context.Context, old dhcp.Lease) (dhcp.Lease, error) {
	return l.extend(ctx, old)
}
func (l *fakeDHCPServer) Reboot(ctx context.Context, old dhcp.Lease) (dhcp.Lease, error) {
	return l.extend(ctx, old)
}
func (l *fakeDHCPServer) Renew(ctx context.Context, old dhcp.Lease) (dhcp.Lease, error) {
	return l.extend(ctx, old)
}
func (l *fakeDHCPServer) Rebind(ctx context.Context, old dhcp.Lease) (dhcp.Lease, error) {
	return l.extend(ctx, old)
}

func (l *fakeDHCPServer) Release(_ context.Context, old dhcp.Lease) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.leases, string(old.ClientID))
	l.log = append(l.log, "release "+old.Prefix.Addr().String())
	return nil
}

func (l *fakeDHCPServer) Decline(_ context.Context, old dhcp.Lease, why string) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.log = append(l.log, "decline "+old.Prefix.Addr().String()+": "+why)
	return nil
}

func (l *fakeDHCPServer) LastResponse(string) time.Time { return time.Time{} }

// fail makes the server return err from now on. A nil error restores normal operation.
func (l *fakeDHCPServer) fail(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.err = err
}

// leaseCount returns the number of clients that hold a lease.
func (l *fakeDHCPServer) leaseCount() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.leases)
}

func (l *fakeDHCPServer) last() dhcp.Request {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.requests[len(l.requests)-1]
}

// arpResponder returns an external device that answers ARP requests for ip.
func arpResponder(ip string, who cluster.MAC) lantest.Device {
	target := netip.MustParseAddr(ip).As4()
	return func(frame []byte) [][]byte {
		if frame[12] != 0x08 || frame[13] != 0x06 || !bytes.Equal(frame[38:42], target[:]) {
			return nil
		}
		b := append(slices.Clone(frame[6:12]), who[:]...)
		b = append(b, 0x08, 0x06, 0, 1, 0x08, 0, 6, 4, 0, 2)
		b = append(append(b, who[:]...), target[:]...)
		return [][]byte{append(b, frame[22:32]...)}
	}
}

// onLAN starts n hosts, each with an interface eth1 on the LAN.
func onLAN(t *testing.T, n int) []*host {
	hosts := newHosts(t, n, "a secret of the cluster")
	for i, h := range hosts {
		h.lan.MAC = cluster.MAC{2, 0, 0, 0, 1, byte(i)}
		h.kernel.SetDevice(kernel.Device{Name: "eth1", Kind: "device", MTU: 1500, MAC: h.lan.MAC, Up: true, Carrier: true})
		h.start()
		h.awaitUp()
	}
	return hosts
}

func (h *host) hasProblem(text string) bool {
	return slices.ContainsFunc(h.status().Problems, func(p problem.Problem) bool { return strings.Contains(p.String(), text) })
}

// TestLANAddressConflicts checks that addresses already in use on the LAN are skipped and reported as conflicts, and
// that host_access=on gives the host its own address.
func TestLANAddressConflicts(t *testing.T) {
	t.Parallel()
	h := onLAN(t, 1)[0]
	h.lan.Join(arpResponder("10.50.0.2", cluster.MAC{2, 9, 9, 9, 9, 9}))
	h.lan.Own = []netip.Addr{netip.MustParseAddr("10.50.0.3")} // the host uses this address on another interface
	pool, err := h.create(id64("01"), "10.50.0.0/24", nil, map[string]string{"mode": "macvlan", "parent": "eth1", "host_access": "on"})
	if err != nil {
		t.Fatal(err)
	}
	own := h.status().Networks[0].Host
	if len(own) != 1 || own[0] != netip.MustParseAddr("10.50.0.254") {
		t.Errorf("the host has %v", own)
	}
	e := h.startContainer(id64("01"), pool, id64("e1"))
	if e.addr != "10.50.0.4/24" || e.gateway != "10.50.0.1" {
		t.Errorf("the container has %s and gateway %s", e.addr, e.gateway)
	}
	for _, text := range []string{
		"Address 10.50.0.2 cannot be assigned to a container: it is already in use on the LAN by 02:09:09:09:09:09. Exclude the address",
		"10.50.0.3 cannot be assigned to a container: it is already in use on the LAN by this host itself",
	} {
		if !h.hasProblem(text) {
			t.Errorf("not said: %s; but %v", text, h.status().Problems)
		}
	}
	out, err := runCommand(t, "--socket", h.cfg.Socket, "ipam")
	if !errors.Is(err, cli.ErrUnhealthy) || !strings.Contains(out, "10.50.0.2 is in use on the LAN by 02:09:09:09:09:09") {
		t.Errorf("isthmus ipam: %v\n%s", err, out)
	}
	if out, err := runCommand(t, "--socket", h.cfg.Socket, "networks"); err != nil || !strings.Contains(out, "eth1") || !strings.Contains(out, "This host has 10.50.0.254 in 10.50.0.0/24.") || strings.Contains(out, "VNI") {
		t.Errorf("isthmus networks: %v\n%s", err, out)
	}
	text := h.kernel.String()
	for _, want := range []string{"addr 10.50.0.254/32", "10.50.0.4/32"} {
		if !strings.Contains(text, want) {
			t.Errorf("the kernel has no %s:\n%s", want, text)
		}
	}
	// After a restart, the host keeps its address without probing the LAN again.
	h.stop()
	h.lan.Sent()
	h.start()
	h.awaitUp()
	h.await("the host's address is as it was", func() bool { n := h.status().Networks; return len(n) == 1 && slices.Equal(n[0].Host, own) })
	if sent := h.lan.Sent(); len(sent) > 0 {
		t.Errorf("asked for %d addresses", len(sent))
	}
	h.stopContainer(id64("01"), e)
	h.call("IpamDriver.ReleasePool", map[string]any{"PoolID": pool})
	h.call("NetworkDriver.DeleteNetwork", map[string]any{"NetworkID": id64("01")})
	if text := h.kernel.String(); text != "" {
		t.Errorf("left in the kernel:\n%s", text)
	}
	var pools []report.Pool
	if h.get("ipam", &pools); len(pools) != 1 || len(pools[0].Used) > 0 {
		t.Errorf("left in use: %+v", pools)
	}
	if opened, open := h.lan.Wires(); opened == 0 || open != 0 {
		t.Errorf("%d sockets were opened, and %d not closed", opened, open)
	}
}

// TestAddressesByDHCP checks that containers get their address, router and MTU from the DHCP server, and that leases
// are listed, survive a plugin restart, and are released.
func TestAddressesByDHCP(t *testing.T) {
	t.Parallel()
	hosts := onLAN(t, 2)
	h := hosts[0]
	options := map[string]string{"mode": "macvlan", "parent": "eth1.50"}
	if _, err := h.create(id64("00"), "10.50.0.0/24", map[string]string{"dhcp": "on"}, nil); err == nil || !strings.Contains(err.Error(), "--ipam-opt dhcp=on does not work with mode vxlan") {
		t.Errorf("in vxlan: %v", err)
	}
	pool, err := h.create(id64("01"), "10.50.0.0/24", map[string]string{"dhcp": "on"}, options)
	if err != nil {
		t.Fatal(err)
	}
	web := h.startNamed(id64("01"), pool, id64("e1"), "web")
	if web.addr != "10.50.0.100/24" || web.gateway != "10.50.0.254" {
		t.Errorf("web has %s and gateway %s", web.addr, web.gateway)
	}
	if r := h.server.last(); r.Interface != "eth1.50" || r.Hostname != "web" || r.MAC.IsZero() || !strings.Contains(h.kernel.String(), r.MAC.String()) {
		t.Errorf("the server was asked %+v; the kernel has\n%s", r, h.kernel)
	}
	if text := h.kernel.String(); !strings.Contains(text, "mtu 1400") {
		t.Errorf("the MTU is not the server's:\n%s", text)
	}
	out, err := runCommand(t, "--socket", h.cfg.Socket, "ipam")
	if err != nil || !strings.Contains(out, "10.50.0.100  web   10.50.0.253  10.50.0.254") {
		t.Errorf("isthmus ipam: %v\n%s", err, out)
	}

	// A container with the same name on another host uses a different client identifier.
	first := h.server.last().ClientID
	far, err := hosts[1].create(id64("02"), "10.50.0.0/24", map[string]string{"dhcp": "on"}, options)
	if err != nil {
		t.Fatal(err)
	}
	hosts[1].server = h.server // takes effect at the next start
	hosts[1].stop()
	hosts[1].start()
	hosts[1].awaitUp()
	other := hosts[1].startNamed(id64("02"), far, id64("e2"), "web")
	if other.addr != "10.50.0.101/24" || bytes.Equal(h.server.last().ClientID, first) {
		t.Errorf("the other web has %s", other.addr)
	}

	// The plugin restarts while the server is down, and then while the server rejects the lease.
	h.stop()
	h.server.fail(errors.New("no DHCP server responded"))
	h.start()
	h.awaitUp()
	h.await("says that it is not renewed", func() bool {
		return h.hasProblem("lease of container web for 10.50.0.100 could not be renewed, so the address may be lost: no DHCP server responded")
	})
	h.stop()
	h.server.fail(&dhcp.NAK{})
	h.start()
	h.awaitUp()
	h.await("says that it is lost", func() bool {
		return h.hasProblem("the server may assign the address to another device") && h.hasProblem("lease of container web for 10.50.0.100 has ended") && h.hasProblem("restart container web")
	})
	h.stop()
	h.server.fail(nil)
	h.start()
	h.awaitUp()
	h.await("all is well", func() bool { return len(h.status().Problems) == 0 })

	// After a power outage, the DHCP server may come back last. Containers keep using their leases, whether or not the
	// engine sends their names.
	mail := h.startContainer(id64("01"), pool, id64("e8"))
	h.stop()
	h.server.fail(dhcp.ErrNoResponse)
	h.start()
	h.awaitUp()
	h.stopContainer(id64("01"), web)
	h.stopContainer(id64("01"), mail)
	if web = h.startNamed(id64("01"), pool, id64("e9"), "web"); web.addr != "10.50.0.100/24" {
		t.Errorf("without a server web has %s", web.addr)
	}
	if again := h.startContainer(id64("01"), pool, id64("ea")); again.addr != mail.addr {
		t.Errorf("without a server another has %s, and had %s", again.addr, mail.addr)
	} else {
		h.stopContainer(id64("01"), again)
	}
	h.server.fail(nil)
	h.stop() // restart instead of waiting up to a minute for the retry
	h.start()
	h.awaitUp()

	// An unused lease is released, and a container with the same name gets the same address again.
	h.stopContainer(id64("01"), web)
	h.await("is released", func() bool { return h.server.leaseCount() == 1 })
	if web = h.startNamed(id64("01"), pool, id64("e3"), "web"); web.addr != "10.50.0.100/24" || !bytes.Equal(h.server.last().ClientID, first) {
		t.Errorf("web has %s now", web.addr)
	}
	h.stopContainer(id64("01"), web)
	hosts[1].stopContainer(id64("02"), other)
	h.await("all is released", func() bool { return h.server.leaseCount() == 0 })

	// If the engine sends no names, a single container that restarts gets the address back that it released.
	for range 2 {
		one, two := h.startContainer(id64("01"), pool, id64("e5")), h.startContainer(id64("01"), pool, id64("e6"))
		was := h.server.last().ClientID
		h.stopContainer(id64("01"), two)
		h.await("is released", func() bool { return h.server.leaseCount() == 1 })
		again := h.startContainer(id64("01"), pool, id64("e7"))
		if again.addr != two.addr || again.addr == one.addr || !bytes.Equal(h.server.last().ClientID, was) || h.server.last().Addr.String()+"/24" != two.addr {
			t.Errorf("had %s and has %s, beside %s", two.addr, again.addr, one.addr)
		}
		h.stopContainer(id64("01"), again)
		h.stopContainer(id64("01"), one)
		h.await("both are released", func() bool { return h.server.leaseCount() == 0 })
	}
	h.await("all is released", func() bool { return h.server.leaseCount() == 0 })

	// A reset releases all leases of the host.
	h.startNamed(id64("01"), pool, id64("e4"), "web")
	if _, err := runCommand(t, "--socket", h.cfg.Socket, "reset", "--force"); err != nil {
		t.Fatal(err)
	}
	if n := h.server.leaseCount(); n != 0 {
		t.Errorf("%d addresses are kept after a reset", n)
	}
	h.await("its kernel is empty", func() bool {
		return !strings.Contains(h.kernel.String(), "link is-") && !strings.Contains(h.kernel.String(), "eth1.50")
	})
}

// TestWithoutALAN checks that a missing LAN never delays an address request for long.
func TestWithoutALAN(t *testing.T) {
	h := onLAN(t, 1)[0]
	pool, err := h.create(id64("01"), "10.50.0.0/24", nil, map[string]string{"mode": "macvlan", "parent": "eth1"})
	if err != nil {
		t.Fatal(err)
	}
	leased, err := h.create(id64("02"), "10.51.0.0/24", map[string]string{"dhcp": "on"}, map[string]string{"mode": "macvlan", "parent": "eth1"})
	if err != nil {
		t.Fatal(err)
	}
	h.kernel.RemoveDevice("eth1")
	h.await("the parent is missing", func() bool { return h.hasProblem("parent interface eth1 does not exist") })
	h.lan.Sent()
	h.call("IpamDriver.RequestAddress", map[string]any{"PoolID": pool, "Address": "", "Options": map[string]string{}})
	if sent := h.lan.Sent(); len(sent) > 0 {
		t.Errorf("asked %d times in a LAN that is not there", len(sent))
	}
	_, err = h.try("IpamDriver.RequestAddress", map[string]any{"PoolID": leased, "Address": "", "Options": map[string]string{}})
	if err == nil || !strings.Contains(err.Error(), "cannot reach a DHCP server, because parent interface eth1 does not exist; see isthmus status"+restart.Marker) {
		t.Errorf("by DHCP: %v", err)
	}
	// The same applies to a LAN that exists but cannot be probed.
	h.kernel.SetDevice(kernel.Device{Name: "eth1", Kind: "device", MTU: 1500, MAC: h.lan.MAC, Up: true, Carrier: true})
	h.await("it is back", func() bool { return len(h.status().Problems) == 0 })
	h.lan.Fail(errors.New("operation not permitted"))
	h.call("IpamDriver.RequestAddress", map[string]any{"PoolID": pool, "Address": "", "Options": map[string]string{}})
}
