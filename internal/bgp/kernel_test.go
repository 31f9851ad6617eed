//go:build kernel

package bgp

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"os/user"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

// These tests peer with Debian's builds of FRR and BIRD. Each router runs in its own network namespace and installs the
// routes that it receives in the kernel, so the tests check the routes that packets would actually follow.

const password = "correct-horse-battery"

// router is a routing daemon with its namespace and its directory.
type router struct {
	*namespace
	dir     string
	name    string
	daemons [][]string // the command line of each daemon
	running []*exec.Cmd
}

// giveTo makes the directory writable for the user that the daemons switch to.
func (r *router) giveTo(t *testing.T, name string) {
	t.Helper()
	u, err := user.Lookup(name)
	if err != nil {
		t.Fatalf("find the user %s: %v; run scripts/install kernel", name, err)
	}
	id, err := strconv.Atoi(u.Uid)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(os.Chown(r.dir, id, -1), os.Chmod(filepath.Dir(r.dir), 0o755)); err != nil {
		t.Fatal(err)
	}
}

// start runs the daemons until kill is called or the test ends.
func (r *router) start(t *testing.T) {
	t.Helper()
	for _, line := range r.daemons {
		cmd := exec.Command(line[0], line[1:]...)
		cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: unix.SIGKILL}
		log, err := os.OpenFile(filepath.Join(r.dir, filepath.Base(line[0])+".log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
		if err != nil {
			t.Fatal(err)
		}
		cmd.Stdout, cmd.Stderr = log, log
		r.in(t, cmd.Start)
		log.Close()
		r.running = append(r.running, cmd)
		if filepath.Base(line[0]) == "zebra" { // daemons that cannot connect to zebra at once retry after ten seconds, and lose their BFD configuration
			eventually(t, "zebra serves the other daemons", func() bool {
				conn, err := net.Dial("unix", filepath.Join(r.dir, "zserv.api"))
				return err == nil && conn.Close() == nil
			})
		}
	}
}

// kill stops the daemons abruptly to simulate a crash.
func (r *router) kill(t *testing.T) {
	t.Helper()
	for _, cmd := range r.running {
		if err := cmd.Process.Kill(); err != nil {
			t.Error(err)
		}
		_ = cmd.Wait() // it was killed
	}
	r.running = nil
}

func (r *router) write(t *testing.T, name, text string) string {
	t.Helper()
	path := filepath.Join(r.dir, name)
	if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
	return path
}

// command runs a command against the router and returns its output.
func (r *router) command(t *testing.T, line ...string) string {
	t.Helper()
	out, err := exec.Command(line[0], line[1:]...).CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %v\n%s", line, err, out)
	}
	return string(out)
}

func newRouter(t *testing.T, name string) *router {
	t.Helper()
	r := &router{namespace: newNamespace(t), dir: t.TempDir(), name: name}
	t.Cleanup(func() {
		r.kill(t)
		if t.Failed() {
			logs, _ := filepath.Glob(filepath.Join(r.dir, "*.log"))
			for _, l := range logs {
				text, _ := os.ReadFile(l)
				t.Logf("%s:\n%s", l, text)
			}
		}
	})
	return r
}

// routes returns the routes via the host in the router's kernel, sorted by prefix.
func (r *router) routes(t *testing.T) []string {
	t.Helper()
	h, err := netlink.NewHandleAt(r.ns)
	if err != nil {
		t.Fatal(err)
	}
	defer h.Close()
	var out []string
	for _, family := range []int{netlink.FAMILY_V4, netlink.FAMILY_V6} {
		all, err := h.RouteList(nil, family)
		if err != nil {
			t.Fatal(err)
		}
		for _, route := range all {
			gateway := route.Gw
			if other, ok := route.Via.(*netlink.Via); ok {
				gateway = other.Addr
			}
			via, ok := netip.AddrFromSlice(gateway)
			if route.Dst == nil || !ok || via.IsLinkLocalUnicast() {
				continue
			}
			out = append(out, route.Dst.String()+" via "+via.Unmap().String())
		}
	}
	slices.Sort(out)
	return out
}

func (r *router) wantRoutes(t *testing.T, want ...string) {
	t.Helper()
	slices.Sort(want)
	var got []string
	deadline := time.Now().Add(60 * time.Second)
	for {
		if got = r.routes(t); slices.Equal(got, want) {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("routes of %s: %q, want %q", r.name, got, want)
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// watch records the prefixes that are deleted from the router's kernel until the returned function is called.
func (r *router) watch(t *testing.T) (lost func() []string) {
	t.Helper()
	updates, done := make(chan netlink.RouteUpdate, 1024), make(chan struct{})
	ns := r.ns
	if err := netlink.RouteSubscribeWithOptions(updates, done, netlink.RouteSubscribeOptions{
		Namespace: &ns, ErrorCallback: func(error) {}, // closed by done
	}); err != nil {
		t.Fatal(err)
	}
	var mu sync.Mutex
	var gone []string
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		for u := range updates {
			if u.Type == unix.RTM_DELROUTE && u.Dst != nil {
				mu.Lock()
				gone = append(gone, u.Dst.String())
				mu.Unlock()
			}
		}
	}()
	return func() []string {
		close(done)
		<-ended
		mu.Lock()
		defer mu.Unlock()
		return gone
	}
}

// frr returns an FRR router in AS 65000 at the address at, with host as its neighbor.
func frr(t *testing.T, at, host string) *router {
	t.Helper()
	r := newRouter(t, "FRR")
	r.frrWith(t, fmt.Sprintf(`
router bgp 65000
 bgp router-id %[1]s
 no bgp ebgp-requires-policy
 no bgp network import-check
 timers bgp 3 9
 neighbor %[2]s remote-as 65001
 neighbor %[2]s password %[3]s
 neighbor %[2]s ttl-security hops 1
 neighbor %[2]s timers connect 3
 address-family ipv4 unicast
  network 0.0.0.0/0
  network 198.51.100.0/24
 exit-address-family
 address-family ipv6 unicast
  neighbor %[2]s activate
 exit-address-family
`, at, host, password))
	return r
}

// frrWith configures the router to run FRR with the given BGP configuration.
func (r *router) frrWith(t *testing.T, conf string, more ...string) {
	t.Helper()
	r.giveTo(t, "frr")
	r.write(t, "zebra.conf", "\n")
	r.write(t, "bfdd.conf", "\n")
	r.write(t, "bgpd.conf", conf)
	for _, name := range append([]string{"zebra", "bgpd"}, more...) {
		line := []string{
			lantest.Program(t, "/usr/lib/frr/"+name), "-f", filepath.Join(r.dir, name+".conf"), "-i", filepath.Join(r.dir, name+".pid"),
			"-z", filepath.Join(r.dir, "zserv.api"), "--vty_socket", r.dir, "--log", "stdout",
		}
		if name == "bfdd" {
			if help, _ := exec.Command(line[0], "--help").Output(); strings.Contains(string(help), "--bfdctl") { // FRR before 10
				line = append(line, "--bfdctl", filepath.Join(r.dir, "bfdd.sock"))
			}
		}
		r.daemons = append(r.daemons, append(line, "-P", "0"))
	}
}

// bird is like frr, but uses BIRD.
func bird(t *testing.T, at, host string) *router {
	t.Helper()
	r := newRouter(t, "BIRD")
	table := r.write(t, "table.conf", "route 0.0.0.0/0 blackhole;\nroute 198.51.100.0/24 blackhole;\n")
	conf := r.write(t, "bird.conf", fmt.Sprintf(`
log stderr all;
router id %[1]s;
protocol device { }
protocol kernel { ipv4 { import none; export where source = RTS_BGP; }; }
protocol kernel { ipv6 { import none; export where source = RTS_BGP; }; }
protocol static own {
	ipv4;
	include "%[4]s";
}
protocol bgp host {
	local %[1]s as 65000;
	neighbor %[2]s as 65001;
	password "%[3]s";
	ttl security on;
	hold time 90;
	connect retry time 3;
	connect delay time 1;
	error wait time 1, 3;
	ipv4 { import all; export where source = RTS_STATIC; };
	ipv6 { import all; export none; };
}
`, at, host, password, table))
	r.daemons = [][]string{{"/usr/sbin/bird", "-f", "-c", conf, "-s", filepath.Join(r.dir, "bird.ctl")}}
	return r
}

// hostConfig returns the configuration of a host in AS 65001 with one router, parsed from user settings.
func hostConfig(t *testing.T, host, router string, change func(*Settings)) Config {
	t.Helper()
	s := Settings{
		AS: "65001", RouterID: host, Peers: router + " as=65000", Passwords: password, TTLSecurity: "on", Hold: "9s",
		Communities: "65001:77,65001:1:2", Import: "0.0.0.0/0",
	}
	change(&s)
	c, err := Parse(s)
	if err != nil {
		t.Fatal(err)
	}
	c.Address, c.Links = addr(host), hostLinks{}
	return c
}

// TestRouters tests the full life cycle of a host with each kind of router.
func TestRouters(t *testing.T) {
	for i, kind := range []string{"FRR", "BIRD"} {
		i++
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			at, host := fmt.Sprintf("10.77.%d.1", i), fmt.Sprintf("10.77.%d.2", i)
			at6, host6 := fmt.Sprintf("fd77:%d::1", i), fmt.Sprintf("fd77:%d::2", i)
			var r *router
			if kind == "FRR" {
				r = frr(t, at, host)
			} else {
				r = bird(t, at, host)
			}
			join(t, "r"+kind, r.namespace, []string{host + "/24", host6 + "/64"}, []string{at + "/24", at6 + "/64"})
			r.start(t)
			testLifeCycle(t, r, at, host, host6)
		})
	}
}

func testLifeCycle(t *testing.T, r *router, at, host, host6 string) {
	c := hostConfig(t, host, at, func(*Settings) {})
	blocks := []Route{
		{prefix("10.32.0.0/24"), addr(host)}, {prefix("10.32.7.5/32"), addr(host)}, {prefix("fd32::/64"), addr(host6)},
	}
	via := []string{"10.32.0.0/24 via " + host, "10.32.7.5/32 via " + host, "fd32::/64 via " + host6}
	fallback := []Route{{prefix("0.0.0.0/0"), addr(at)}}

	// The router receives the announced routes over an authenticated session.
	n := start(t, c)
	announce(t, n, blocks...)
	r.wantRoutes(t, via...)
	n.wantImports(t, fallback)
	n.wantSession(t, "the session is healthy and counts its routes", func(s Session) bool {
		return s.State == Established && s.Received == 2 && s.Accepted == 1 && s.Announced == 3 && s.Graceful && s.Problem == ""
	})
	r.wantCommunities(t)

	// Withdraw one block and announce another.
	announce(t, n, append(blocks[1:], Route{prefix("10.32.1.0/24"), addr(host)})...)
	r.wantRoutes(t, append(via[1:], "10.32.1.0/24 via "+host)...)
	announce(t, n, blocks...)
	r.wantRoutes(t, via...)

	// No route is lost, even briefly, while the plugin is upgraded.
	lost := r.watch(t)
	n.stop()
	c.Restarting = true
	n = start(t, c)
	announce(t, n, blocks...)
	n.wantState(t, Established)
	n.wantImports(t, fallback)
	announce(t, n, append(blocks, Route{prefix("10.32.2.0/24"), addr(host)})...)
	r.wantRoutes(t, append(via, "10.32.2.0/24 via "+host)...)
	if gone := lost(); len(gone) > 0 {
		t.Errorf("routes lost by an upgrade: %v", gone)
	}
	announce(t, n, blocks...)
	r.wantRoutes(t, via...) // A crash of the router would leave the withdrawn route in its kernel.

	// The router crashes and restarts without any routes.
	r.kill(t)
	n.wantState(t, Connecting)
	r.start(t)
	n.wantState(t, Established)
	r.wantRoutes(t, via...)
	n.wantImports(t, fallback)

	// The host leaves the cluster.
	n.Withdraw()
	r.wantRoutes(t)
	n.stop()
}

// wantCommunities checks the communities that the router has for a prefix.
func (r *router) wantCommunities(t *testing.T) {
	t.Helper()
	ask := []string{"vtysh", "--vty_socket", r.dir, "-c", "show bgp ipv4 unicast 10.32.0.0/24"}
	want := []string{"65001:77", "65001:1:2"}
	if r.name == "BIRD" {
		ask = []string{"birdc", "-s", filepath.Join(r.dir, "bird.ctl"), "show route 10.32.0.0/24 all"}
		want = []string{"(65001,77)", "(65001, 1, 2)"}
	}
	text := r.command(t, ask...)
	for _, w := range want {
		if !strings.Contains(text, w) {
			t.Errorf("%s says of a prefix:\n%s\nwhich lacks %s", r.name, text, w)
		}
	}
}

// TestBFD checks that a silent link failure is detected long before the hold time expires.
func TestBFD(t *testing.T) {
	t.Parallel()
	const at, host = "10.79.0.1", "10.79.0.2"
	r := newRouter(t, "FRR")
	r.frrWith(t, fmt.Sprintf(`
router bgp 65000
 bgp router-id %[1]s
 no bgp ebgp-requires-policy
 neighbor %[2]s remote-as 65001
 neighbor %[2]s bfd
`, at, host), "bfdd")
	join(t, "rbfd", r.namespace, []string{host + "/24"}, []string{at + "/24"})
	r.start(t)
	n := start(t, hostConfig(t, host, at, func(s *Settings) { *s = Settings{AS: s.AS, RouterID: s.RouterID, Peers: s.Peers, BFD: "on"} }))
	announce(t, n, Route{prefix("10.32.0.0/24"), addr(host)})
	r.wantRoutes(t, "10.32.0.0/24 via "+host)
	eventually(t, "BFD is up", func() bool { return n.session().BFD == "up" })

	// Three missed packets at 300 ms detect a failure within the one second that the documentation promises.
	timers := regexp.MustCompile(`Remote timers:\s+Detect-multiplier: 3\s+Receive interval: 300ms\s+Transmission interval: 300ms`)
	if text := r.command(t, "vtysh", "--vty_socket", r.dir, "-c", "show bfd peers"); !timers.MatchString(text) {
		t.Errorf("the router says of BFD:\n%s", text)
	}

	r.in(t, func() error {
		l, err := netlink.LinkByName("host")
		if err != nil {
			return err
		}
		own, err := netlink.ParseAddr(at + "/24")
		if err != nil {
			return err
		}
		return netlink.AddrDel(l, own) // the interface keeps its carrier
	})
	n.wantState(t, Connecting)
	n.wantLog(t, "BFD receives no packets from the router")
	n.stop()

	// The router expects BFD packets from the address of source=.
	const source = "10.79.0.3"
	r.in(t, func() error { return address("host", []string{at + "/24"}) })
	if err := address("rbfd", []string{source + "/24"}); err != nil {
		t.Fatal(err)
	}
	r.command(t, "vtysh", "--vty_socket", r.dir, "-c", "configure terminal", "-c", "router bgp 65000",
		"-c", "no neighbor "+host, "-c", "neighbor "+source+" remote-as 65001", "-c", "neighbor "+source+" bfd")
	n = start(t, hostConfig(t, host, at, func(s *Settings) {
		*s = Settings{AS: s.AS, RouterID: s.RouterID, Peers: s.Peers + " source=" + source, BFD: "on"}
	}))
	announce(t, n)
	eventually(t, "BFD is up with source=", func() bool { return n.session().BFD == "up" })
	n.stop()

	t.Run("before BGP", testBFDBeforeBGP)
}

// testBFDBeforeBGP checks that BFD does not wait for the BGP session, which some routers accept only while BFD is up.
// Only one speaker can listen for BFD, so TestBFD calls this function.
func testBFDBeforeBGP(t *testing.T) {
	const at = "10.79.1.1"

	r := newRouter(t, "FRR")
	r.frrWith(t, "\n", "bfdd")
	join(t, "rbfdfirst", r.namespace, nil, []string{at + "/24"})
	r.start(t)

	eventually(t, "bfdd accepts commands", func() bool {
		return exec.Command("vtysh", "--vty_socket", r.dir, "-d", "bfdd", "-c", "show bfd peers").Run() == nil
	})

	n := start(t, hostConfig(t, "10.79.1.2", at, func(s *Settings) {
		*s = Settings{AS: s.AS, RouterID: s.RouterID, Peers: s.Peers, BFD: "on"}
	}), func(s *Speaker) { s.stuckTimeout = time.Hour })
	announce(t, n)
	n.wantProblem(t, "unreachable")

	// The host gets its address late, and the address then changes.
	for _, host := range []string{"10.79.1.2", "10.79.1.3"} {
		r.command(t, "vtysh", "--vty_socket", r.dir, "-c", "configure terminal", "-c", "bfd", "-c", "peer "+host)
		r.command(t, "ip", "-4", "address", "flush", "dev", "rbfdfirst")
		r.command(t, "ip", "address", "add", host+"/24", "dev", "rbfdfirst")

		eventually(t, "BFD is up with "+host, func() bool {
			return n.session().BFD == "up" &&
				strings.Contains(r.command(t, "vtysh", "--vty_socket", r.dir, "-c", "show bfd peer "+host), "Status: up")
		})
	}
}

// TestUnnumbered checks a session in which the router and the host discover each other on an interface, and IPv4
// prefixes have IPv6 next hops.
func TestUnnumbered(t *testing.T) {
	t.Parallel()
	r := newRouter(t, "FRR")
	link := fmt.Sprint("up", uplinkCount.Add(1))
	join(t, link, r.namespace, []string{"fd80::2/64"}, []string{"fd80::1/64"})
	r.frrWith(t, `
router bgp 65000
 bgp router-id 10.80.0.1
 no bgp ebgp-requires-policy
 no bgp network import-check
 neighbor host interface remote-as 65001
 address-family ipv4 unicast
  network 0.0.0.0/0
 exit-address-family
 address-family ipv6 unicast
  neighbor host activate
 exit-address-family
`)
	c := hostConfig(t, "10.80.0.2", link, func(s *Settings) { s.Passwords, s.TTLSecurity = "", "off" })
	c.Address = addr("fd80::2")
	n := start(t, c)
	announce(t, n, Route{prefix("fd32::/64"), addr("fd80::2")}, Route{prefix("10.32.0.0/24"), netip.IPv4Unspecified()})
	n.wantProblem(t, "find the router on "+link)
	r.start(t)
	r.wantRoutes(t, "fd32::/64 via fd80::2")
	(&uplink{router: r, host4: linkLocal(t, link), host6: addr("fd80::2")}).wantBlocks(t, 1, 1)
	eventually(t, "the default route is imported", func() bool { return len(n.Status().Imported) == 1 })
	if hop := n.Status().Imported[0].NextHop; !hop.Is6() || hop.IsLinkLocalUnicast() != (hop.Zone() == link) {
		t.Errorf("next hop of the default route: %v", hop)
	}
	if got := n.session(); got.Peer != link || got.Address.Zone() != link {
		t.Errorf("session: %+v", got)
	}

	// A restarted router has forgotten the address of the host.
	r.kill(t)
	n.wantState(t, Connecting)
	r.start(t)
	n.wantState(t, Established)
}

// TestUplinks checks routers on two links. Each knows the host by a different address, and rejects next hops in the
// other router's subnet.
func TestUplinks(t *testing.T) {
	t.Parallel()
	first := newRouter(t, "FRR")
	join(t, "rup1", first.namespace, []string{"10.81.1.2/24", "fd81::2/64"}, []string{"10.81.1.1/24", "fd81::1/64"})
	first.frrWith(t, `
router bgp 65000
 bgp router-id 10.81.1.1
 no bgp ebgp-requires-policy
 neighbor fd81::2 remote-as 65001
 address-family ipv4 unicast
  neighbor fd81::2 activate
 exit-address-family
`)
	second := bird(t, "10.81.2.1", "10.81.2.2")
	join(t, "rup2", second.namespace, []string{"10.81.2.2/24"}, []string{"10.81.2.1/24"})
	first.start(t)
	second.start(t)
	c := hostConfig(t, "10.81.1.2", "10.81.2.1", func(s *Settings) {
		s.Peers += ", fd81::1 as=65000"
		s.Passwords, s.TTLSecurity = "", "off"
	})
	c.Peers[0].Password, c.Peers[0].TTLSecurity = password, true
	n := start(t, c)
	announce(t, n, Route{prefix("10.32.0.0/24"), netip.IPv4Unspecified()})
	first.wantRoutes(t, "10.32.0.0/24 via 10.81.1.2")
	second.wantRoutes(t, "10.32.0.0/24 via 10.81.2.2")
	n.wantStatus(t, "the status shows the next hop of the first configured router", func(s Status) bool {
		return len(s.Announced) == 1 && s.Announced[0].NextHop == addr("10.81.2.2")
	})
}

// linkLocal returns the link-local address of a link.
func linkLocal(t *testing.T, link string) netip.Addr {
	t.Helper()
	var own netip.Addr
	eventually(t, link+" has a link-local address", func() bool {
		l, err := netlink.LinkByName(link)
		if err != nil {
			t.Fatal(err)
		}
		all, err := netlink.AddrList(l, netlink.FAMILY_V6)
		if err != nil && !errors.Is(err, netlink.ErrDumpInterrupted) {
			t.Fatal(err)
		}
		for _, a := range all {
			if ip, ok := netip.AddrFromSlice(a.IP); ok && ip.IsLinkLocalUnicast() && a.Flags&unix.IFA_F_TENTATIVE == 0 {
				own = ip
			}
		}
		return own.IsValid()
	})
	return own
}

// TestFullTableByMistake checks the behavior when a misconfigured router sends its full table.
func TestFullTableByMistake(t *testing.T) {
	t.Parallel()
	const size, limit = 50_000, 20_000
	at, host := "10.78.0.1", "10.78.0.2"
	r := bird(t, at, host)
	join(t, "rfull", r.namespace, []string{host + "/24"}, []string{at + "/24"})
	r.start(t)
	const hold = "90s" // BIRD sends no keepalives while it loads and sends a full table
	c := hostConfig(t, host, at, func(s *Settings) { s.Hold = hold })
	n := start(t, c)
	announce(t, n, Route{prefix("10.32.0.0/24"), addr(host)})
	r.wantRoutes(t, "10.32.0.0/24 via "+host)
	n.wantImports(t, []Route{{prefix("0.0.0.0/0"), addr(at)}})
	before := heap()

	lost := r.watch(t)
	r.fill(t, size)
	n.wantProblem(t, fmt.Sprintf("sends %d routes that do not match BGP_IMPORT", size+1), "filter the routes that the router sends")
	t.Logf("%d routes received and ignored cost %d MiB", size, (heap()-before)>>20)
	if got := n.session(); got.State != Established || got.Accepted != 1 || got.Received != size+2 {
		t.Errorf("session: %+v", got)
	}
	if got := n.imports(); len(got) != 1 {
		t.Errorf("imports changed: %d sets, last of %d routes", len(got), len(got[len(got)-1]))
	}
	if gone := lost(); len(gone) > 0 {
		t.Errorf("the router lost %v", gone)
	}

	// BGP_IMPORT matches all routes, so only the first ones up to the limit are imported.
	n.Withdraw()
	n.stop()
	c = hostConfig(t, host, at, func(s *Settings) { s.Hold, s.Import, s.ImportMax = hold, "0.0.0.0/0+", "100" })
	n = start(t, c)
	announce(t, n, Route{prefix("10.32.0.0/24"), addr(host)})
	eventually(t, "the excess routes are not imported", func() bool { return n.Status().LeftOut == size+2-100 })
	for _, set := range n.imports() {
		if len(set) > 100 {
			t.Errorf("delivered %d routes", len(set))
		}
	}
	n.wantProblem(t, "are not imported", "narrow BGP_IMPORT")
	r.wantRoutes(t, "10.32.0.0/24 via "+host)

	// The router sends more routes than ReceiveMax allows.
	n.Withdraw()
	n.stop()
	c.ReceiveMax = limit
	n = start(t, c, func(s *Speaker) { s.overLimitDelay = 2 * time.Second })
	announce(t, n, Route{prefix("10.32.0.0/24"), addr(host)})
	n.wantState(t, OverLimit)
	n.wantProblem(t, fmt.Sprintf("sends more than %d routes", limit))
	r.fill(t, 0)
	n.wantState(t, Established)
	r.wantRoutes(t, "10.32.0.0/24 via "+host)
}

// fill makes BIRD send n additional routes.
func (r *router) fill(t *testing.T, n int) {
	t.Helper()
	var b strings.Builder
	b.WriteString("route 0.0.0.0/0 blackhole;\nroute 198.51.100.0/24 blackhole;\n")
	for i := range n {
		fmt.Fprintf(&b, "route 20.%d.%d.0/24 blackhole;\n", i>>8, i&255)
	}
	r.write(t, "table.conf", b.String())
	if answer := r.command(t, "birdc", "-s", filepath.Join(r.dir, "bird.ctl"), "configure"); !strings.Contains(answer, "Reconfigured") && !strings.Contains(answer, "Reconfiguration in progress") {
		t.Fatalf("configure: %s", answer)
	}
}

// heap returns the size of the live heap in bytes.
func heap() int64 {
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int64(m.HeapAlloc)
}
