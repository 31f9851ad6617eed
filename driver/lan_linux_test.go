//go:build kernel

package driver

import (
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/docker/go-plugins-helpers/network"
	"github.com/sirupsen/logrus"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/linux"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// netnsLab consists of three real network namespaces: a host, a device in its LAN, and a container. All other
// dependencies of the driver are faked.
type netnsLab struct {
	*host
	t                   *testing.T
	self, lan, web, dir string
}

// try runs a shell command in which %H, %L and %W stand for the host, LAN and container namespaces.
func (s *netnsLab) try(command string) (string, error) {
	text := strings.NewReplacer("%H", s.self, "%L", s.lan, "%W", s.web).Replace(command)
	out, err := exec.Command("sh", "-ec", text).CombinedOutput()
	return string(out), err
}

func (s *netnsLab) sh(command string) string {
	s.t.Helper()
	out, err := s.try(command)
	if err != nil {
		s.t.Fatalf("%s: %v\n%s", command, err, out)
	}
	return out
}

// cable connects the host's eth1 to the LAN, in which 10.1.0.1 answers. If vlan is true, that address is in VLAN 50. If
// routed is true, the containers have their own subnet, and the LAN device answers at 10.9.0.1 and routes to them via
// the host.
func (s *netnsLab) cable(vlan, routed bool) {
	s.t.Helper()
	s.sh(`ip -n %H link add eth1 type veth peer name port netns %L
		ip -n %L addr add 10.1.0.1/16 dev port; ip -n %L link set port up; ip -n %H link set eth1 up`)
	if vlan {
		s.sh(`ip -n %L addr flush dev port; ip -n %L link add port.50 link port type vlan id 50
			ip -n %L addr add 10.1.0.1/16 dev port.50; ip -n %L link set port.50 up`)
	}
	if routed {
		s.sh("ip -n %H addr add 10.9.255.1/16 dev eth1; ip -n %L addr add 10.9.0.1/16 dev port; ip -n %L route add 10.1.0.2 via 10.9.255.1")
	}
}

// repairDeadline returns when to stop waiting for the driver. An emulated machine, where tests run with -short, needs
// several seconds just to list the entries of a large network.
func repairDeadline() time.Time {
	if testing.Short() {
		return time.Now().Add(90 * time.Second)
	}

	return time.Now().Add(15 * time.Second)
}

// until repeats a command until it succeeds.
func (s *netnsLab) until(what, command string) {
	s.t.Helper()
	for end := repairDeadline(); ; time.Sleep(20 * time.Millisecond) { // polling interval
		out, err := s.try(command)
		if err == nil {
			return
		}
		if time.Now().After(end) {
			all, _ := s.try("ip -n %H -d addr; ip -n %H route; ip -n %W -d addr; ip -n %W route")
			s.t.Fatalf("timed out waiting for condition: %s: %v\n%s\nproblems %v\n%s", what, err, out, s.Status(), all)
		}
	}
}

func newNetnsLab(t *testing.T) *netnsLab {
	t.Helper()
	s := &netnsLab{t: t, dir: t.TempDir()}
	s.self, s.lan, s.web = fmt.Sprintf("isthmus-host-%d", os.Getpid()), fmt.Sprintf("isthmus-lan-%d", os.Getpid()), fmt.Sprintf("isthmus-web-%d", os.Getpid())
	for _, ns := range []string{s.self, s.lan, s.web} {
		t.Cleanup(func() { _, _ = s.try("ip netns del " + ns) })
		s.sh("ip netns add " + ns + "; ip -n " + ns + " link set lo up")
	}
	sandbox := filepath.Join(s.dir, "web")
	t.Cleanup(func() { _, _ = s.try("umount --lazy " + sandbox) })
	s.sh("touch " + sandbox + "; mount --bind /run/netns/%W " + sandbox)
	h := newHost(t, t.TempDir())
	log := logrus.New()
	log.SetOutput(t.Output())
	opened := make(chan error)
	var k *linux.Kernel
	go func() {
		runtime.LockOSThread() // never unlocked, so that the thread exits with the goroutine
		opened <- func() (err error) {
			ns, err := os.Open("/run/netns/" + s.self)
			if err != nil {
				return err
			}
			defer ns.Close()
			if err := unix.Setns(int(ns.Fd()), unix.CLONE_NEWNET); err != nil {
				return err
			}
			k, err = linux.Open(linux.Config{Log: log, Sandboxes: s.dir})
			return err
		}()
	}()
	h.ok(<-opened)
	t.Cleanup(k.Close)
	h.driverKernel = k
	p := fastIntervals
	p.Resync, p.SandboxScan = 500*time.Millisecond, 500*time.Millisecond
	h.start(p)
	t.Cleanup(func() { h.stop() })
	s.host = h
	return s
}

// TestLANOnThisKernel runs a container in each kind of LAN network. The container must reach the LAN and its host,
// recover when the parent is recreated, follow the parent's MTU, and leave nothing behind.
func TestLANOnThisKernel(t *testing.T) {
	networks := []string{
		"mode=macvlan parent=eth1 host_access=on",
		"mode=macvlan parent=eth1.50 host_access=on",
		"mode=macvlan parent=eth1 macvlan_mode=passthru",
		"mode=ipvlan parent=eth1 host_access=on",
		"mode=ipvlan parent=eth1 ipvlan_mode=l3 host_access=on",
		"mode=ipvlan parent=eth1 ipvlan_mode=l3s ipvlan_flag=private",
	}
	if !testing.Short() { // minor variations of the cases above
		networks = append(networks, "mode=macvlan parent=eth1 macvlan_mode=private bcqueue=2000", "mode=ipvlan parent=eth1.50")
	}
	for _, options := range networks {
		t.Run(options, func(t *testing.T) {
			s := newNetnsLab(t)
			vlan, routed := strings.Contains(options, ".50"), strings.Contains(options, "l3")
			kinds := []kernel.Kind{kernel.Macvlan}
			if strings.Contains(options, "ipvlan") {
				kinds[0] = kernel.IPvlan
			}
			if vlan {
				kinds = append(kinds, kernel.VLAN)
			}
			for _, kind := range slices.Backward(kinds) { // the driver checks VLAN support first
				able, err := s.driverKernel.Supports(anyContext, kind)
				s.ok(err)
				if !able {
					s.sh("ip -n %H link add eth1 type veth peer name port netns %L; ip -n %H link set eth1 up")
					err := s.create("n", []string{"10.1.0.0/16"}, strings.Fields(options)...)
					s.refused(err, "create network: "+kernel.Unsupported(kind).Error())
					return
				}
			}
			s.cable(vlan, routed)
			s.ok(s.create("n", []string{"10.1.0.0/16"}, strings.Fields(options)...))
			s.ok(s.endpoint("web", "n", "10.1.0.2/16"))
			j, err := s.Join(anyContext, &network.JoinRequest{EndpointID: "web", SandboxKey: filepath.Join(s.dir, "web")})
			s.ok(err)
			// Perform the steps that Docker would take.
			s.sh("ip -n %H link set " + j.InterfaceName.SrcName + " netns %W name eth0; ip -n %W addr add 10.1.0.2/16 dev eth0; ip -n %W link set eth0 up")
			if routed {
				s.sh("ip -n %W route add default dev eth0")
			}
			s.await("it is seen", func() bool { return s.store.Intent().Endpoints["web"].SandboxIfname == "eth0" })
			machine := map[bool]string{false: "10.1.0.1", true: "10.9.0.1"}[routed]
			reach := func() {
				t.Helper()
				s.until("the container reaches the LAN", "ip netns exec %W ping -c1 -W1 "+machine)
				if strings.Contains(options, "host_access") {
					s.until("the host reaches the container", "ip netns exec %H ping -c1 -W1 10.1.0.2")
					s.until("the container reaches the host", "ip netns exec %W ping -c1 -W1 10.1.0.9")
				}
			}
			reach()
			s.ok(s.loop.Sync(anyContext, 0))
			have, err := s.driverKernel.Dump(anyContext)
			s.ok(err)
			if ops := kernel.Diff(have, plan.Make(s.store.Intent(), s.planInput()).State, kernel.Options{}); len(ops) > 0 {
				t.Fatalf("never as planned: %v", ops)
			}
			for _, mtu := range []string{"1400", "1500"} {
				s.sh("ip -n %L link set port mtu " + mtu + "; ip -n %H link set eth1 mtu " + mtu)
				s.until("the MTU follows", "ip -n %W link show eth0 | grep -q 'mtu "+mtu+" '")
			}
			s.sh("ip -n %H link del eth1")
			s.await("the problem is reported", s.problem(problem.ParentMissing))
			s.cable(vlan, routed)
			reach()
			s.await("no problems remain", func() bool { return len(s.Status().Problems) == 0 && s.Status().Error == "" })
			s.ok(s.Leave(anyContext, &network.LeaveRequest{EndpointID: "web"}))
			s.sh("ip -n %W link set eth0 down; ip -n %W link set eth0 name " + j.InterfaceName.SrcName + "; ip -n %W link set " + j.InterfaceName.SrcName + " netns %H")
			s.ok(s.DeleteEndpoint(anyContext, &network.DeleteEndpointRequest{EndpointID: "web"}))
			s.ok(s.delete("n"))
			s.sh("ip -n %H addr flush dev eth1 scope global")
			left := s.sh("ip -n %H -o link | cut -d: -f2; ip -n %H route; ip -n %H -6 route show proto 105")
			if names := strings.Fields(left); len(names) != 2 || names[0] != "lo" || !strings.HasPrefix(names[1], "eth1@") {
				t.Fatalf("left on the host:\n%s", left)
			}
			have, err = s.driverKernel.Dump(anyContext)
			s.ok(err)
			if len(have) > 0 {
				t.Fatalf("left: %v", have)
			}
		})
	}
}

// TestHostKeepsLAN checks that a host that gets an address in the subnet of a routed network can still reach its LAN
// neighbors, even though it leases their addresses.
func TestHostKeepsLAN(t *testing.T) {
	for _, options := range []string{"mode=host-gw", "mode=routed", "gateway=distributed"} {
		t.Run(options, func(t *testing.T) {
			s := newNetnsLab(t)
			s.addresses.claim(cluster.Claim{Lease: 7, Pool: pools("10.1.0.0/16")[0], Block: netip.MustParsePrefix("10.1.0.0/29")})
			r := request("n", []string{"10.1.0.0/16"}, options)
			r.IPv4Data[0].Gateway = "10.1.0.1/16" // the router of the LAN
			s.ok(s.CreateNetwork(anyContext, r))
			s.until("the network is served", "ip -n %H route get 10.1.0.2 2>&1 | grep -E 'dev is-|No route to host'")
			s.cable(false, false)
			s.sh("ip -n %H addr add 10.1.0.200/24 dev eth1; ip -n %H route add default via 10.1.0.1 dev eth1")
			s.until("the host reaches its router", "ip -n %H route get 10.1.0.1 | grep -q 'dev eth1' && ip netns exec %H ping -c1 -W1 10.1.0.1")
			s.refused(s.create("again", []string{"10.1.0.0/24"}, options), "create network: subnet 10.1.0.0/24 overlaps 10.1.0.0/24 on eth1, which this host could no longer reach; choose another --subnet")
			s.await("the problem is reported", s.problem(problem.SubnetNeeded, "10.1.0.0/24 on eth1"))
			s.ok(s.loop.Sync(anyContext, 0)) // Only a reconcile that was running during these changes may fail.
		})
	}
}

// TestLowMTUHostOnThisKernel checks that local containers can still exchange MTU-sized packets while a host with an
// underlay MTU of 1400 is in the network. In routed networks, only the path to that host gets a lower MTU.
func TestLowMTUHostOnThisKernel(t *testing.T) {
	for _, c := range []struct {
		options            string
		wide, narrow, host int // container MTU before and after, and path MTU to the remote containers
	}{
		{"attach=bridge", 1450, 1350, 1350},
		{"attach=macvlan", 1450, 1350, 1350},
		{"mode=routed", 1500, 1500, 1400},
	} {
		t.Run(c.options, func(t *testing.T) {
			s := newNetnsLab(t)
			s.stop()
			p := fastIntervals
			p.Resync, p.SandboxScan = 10*time.Second, time.Hour // prevent periodic resyncs from hiding missed changes
			s.start(p)
			s.sh("ip -n %H link add eth1 type bridge; ip -n %H addr add 192.168.202.1/24 dev eth1; ip -n %H link set eth1 up")
			s.gossip.announce("host2", cluster.Record{Network: 1, IPv4: netip.MustParseAddr("10.1.1.1")})
			s.ledger.lease(1, cluster.Lease{ID: 8, Holder: "host2", Pool: pools("10.1.0.0/16")[0], Block: netip.MustParsePrefix("10.1.1.0/24")})
			s.ok(s.create("n", []string{"10.1.0.0/16"}, c.options))
			s.createOnHost2(s.store.Intent().Networks["n"].Def)
			s.container("web", "%W", "10.1.0.2")
			s.container("other", "%L", "10.1.0.3")
			for _, link := range []struct{ host, containers, path int }{{1500, c.wide, c.wide}, {1400, c.narrow, c.host}, {1500, c.wide, c.wide}} {
				s.gossip.setMTU("host2", link.host)
				s.until("the MTU follows", fmt.Sprintf("ip -n %%W link show eth0 | grep 'mtu %d ' && ip -n %%L link show eth0 | grep 'mtu %[1]d '", link.containers))
				s.sh(fmt.Sprintf("ip netns exec %%W ping -c1 -W3 -M do -s %d 10.1.0.3", link.containers-28))
				if link.path < link.containers {
					s.until("containers are told", fmt.Sprintf("ip netns exec %%W ping -c1 -W1 -M do -s %d 10.1.1.2 | grep 'mtu = %d'", link.containers-28, link.path))
				}
			}
		})
	}
}

// container performs all steps that Docker takes to start a container in a namespace.
func (s *netnsLab) container(id, ns, ip string) {
	s.t.Helper()
	sandbox := filepath.Join(s.dir, id)
	if id != "web" {
		s.t.Cleanup(func() { _, _ = s.try("umount --lazy " + sandbox) })
		s.sh("touch " + sandbox + "; mount --bind /run/netns/" + ns + " " + sandbox)
	}
	s.ok(s.endpoint(id, "n", ip+"/16"))
	j, err := s.Join(anyContext, &network.JoinRequest{EndpointID: id, SandboxKey: sandbox})
	s.ok(err)
	length := "/16"
	if len(j.StaticRoutes) > 0 {
		length = "/32"
	}
	in := "ip -n " + ns
	s.sh("ip -n %H link set " + j.InterfaceName.SrcName + " netns " + ns + " name eth0; " + in + " addr add " + ip + length + " dev eth0; " + in + " link set eth0 up")
	for _, r := range j.StaticRoutes {
		s.sh(strings.TrimSuffix(in+" route add "+r.Destination+" dev eth0 via "+r.NextHop, " via "))
	}
	if j.Gateway != "" {
		s.sh(in + " route add default via " + j.Gateway)
	}
	s.await(id+" is seen", func() bool { return s.store.Intent().Endpoints[id].SandboxIfname == "eth0" })
}

// setMTU sets the underlay MTU that a host announces.
func (f *fakeGossip) setMTU(host cluster.HostID, mtu int) {
	f.change(func() {
		s := f.streams[host]
		s.Info.MTU = mtu
		f.streams[host] = s
	})
}

// TestSmallLinksOnThisKernel checks that an overlay with an MTU below 1280, on which the kernel disables IPv6, causes
// no errors. An overlay with an IPv6 subnet keeps IPv6 even if the underlay MTU shrinks.
func TestSmallLinksOnThisKernel(t *testing.T) {
	s := newNetnsLab(t)
	s.gossip.announce("host2", cluster.Record{Network: 1}, remote(1, "db", "10.1.0.9", "02:00:00:00:02:09"), remote(2, "db6", "10.2.0.9", "02:00:00:00:02:19"))
	s.ok(s.create("n", []string{"10.1.0.0/16"}, "mtu=1230"))
	s.ok(s.create("six", []string{"10.2.0.0/16", "fd02::/64"}))
	s.until("the containers elsewhere are known", "ip -n %H neigh show nud permanent | grep 10.1.0.9 && ip -n %H -6 neigh show nud permanent | grep fe80::ff:fe00:219")
	s.ok(s.SetUnderlay(netip.Addr{}, 1280))
	s.await("it is told", s.problem(problem.MTUIPv6, "requires an MTU of 1330", "the interface with the lowest MTU supports only 1280"))
	s.ok(s.loop.Sync(anyContext, 0))
	if st := s.Status(); st.Error != "" {
		t.Error(st.Error)
	}
	s.sh("ip -n %H -6 neigh show nud permanent | grep fe80::ff:fe00:219")
}
