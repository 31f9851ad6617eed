//go:build kernel

package linux_test

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/sirupsen/logrus"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
	"github.com/isthmus-net/isthmus/driver/kernel/linux"
	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

// Short aliases for frequently used helpers.
var stateOf, text, mac, addr = kerneltest.StateOf, kerneltest.Text, kerneltest.MAC, netip.MustParseAddr

func with[T any](v T, change func(*T)) T {
	change(&v)
	return v
}

// fullOrShort returns small under go test -short, which emulated machines use, and full otherwise. The full size still
// runs on the host's own kernel.
func fullOrShort[T any](full, small T) T {
	if testing.Short() {
		return small
	}
	return full
}

// space is a network namespace that is deleted when the test ends.
type space struct {
	*lantest.Namespace
	t    testing.TB
	lock string // lock file for iptables-legacy in this namespace
}

func newSpace(t testing.TB) *space {
	t.Helper()
	return &space{Namespace: lantest.NewNamespace(t), t: t, lock: filepath.Join(t.TempDir(), "xtables.lock")}
}

// path returns the path of the namespace, for use with ip and as a sandbox path.
func (s *space) path() string { return s.Path() }

// in runs fn on a thread inside the namespace.
func (s *space) in(fn func() error) error { return s.In(fn) }

// try runs a shell command in the namespace. sh does the same, but fails the test on error.
func (s *space) try(command string) (string, error) {
	return s.Try("export XTABLES_LOCKFILE=" + s.lock + "\n" + command)
}

func (s *space) sh(format string, args ...any) string {
	s.t.Helper()
	command := fmt.Sprintf(format, args...)
	out, err := s.try(command)
	if err != nil {
		s.t.Fatalf("%s: %v\n%s", command, err, out)
	}
	return out
}

// open opens a Kernel for the namespace.
func (s *space) open() *linux.Kernel {
	s.t.Helper()
	return s.openWith(linux.Config{})
}

func (s *space) openWith(c linux.Config) *linux.Kernel {
	s.t.Helper()
	log := logrus.New()
	log.SetOutput(s.t.Output())
	c.Log = log
	var k *linux.Kernel
	err := s.in(func() (err error) {
		k, err = linux.Open(c)
		return err
	})
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(k.Close)
	return k
}

// parent creates the same underlay as kerneltest.New: eth0, whose veth peer sw is up in the same namespace.
func (s *space) parent() {
	s.t.Helper()
	s.sh(`ip link add eth0 address 02:00:00:00:00:01 type veth peer name sw
		ip addr add 192.0.2.1/24 dev eth0; ip link set sw up; ip link set eth0 up`)
}

// supportsKind reports whether the kernel supports a kind of interface. If not, it also checks that the error from
// creating one names the kernel module.
func supportsKind(t *testing.T, k *linux.Kernel, kind kernel.Kind) bool {
	t.Helper()
	supported, err := k.Supports(context.Background(), kind)
	if err != nil {
		t.Fatal(err)
	}
	if supported {
		return true
	}
	l := kernel.Link{Name: "is-x", Kind: kind, Parent: "eth0"}
	switch kind {
	case kernel.VLAN:
		l.Name, l.VID = "eth0.9", 9
	case kernel.Dummy:
		l.Parent = ""
	}
	want := fmt.Sprintf("kernel does not support %s; load the module %s (modprobe ", kind, kind.Module())
	if err := k.Do(context.Background(), []kernel.Op{{Action: kernel.Add, Object: l}}); err == nil {
		t.Errorf("made a %s on a kernel that lacks it", kind)
	} else {
		contains(t, err.Error(), want)
	}
	if kind == kernel.IPvlan {
		err := k.CreateInterface(context.Background(), kernel.Interface{Link: l})
		if err == nil {
			t.Errorf("handed a %s over on a kernel that lacks it", kind)
		} else {
			contains(t, err.Error(), want)
		}
	}
	return false
}

// join connects two namespaces with a veth pair whose ends are both named u0.
func join(a, b *space, addrA, addrB string) {
	a.t.Helper()
	a.sh("ip link add u0 type veth peer name u0 netns %s", b.path())
	a.sh("ip addr add %s dev u0 nodad; ip link set u0 up", addrA)
	b.sh("ip addr add %s dev u0 nodad; ip link set u0 up", addrB)
}

// moveToSandbox moves an interface into a container and configures it, as Docker does.
func moveToSandbox(host, box *space, link, name string, addrs ...string) {
	host.t.Helper()
	host.sh("ip link set %s netns %s", link, box.path())
	box.sh("ip link set %s name %s", link, name)
	for _, a := range addrs {
		box.sh("ip addr add %s dev %s nodad", a, name)
	}
	box.sh("ip link set %s up", name)
}

// echo starts a TCP echo server in the namespace.
func (s *space) echo(address string) {
	s.t.Helper()
	s.echoWith(net.ListenConfig{}, address)
}

func (s *space) echoWith(config net.ListenConfig, address string) {
	s.t.Helper()
	var l net.Listener
	err := s.in(func() (err error) {
		l, err = config.Listen(context.Background(), "tcp", address)
		return err
	})
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { l.Close() })
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			b := make([]byte, 5)
			if n, err := c.Read(b); err == nil {
				_, _ = c.Write(b[:n])
			}
			c.Close()
		}
	}()
}

// reach sends a message to an echo server and waits for the reply.
func (s *space) reach(address string, within time.Duration) error {
	return s.in(func() error {
		c, err := net.DialTimeout("tcp", address, within)
		if err != nil {
			return err
		}
		defer c.Close()
		_ = c.SetDeadline(time.Now().Add(within))
		if _, err := c.Write([]byte("hello")); err != nil {
			return err
		}
		b := make([]byte, 5)
		_, err = c.Read(b)
		return err
	})
}

// capture records the frames on an interface until stop is called.
func (s *space) capture(dev string) (stop func() [][]byte) {
	s.t.Helper()
	var fd int
	err := s.in(func() error {
		i, err := net.InterfaceByName(dev)
		if err != nil {
			return err
		}
		all := uint16(unix.ETH_P_ALL<<8 | unix.ETH_P_ALL>>8)
		if fd, err = unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, int(all)); err != nil {
			return err
		}
		_ = unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, 8<<20)
		return unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: all, Ifindex: i.Index})
	})
	if err != nil {
		s.t.Fatal(err)
	}
	return func() (frames [][]byte) {
		defer unix.Close(fd)
		b := make([]byte, 65536)
		for {
			n, _, err := unix.Recvfrom(fd, b, 0)
			if err != nil {
				return frames
			}
			frames = append(frames, append([]byte(nil), b[:n]...))
		}
	}
}

// send transmits a raw frame on an interface.
func (s *space) send(dev string, frame []byte) {
	s.t.Helper()
	err := s.in(func() error {
		i, err := net.InterfaceByName(dev)
		if err != nil {
			return err
		}
		fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
		if err != nil {
			return err
		}
		defer unix.Close(fd)
		return unix.Sendto(fd, frame, 0, &unix.SockaddrLinklayer{Ifindex: i.Index, Halen: 6})
	})
	if err != nil {
		s.t.Fatal(err)
	}
}

// await polls until check passes.
func await(t testing.TB, what string, check func() error) {
	t.Helper()
	deadline := time.Now().Add(time.Minute)
	for {
		err := check()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("%s: %v", what, err)
		}
		time.Sleep(20 * time.Millisecond)
	}
}

func mustDump(t testing.TB, k kernel.Kernel) kernel.State {
	t.Helper()
	s, err := k.Dump(context.Background())
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// apply reconciles the kernel to want and checks that a second Diff is empty.
func apply(t testing.TB, k kernel.Kernel, want kernel.State) []kernel.Op {
	t.Helper()
	ops := kernel.Diff(mustDump(t, k), want, kernel.Options{})
	if err := k.Do(context.Background(), ops); err != nil {
		t.Fatalf("%v\nin\n%s", err, text(ops))
	}
	if again := kernel.Diff(mustDump(t, k), want, kernel.Options{}); len(again) > 0 {
		t.Fatalf("second difference:\n%safter\n%s", text(again), text(ops))
	}
	return ops
}

func contains(t testing.TB, text string, parts ...string) {
	t.Helper()
	for _, p := range parts {
		if !strings.Contains(text, p) {
			t.Errorf("lacks %q in\n%s", p, text)
		}
	}
}
