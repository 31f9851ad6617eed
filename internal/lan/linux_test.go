//go:build kernel

package lan_test

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

// site is a host and an external device that are connected to the same switch.
type site struct {
	t                  *testing.T
	host, wire, device *lantest.Namespace
	hostMAC, deviceMAC cluster.MAC
	*lan.Prober
}

func newSite(t *testing.T) *site {
	t.Helper()
	t.Parallel()
	s := &site{t: t, host: lantest.NewNamespace(t), wire: lantest.NewNamespace(t), device: lantest.NewNamespace(t)}
	s.wire.Switch(s.host, s.device)
	s.hostMAC, s.deviceMAC = macOf(t, s.host, "eth0"), macOf(t, s.device, "eth0")
	log := logrus.New()
	log.SetOutput(t.Output())
	s.Prober = lan.New(lan.Config{Log: log})
	return s
}

func macOf(t *testing.T, s *lantest.Namespace, dev string) (mac cluster.MAC) {
	t.Helper()
	if err := s.In(func() error {
		i, err := net.InterfaceByName(dev)
		if err == nil {
			mac = cluster.MAC(i.HardwareAddr)
		}
		return err
	}); err != nil {
		t.Fatal(err)
	}
	return mac
}

func (s *site) probe(ifname string, ips ...string) (map[netip.Addr]cluster.MAC, error) {
	s.t.Helper()
	var list []netip.Addr
	for _, ip := range ips {
		list = append(list, addr(ip))
	}
	var held map[netip.Addr]cluster.MAC
	err := s.host.In(func() (err error) {
		held, err = s.Probe(s.t.Context(), ifname, list...)
		return err
	})
	return held, err
}

// wantHolders checks which MAC address responds for each address on an interface. The zero MAC address means that the
// address is free.
func (s *site) wantHolders(ifname string, want map[string]cluster.MAC) {
	s.t.Helper()
	var ips []string
	for ip := range want {
		ips = append(ips, ip)
	}
	held, err := s.probe(ifname, ips...)
	if err != nil {
		s.t.Fatal(err)
	}
	for ip, mac := range want {
		if held[addr(ip)] != mac {
			s.t.Errorf("%s on %s is held by %s, want %s", ip, ifname, held[addr(ip)], mac)
		}
	}
}

// A real Linux device responds to probes for both address families, and does not add the prober to its neighbor cache.
func TestLinuxProbe(t *testing.T) {
	s := newSite(t)
	s.host.Sh("ip addr add 192.0.2.1/24 dev eth0")
	s.device.Sh("ip addr add 192.0.2.9/24 dev eth0; ip addr add fd00::9/64 dev eth0 nodad; ip neigh flush all")
	s.wantHolders("eth0", map[string]cluster.MAC{
		"192.0.2.9": s.deviceMAC, "fd00::9": s.deviceMAC, "192.0.2.1": s.hostMAC,
		"192.0.2.8": {}, "fd00::8": {}, "198.51.100.7": {},
	})
	if out := s.device.Sh("ip neigh show"); strings.Contains(out, s.hostMAC.String()) && strings.Contains(out, "192.0.2.1") {
		t.Errorf("the external device updated its neighbor cache from a probe: %s", out)
	}
	s.device.Sh("ip addr del 192.0.2.9/24 dev eth0")
	s.wantHolders("eth0", map[string]cluster.MAC{"192.0.2.9": {}})
}

// Probing works on a parent that has no IP address, has IPv6 disabled, and has macvlan interfaces. The responding
// device may also be a macvlan interface.
func TestLinuxProbeBareParent(t *testing.T) {
	s := newSite(t)
	s.host.Sh("sysctl -qw net.ipv6.conf.all.disable_ipv6=1; ip link add m0 link eth0 type macvlan mode bridge; ip link set m0 up")
	s.device.Sh("sysctl -qw net.ipv4.conf.all.arp_ignore=1; ip link add m0 link eth0 type macvlan mode bridge; ip link set m0 up; ip addr add 192.0.2.9/24 dev m0; ip addr add fd00::9/64 dev m0 nodad")
	child := macOf(t, s.device, "m0")
	s.wantHolders("eth0", map[string]cluster.MAC{"192.0.2.9": child, "fd00::9": child, "192.0.2.8": {}, "fd00::8": {}})
}

// A passthru macvlan interface takes all frames of its parent, but the packet socket sees them first.
func TestLinuxProbeBelowPassthru(t *testing.T) {
	s := newSite(t)
	s.device.Sh("ip addr add 192.0.2.9/24 dev eth0; ip addr add fd00::9/64 dev eth0 nodad")
	s.host.Sh("ip link add m0 link eth0 type macvlan mode passthru; ip link set m0 up")
	s.wantHolders("eth0", map[string]cluster.MAC{"192.0.2.9": s.deviceMAC, "fd00::9": s.deviceMAC, "192.0.2.8": {}})
}

// An address counts as in use if another device is probing for it, even though no device has it yet.
func TestLinuxProbeDetectsConcurrentProbe(t *testing.T) {
	s := newSite(t)
	ask := append([]byte{0xff, 0xff, 0xff, 0xff, 0xff, 0xff}, s.deviceMAC[:]...)
	ask = append(append(ask, 0x08, 0x06, 0, 1, 0x08, 0, 6, 4, 0, 1), s.deviceMAC[:]...)
	ask = append(ask, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 192, 0, 2, 9)
	probed := make(chan struct{})
	rival := make(chan error, 1)
	go func() {
		rival <- s.device.In(func() error {
			w, err := lan.Open("eth0", nil)
			if err != nil {
				return err
			}
			defer w.Close()
			for tick := time.Tick(20 * time.Millisecond); ; <-tick {
				if err := w.Send(ask); err != nil {
					return err
				}
				select {
				case <-probed:
					return nil
				default:
				}
			}
		})
	}()
	s.wantHolders("eth0", map[string]cluster.MAC{"192.0.2.9": s.deviceMAC})
	close(probed)
	if err := <-rival; err != nil {
		t.Fatal(err)
	}
}

// The socket filter drops frames that do not belong to the interface.
func TestLinuxSocketFilter(t *testing.T) {
	s := newSite(t)
	err := s.host.In(func() error {
		w, err := lan.Open("eth0", nil)
		if err != nil {
			return err
		}
		defer w.Close()
		frame := func(tag ...byte) []byte {
			b := append([]byte{0xff, 0xff, 0xff, 0xff, 0xff, 0xff}, s.deviceMAC[:]...)
			return append(append(b, tag...), append([]byte{0x88, 0xb5}, make([]byte, 60)...)...)
		}
		send := func(from *lantest.Namespace, f []byte) {
			t.Helper()
			if err := from.In(func() error {
				x, err := lan.Open("eth0", nil)
				if err != nil {
					return err
				}
				defer x.Close()
				return x.Send(f)
			}); err != nil {
				t.Fatal(err)
			}
		}
		send(s.host, frame())                         // outgoing
		send(s.device, frame(0x81, 0x00, 0x00, 0x05)) // VLAN 5
		marked := func(mark byte, tag ...byte) []byte {
			f := frame(tag...)
			f[14+len(tag)] = mark
			return f
		}
		send(s.device, marked(41, 0x81, 0x00, 0xa0, 0x00)) // priority 5, no VLAN
		send(s.device, marked(42))
		priority := false
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		for {
			b, err := w.Receive(ctx)
			if err != nil {
				return err
			}
			if len(b) > 14 && b[12] == 0x88 && b[13] == 0xb5 {
				if priority = priority || b[14] == 41; b[14] == 41 {
					continue
				}
				if !priority {
					t.Error("a frame that has a priority and no VLAN is not received")
				}
				if b[14] != 42 {
					t.Errorf("own or tagged frame received: %x", b[:16])
					continue
				}
				return nil
			}
		}
	})
	if err != nil {
		t.Fatal(err)
	}
}

func TestLinuxSocketErrors(t *testing.T) {
	s := newSite(t)
	if _, err := s.probe("eth7", "192.0.2.9"); err == nil || !strings.Contains(err.Error(), "listen on eth7: ") {
		t.Errorf("missing interface: %v", err)
	}
	s.host.Sh("ip link set eth0 down")
	if _, err := s.probe("eth0", "192.0.2.9"); err == nil || !strings.Contains(err.Error(), "network is down") {
		t.Errorf("interface that is down: %v", err)
	}
	s.host.Sh("ip link set eth0 up")
	err := s.host.In(func() error {
		w, err := lan.Open("eth0", nil)
		if err != nil {
			return err
		}
		defer w.Close()
		ctx, cancel := context.WithCancel(context.Background())
		cancel()
		if _, err := w.Receive(ctx); !errors.Is(err, context.Canceled) {
			t.Errorf("receive after the end: %v", err)
		}
		ctx, cancel = context.WithTimeout(context.Background(), 50*time.Millisecond)
		defer cancel()
		for err == nil { // Unrelated frames may arrive.
			_, err = w.Receive(ctx)
		}
		if !errors.Is(err, context.DeadlineExceeded) || errors.Is(err, os.ErrDeadlineExceeded) {
			t.Errorf("receive until the end: %v", err)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}
