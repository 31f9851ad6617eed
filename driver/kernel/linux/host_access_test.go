//go:build kernel

package linux_test

import (
	"bytes"
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/linux"
	"github.com/isthmus-net/isthmus/internal/lan/frame"
)

// sharedLAN is a LAN with a host (10.9.0.1), its macvlan container (10.9.0.7), and an external device (10.9.0.2).
type sharedLAN struct {
	host, machine, container *space
	kernel                   *linux.Kernel
	unguarded, guarded       kernel.State // the host's interface, with the address 10.9.0.9
}

var parentMAC, hostLinkMAC = mac(0x01), mac(0x09)

func newSharedLAN(t *testing.T) *sharedLAN {
	l := &sharedLAN{host: newSpace(t), machine: newSpace(t), container: newSpace(t)}
	join(l.host, l.machine, "10.9.0.1/24", "10.9.0.2/24")
	l.host.sh("ip link set lo up; ip link set u0 address %s; ip link add c0 link u0 type macvlan mode bridge", parentMAC)
	moveToSandbox(l.host, l.container, "c0", "eth0", "10.9.0.7/24")
	l.host.echo("0.0.0.0:7000")
	l.kernel = l.host.open()
	objects := []kernel.Object{
		kernel.Link{Name: "is-h1", Kind: kernel.Macvlan, Parent: "u0", MAC: hostLinkMAC, MTU: 1500},
		kernel.Addr{Dev: "is-h1", Prefix: prefix("10.9.0.9/32")},
		kernel.Route{Dst: prefix("10.9.0.7/32"), Dev: "is-h1", Src: addr("10.9.0.9")},
	}
	l.unguarded = stateOf(objects...)
	l.guarded = stateOf(append(objects, kernel.Guard{Rule: kernel.HostAccess, Dev: "is-h1"},
		kernel.Source{Dev: "is-h1", IP: addr("10.9.0.9")}, kernel.Source{Dev: "is-h1", IP: addr("10.9.0.7")})...)
	return l
}

// arpSenders returns the senders of the ARP packets in frames, formatted as "IP at MAC".
func arpSenders(frames [][]byte) (out []string) {
	for _, f := range frames {
		if len(f) >= 42 && bytes.Equal(f[12:14], []byte{8, 6}) {
			out = append(out, fmt.Sprintf("%s at %x", netip.AddrFrom4([4]byte(f[28:32])), f[22:28]))
		}
	}
	slices.Sort(out)
	return slices.Compact(out)
}

// TestHostLinkHidesHostAddress creates the interface repeatedly while an external device keeps sending ARP requests for
// the host's address.
func TestHostLinkHidesHostAddress(t *testing.T) {
	t.Parallel()
	for _, setting := range []string{"rp_filter=0", "rp_filter=1", "rp_filter=2", "arp_ignore=2"} {
		t.Run(setting, func(t *testing.T) {
			t.Parallel()
			l := newSharedLAN(t)
			name, value, _ := strings.Cut(setting, "=")
			l.host.sh("for f in /proc/sys/net/ipv4/conf/*/%s; do echo %s >$f; done", name, value)
			stop := l.machine.capture("u0")
			probe := frame.Probe(mac(0x02), addr("10.9.0.1"))
			request := slices.Clone(probe)
			copy(request[28:], addr("10.9.0.2").AsSlice())
			ctx, cancel := context.WithCancel(t.Context())
			var asking sync.WaitGroup
			defer asking.Wait()
			defer cancel()
			asking.Go(func() {
				for n := 0; ctx.Err() == nil && n < 1000; n++ { // the capture buffer cannot hold more
					l.machine.send("u0", probe)
					l.machine.send("u0", request)
				}
			})
			for range 5 {
				apply(t, l.kernel, stateOf())
				if err := do(l.kernel, t, l.guarded); err != nil {
					t.Fatal(err)
				}
				apply(t, l.kernel, l.guarded) // A reconcile also compares again after it has added an interface.
			}
			cancel()
			asking.Wait()

			l.machine.send("u0", probe)
			l.machine.send("u0", request)
			for range 2 { // the second time, only the host has to resolve its peer
				await(t, "the container reaches the host's LAN address", func() error { return l.container.reach("10.9.0.1:7000", time.Second) })
				l.host.sh("ip neigh flush dev is-h1")
			}
			senders := arpSenders(stop())
			for sender, want := range map[string]bool{
				fmt.Sprintf("10.9.0.1 at %x", hostLinkMAC[:]): false,
				fmt.Sprintf("10.9.0.1 at %x", parentMAC[:]):   true,
				fmt.Sprintf("10.9.0.9 at %x", hostLinkMAC[:]): true,
			} {
				if slices.Contains(senders, sender) != want {
					t.Errorf("the LAN saw ARP from %q: %t, want %t", sender, !want, want)
				}
			}
		})
	}
}

// TestHostLinkUpgrade adds the guard to an interface that has already diverted the host's address.
func TestHostLinkUpgrade(t *testing.T) {
	t.Parallel()
	l := newSharedLAN(t)
	apply(t, l.kernel, l.unguarded)
	l.host.sh("echo 0 >/proc/sys/net/ipv4/conf/is-h1/arp_announce; for f in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 0 >$f; done; iptables -I INPUT -i u0 -p tcp -j DROP")
	// An ARP request from the host would correct the external device's entry.
	l.machine.sh("ip link set u0 address %s", mac(0x02))
	l.host.sh("ip neigh replace 10.9.0.2 lladdr %s dev u0", mac(0x02))
	l.machine.sh("for a in 1 9; do ip neigh replace 10.9.0.$a lladdr %s dev u0 nud reachable; done", hostLinkMAC)
	await(t, "the machine bypasses the firewall", func() error { return l.machine.reach("10.9.0.1:7000", time.Second) })

	// The kernel sets the operational state of a new interface asynchronously, so the comparison omits it.
	identity := func() string {
		return l.host.sh("ip -o link show is-h1 | sed 's/ state [A-Z]*//'; ip -o address show is-h1")
	}
	before := identity()

	apply(t, l.kernel, l.guarded)
	if after := identity(); after != before {
		t.Errorf("the interface was\n%s\nand is\n%s", before, after)
	}
	await(t, "the machine learns the parent's MAC", func() error {
		if entry := l.machine.sh("ip neigh show 10.9.0.1"); !strings.Contains(entry, parentMAC.String()) {
			return fmt.Errorf("its neighbour is %s", entry)
		}
		return nil
	})
	for _, address := range []string{"10.9.0.1:7000", "10.9.0.9:7000"} {
		if l.machine.reach(address, 200*time.Millisecond) == nil {
			t.Errorf("the machine reaches the closed port %s", address)
		}
		await(t, "the container reaches "+address, func() error { return l.container.reach(address, time.Second) })
	}

	// The interface still answers for its own address, which DHCP servers and address probes need.
	l.host.sh("echo 1 >/proc/sys/net/ipv4/conf/u0/arp_ignore")
	l.machine.sh("ip neigh flush dev u0")
	await(t, "the machine resolves the interface", func() error {
		_ = l.machine.reach("10.9.0.9:7000", 50*time.Millisecond)
		if entry := l.machine.sh("ip neigh show 10.9.0.9"); !strings.Contains(entry, hostLinkMAC.String()) {
			return fmt.Errorf("its neighbour is %s", entry)
		}
		return nil
	})

	for _, damage := range []string{"echo 0 >/proc/sys/net/ipv4/conf/is-h1/arp_announce", "nft flush table arp isthmus", "nft flush ruleset"} {
		l.host.sh("%s", damage)
		if ops := apply(t, l.kernel, l.guarded); len(ops) == 0 {
			t.Errorf("not repaired: %s", damage)
		}
	}
}

// TestRestoreKeepsAutoconfSysctls recreates the parent of an interface whose sysctls differ from the sandbox's defaults.
func TestRestoreKeepsAutoconfSysctls(t *testing.T) {
	t.Parallel()
	host, box := newSpace(t), newSpace(t)
	k := host.open()
	h := kernel.Interface{Link: kernel.Link{Name: "is-c1", Kind: kernel.Macvlan, Parent: "eth0", MAC: mac(0x31)}, Sandbox: box.path(), Name: "eth0"}
	restore := func(want bool) {
		t.Helper()
		if made, err := k.RestoreInterface(t.Context(), h); made != want || err != nil {
			t.Fatalf("made an interface: %t, %v; want %t", made, err, want)
		}
	}
	host.parent()
	box.sh("echo 1 >/proc/sys/net/ipv6/conf/default/disable_ipv6")
	restore(true)
	box.sh("cd /proc/sys/net/ipv6/conf/eth0; echo 0 >disable_ipv6; echo 1 >forwarding; echo 2 >accept_ra; echo 0 >autoconf")
	restore(false)
	for range 2 {
		host.sh("ip link del eth0")
		host.parent()
		restore(true)
		if got := box.sh("cd /proc/sys/net/ipv6/conf/eth0; echo $(cat disable_ipv6 forwarding accept_ra autoconf)"); strings.TrimSpace(got) != "0 1 2 0" {
			t.Errorf("disable_ipv6, forwarding, accept_ra and autoconf are %s, want 0 1 2 0", got)
		}
	}
}
