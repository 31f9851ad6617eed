package lantest

import (
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/inherited"
)

// Namespace is a network namespace that is removed when the test ends.
type Namespace struct {
	t    testing.TB
	file *os.File
}

// NewNamespace creates a network namespace and brings up its loopback interface. It requires root.
func NewNamespace(t testing.TB) *Namespace {
	t.Helper()
	s := &Namespace{t: t}
	done := make(chan error)
	go func() {
		runtime.LockOSThread() // Never unlocked, so the thread exits with the goroutine.
		done <- func() (err error) {
			if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
				return fmt.Errorf("unshare (these tests need root): %w", err)
			}
			if err := inherited.Reset(); err != nil {
				return err
			}
			s.file, err = os.Open("/proc/thread-self/ns/net")
			return err
		}()
	}()
	if err := <-done; err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.file.Close() })
	s.Sh("ip link set lo up")
	return s
}

// Path returns a path that identifies the namespace in ip commands.
func (s *Namespace) Path() string { return fmt.Sprintf("/proc/%d/fd/%d", os.Getpid(), s.file.Fd()) }

// In runs fn on a thread inside the namespace.
func (s *Namespace) In(fn func() error) error {
	done := make(chan error)
	go func() {
		runtime.LockOSThread()
		if err := unix.Setns(int(s.file.Fd()), unix.CLONE_NEWNET); err != nil {
			done <- err
			return
		}
		done <- fn()
	}()
	return <-done
}

// foreignWarning is printed by ip when it looks up the name of a peer's namespace while any other process on the machine
// adds or deletes a named namespace. It says nothing about the namespace under test, and the command still succeeds.
const foreignWarning = "Error: Peer netns reference is invalid.\n"

// Try runs a shell command in the namespace and returns its combined output.
func (s *Namespace) Try(command string) (string, error) {
	var out []byte
	err := s.In(func() (err error) {
		out, err = exec.Command("sh", "-ec", command).CombinedOutput()
		return err
	})
	return strings.ReplaceAll(string(out), foreignWarning, ""), err
}

// Sh formats a shell command and runs it in the namespace. It fails the test if the command fails.
func (s *Namespace) Sh(format string, args ...any) string {
	s.t.Helper()
	command := fmt.Sprintf(format, args...)
	out, err := s.Try(command)
	if err != nil {
		s.t.Fatalf("%s: %v\n%s", command, err, out)
	}
	return out
}

// Switch creates the bridge br0 in the namespace and connects each of the given namespaces to it through an interface
// named eth0.
func (s *Namespace) Switch(plugged ...*Namespace) {
	s.t.Helper()
	s.Sh("ip link add br0 type bridge mcast_snooping 0; ip link set br0 up")
	for n, p := range plugged {
		s.Sh("ip link add p%d type veth peer name eth0 netns %s", n, p.Path())
		s.Sh("ip link set p%d master br0 up", n)
		p.Sh("ip link set eth0 up")
	}
}

// Await polls check until it returns nil, and fails the test after 15 s.
func Await(t testing.TB, what string, check func() error) {
	t.Helper()
	deadline := time.Now().Add(15 * time.Second)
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

// Site consists of two hosts with a router between them. The link to the far host has a reduced MTU.
type Site struct{ Near, Router, Far *Namespace }

// The MTUs of the links of a Site.
const (
	DefaultMTU = 1500
	LowMTU     = 1350
)

// NewSite creates a Site. It requires root.
func NewSite(t testing.TB) Site {
	t.Helper()
	s := Site{NewNamespace(t), NewNamespace(t), NewNamespace(t)}
	s.Router.Sh("echo 1 > /proc/sys/net/ipv4/ip_forward; echo 1 > /proc/sys/net/ipv6/conf/all/forwarding")
	s.link(s.Near, 1, DefaultMTU)
	s.link(s.Far, 2, LowMTU)
	return s
}

// link connects a host to the router with the addresses 10.0.n.2 and fd00:n::2. Only the router's end has the given
// MTU; the host's end always has DefaultMTU.
func (s Site) link(host *Namespace, n, mtu int) {
	s.Router.Sh(`ip link add r%[1]d type veth peer name eth0 netns %[3]s; ip link set r%[1]d mtu %[2]d up
		ip addr add 10.0.%[1]d.1/24 dev r%[1]d; ip addr add fd00:%[1]d::1/64 dev r%[1]d nodad`, n, mtu, host.Path())
	host.Sh(`ip link set eth0 mtu %[2]d up; ip addr add 10.0.%[1]d.2/24 dev eth0; ip addr add fd00:%[1]d::2/64 dev eth0 nodad
		ip route add default via 10.0.%[1]d.1; ip route add default via fd00:%[1]d::1`, n, DefaultMTU)
}
