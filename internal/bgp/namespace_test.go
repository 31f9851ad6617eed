//go:build kernel

package bgp

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"syscall"
	"testing"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netns"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/inherited"
)

// isolate moves the whole test process into its own network namespace. This is needed because the library opens sockets
// on threads that the tests do not control.
func isolate() {
	const mark = "ISTHMUS_BGP_ISOLATED"
	if os.Getenv(mark) == "" {
		cmd := exec.Command("/proc/self/exe", os.Args[1:]...)
		cmd.Env = append(os.Environ(), mark+"=1")
		cmd.Stdin, cmd.Stdout, cmd.Stderr = os.Stdin, os.Stdout, os.Stderr
		cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: unix.CLONE_NEWNET, Pdeathsig: unix.SIGKILL}
		runtime.LockOSThread() // the child is killed when this thread exits
		err := cmd.Run()
		if exit := (*exec.ExitError)(nil); errors.As(err, &exit) {
			os.Exit(exit.ExitCode())
		}
		if err != nil {
			fmt.Fprintln(os.Stderr, "run the test in a namespace:", err)
			os.Exit(1)
		}
		os.Exit(0)
	}
	if err := prepareNamespace(); err != nil {
		fmt.Fprintln(os.Stderr, "prepare the namespace:", err)
		os.Exit(1)
	}
}

func prepareNamespace() error { return errors.Join(inherited.Reset(), setUp("lo")) }

func setUp(link string) error {
	l, err := netlink.LinkByName(link)
	if err != nil {
		return err
	}
	return netlink.LinkSetUp(l)
}

// namespace is a network namespace in which one thread stays until the test ends. Processes that the thread starts are
// killed when it exits.
type namespace struct {
	ns   netns.NsHandle
	work chan func()
}

func newNamespace(t *testing.T) *namespace {
	t.Helper()
	s := &namespace{work: make(chan func())}
	made := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked: the thread ends with the goroutine
		var err error
		s.ns, err = netns.New()
		made <- err
		for fn := range s.work {
			fn()
		}
	}()
	err := <-made
	t.Cleanup(func() {
		close(s.work)
		s.ns.Close()
	})
	if err != nil {
		t.Fatal(err)
	}
	s.in(t, prepareNamespace)
	return s
}

// in runs fn within the namespace.
func (s *namespace) in(t *testing.T, fn func() error) {
	t.Helper()
	done := make(chan error)
	s.work <- func() { done <- fn() }
	if err := <-done; err != nil {
		t.Fatal(err)
	}
}

// join connects the test's namespace to a router's namespace with a veth pair, and assigns the addresses of both ends.
func join(t *testing.T, link string, router *namespace, here, there []string) {
	t.Helper()
	veth := &netlink.Veth{Name: link, PeerName: "host", PeerNamespace: netlink.NsFd(router.ns)}
	if err := netlink.LinkAdd(veth); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := netlink.LinkDel(veth); err != nil {
			t.Error(err)
		}
	})
	if err := address(link, here); err != nil {
		t.Fatal(err)
	}
	router.in(t, func() error { return address("host", there) })
}

func address(link string, prefixes []string) error {
	l, err := netlink.LinkByName(link)
	if err != nil {
		return err
	}
	for _, p := range prefixes {
		a, err := netlink.ParseAddr(p)
		if err != nil {
			return err
		}
		a.Flags = unix.IFA_F_NODAD
		if err := netlink.AddrAdd(l, a); err != nil {
			return err
		}
	}
	return netlink.LinkSetUp(l)
}
