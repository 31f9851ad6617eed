//go:build kernel

package linux_test

import (
	"errors"
	"net"
	"strings"
	"testing"

	"golang.org/x/net/ipv6"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/linux"
)

const (
	forwardingSysctls = "cd /proc/sys/net; grep -r . ipv[46]/conf | grep -E 'forwarding|accept_ra:' | grep -v /is- | sort"
	// The sysctls that Docker sets, if they are not 1 already, when it creates a bridge with IPv6.
	dockerEnables = "cd /proc/sys/net; for f in ipv4/ip_forward ipv6/conf/default/forwarding ipv6/conf/all/forwarding; do grep -qx 1 $f || echo 1 >$f; done"
)

// server is a host that forwards nothing, with two uplinks and one isthmus network.
type server struct {
	*space
	k                   *linux.Kernel
	isGlobal            bool
	want                kernel.State
	wan, lan, container *space // in the subnets 1, 2 and 3; see attach
}

// eachServer runs a test with IPv6 forwarding per interface, if the kernel has it, and with global IPv6 forwarding.
func eachServer(t *testing.T, test func(t *testing.T, s *server)) {
	t.Parallel()
	for name, isGlobal := range map[string]bool{"detected": false, "global": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := &server{space: newSpace(t), isGlobal: isGlobal}
			s.sh("cd /proc/sys/net; echo 0 >ipv4/ip_forward; echo 0 >ipv6/conf/all/forwarding; echo 0 >ipv6/conf/default/accept_dad; echo 1 >ipv6/conf/default/accept_ra")
			s.wan, s.lan, s.container = s.attach("eth0", "", "1", "2"), s.attach("eth1", "", "2", "2"), s.attach("is-p1", "", "3", "2")
			s.want = stateOf(kernel.Gateway{Dev: "is-p1", IPv6: true}, kernel.Uplink{Dev: "eth0", IPv6: true}, kernel.Uplink{Dev: "eth1", IPv6: true})
			s.restart()
			test(t, s)
		})
	}
}

// restart replaces the Kernel with one that remembers nothing.
func (s *server) restart() {
	s.k = s.open()
	if s.isGlobal {
		s.k.IgnoreForceForwarding()
	}
}

// attach returns a machine with the addresses 10.0.SUBNET.HOST and fd00:SUBNET::HOST. The server is its router, through
// the interface dev or, if it is set, through the bridge that dev is a port of.
func (s *server) attach(dev, bridge, subnet, host string) *space {
	m := newSpace(s.t)
	m.sh("echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad")
	s.sh("ip link add %s type veth peer name eth0 netns %s; ip link set %[1]s up", dev, m.path())
	if bridge != "" {
		s.sh("ip link show %[1]s || ip link add %[1]s type bridge; ip link set %[2]s master %[1]s; ip link set %[1]s up", bridge, dev)
		dev = bridge
	}

	s.sh("ip addr replace 10.0.%[1]s.1/24 dev %[2]s; ip addr replace fd00:%[1]s::1/64 dev %[2]s nodad", subnet, dev)
	m.sh(`ip link set eth0 up; ip addr add 10.0.%[1]s.%[2]s/24 dev eth0; ip addr add fd00:%[1]s::%[2]s/64 dev eth0 nodad
		ip route add default via 10.0.%[1]s.1; ip route add default via fd00:%[1]s::1`, subnet, host)
	m.whoami("hello", externalPort)

	return m
}

func reaches(from *space, own, subnet string) {
	from.t.Helper()
	from.expectReply("tcp", "10.0."+subnet+".2:7000", "hello 10.0."+own+".2")
	from.expectReply("tcp", "[fd00:"+subnet+"::2]:7000", "hello fd00:"+own+"::2")
}

func cannotReach(from *space, subnet string) {
	from.t.Helper()
	from.expectNoReply("tcp", "10.0."+subnet+".2:7000")
	from.expectNoReply("tcp", "[fd00:"+subnet+"::2]:7000")
}

func (s *server) expectSysctls(t *testing.T, want string) {
	t.Helper()
	if got := s.sh("%s", forwardingSysctls); got != want {
		t.Errorf("sysctls:\n%swant:\n%s", got, want)
	}
}

// The host forwards only for isthmus, even after a restart or a flush of the firewall, and stops with the last network.
func TestLinuxForwardsOnlyOwnTraffic(t *testing.T) {
	eachServer(t, func(t *testing.T, s *server) {
		s.attach("vm1", "br0", "4", "2")
		vm := s.attach("vm2", "br0", "4", "3")
		s.sh("for f in iptables ip6tables; do echo 1 >/proc/sys/net/bridge/bridge-nf-call-$f; done")
		s.sh("echo 1 >/proc/sys/net/ipv4/conf/br0/forwarding; echo 1 >/proc/sys/net/ipv6/conf/br0/forwarding")
		before := s.sh("%s", forwardingSysctls)

		for _, harm := range []string{"true", "nft flush ruleset", "nft flush chain inet isthmus transit", "echo 0 >/proc/sys/net/ipv6/conf/all/forwarding; echo 1 >/proc/sys/net/ipv6/conf/br0/forwarding"} {
			s.sh("%s", harm)
			apply(t, s.k, s.want)
			reaches(s.container, "3", "1")
			reaches(s.lan, "2", "3")
			vm.expectReply("tcp", "[fd00:4::2]:7000", "hello fd00:4::3")
			cannotReach(s.wan, "2")
			cannotReach(s.wan, "4")
		}
		contains(t, s.sh("grep . /proc/sys/net/ipv4/ip_forward"), "0")
		s.sh("nft list ruleset | nft -c -f -")

		s.restart()
		if ops := apply(t, s.k, s.want); len(ops) > 0 {
			t.Errorf("after a restart:\n%s", text(ops))
		}

		s.attach("vm3", "br1", "5", "2")
		s.sh("echo 1 >/proc/sys/net/ipv4/conf/br1/forwarding")
		apply(t, s.k, s.want)
		cannotReach(s.wan, "5")
		s.sh("ip link delete vm3; ip link delete br1")

		s.restart()
		apply(t, s.k, stateOf())
		s.expectSysctls(t, before)
		if left := s.sh("nft list ruleset"); left != "" {
			t.Errorf("rules left:\n%s", left)
		}
	})
}

// A bridge that Docker creates works while the plugin is stopped, and after the last network is removed.
func TestLinuxForwardingTakenOver(t *testing.T) {
	eachServer(t, func(t *testing.T, s *server) {
		apply(t, s.k, s.want)
		contains(t, s.sh("cat /proc/sys/net/ipv6/conf/default/forwarding"), "0") // so that Docker sets its FORWARD policy

		s.sh("%s", dockerEnables)
		docker := s.attach("veth1", "custom", "4", "2")
		reaches(docker, "4", "1")
		cannotReach(s.wan, "2")
		enabled := s.sh("%s", forwardingSysctls)

		s.restart()
		for _, want := range []kernel.State{s.want, stateOf()} {
			apply(t, s.k, want)
			reaches(docker, "4", "1")
			reaches(s.wan, "1", "2")
			s.expectSysctls(t, enabled)
		}
	})
}

// Forwarding that was enabled before is neither restricted nor reverted.
func TestLinuxForwardingOfOperator(t *testing.T) {
	eachServer(t, func(t *testing.T, s *server) {
		s.forward("eth0")
		s.forward("eth1")
		if s.isGlobal {
			s.sh("echo 1 >/proc/sys/net/ipv6/conf/all/forwarding; echo 0 >/proc/sys/net/ipv6/conf/default/forwarding")
		}
		before := s.sh("%s", forwardingSysctls)

		s.want.Put(kernel.Uplink{Dev: "eth0", IPv6: true, Forward: true})
		for _, want := range []kernel.State{s.want, stateOf()} {
			apply(t, s.k, want)
			reaches(s.wan, "1", "2")
			s.expectSysctls(t, before)
		}
	})
}

// The host keeps the routes from router advertisements, and continues to accept advertisements, also on new interfaces.
func TestLinuxForwardingKeepsAdvertisedRoutes(t *testing.T) {
	eachServer(t, func(t *testing.T, s *server) {
		hasRoute := func(dev string) bool { return strings.Contains(s.sh("ip -6 route show default proto ra"), "dev "+dev) }
		learn := func(router *space, dev string) {
			await(t, "a default route through "+dev, func() error {
				if err := router.in(advertiseRouter); err != nil || hasRoute(dev) {
					return err
				}
				return errors.New("no route")
			})
		}

		learn(s.wan, "eth0")
		apply(t, s.k, s.want)
		if !hasRoute("eth0") {
			t.Error("enabling forwarding deleted the default route")
		}

		learn(s.lan, "eth1")
		learn(s.attach("eth2", "", "4", "2"), "eth2")

		apply(t, s.k, stateOf())
		if !hasRoute("eth0") {
			t.Error("disabling forwarding deleted the default route")
		}
	})
}

// advertiseRouter sends a router advertisement with a lifetime of 30 minutes through eth0.
func advertiseRouter() error {
	eth0, err := net.InterfaceByName("eth0")
	if err != nil {
		return err
	}

	c, err := net.ListenPacket("ip6:ipv6-icmp", "::")
	if err != nil {
		return err
	}
	defer c.Close()

	message := []byte{134, 0, 0, 0, 64, 0, 0x07, 0x08, 15: 0}
	_, err = ipv6.NewPacketConn(c).WriteTo(message, &ipv6.ControlMessage{HopLimit: 255, IfIndex: eth0.Index}, &net.IPAddr{IP: net.IPv6linklocalallnodes})

	return err
}
