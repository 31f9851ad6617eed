//go:build kernel

package dhcp_test

import (
	"bytes"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan"
	"github.com/isthmus-net/isthmus/internal/lan/dhcp"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

// site is a host and a dnsmasq server that are connected to the same switch.
type site struct {
	*testing.T
	host, far *lantest.Namespace
	dir       string
	mac       cluster.MAC // MAC address of the host's eth0
	dhcp.Client

	cmd *exec.Cmd
	log safeBuffer
}

type safeBuffer struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (b *safeBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.b.Write(p)
}

func (b *safeBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.b.String()
}

func newSite(t *testing.T, options ...string) *site {
	t.Helper()
	t.Parallel()
	s := &site{T: t, host: lantest.NewNamespace(t), far: lantest.NewNamespace(t), dir: t.TempDir()}
	wire := lantest.NewNamespace(t)
	wire.Switch(s.host, s.far)
	s.far.Sh("ip addr add 192.0.2.1/24 dev eth0")
	err := s.host.In(func() error {
		i, err := net.InterfaceByName("eth0")
		if err == nil {
			s.mac = cluster.MAC(i.HardwareAddr)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	s.Client.Random = func() float64 { return 0 }
	s.Client.Open = func(ifname string, also cluster.MAC) (w lan.Wire, err error) {
		return w, s.host.In(func() error {
			w, err = dhcp.Open(ifname, also)
			return err
		})
	}
	t.Cleanup(func() {
		s.kill()
		if t.Failed() {
			t.Logf("dnsmasq:\n%s", &s.log)
		}
	})
	s.serve(options...)
	return s
}

const (
	threeAddresses = "--dhcp-range=192.0.2.10,192.0.2.12,255.255.255.0,1h"
	noPing         = "--no-ping"
	authoritative  = "--dhcp-authoritative"
)

// serve runs dnsmasq until kill is called or the test ends.
func (s *site) serve(options ...string) {
	s.Helper()
	args := append([]string{"--keep-in-foreground", "--conf-file=/dev/null", "--port=0", "--user=root", "--pid-file", "--log-facility=-",
		"--interface=eth0", "--bind-interfaces", "--dhcp-leasefile=" + s.leases(),
		"--dhcp-option=option:mtu,1400", "--dhcp-option=option:dns-server,192.0.2.2,192.0.2.3", "--domain=example.org"}, options...)
	s.cmd = exec.Command(lantest.Program(s, "dnsmasq"), args...)
	s.cmd.Stdout, s.cmd.Stderr = &s.log, &s.log
	before := strings.Count(s.log.String(), "DHCP, IP range")
	if err := s.far.In(s.cmd.Start); err != nil {
		s.Fatalf("%v (run scripts/install kernel)", err)
	}
	lantest.Await(s, "start dnsmasq", func() error {
		if strings.Count(s.log.String(), "DHCP, IP range") == before {
			return fmt.Errorf("it says %s", &s.log)
		}
		return nil
	})
}

func (s *site) kill() {
	if s.cmd != nil {
		_ = s.cmd.Process.Kill()
		_ = s.cmd.Wait()
	}
	s.cmd = nil
}

func (s *site) leases() string { return filepath.Join(s.dir, "leases") }

// lease returns the fields of an address in dnsmasq's lease file, or nil. The fields are expiry time, MAC address, IP
// address, name and client identifier.
func (s *site) lease(a netip.Addr) []string {
	b, err := os.ReadFile(s.leases())
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		s.Fatal(err)
	}
	for line := range strings.Lines(string(b)) {
		if f := strings.Fields(line); len(f) == 5 && f[2] == a.String() {
			return f
		}
	}
	return nil
}

func (s *site) get(r dhcp.Request) dhcp.Lease {
	s.Helper()
	l, err := s.Obtain(s.Context(), r)
	if err != nil {
		s.Fatal(err)
	}
	return l
}

// container creates a namespace with a macvlan interface that has the MAC and IP address of a lease.
func (s *site) container(l dhcp.Lease) *lantest.Namespace {
	s.Helper()
	box := lantest.NewNamespace(s)
	s.host.Sh("ip link add c0 link eth0 address %s type macvlan mode bridge; ip link set c0 netns %s", l.MAC, box.Path())
	box.Sh("ip link set c0 name eth0; ip addr add %s dev eth0; ip link set eth0 up", l.Prefix)
	return box
}

func TestDnsmasqLease(t *testing.T) {
	s := newSite(t, threeAddresses, noPing)
	l := s.get(requestFor("my_web"))
	if l.Prefix.Bits() != 24 || l.Router != addr("192.0.2.1") || l.MTU != 1400 || len(l.DNS) != 2 || l.Domain != "example.org" || l.Server != addr("192.0.2.1") ||
		l.ServerMAC.IsZero() || l.Expires.Sub(l.Granted) != time.Hour || l.Renew.Sub(l.Granted).Round(time.Minute) != 30*time.Minute {
		t.Errorf("lease %+v", l)
	}
	f := s.lease(l.Addr)
	if f == nil || f[1] != mac(50).String() || f[3] != "my-web" || strings.ReplaceAll(f[4], ":", "") != hex.EncodeToString(dhcp.Identity("my_web")) {
		t.Errorf("dnsmasq has %v", f)
	}
	if again := s.get(requestFor("my_web")); again.Addr != l.Addr {
		t.Errorf("the same client got %s, then %s", l.Addr, again.Addr)
	}
	if err := s.Release(t.Context(), l); err != nil {
		t.Fatal(err)
	}
	lantest.Await(t, "release", func() error {
		if f := s.lease(l.Addr); f != nil {
			return fmt.Errorf("dnsmasq has %v", f)
		}
		return nil
	})
}

// The client waits for a server that pings an address for three seconds before offering it.
func TestDnsmasqPings(t *testing.T) {
	s := newSite(t, threeAddresses)
	s.get(requestFor("web"))
}

// Clients that share a MAC address get one address per client identifier, until the range is exhausted.
func TestDnsmasqOneMAC(t *testing.T) {
	s := newSite(t, threeAddresses, noPing)
	seen := map[netip.Addr]dhcp.Lease{}
	for _, name := range []string{"a", "b", "c"} {
		r := requestFor(name)
		r.MAC = cluster.MAC{}
		l := s.get(r)
		seen[l.Addr] = l
		if l.MAC != s.mac {
			t.Errorf("MAC %s, want the parent's, %s", l.MAC, s.mac)
		}
	}
	if len(seen) != 3 {
		t.Fatalf("three clients share %v", seen)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
	defer cancel()
	if _, err := s.Obtain(ctx, requestFor("d")); !errors.Is(err, dhcp.ErrNoResponse) {
		t.Errorf("a fourth of three addresses: %v", err)
	}
	for a, l := range seen {
		if err := s.Release(t.Context(), l); err != nil {
			t.Fatal(err)
		}
		if l := s.get(requestFor("d")); l.Addr != a {
			t.Errorf("%s was released, %s given", a, l.Addr)
		}
		break
	}
}

// If the host's own DHCP client sends no identifier, dnsmasq mistakes any client with the host's MAC address for the
// host.
func TestDnsmasqHost(t *testing.T) {
	s := newSite(t, threeAddresses, noPing)
	script := filepath.Join(s.dir, "script")
	if err := os.WriteFile(script, []byte("#!/bin/sh\n[ \"$1\" != bound ] || ip addr add $ip/24 dev $interface\n"), 0o755); err != nil {
		t.Fatal(err)
	}
	s.host.Sh("busybox udhcpc -i eth0 -C -q -n -f -s %s", script)
	own := s.host.Sh("ip -4 -o addr show dev eth0")
	r := requestFor("web")
	r.MAC = cluster.MAC{}
	if _, err := s.Obtain(t.Context(), r); !errors.Is(err, dhcp.ErrHostAddress) {
		t.Errorf("with the host's MAC: %v", err)
	}
	r.MAC = dhcp.MACOf(r.ClientID)
	if l := s.get(r); strings.Contains(own, l.Addr.String()) {
		t.Errorf("the host has %s", l.Addr)
	}
	if after := s.host.Sh("ip -4 -o addr show dev eth0"); after != own {
		t.Errorf("the host's address changed from %s to %s", own, after)
	}
}

// recordingWire is a Wire that records the destination IP address of the last frame that it received.
type recordingWire struct {
	lan.Wire
	to *netip.Addr
}

func (w recordingWire) Receive(ctx context.Context) ([]byte, error) {
	b, err := w.Wire.Receive(ctx)
	if err == nil {
		*w.to = netip.AddrFrom4([4]byte(b[30:34]))
	}
	return b, err
}

// The reply to a renewal is unicast to the container and captured on the parent interface. If the container is down,
// the client falls back to a request whose reply is broadcast.
func TestDnsmasqRenews(t *testing.T) {
	s := newSite(t, threeAddresses, noPing)
	var to netip.Addr
	open := s.Client.Open
	s.Client.Open = func(ifname string, also cluster.MAC) (lan.Wire, error) {
		w, err := open(ifname, also)
		return recordingWire{w, &to}, err
	}
	for _, up := range []bool{true, false} {
		l := s.get(requestFor(fmt.Sprint("up ", up)))
		if up {
			s.container(l)
		}
		for _, c := range []struct {
			name   string
			extend func(context.Context, dhcp.Lease) (dhcp.Lease, error)
			all    bool
		}{{"renew", s.Renew, !up}, {"rebind", s.Rebind, !up}, {"reboot", s.Reboot, true}} {
			fresh, err := c.extend(t.Context(), l)
			if err != nil {
				t.Fatalf("%s, container up %v: %v", c.name, up, err)
			}
			if fresh.Expires.Sub(fresh.Granted) != time.Hour || !fresh.Granted.After(l.Granted) || fresh.Server != l.Server {
				t.Errorf("%s, container up %v: %+v after %+v", c.name, up, fresh, l)
			}
			want := l.Addr
			if c.all {
				want = addr("255.255.255.255")
			}
			if to != want {
				t.Errorf("%s, container up %v: answered to %s, want %s", c.name, up, to, want)
			}
		}
	}
}

// After a restart with its lease file, the server still knows its clients. Without the file, it sends a NAK or does not
// reply, but it grants the same address again on request.
func TestDnsmasqRestarts(t *testing.T) {
	s := newSite(t, threeAddresses, noPing)
	l := s.get(requestFor("web"))
	s.container(l)
	s.kill()
	s.serve(threeAddresses, noPing)
	if _, err := s.Renew(t.Context(), l); err != nil {
		t.Errorf("after a restart: %v", err)
	}
	s.kill()
	if err := os.Remove(s.leases()); err != nil {
		t.Fatal(err)
	}
	s.serve(threeAddresses, noPing)
	var nak *dhcp.NAK
	if _, err := s.Renew(t.Context(), l); !errors.As(err, &nak) {
		t.Errorf("after it forgot: %v", err)
	}
	if _, err := s.Reacquire(t.Context(), l); err != nil {
		t.Error(err)
	}
	if s.lease(l.Addr) == nil {
		t.Error("dnsmasq knows nothing of what was regained")
	}
	s.kill() // the LAN was renumbered
	s.serve("--dhcp-range=192.0.2.50,192.0.2.60,255.255.255.0,1h", noPing, authoritative)
	if _, err := s.Reboot(t.Context(), l); !errors.As(err, &nak) || nak.Server != addr("192.0.2.1") {
		t.Errorf("an address from before the renumbering: %v", err)
	}
	if _, err := s.Reacquire(t.Context(), l); err == nil || !strings.Contains(err.Error(), "instead") {
		t.Errorf("an address from before the renumbering: %v", err)
	}
}

// TestDnsmasqKeeper runs a Keeper with a real database through renewals, a server restart, a restart of the Keeper, and
// the release of the lease.
func TestDnsmasqKeeper(t *testing.T) {
	short := "--dhcp-option=option:T1,3"
	s := newSite(t, threeAddresses, noPing, short)
	db, err := bbolt.Open(filepath.Join(s.dir, "db"), 0o600, nil)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	log := logrus.New()
	log.SetOutput(t.Output())
	run := func() (*dhcp.Keeper, func()) {
		k, err := dhcp.NewKeeper(dhcp.Config{Store: dhcp.Bolt{DB: db}, Log: log, Client: &s.Client})
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(context.Background())
		ended := make(chan error, 1)
		go func() { ended <- k.Run(ctx) }()
		return k, func() {
			cancel()
			if err := <-ended; err != nil {
				t.Error(err)
			}
		}
	}
	k, stop := run()
	l, err := k.Obtain(t.Context(), "lab", requestFor("web"))
	if err != nil {
		t.Fatal(err)
	}
	key := dhcp.Key{Group: "lab", Addr: l.Addr}
	s.container(l)
	renewed := func(since time.Time) func() error {
		return func() error {
			if l, ok := k.Lease(key); !ok || !l.Granted.After(since) {
				return fmt.Errorf("lease %+v, log %s", l, &s.log)
			}
			return nil
		}
	}
	lantest.Await(t, "renew", renewed(l.Granted))
	s.kill()
	s.serve(threeAddresses, noPing, short)
	lantest.Await(t, "renew after a restart of the server", renewed(time.Now()))
	stop()
	restarted := time.Now()
	k, stop = run()
	defer func() { stop() }()
	lantest.Await(t, "resume", renewed(restarted))
	if st := k.Status(); len(st) != 1 || st[0].Lost || st[0].Problem != "" {
		t.Errorf("status %+v", st)
	}
	if err := k.SetMAC(key, mac(77), true); err != nil {
		t.Fatal(err)
	}
	lantest.Await(t, "another MAC", func() error {
		if f := s.lease(l.Addr); f == nil || f[1] != mac(77).String() {
			return fmt.Errorf("dnsmasq has %v", f)
		}
		return nil
	})
	if err := k.Release(t.Context(), key); err != nil {
		t.Fatal(err)
	}
	lantest.Await(t, "release", func() error {
		if f := s.lease(l.Addr); f != nil {
			return fmt.Errorf("dnsmasq has %v", f)
		}
		return nil
	})
}
