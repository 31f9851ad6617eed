//go:build e2e && machine

package e2e

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/e2e/twin"
)

// An underlayLayout is a stack of interfaces on the network cards lan0 and lan1. Its top interface is named "under".
type underlayLayout struct {
	name  string
	setup []string // shell commands; $n is the number of the host
	cards []string // the cards through which frames may leave
	vlan  int

	kernelPath bool // only encrypted networks can use the fast path
}

var underlayLayouts = []underlayLayout{
	{name: "vlan", cards: []string{"lan0"}, vlan: 100, setup: []string{
		"ip link add under link lan0 type vlan id 100 egress-qos-map 0:3",
	}},
	{name: "vlan-with-parent-address", cards: []string{"lan0"}, vlan: 100, setup: []string{
		"ip address add 10.98.1.$n/24 dev lan0",
		"ip link add under link lan0 type vlan id 100",
	}},
	{name: "bond", cards: []string{"lan0", "lan1"}, setup: []string{
		"ip link add under type bond mode balance-xor xmit_hash_policy layer3+4",
		"ip link set lan0 master under",
		"ip link set lan1 master under",
	}},
	{name: "vlan-on-bond", cards: []string{"lan1"}, vlan: 100, setup: []string{
		"ip link add middle up type bond mode active-backup",
		"ip link set lan1 master middle",
		"ip link set lan0 master middle",
		"ip address add 10.98.1.$n/24 dev middle",
		"ip link add under link middle type vlan id 100",
	}},
	{name: "bridge", cards: []string{"lan0"}, setup: []string{
		"ip link add under type bridge",
		"ip link set lan0 master under",
	}},
	{name: "vlan-aware-bridge", cards: []string{"lan0"}, vlan: 100, setup: []string{
		"ip link add middle up type bridge vlan_filtering 1",
		"ip link set lan0 master middle",
		"bridge vlan add dev lan0 vid 100",
		"bridge vlan add dev middle vid 100 self",
		"ip address add 10.98.1.$n/24 dev middle",
		"ip link add under link middle type vlan id 100",
	}},
	{name: "bridge-on-vlan", cards: []string{"lan0"}, vlan: 100, setup: []string{
		"ip address add 10.98.1.$n/24 dev lan0",
		"ip link set lan0 up",
		"ip link add under type bridge",
		"ip link add middle link lan0 up master under type vlan id 100",
	}},
	{name: "macvlan", cards: []string{"lan0"}, kernelPath: true, setup: []string{
		"ip address add 10.98.1.$n/24 dev lan0",
		"ip link add under link lan0 type macvlan mode bridge",
	}},
}

// apply replaces the previous layout on all hosts.
func (u underlayLayout) apply(t *testing.T, hosts []*lab.Host) {
	const before = `for link in under middle; do [ ! -e /sys/class/net/$link ] || ip link delete $link; done
		ip address flush dev lan0
		ip link set lan0 down
		ip link set lan1 down`
	const after = `for link in lan0 lan1 under; do ip link set $link up; done
		ip address add 10.98.100.$n/24 dev under`

	script := strings.Join(slices.Concat([]string{before}, u.setup, []string{after}), "\n")
	each(t, hosts, func(h *lab.Host) error { return runOn(h, fmt.Sprintf("n=%d\n%s", h.Index, script)) })
}

// TestMachineUnderlays compares the fast path with the kernel path on the interface layouts of real servers. Twins must
// deliver the same packets, and must send the same frames through the same network cards and VLAN.
func TestMachineUnderlays(t *testing.T) {
	s := &site{Lab: lab.New(t, lab.Config{Hosts: 2, Segmenting: true})}
	each(t, s.Hosts(), func(h *lab.Host) error {
		return errors.Join(s.AddLink(t.Context(), h.Index, "lan0"), s.AddLink(t.Context(), h.Index, "lan1"))
	})

	underlayLayouts[0].apply(t, s.Hosts())
	s.serveBinary(t, "--advertise", "10.98.100.0/24", "--join", "10.98.100.1,10.98.100.2")

	modes := [][2]string{{"vxlan", ""}, {"host-gw", "-o mode=host-gw -o fallback=none"}, {"encrypted", "-o encrypt=wireguard"}}
	w := emptyTwins(s)
	for _, mode := range modes {
		w.connect(t, mode[0]+"-auto", mode[1])
		w.connect(t, mode[0]+"-off", mode[1]+" -o fast=off")
	}

	for _, layout := range underlayLayouts {
		t.Run(layout.name, func(t *testing.T) {
			layout.apply(t, s.Hosts())
			for _, name := range []string{"vxlan", "vxlan-simple", "host-gw", "encrypted"} {
				t.Run(name, func(t *testing.T) {
					var mode string
					mode, w.simple = strings.CutSuffix(name, "-simple")

					eventually(t, time.Minute, func() error {
						err := layout.compare(t, w, mode)
						if err != nil {
							t.Log(err)
						}
						return err
					})
				})
			}
		})
	}
	awaitAllWell(t, s.Hosts())
}

// connect creates a network, and connects the only container of each host to it. The first call starts these
// containers, which is the slowest step under emulation. The network is internal, which avoids docker_gwbridge.
func (w *twins) connect(t *testing.T, network, options string) {
	const container = "twin"

	t.Log("creating network", network)
	w.createNetwork(t, network, strings.Fields(fmt.Sprintf("--internal --subnet 10.66.%d.0/24 %s", len(w.networks), options)))

	command := []string{"network", "connect", network, container}
	if len(w.networks) == 0 {
		command = []string{"run", "-d", "--name", container, "--network", network, "--security-opt", "seccomp=unconfined", lab.Image, "sleep", "10000"}
	}

	boxes := make([]*box, len(w.Hosts()))
	each(t, w.Hosts(), func(h *lab.Host) error {
		if _, err := h.Docker(t.Context(), command...); err != nil {
			return err
		}
		boxes[h.Index-1] = &box{host: h, name: container, network: network}
		return boxes[h.Index-1].inspect(t.Context())
	})

	for _, b := range boxes {
		w.locate(t, b)
	}
	w.boxes[network] = boxes
	w.networks = append(w.networks, network)
}

// compare returns the differences between the twins of a mode.
func (u underlayLayout) compare(t *testing.T, w *twins, mode string) error {
	plain, plainHeaders, err := u.observe(t, w, mode+"-off")
	if err != nil {
		return err
	}

	before := w.fastPackets(t)
	fast, fastHeaders, err := u.observe(t, w, mode+"-auto")
	if err != nil {
		return err
	}
	after := w.fastPackets(t)

	if differences := compareFlowing(fast, plain); differences != nil {
		return fmt.Errorf("delivery with the fast path and without: %s", strings.Join(differences, "; "))
	}
	if len(fastHeaders) == 0 || !slices.Equal(fastHeaders, plainHeaders) {
		return fmt.Errorf("frames with the fast path:\n%s\nand without:\n%s", strings.Join(fastHeaders, "\n"), strings.Join(plainHeaders, "\n"))
	}

	out := after.Out - before.Out
	in := after.In - before.In
	mayUseDevice := mode == "vxlan" && !w.simple
	wantFast := !u.kernelPath || mode == "encrypted"
	isOutWrong := (out > 50) != wantFast
	isInWrong := (in > 50) != wantFast && !mayUseDevice
	if isOutWrong || isInWrong {
		return fmt.Errorf("the fast path sent %d packets and received %d", out, in)
	}
	return nil
}

// observe runs a stream in a network. It returns what arrived, and the distinct headers on the wire. A single frame on
// the wrong card or VLAN fails the test, without a retry.
func (u underlayLayout) observe(t *testing.T, w *twins, network string) (sample twin.Sample, headers []string, err error) {
	pair := w.pair(network, false)
	stream, err := twin.Start(pair)
	if err != nil {
		return sample, nil, err
	}
	defer stream.Stop()

	frames, err := pair.Tap(w.Switch().Namespace(), strings.HasPrefix(network, "encrypted"), func() { sample = stream.Sample() })
	if err != nil {
		t.Fatal(err)
	}

	distinct := map[string]bool{}
	flows := map[string]twin.Frame{}
	for _, f := range frames {
		if _, card, _ := strings.Cut(f.Port, "-"); f.VLAN != u.vlan || !slices.Contains(u.cards, card) {
			t.Fatalf("%s: a frame did not leave through %v in VLAN %d: %+v", network, u.cards, u.vlan, f)
		}

		// TCP selects a new source port after a retransmission timeout, so this difference allows a retry.
		if earlier, seen := flows[f.Flow]; seen && f.Flow != "" && (earlier.Port != f.Port || earlier.SourcePort != f.SourcePort) {
			err = fmt.Errorf("%s: a flow is split:\n%+v\n%+v", network, earlier, f)
		}
		flows[f.Flow] = f
		distinct[f.Headers] = true
	}
	return sample, slices.Sorted(maps.Keys(distinct)), err
}

// serveBinary runs the plain binary on all hosts, under the name of the managed plugin. In an emulated machine, that is
// minutes faster than an installation from the registry.
func (s *site) serveBinary(t *testing.T, flags ...string) {
	const script = `ln -s "$0" /usr/local/bin/isthmus
		mkdir -p /run/docker/plugins
		ln -s isthmus.sock /run/docker/plugins/` + driverName + `.sock
		isthmus serve --key-file /etc/isthmus.key "$@" >>/var/log/dockerd.log 2>&1 &`

	each(t, s.Hosts(), func(h *lab.Host) error {
		if err := h.CopyDir(pluginDir(t), "/opt/plugin"); err != nil {
			return err
		}
		if err := h.WriteFile("/etc/isthmus.key", clusterKey, 0o600); err != nil {
			return err
		}

		_, err := h.Exec(t.Context(), append([]string{"sh", "-ec", script, "/opt/plugin/rootfs/isthmus"}, flags...)...)
		return err
	})
	s.awaitMembers(t, len(s.Hosts()))
}

// awaitAllWell waits until no host reports a problem.
func awaitAllWell(t *testing.T, hosts []*lab.Host) {
	t.Helper()

	each(t, hosts, func(h *lab.Host) error {
		return retry(time.Minute, time.Second, func() error {
			out, err := isthmus(t.Context(), h, "status")
			if err == nil && !strings.Contains(out, "All is well.") {
				return errors.New(out)
			}
			return err
		})
	})
}

// TestMachineReadme runs the quick start on hosts that have an address on eth0 and their underlay on eth0.100.
func TestMachineReadme(t *testing.T) {
	const addVLAN = "ip link add %[1]s.100 link %[1]s up type vlan id 100; ip address add 10.98.100.%[2]d/24 dev %[1]s.100"

	l := lab.New(t, lab.Config{Hosts: 3, Segmenting: true})
	lab.Must(t)(l.Switch().Exec(t.Context(), "sh", "-ec", fmt.Sprintf(addVLAN, "br0", 254)))
	each(t, l.Hosts(), func(h *lab.Host) error {
		return runOn(h, fmt.Sprintf(addVLAN, "eth0", h.Index))
	})
	each(t, l.Hosts()[:2], func(h *lab.Host) error { return runOn(h, "ip route replace default via 10.98.100.254") })

	runQuickStart(t.Context(), t, l)

	// The default route of host3 is not in the VLAN, so that host needs the step from docs/underlay.md.
	if err := runOn(l.Host(3), "docker plugin disable -f isthmus; docker plugin set isthmus ADVERTISE=eth0.100; docker plugin enable isthmus"); err != nil {
		t.Fatal(err)
	}
	for _, h := range l.Hosts() {
		eventually(t, time.Minute, func() error { return hasUnderlay(t.Context(), h, "eth0.100", fmt.Sprint("10.98.100.", h.Index)) })
	}
	awaitAllWell(t, l.Hosts())

	// One HTTP request is too short to show loss on the fast path.
	client := run(t, l.Host(3), "client", "app")
	eventually(t, time.Minute, func() error { return execFunc(client.exec).reaches(t, "web") })
	client.must(t, "box", "tcp", "web", "--size", "1000000")
	if out := client.must(t, "ping", "-q", "-c", "40", "-i", "0.05", "-w", "30", "web"); !strings.Contains(out, " 0% packet loss") {
		t.Error(out)
	}

	if n := (&site{Lab: l}).fastPackets(t); n.Out == 0 || n.In == 0 {
		t.Errorf("the fast path was not used in both directions: %+v", n)
	}
	awaitAllWell(t, l.Hosts())
}
