package linux

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"runtime"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/sirupsen/logrus"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel/fastpath"
	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// checkTimeout limits each packet exchange of the fast path self-test, which normally takes about 50 ms. It excludes
// loading the programs and kernel modules, which can take seconds on a busy host.
const checkTimeout = 5 * time.Second

// The delay before a failed self-test is repeated doubles between these limits. The test also fails on a host that is
// only busy, for example while all of its containers start after a reboot.
const (
	minCheckDelay = 10 * time.Second
	maxCheckDelay = 10 * time.Minute
)

// checkSchedule limits how often a failed self-test is repeated.
type checkSchedule struct {
	failure error
	checked time.Time
	delay   time.Duration
}

// run calls check, or returns the previous failure if the next attempt is not due.
func (s *checkSchedule) run(ctx context.Context, check func() error) error {
	if s.failure != nil && time.Since(s.checked) < s.delay {
		return s.failure
	}

	err := check()
	if ctx.Err() != nil {
		return ctx.Err() // a canceled test says nothing about the kernel
	}

	s.failure = err
	s.checked = time.Now()
	s.delay = min(max(2*s.delay, minCheckDelay), maxCheckDelay)

	return err
}

// checkFastPath is the fast path self-test. Kernel version numbers are a poor indicator of BPF support, so it sends
// real packets through the fast path in three temporary network namespaces:
//
//	container 10.0.0.2 - 10.0.0.1 host 10.0.1.1 - 10.0.1.2 remote
//	                 10.0.2.1 host  (VXLAN)   10.0.2.2 remote
func checkFastPath(ctx context.Context, log logrus.FieldLogger) (err error) {
	var namespaces [3]*os.File
	for i := range namespaces {
		if namespaces[i], err = newNamespace(); err != nil {
			return err
		}
		defer namespaces[i].Close()
	}
	container, host, remote := namespaces[0], namespaces[1], namespaces[2]
	var programs *fastpath.Programs
	if err := sandbox.Enter(int(host.Fd()), func() (err error) { programs, err = fastpath.Load(log); return err }); err != nil {
		return err
	}
	defer programs.Close()
	if err := sandbox.Enter(int(host.Fd()), func() error { return setUpTestHost(programs, int(container.Fd()), int(remote.Fd())) }); err != nil {
		return fmt.Errorf("create interfaces for the fast path self-test: %w", err)
	}
	if err := sandbox.Enter(int(container.Fd()), func() error {
		if err := addAddress("eth0", "10.0.0.2/24"); err != nil {
			return err
		}
		return netlink.RouteAdd(&netlink.Route{Gw: net.IPv4(10, 0, 0, 1)})
	}); err != nil {
		return fmt.Errorf("create interfaces for the fast path self-test: %w", err)
	}
	var echo net.PacketConn
	if err := sandbox.Enter(int(remote.Fd()), func() (err error) {
		if err = errors.Join(addAddress("eth0", "10.0.1.2/24"), netlink.RouteAdd(&netlink.Route{Gw: net.IPv4(10, 0, 1, 1)}), addTestTunnel(10, 0, 1, 2)); err == nil {
			echo, err = net.ListenPacket("udp4", ":7")
		}
		return err
	}); err != nil {
		return fmt.Errorf("create interfaces for the fast path self-test: %w", err)
	}
	defer echo.Close()
	go func() {
		b := make([]byte, 100)
		for {
			n, from, err := echo.ReadFrom(b)
			if err != nil {
				return
			}
			_, _ = echo.WriteTo(b[:n], from)
		}
	}()
	var outBefore, inBefore uint64
	for _, path := range []struct {
		name, to string
		from     *os.File
	}{{"routed packets", "10.0.1.2:7", container}, {"tunnels", "10.0.2.2:7", host}} {
		var c net.Conn
		if err := sandbox.Enter(int(path.from.Fd()), func() (err error) { c, err = net.Dial("udp4", path.to); return err }); err != nil {
			return fmt.Errorf("fast path self-test with %s: %w", path.name, err)
		}
		err := sendUntil(ctx, c, func() bool {
			out, in := programs.PacketCounts()
			return out > outBefore+10 && in > inBefore+10
		})
		c.Close()
		if err != nil {
			return fmt.Errorf("fast path self-test with %s: %w", path.name, err)
		}
		outBefore, inBefore = programs.PacketCounts()
	}
	log.Debug("the fast path self-test passed")
	return nil
}

// newNamespace creates a network namespace. The namespace exists until the returned file and all sockets opened in it
// are closed.
func newNamespace() (ns *os.File, err error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		runtime.LockOSThread() // deliberately never unlocked; see sandbox.Enter
		if unix.Gettid() == unix.Getpid() {
			defer runtime.UnlockOSThread()
			ns, err = newNamespace()
			return
		}
		if err = unix.Unshare(unix.CLONE_NEWNET); err == nil {
			ns, err = os.Open("/proc/thread-self/ns/net")
		}
	}()
	<-done
	if err != nil {
		return nil, fmt.Errorf("create network namespace: %w", err)
	}
	return ns, nil
}

// setUpTestHost creates the interfaces of the self-test's host namespace and attaches the programs to them.
func setUpTestHost(programs *fastpath.Programs, container, remote int) error {
	for _, l := range []struct {
		name, address string
		other         int
		kind          fastpath.Kind
	}{{"c0", "10.0.0.1/24", container, fastpath.Veth}, {"u0", "10.0.1.1/24", remote, fastpath.Wire}} {
		pair := &netlink.Veth{Name: l.name, PeerName: "eth0", PeerNamespace: netlink.NsFd(l.other)}
		if err := errors.Join(netlink.LinkAdd(pair), addAddress(l.name, l.address), writeSysctl("ipv4", l.name, "forwarding", "1"), attachTo(programs, l.name, l.kind)); err != nil {
			return err
		}
	}
	return errors.Join(addTestTunnel(10, 0, 1, 1), attachTo(programs, "v0", fastpath.VXLAN), enableConntrack())
}

// enableConntrack activates connection tracking by adding a rule that reads the connection state. The kernel tracks
// connections only if a rule needs it.
func enableConntrack() error {
	return nftconn.Dialer{Timeout: nftTimeout}.Transact(func(c *nftconn.Conn) error {
		table := c.AddTable(&nftables.Table{Family: nftables.TableFamilyIPv4, Name: "check"})
		chain := c.AddChain(&nftables.Chain{Table: table, Name: "check"})
		c.AddRule(&nftables.Rule{Table: table, Chain: chain, Exprs: []expr.Any{&expr.Ct{Key: expr.CtKeySTATE, Register: 1}}})
		return nil
	})
}

func attachTo(programs *fastpath.Programs, link string, kind fastpath.Kind) error {
	l, err := netlink.LinkByName(link)
	if err == nil {
		err = programs.Attach(l.Attrs().Index, kind)
	}
	return err
}

// addTestTunnel creates a VXLAN device between the addresses a.b.c.1 and a.b.c.2. own is the last byte of the local
// address.
func addTestTunnel(a, b, c, own byte) error {
	v := &netlink.Vxlan{Name: "v0", VxlanId: 1, SrcAddr: net.IPv4(a, b, c, own), Group: net.IPv4(a, b, c, 3-own), Port: 8475}
	return errors.Join(netlink.LinkAdd(v), addAddress("v0", fmt.Sprintf("10.0.2.%d/24", own)))
}

func addAddress(link, prefix string) error {
	l, err := netlink.LinkByName(link)
	if err != nil {
		return err
	}
	a, err := netlink.ParseAddr(prefix)
	if err != nil {
		return err
	}
	return errors.Join(netlink.AddrAdd(l, a), netlink.LinkSetUp(l))
}

// sendUntil sends packets one at a time and waits for the echo of each, until done returns true.
func sendUntil(ctx context.Context, c net.Conn, done func() bool) error {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()

	answered, answer := 0, make([]byte, 100)
	for n := byte(0); !done(); n++ {
		sent := bytes.Repeat([]byte{n}, 64)
		switch err := ctx.Err(); {
		case errors.Is(err, context.Canceled):
			return err
		case err != nil:
			return fmt.Errorf("%d packets were answered, but none took the fast path", answered)
		}
		if _, err := c.Write(sent); err != nil {
			return err
		}
		wait := 200 * time.Millisecond // allows time for neighbor resolution
		if err := c.SetReadDeadline(time.Now().Add(wait)); err != nil {
			return err
		}
		for {
			got, err := c.Read(answer)
			if err != nil {
				break // the next packet may still get through
			}
			if bytes.Equal(answer[:got], sent) {
				answered++
				break
			}
		}
	}
	return nil
}
