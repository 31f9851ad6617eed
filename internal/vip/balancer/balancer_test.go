//go:build kernel

package balancer

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/sirupsen/logrus/hooks/test"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/lan/lantest"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// A rig is a client, and a server with three backend addresses. The first two answer with their address on port 80.
type rig struct {
	*Balancer
	t                     *testing.T
	client, server        *lantest.Namespace
	source                *lantest.Namespace // opens the connections: the client, or a namespace for which the client forwards
	own                   netip.Addr         // the client's address
	service, a, b, closed netip.Addr
}

func bothFamilies(t *testing.T, do func(*testing.T, *rig)) {
	for name, format := range map[string]string{"ipv4": "10.201.0.%d/24", "ipv6": "fd20::%d/64"} {
		t.Run(name, func(t *testing.T) { do(t, newRig(t, format)) })
	}
}

func newRig(t *testing.T, format string) *rig {
	at := func(n int) netip.Prefix { return netip.MustParsePrefix(fmt.Sprintf(format, n)) }
	r := &rig{t: t, client: lantest.NewNamespace(t), service: at(200).Addr(), a: at(2).Addr(), b: at(3).Addr(), closed: at(4).Addr()}
	r.server = lantest.NewNamespace(t)
	r.source = r.client
	r.own = at(1).Addr()

	r.client.Sh("ip link add eth0 type veth peer name eth0 netns %s", r.server.Path())
	for n, ns := range []*lantest.Namespace{r.client, r.server, r.server, r.server} {
		ns.Sh("sysctl -qw net.ipv6.conf.eth0.accept_dad=0; ip link set lo up; ip link set eth0 up; ip addr add %s dev eth0 nodad", at(n+1))
	}

	if err := r.server.In(func() error { return errors.Join(serve(t, r.a), serve(t, r.b)) }); err != nil {
		t.Fatal(err)
	}

	r.start()

	return r
}

func serve(t *testing.T, addr netip.Addr) error {
	at := netip.AddrPortFrom(addr, 80).String()
	tcp, tcpErr := net.Listen("tcp", at)
	udp, udpErr := net.ListenPacket("udp", at)
	if err := errors.Join(tcpErr, udpErr); err != nil {
		return err
	}

	t.Cleanup(func() { tcp.Close(); udp.Close() })

	go func() {
		for c, err := tcp.Accept(); err == nil; c, err = tcp.Accept() {
			go func() {
				defer c.Close()

				for lines := bufio.NewScanner(c); lines.Scan(); {
					c.Write(addr.AsSlice())
				}
			}()
		}
	}()

	go func() {
		buffer := make([]byte, 1)
		for _, from, err := udp.ReadFrom(buffer); err == nil; _, from, err = udp.ReadFrom(buffer) {
			udp.WriteTo(addr.AsSlice(), from)
		}
	}()

	return nil
}

func (r *rig) start() {
	log, _ := test.NewNullLogger()
	r.Balancer = New("/nonexistent", log)
	r.resync = 100 * time.Millisecond
	r.t.Cleanup(r.Close)
}

func (r *rig) apply(isComplete bool, table vip.Table) {
	r.Apply(map[string]vip.Table{r.client.Path(): table}, nil, isComplete)
	r.Sync(r.t.Context(), r.client.Path())
}

func (r *rig) use(backends ...netip.Addr) { r.apply(true, vip.Table{r.service: backends}) }

func (r *rig) dial(protocol string) (c net.Conn, err error) {
	err = r.source.In(func() error {
		c, err = net.DialTimeout(protocol, netip.AddrPortFrom(r.service, 80).String(), 30*time.Second)
		return err
	})

	return c, err
}

func (r *rig) connect(protocol string) net.Conn {
	r.t.Helper()

	c, err := r.dial(protocol)
	if err != nil {
		r.t.Fatal(err, r.Errors())
	}
	r.t.Cleanup(func() { c.Close() })

	return c
}

func backendOf(c net.Conn) (netip.Addr, error) {
	c.SetDeadline(time.Now().Add(time.Second))
	c.Write([]byte("\n"))

	buffer := make([]byte, 16)
	n, err := c.Read(buffer)
	addr, _ := netip.AddrFromSlice(buffer[:n])

	return addr, err
}

func (r *rig) reaches(c net.Conn, want netip.Addr) {
	r.t.Helper()

	lantest.Await(r.t, "the connection reaches "+want.String(), func() error {
		if got, err := backendOf(c); got != want {
			return fmt.Errorf("got %s, %v; errors of the balancer: %v", got, err, r.Errors())
		}

		return nil
	})
}

func (r *rig) awaitCommand(command string) {
	r.t.Helper()

	lantest.Await(r.t, command, func() error {
		_, err := r.client.Try(command)
		return err
	})
}

func TestBackendChanges(t *testing.T) {
	allSources(t, func(t *testing.T, r *rig) {
		udp := r.connect("udp")
		r.client.Sh("nft 'add table inet own; add chain inet own out { type nat hook output priority 0; }; add rule inet own out tcp dport 1 redirect'")
		udp.Write([]byte("\n")) // This flow is tracked before the table exists.

		r.use(r.a)
		r.client.Sh("nft delete table inet own")
		tcp := r.connect("tcp")
		r.reaches(udp, r.a)

		r.use(r.b)
		r.reaches(udp, r.b)
		r.reaches(tcp, r.a)
		r.reaches(r.connect("tcp"), r.b)

		r.use()
		if _, err := r.dial("tcp"); !errors.Is(err, unix.ECONNREFUSED) {
			t.Errorf("TCP without backends: %v", err)
		}

		refused := r.connect("udp")
		if _, err := backendOf(refused); !errors.Is(err, unix.ECONNREFUSED) {
			t.Errorf("UDP without backends: %v", err)
		}
		r.reaches(tcp, r.a)

		r.use(r.a)
		r.reaches(refused, r.a)

		r.apply(true, vip.Table{r.service: {r.b}, r.service.Next(): nil}) // The client joins a second network.
		r.reaches(refused, r.b)
		r.reaches(tcp, r.a)
	})
}

// TestLaterFlows checks a flow that only the counters reveal, because it starts after the first scan.
func TestLaterFlows(t *testing.T) {
	allSources(t, func(t *testing.T, r *rig) {
		table := newTable(r.client.Path(), "")
		use := func(backend netip.Addr) {
			if err := errors.Join(table.write(vip.Table{r.service: {backend}}, true), table.deleteStaleFlows()); err != nil {
				t.Fatal(err)
			}
		}

		use(r.a)
		udp := r.connect("udp")
		r.reaches(udp, r.a)

		use(r.b)
		r.reaches(udp, r.b)
	})
}

func TestLargestTable(t *testing.T) {
	bothFamilies(t, func(t *testing.T, r *rig) {
		table := vip.Table{}
		for a := r.service; len(table) < vip.MaxServices; a = a.Prev() {
			table[a] = slices.Repeat([]netip.Addr{r.a, r.b}, vip.MaxBackends/2)
		}
		r.apply(true, table)

		counts := map[netip.Addr]int{}
		for range 200 {
			backend, _ := backendOf(r.connect("tcp"))
			counts[backend]++
		}

		if counts[r.a] < 50 || counts[r.b] < 50 {
			t.Errorf("the backends got %v of 200 connections", counts)
		}
	})
}

func TestRefusalIsRetriedOnce(t *testing.T) {
	allSources(t, func(t *testing.T, r *rig) {
		r.use(r.closed)
		if _, err := r.dial("tcp"); !errors.Is(err, unix.ECONNREFUSED) {
			t.Errorf("a closed port: %v", err)
		}

		// Each connection fails only if it selects the closed backend twice. Without the retry, half would fail.
		r.use(r.closed, r.a)

		var failed atomic.Int32
		var dials sync.WaitGroup
		for range 500 {
			dials.Go(func() {
				if c, err := r.dial("tcp"); err != nil {
					failed.Add(1)
				} else {
					c.Close()
				}
			})
		}
		dials.Wait()

		if n := failed.Load(); n > 185 {
			t.Errorf("%d of 500 connections failed, want about 125", n)
		}
	})
}

func TestRestartAndRepair(t *testing.T) {
	bothFamilies(t, func(t *testing.T, r *rig) {
		const list = "nft -a -s list table inet isthmus_services"

		r.use(r.a)
		before := r.client.Sh(list)
		r.Close()
		udp := r.connect("udp")
		r.reaches(udp, r.a)

		r.start()
		r.apply(false, vip.Table{r.service: nil})
		r.use(r.a)
		if after := r.client.Sh(list); after != before {
			t.Errorf("the restart has changed the table from\n%s\nto\n%s", before, after)
		}

		r.Close()
		r.start()
		r.use(r.b)
		r.reaches(udp, r.b)

		for _, damage := range []string{"flush ruleset", "flush chain inet isthmus_services output"} {
			r.client.Sh("nft %s", damage)
			r.awaitCommand("nft list chain inet isthmus_services output | grep 'goto to_'")
			r.reaches(r.connect("tcp"), r.b)
		}

		r.Apply(nil, nil, true)
		r.awaitCommand("! " + list)
	})
}

// TestNetworkChangeAfterRestart checks a client that joins or leaves a second network before the backends are known.
func TestNetworkChangeAfterRestart(t *testing.T) {
	bothFamilies(t, func(t *testing.T, r *rig) {
		second, third := r.service.Next(), r.service.Prev()

		write := func(want vip.Table, isComplete bool) {
			table := newTable(r.client.Path(), "")
			if err := errors.Join(table.write(want, isComplete), table.deleteStaleFlows()); err != nil {
				t.Fatal(err)
			}
		}

		write(vip.Table{r.service: {r.a}}, true)
		udp := r.connect("udp")
		r.reaches(udp, r.a)

		for _, incomplete := range []vip.Table{{r.service: {r.b}, second: {r.b}}, {r.service: nil, third: nil}, {r.service: nil}} {
			write(incomplete, false)
			r.reaches(udp, r.a)
			r.reaches(r.connect("tcp"), r.a)

			rules := r.client.Sh("nft list chain inet isthmus_services output")
			for _, addr := range []netip.Addr{second, third} {
				if _, want := incomplete[addr]; strings.Contains(rules, addr.String()) != want {
					t.Errorf("the rules for %v are:\n%s", incomplete, rules)
				}
			}
		}
	})
}

// TestRetainedBackend checks a UDP flow to a backend whose plugin stops, and whose host fails later.
func TestRetainedBackend(t *testing.T) {
	allSources(t, func(t *testing.T, r *rig) {
		table := newTable(r.client.Path(), "")

		write := func(isComplete bool, backend netip.Addr, retained ...netip.Addr) {
			table.retain(vip.Table{r.service: retained})
			if err := errors.Join(table.write(vip.Table{r.service: {backend}}, isComplete), table.deleteStaleFlows()); err != nil {
				t.Fatal(err)
			}
		}

		write(true, r.a)
		udp := r.connect("udp")
		r.reaches(udp, r.a)

		write(true, r.b, r.a)
		r.reaches(udp, r.a)
		r.reaches(r.connect("udp"), r.b)

		table = newTable(r.client.Path(), "") // The client's plugin restarts.
		write(false, r.b)
		write(true, r.b, r.a)
		r.reaches(udp, r.a)

		write(true, r.b)
		r.reaches(udp, r.b)
	})
}

// TestSavedRuleset checks a container that saves and restores its own firewall. The restored rules keep their checksums.
func TestSavedRuleset(t *testing.T) {
	allSources(t, func(t *testing.T, r *rig) {
		r.use(r.a, r.a, r.a, r.a)
		r.Close()
		r.client.Sh(`saved=$(nft list ruleset); echo "flush ruleset; $saved" | nft -f -`)

		for range 20 {
			r.reaches(r.connect("tcp"), r.a)
		}
	})
}

// Docker's Join request must be answered even if the kernel blocks all writes.
func TestSyncDeadline(t *testing.T) {
	r := newRig(t, "10.201.0.%d/24")
	for range maxConcurrentWrites {
		r.writes <- struct{}{}
	}

	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Millisecond)
	defer cancel()

	r.Apply(map[string]vip.Table{r.client.Path(): {r.service: {r.a}}}, nil, true)
	r.Sync(ctx, r.client.Path())

	if ctx.Err() == nil {
		t.Error("Sync did not wait for the write")
	}

	<-r.writes
	lantest.Await(t, "the delayed write", func() error {
		_, err := r.client.Try("nft list ruleset | grep -qF " + r.service.String())
		return err
	})
}
