//go:build e2e

package e2e

import (
	"encoding/hex"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/e2e/lab"
	lanframe "github.com/isthmus-net/isthmus/internal/lan/frame"
)

// accessLab is one host with many containers in a macvlan network with host_access=on.
type accessLab struct {
	*lan
	host       *lab.Host
	containers []*box
	link, mac  string   // name and MAC of the interface that host_access=on creates
	linkAddrs  []string // its IPv4 and IPv6 address
}

// TestHostAccess checks that host_access=on connects a host to its containers without affecting the other devices in
// the LAN.
func TestHostAccess(t *testing.T) {
	t.Parallel()
	l := &accessLab{lan: &lan{site: newSite(t, lab.Config{Hosts: 1})}}
	l.setUp(t)
	advertised := l.advertisedRoutes(t)
	l.containers = l.startMany(t, "near", 24)
	runAllParts(t, []part{
		{"one-mac/rp_filter=0", func(t *testing.T) { l.oneMAC(t, 0) }},
		{"one-mac/rp_filter=1", func(t *testing.T) { l.oneMAC(t, 1) }},
		{"one-mac/rp_filter=2", func(t *testing.T) { l.oneMAC(t, 2) }},
		{"closed-port", l.closedPort},
		{"routed-containers", l.routedContainers},
		{"advertised-routes", advertised},
		{"subnet-on-two-parents", l.subnetOnTwoParents},
	})
}

func (l *accessLab) setUp(t *testing.T) {
	l.host = l.Host(1)
	l.machine = l.station(t, "machine", machine4+"/24", machine6+"/64")
	l.router = l.station(t, "router", router4+"/24", router6+"/64")
	l.createNetwork(t, "near", slices.Concat(lanArgs, []string{"-o", "mode=macvlan", "-o", "parent=eth0", "-o", "host_access=on"}))
	l.linkAddrs = l.hostAddrs(t, l.host)
	l.link = l.sh(t, `ip -o address show to %s | awk '{ print $2 }'`, l.linkAddrs[0])
	l.mac = l.sh(t, "cat /sys/class/net/%s/address", l.link)
}

// sh runs a script on the host.
func (l *accessLab) sh(t *testing.T, format string, args ...any) string {
	t.Helper()
	return strings.TrimSpace(lab.Must(t)(l.host.Exec(t.Context(), "sh", "-ec", fmt.Sprintf(format, args...))))
}

// startMany starts containers that answer only pings.
func (l *accessLab) startMany(t *testing.T, network string, n int) []*box {
	t.Helper()
	boxes := make([]*box, n)
	var group errgroup.Group
	group.SetLimit(3)
	for i := range boxes {
		group.Go(func() (err error) {
			if boxes[i], err = startQuick(t.Context(), l.host, fmt.Sprint(network, "-", i), network); err != nil {
				return err
			}
			return boxes[i].inspect(t.Context())
		})
	}
	if err := group.Wait(); err != nil {
		t.Fatal(err)
	}
	return boxes
}

// inEach runs a script in the network namespaces of containers, which is much faster than docker exec.
func (l *accessLab) inEach(t *testing.T, boxes []*box, script string) error {
	args := []string{"sh", "-ec", `for pid in "$@"; do nsenter -n -t $pid sh -ec "$0"; done`, script}
	for _, b := range boxes {
		args = append(args, b.pid(t))
	}
	_, err := l.host.Exec(t.Context(), args...)
	return err
}

// pingEach returns a script that pings the addresses and fails at the first one that does not reply.
func pingEach(options string, addrs ...string) string {
	return fmt.Sprintf(`for a in %s; do ping -c 1 -W 3 %s $a >/dev/null || { echo "no reply from $a" >&2; exit 1; }; done`, strings.Join(addrs, " "), options)
}

func (l *accessLab) containerAddrs() (four, six []string) {
	for _, b := range l.containers {
		four, six = append(four, b.ip4), append(six, b.ip6)
	}
	return four, six
}

// oneMAC makes the host send ARP and neighbor discovery packets for its LAN addresses in every known way. All such
// packets that leave the host must have the parent's MAC.
func (l *accessLab) oneMAC(t *testing.T, rpFilter int) {
	ip4, ip6 := l.host.IP().String(), l.host.IP6().String()
	four, six := l.containerAddrs()
	l.sh(t, "for f in /proc/sys/net/ipv4/conf/*/rp_filter; do echo %d >$f; done", rpFilter)
	capture, err := l.host.Capture(t.Context(), "eth0",
		fmt.Sprintf("outbound and ((arp src host %s) or (icmp6 and ip6 src host %s and (ip6[40] = 135 or ip6[40] = 136)))", ip4, ip6))
	if err != nil {
		t.Fatal(err)
	}

	// The containers resolve the host.
	if err := l.inEach(t, l.containers, "ip neigh flush dev eth0; "+pingEach("", append([]string{ip4}, l.linkAddrs...)...)); err != nil {
		t.Errorf("containers to the host: %v", err)
	}
	// The host resolves the containers for packets from its LAN address.
	l.sh(t, "ip neigh flush dev %s; %s", l.link, pingEach("-I "+ip4, four...))
	l.sh(t, "ip neigh flush dev %s; %s", l.link, pingEach("", slices.Concat(four, six)...))
	l.sh(t, "ip neigh flush dev %s; ping -c 1 -W 1 -I %s %s || true", l.link, ip6, six[0]) // the container cannot resolve this source

	// Losing the carrier empties the host's neighbor table, while the containers still know the host's MAC.
	if err := l.HostDown(1); err != nil {
		t.Fatal(err)
	}
	eventually(t, 10*time.Second, func() error {
		if entry := l.sh(t, "ip neigh show %s dev %s", four[0], l.link); strings.Contains(entry, "lladdr") {
			return fmt.Errorf("the host still has the neighbour %s", entry)
		}
		return nil
	})
	if err := l.HostUp(1); err != nil {
		t.Fatal(err)
	}
	eventually(t, 20*time.Second, func() error { return l.inEach(t, l.containers, pingEach("", ip4)) })

	// An external device probes the address for duplicates and then resolves the host.
	probe := lanframe.Probe([6]byte{2, 0, 0, 0, 0, 0x90}, l.host.IP())
	lab.Must(t)(l.machine.Exec(t.Context(), "box", "frame", "eth0", "--type", "0x0806", "--payload", hex.EncodeToString(probe[14:])))
	for range 3 { // libpcap filters the first packets of a capture in user space, where "outbound" never matches.
		eventually(t, 10*time.Second, func() error {
			_, err := l.machine.Exec(t.Context(), "sh", "-ec", "ip neigh flush dev eth0; "+pingEach("", ip4, ip6))
			return err
		})
	}
	// Broadcasts reach macvlan interfaces in order through a queue, so a container's reply comes after the host's
	// replies.
	lab.Must(t)(l.machine.Exec(t.Context(), "sh", "-ec", pingEach("", slices.Concat(four, six)...)))

	packets, err := capture.Stop(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	parent := l.sh(t, "cat /sys/class/net/eth0/address")
	wrong := slices.DeleteFunc(slices.Clone(packets), func(p string) bool { return strings.Contains(p, " "+parent+" > ") })
	if len(wrong) > 0 {
		t.Errorf("%d packets announce the host's address with another MAC than %s:\n%s", len(wrong), parent, strings.Join(wrong, "\n"))
	}
	for _, reply := range []string{"Reply " + ip4 + " is-at " + parent, "tgt is " + ip6} {
		if !slices.ContainsFunc(packets, func(p string) bool { return strings.Contains(p, reply) }) {
			t.Errorf("the capture lacks the parent's own %q: %q", reply, packets)
		}
	}
}

// viaHostLink makes the external device send its packets for the given addresses to the MAC of the host_access
// interface.
func (l *accessLab) viaHostLink(t *testing.T, addrs ...string) {
	t.Helper()
	for _, a := range addrs {
		runOnStation(t, l.machine, fmt.Sprintf("ip route replace %[1]s dev eth0; ip neigh replace %[1]s lladdr %[2]s dev eth0", a, l.mac))
	}
}

// unreachable runs commands that must all fail. They run concurrently, because each waits for a timeout.
func unreachable(t *testing.T, from execFunc, who string, commands ...string) {
	t.Helper()
	var wait sync.WaitGroup
	for _, command := range commands {
		wait.Go(func() {
			if _, err := from(t.Context(), strings.Fields(command)...); err == nil {
				t.Errorf("%s: %q succeeds", who, command)
			}
		})
	}
	wait.Wait()
}

// closedPort checks that a port which the firewall closes on the parent is closed at all addresses and MACs of the host.
func (l *accessLab) closedPort(t *testing.T) {
	l.sh(t, "for f in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 >$f; done")
	run(t, l.host, "host-server", "host")
	ip4, ip6 := l.host.IP().String(), l.host.IP6().String()
	get := func(addr string) string { return "box get --timeout 2s http://" + net.JoinHostPort(addr, "80") + "/" }
	eventually(t, 10*time.Second, func() error {
		_, err := l.machine.Exec(t.Context(), "sh", "-ec", get(ip4)+"; "+get(ip6))
		return err
	})
	l.sh(t, "for c in iptables ip6tables; do $c -I INPUT -i eth0 -p tcp --dport 80 -j DROP; done")

	all := append([]string{ip4, ip6}, l.linkAddrs...)
	l.viaHostLink(t, all...)
	unreachable(t, l.machine.Exec, "the machine", get(all[0]), get(all[1]), get(all[2]), get(all[3]))
	runOnStation(t, l.machine, "ip neigh flush dev eth0 nud all")

	runOnStation(t, l.machine, "box tcp "+ip4+"; box tcp "+ip6) // another port
	if err := l.inEach(t, l.containers[:1], get(ip4)+"; "+get(all[2])+"; "+get(all[3])); err != nil {
		t.Errorf("a container to its host: %v", err)
	}
	// A connection that the host opens from such an address gets its replies.
	runOnStation(t, l.machine, fmt.Sprintf("ip neigh replace %s lladdr %s dev eth0", all[2], l.mac))
	l.sh(t, "%s; %s", pingEach("-I "+all[2], machine4), pingEach("-I "+all[3], machine6))
	runOnStation(t, l.machine, "ip neigh flush dev eth0 nud all")
}

// routedContainers checks that routed containers reach the host's macvlan containers unless either network is internal,
// and that the host_access interface forwards no connections in the other direction.
func (l *accessLab) routedContainers(t *testing.T) {
	l.sh(t, "iptables -P FORWARD DROP; ip6tables -P FORWARD DROP")
	create := func(n int, name string, options ...string) *box {
		l.createNetwork(t, name, append([]string{"--subnet", fmt.Sprintf("10.80.%d.0/24", n), "--ipv6", "--subnet", fmt.Sprintf("fd80:%d::/64", n)}, options...))
		return l.startMany(t, name, 1)[0]
	}
	routed := []*box{create(1, "host-gw", "-o", "mode=host-gw"), create(2, "routed", "-o", "mode=routed"), create(3, "distributed", "-o", "gateway=distributed")}
	overlay := create(4, "overlay") // uses Docker's gateway, which has no IPv6
	noNAT := create(5, "no-nat", "-o", "mode=routed", "-o", "nat=off")
	internal := create(6, "internal", "-o", "mode=host-gw", "--internal")
	internalLAN := create(7, "internal-lan", "-o", "mode=macvlan", "-o", "parent=eth0", "-o", "host_access=on", "--internal")
	runOnStation(t, l.router, fmt.Sprintf("sysctl -qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1; ip route add 10.80.5.0/24 via %s; ip route add fd80:5::/64 via %s", l.host.IP(), l.host.IP6()))

	four, six := l.containerAddrs()
	for _, rpFilter := range []int{1, 2} {
		l.sh(t, "sysctl -qw net.ipv4.conf.all.rp_filter=%d; ip neigh flush dev %s", rpFilter, l.link)
		for _, b := range routed {
			if err := l.inEach(t, []*box{b}, pingEach("", slices.Concat(four, six)...)); err != nil {
				t.Errorf("%s, rp_filter=%d: %v", b.name, rpFilter, err)
			}
		}
	}
	if err := l.inEach(t, []*box{overlay}, pingEach("", four...)); err != nil {
		t.Errorf("%s: %v", overlay.name, err)
	}
	if err := l.inEach(t, []*box{noNAT}, pingEach("", slices.Concat(four, six)...)); err != nil { // replies come through the router
		t.Errorf("%s: %v", noNAT.name, err)
	}

	ping := func(addr string) string { return "ping -c 1 -W 2 " + addr }
	l.sh(t, "%s", pingEach("", internal.ip4, internal.ip6, internalLAN.ip4, internalLAN.ip6, noNAT.ip4, noNAT.ip6))
	unreachable(t, routed[0].exec, "a host-gw container", ping(internalLAN.ip4), ping(internalLAN.ip6))
	// Routes give the following packets the best chance to arrive.
	if err := l.inEach(t, []*box{internal}, fmt.Sprintf("ip route replace %s via 10.80.6.1; ip route replace %s via fd80:6::1 dev eth0 onlink", four[0], six[0])); err != nil {
		t.Fatal(err)
	}
	unreachable(t, internal.exec, "an internal container", ping(four[0]), ping(six[0]))
	if err := l.inEach(t, l.containers[:1], fmt.Sprintf("ip route add %s via %s; ip route add %s via %s", routed[0].ip4, l.linkAddrs[0], routed[0].ip6, l.linkAddrs[1])); err != nil {
		t.Fatal(err)
	}
	unreachable(t, l.containers[0].exec, "a macvlan container", ping(routed[0].ip4), ping(routed[0].ip6))
	l.viaHostLink(t, noNAT.ip4, noNAT.ip6)
	unreachable(t, l.machine.Exec, "the machine", ping(noNAT.ip4), ping(noNAT.ip6))
	if out, err := l.host.Exec(t.Context(), "isthmus", "status"); err != nil {
		t.Errorf("status: %v: %s", err, out)
	}
}

// advertisedRoutes starts containers that accept router advertisements, some because of sysctls of their interface.
// The returned test recreates their parent.
func (l *accessLab) advertisedRoutes(t *testing.T) func(*testing.T) {
	addParent := func(t *testing.T) {
		if err := l.AddLink(t.Context(), 1, "lan0"); err != nil {
			t.Fatal(err)
		}
	}
	addParent(t)
	l.createNetwork(t, "four", []string{"--subnet", "10.81.0.0/24", "-o", "mode=macvlan", "-o", "parent=lan0"})
	l.createNetwork(t, "dual", []string{"--subnet", "10.82.0.0/24", "--ipv6", "--subnet", "fd82::/64", "-o", "mode=macvlan", "-o", "parent=lan0"})

	withSysctl := func(name, network, setting string, args ...string) *box {
		if engineHasEndpointSysctls(t, l.host) {
			return run(t, l.host, name, withOptions(network, "driver-opt=com.docker.network.endpoint.sysctls=net.ipv6.conf.IFNAME."+setting), args...)
		}
		return run(t, l.host, name, network, append(args, "--sysctl=net.ipv6.conf.eth0."+setting)...)
	}

	boxes := []*box{
		run(t, l.host, "default-settings", "dual"),
		withSysctl("ipv6-enabled", "four", "disable_ipv6=0"),
		withSysctl("forwarding", "dual", "accept_ra=2", "--sysctl=net.ipv6.conf.all.forwarding=1"),
	}

	return func(t *testing.T) {
		prefix := netip.MustParsePrefix("fd83::/64")
		dir := t.TempDir()
		config := fmt.Sprintf(`router id 10.99.0.91; log stderr all; protocol device {}
			protocol radv { interface "eth0" { min delay 1; prefix %s {}; }; }`, prefix)
		if err := os.WriteFile(filepath.Join(dir, "bird.conf"), []byte(config), 0o644); err != nil {
			t.Fatal(err)
		}
		advertiser := l.station(t, "advertiser", prefix.Addr().Next().String()+"/64")
		begin(t, advertiser, "sh", "-c", `exec bird -f -c "$0/bird.conf" -s "$0/bird.ctl" 2>&1`, dir)
		learned := func() {
			t.Helper()
			for _, b := range boxes {
				err := retry(30*time.Second, 200*time.Millisecond, func() error {
					return l.inEach(t, []*box{b}, fmt.Sprintf("ip -6 route | grep -q '^default via fe80:'; ip -6 route | grep -q '^%s dev eth0'; %s", prefix, pingEach("", prefix.Addr().Next().String())))
				})
				if err != nil {
					t.Errorf("%s lacks the advertised routes:\n%s", b.name, b.must(t, "ip", "-6", "route"))
				}
			}
		}
		learned()
		l.sh(t, "ip link del lan0")
		addParent(t)
		learned()
	}
}

// subnetOnTwoParents creates a subnet that already exists on another parent, and follows the remedy in the error.
func (l *accessLab) subnetOnTwoParents(t *testing.T) {
	if err := l.AddLink(t.Context(), 1, "lan1"); err != nil {
		t.Fatal(err)
	}
	args := slices.Concat(lanArgs, []string{"-o", "mode=macvlan", "-o", "parent=lan1"})
	_, err := createNetwork(t.Context(), l.host, "second", args...)
	_, advice, found := strings.Cut(fmt.Sprint(err), "separate LANs, add ")
	if !found {
		t.Fatalf("got %v, want a refusal that recommends an address space", err)
	}
	l.createNetwork(t, "second", append(args, strings.Fields(advice)...))
}
