package main

import (
	"context"
	"fmt"
	"strings"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/e2e/release"
)

// compareCommit compares the plugin with an earlier commit in alternating rounds. Each version runs on its own two
// hosts in one lab, with the same networks.
func compareCommit(ctx context.Context, o options) (err error) {
	progress("building the plugin of " + o.against)
	old, err := release.Build(ctx, o.against)
	if err != nil {
		return err
	}
	l, down, err := up(ctx, 4)
	if err != nil {
		return err
	}
	defer down(&err)
	var paths [2][]*path
	var begun []*starts
	for i, plugin := range []string{o.plugin, old} {
		hosts := l.Hosts()[2*i : 2*i+2]
		ref, err := l.PushPluginAs(ctx, plugin, fmt.Sprintf("plugin%d", i))
		if err != nil {
			return err
		}
		if err := install(ctx, hosts, ref); err != nil {
			return err
		}
		networks, err := createModeNetworks(ctx, hosts, "")
		if err != nil {
			return err
		}
		for _, n := range networks {
			p, err := containerPath(ctx, hosts, n.name, n.network)
			if err != nil {
				return err
			}
			paths[i] = append(paths[i], p)
		}
		s, err := watchStarts(ctx, hosts)
		if err != nil {
			return err
		}
		begun = append(begun, s)
	}
	var rows []ratio
	for i, now := range paths[0] {
		rows = append(rows, ratio{now.name + ", current / " + o.against, now, paths[1][i]})
	}
	if err := report(ctx, o, l, nil, rows); err != nil {
		return err
	}
	for round := range o.rounds {
		for i := range begun { // alternate the order between rounds
			if err := begun[(i+round)%2].measure(ctx); err != nil {
				return err
			}
		}
	}
	now, then := begun[0], begun[1]
	fmt.Printf("\nContainer start, current / %s: ratio %s until docker run returns, and %s until the other host has the forwarding entry "+
		"(currently %.0f and %.0f ms).\n", o.against, spread(ratios(now.run, then.run), "%.2f"), spread(ratios(now.entry, then.entry), "%.2f"),
		median(now.run), median(now.entry))
	return nil
}

// flannel creates two bridges on each host and connects the hosts as flannel does (see pkg/backend/vxlan,
// pkg/backend/hostgw and pkg/trafficmngr in flannel). The vxlan backend is a non-learning VXLAN device with a route, a
// neighbor and a forwarding entry for each remote host. The host-gw backend is a route via the remote host's address.
// Firewall rules accept traffic from and to the subnets.
func flannel(ctx context.Context, l *lab.Lab) error {
	for i, h := range l.Hosts() {
		other := l.Hosts()[1-i]
		for n, network := range []string{"flannel-vxlan", "flannel-host-gw"} {
			if _, err := h.Docker(ctx, "network", "create", "--subnet", fmt.Sprintf("10.%d.%d.0/24", 58+n, h.Index),
				"-o", fmt.Sprintf("com.docker.network.driver.mtu=%d", 1450+50*n), "-o", "com.docker.network.bridge.enable_ip_masquerade=false", network); err != nil {
				return err
			}
		}
		if _, err := h.Exec(ctx, "sh", "-ec", fmt.Sprintf(`
			ip link add flannel.1 address 02:00:00:00:58:0%[1]d type vxlan id 1 local %[3]s dev eth0 dstport 8472 nolearning
			ip addr add 10.58.%[1]d.0/32 dev flannel.1
			ip link set flannel.1 mtu 1450 up
			ip route add 10.58.%[2]d.0/24 via 10.58.%[2]d.0 dev flannel.1 onlink
			ip neigh add 10.58.%[2]d.0 lladdr 02:00:00:00:58:0%[2]d dev flannel.1 nud permanent
			bridge fdb add 02:00:00:00:58:0%[2]d dev flannel.1 dst %[4]s
			ip route add 10.59.%[2]d.0/24 via %[4]s
			for subnet in 10.58.0.0/16 10.59.0.0/16; do
				iptables -I DOCKER-USER -s $subnet -j ACCEPT
				iptables -I DOCKER-USER -d $subnet -j ACCEPT
			done`, h.Index, other.Index, h.IP(), other.IP())); err != nil {
			return err
		}
	}
	return nil
}

// encrypted compares encrypted networks with Docker's encrypted overlay, which needs IPsec in the kernel.
func encrypted(ctx context.Context, o options) (err error) {
	l, down, err := up(ctx, 2)
	if err != nil {
		return err
	}
	defer down(&err)
	if err := l.Swarm(ctx); err != nil {
		return err
	}
	ref, err := l.PushPlugin(ctx, o.plugin)
	if err != nil {
		return err
	}
	if err := install(ctx, l.Hosts(), ref); err != nil {
		return err
	}
	first := l.Host(1)
	for name, args := range map[string][]string{"overlay": nil, "ipsec": {"--opt", "encrypted"}} {
		if _, err := first.Docker(ctx, append(append([]string{"network", "create", "-d", "overlay", "--attachable"}, args...), name)...); err != nil {
			return err
		}
	}
	ours := []struct{ name, network, options string }{
		{"isthmus vxlan", "vxlan", "mode=vxlan"},
		{"isthmus vxlan, encrypted", "vxlan-encrypted", "encrypt=wireguard"},
		{"isthmus vxlan, encrypted, kernel path", "vxlan-plain", "encrypt=wireguard fast=off"},
		{"isthmus host-gw, encrypted", "gw-encrypted", "mode=host-gw encrypt=wireguard"},
	}
	all := []named{{"Docker's overlay", "overlay"}}
	for i, n := range ours {
		for _, h := range l.Hosts() {
			if err := createWith(ctx, h, n.network, fmt.Sprintf("10.%d.0.0/24", 61+i), n.options); err != nil {
				return err
			}
		}
		all = append(all, named{n.name, n.network})
	}
	base, err := containerPath(ctx, l.Hosts(), "Docker's overlay, encrypted", "ipsec")
	if err != nil {
		return err
	}
	rows, err := o.rowsOf(ctx, l, all, base)
	if err != nil {
		return err
	}
	return report(ctx, o, l, base, rows)
}

// createWith creates an isthmus network with the given options.
func createWith(ctx context.Context, h *lab.Host, name, subnet, options string) error {
	args := []string{"network", "create", "-d", driver, "--ipam-driver", driver, "--subnet", subnet}
	for o := range strings.FieldsSeq(options) {
		args = append(args, "-o", o)
	}
	_, err := h.Docker(ctx, append(args, name)...)
	return err
}

// A lanKind is a way to attach containers to a LAN. Both a Docker driver and an isthmus mode have its name.
type lanKind struct {
	name   string
	parent string // dedicated, because a parent supports only one kind of child and the baseline must have none
	subnet string // the LAN's subnet without the last octet
}

// lanKinds use their default modes, bridge and l2.
var lanKinds = []lanKind{
	{"macvlan", "eth1", "10.97.1."},
	{"ipvlan", "eth2", "10.97.2."},
}

// prepare creates the parent interface and both networks on both hosts. It returns false if the kernel does not support
// the kind.
func (k lanKind) prepare(ctx context.Context, l *lab.Lab) (bool, error) {
	for i, h := range l.Hosts() {
		if err := l.AddLink(ctx, h.Index, k.parent); err != nil {
			return false, err
		}
		if has, err := k.supported(ctx, h); !has {
			return false, err
		}
		// Each host needs its own range, or Docker would give the first container of both hosts the same address.
		common := []string{"--subnet", k.subnet + "0/24", "--gateway", k.subnet + "254", "-o", "parent=" + k.parent}
		for _, args := range [][]string{
			append([]string{"-d", k.name, "--ip-range", fmt.Sprintf("%s%d/28", k.subnet, 16+16*i)}, append(common, "docker-"+k.name)...),
			append([]string{"-d", driver, "--ipam-driver", driver, "--ip-range", k.subnet + "128/26", "-o", "mode=" + k.name},
				append(common, "isthmus-"+k.name)...),
		} {
			if _, err := h.Docker(ctx, append([]string{"network", "create"}, args...)...); err != nil {
				return false, err
			}
		}
	}
	return true, nil
}

// supported reports whether the kernel supports the kind. It creates and deletes a test interface, which loads the
// module.
func (k lanKind) supported(ctx context.Context, h *lab.Host) (bool, error) {
	_, err := h.Exec(ctx, "ip", "link", "add", "link", k.parent, "name", "probe", "type", k.name)
	if err != nil {
		lacks := strings.Contains(err.Error(), "Unknown device type") || strings.Contains(err.Error(), "not supported")
		if lacks {
			err = nil
		}
		return false, err
	}
	_, err = h.Exec(ctx, "ip", "link", "del", "probe")
	return true, err
}
