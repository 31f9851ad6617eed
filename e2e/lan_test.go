//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestLAN tests macvlan networks on three hosts in one lab. Checks that need a minute of waiting start early and are
// verified at the end.
func TestLAN(t *testing.T) {
	t.Parallel()
	l := &lan{site: newSite(t, lab.Config{Hosts: 3})}
	l.machine = l.station(t, "machine", machine4+"/24", machine6+"/64")
	before := snapshots(t, l.site)
	dir := t.TempDir() // shared between the parts
	var dhcp *dhcpSite
	var external func(*testing.T)
	runParts(t, []part{
		{"host-access", l.hostAccess},
		{"dhcp", func(t *testing.T) { dhcp = l.dhcp(t, dir) }},
		{"many-containers", func(t *testing.T) { external = l.manyContainers(t) }},
		{"migrate", l.migrate},
		{"refusals", l.refusals},
		{"faults", l.faults},
		{"dhcp-renewal", func(t *testing.T) { dhcp.renewAndRelease(t) }},
		{"external-devices-gone", func(t *testing.T) { external(t) }},
		{"nothing-left", func(t *testing.T) { nothingLeft(t, l.site, before) }},
	})
}

// An execFunc runs a command on a host, on a station or in a container.
type execFunc func(ctx context.Context, args ...string) (string, error)

// reaches pings each address once.
func (from execFunc) reaches(t *testing.T, addrs ...string) error {
	script := `for a; do ping -c 1 -W 1 "$a" >/dev/null 2>&1 || { echo "$a is not reached"; exit 1; }; done`
	out, err := from(t.Context(), append([]string{"sh", "-c", script, "sh"}, addrs...)...)
	if err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}
	return nil
}

// status waits until the output of isthmus status on a host contains all the words.
func (l *lan) status(t *testing.T, h *lab.Host, words ...string) { awaitStatusText(t, h, true, words) }

// statusWithout waits until the output of isthmus status contains none of the words.
func (l *lan) statusWithout(t *testing.T, h *lab.Host, words ...string) {
	awaitStatusText(t, h, false, words)
}

func awaitStatusText(t *testing.T, h *lab.Host, want bool, words []string) {
	t.Helper()
	eventually(t, 15*time.Second, func() error {
		out, err := isthmus(t.Context(), h, "status")
		for _, word := range words {
			if err == nil && strings.Contains(out, word) != want {
				err = fmt.Errorf("status of %s names %q: %t, want %t:\n%s", h.Name, word, !want, want, out)
			}
		}
		return err
	})
}

// hostAccess checks that with host_access the host and its containers reach each other over IPv4 and IPv6, that all
// other traffic still works, and that the host's own addresses do not change.
func (l *lan) hostAccess(t *testing.T) {
	before := snapshots(t, l.site)
	own := func(h *lab.Host) string {
		return normalizeAddrs(lab.Must(t)(h.Exec(t.Context(), "ip", "-o", "address", "show", "eth0")))
	}
	was := own(l.Host(1))
	l.createNetwork(t, "near", slices.Concat(lanArgs, []string{"-o", "mode=macvlan", "-o", "parent=eth0", "-o", "host_access=on"}))
	boxes := l.boxes(t, "near", "A", "B", "C")
	a, b, c := boxes["A"], boxes["B"], boxes["C"]
	h := l.Host(1)
	mine := l.hostAddrs(t, h)
	for _, try := range []struct {
		what string
		from execFunc
		to   []string
	}{
		{"host to its own containers", h.Exec, []string{a.ip4, a.ip6, b.ip4, b.ip6}},
		{"host to a container elsewhere", h.Exec, []string{c.ip4, c.ip6}},
		{"host to the machine and another host", h.Exec, []string{machine4, machine6, l.Host(2).IP().String(), l.Host(2).IP6().String()}},
		{"container to its own host", a.exec, append(mine, h.IP().String())},
		{"container to everybody else", a.exec, []string{l.Host(2).IP().String(), l.Host(2).IP6().String(), machine4, machine6, b.ip4, c.ip4, c.ip6}},
		{"machine to containers and hosts", l.machine.Exec, []string{a.ip4, a.ip6, c.ip4, c.ip6, h.IP().String(), h.IP6().String()}},
		{"host without a container there", l.Host(3).Exec, []string{a.ip4, a.ip6, c.ip4, c.ip6}},
	} {
		eventually(t, 10*time.Second, func() error {
			if err := try.from.reaches(t, try.to...); err != nil {
				return fmt.Errorf("%s: %w", try.what, err)
			}
			return nil
		})
	}
	if now := own(h); now != was {
		t.Errorf("addresses of eth0 were\n%s\nand are\n%s", was, now)
	}
	// The IPv6 address of an external device is not assigned to a container either.
	if _, err := start(t.Context(), h, "stranger6", "near", "--ip6", machine6); err == nil || !strings.Contains(err.Error(), machine6) {
		t.Errorf("--ip6 of the machine: %v, want it refused", err)
	}
	h.Docker(t.Context(), "rm", "-f", "stranger6")

	removeBoxes(t, a, b, c)
	l.removeNetwork(t, "near")
	nothingLeft(t, l.site, before)
	forget(t, lanSubnet4, l.Hosts()...)
}

// hostAddrs returns the IPv4 and IPv6 address that the cluster allocated to a host for host_access.
func (l *lan) hostAddrs(t *testing.T, h *lab.Host) []string {
	t.Helper()
	out, err := isthmus(t.Context(), h, "networks", "--json")
	if err != nil {
		t.Fatal(err)
	}
	var networks []struct{ Host []string }
	if err := decode(out, &networks); err != nil {
		t.Fatal(err)
	}
	if len(networks) != 1 || len(networks[0].Host) != 2 {
		t.Fatalf("%s has the networks %s, want one with two addresses of the host", h.Name, out)
	}
	return networks[0].Host
}

// forget deletes the state that hosts keep for a removed network, and waits until the cluster has released the subnet.
func forget(t *testing.T, subnet string, hosts ...*lab.Host) {
	t.Helper()
	each(t, hosts, func(h *lab.Host) error {
		out, err := h.Exec(t.Context(), "isthmus", "networks", "forget", subnet)
		if err != nil {
			err = fmt.Errorf("%w: %s", err, out)
		}
		return err
	})
	for _, h := range hosts {
		eventually(t, 20*time.Second, func() error {
			out, err := isthmus(t.Context(), h, "ipam")
			if err == nil && strings.Contains(out, subnet) {
				err = fmt.Errorf("%s still knows %s:\n%s", h.Name, subnet, out)
			}
			return err
		})
	}
}

// manyContainers starts sixty containers on three hosts. They must get distinct addresses, and no address that an
// external device is using. It returns a check to run a minute later.
func (l *lan) manyContainers(t *testing.T) func(t *testing.T) {
	const on = 20
	var taken []netip.Prefix
	for i := range 15 { // spread out so that every block contains some
		taken = append(taken, netip.PrefixFrom(netip.AddrFrom4([4]byte{10, 99, 0, byte(131 + 8*i)}), 24))
	}
	external, err := l.Station(t.Context(), "strangers", taken...)
	if err != nil {
		t.Fatal(err)
	}
	isTaken := func(a string) bool {
		return slices.ContainsFunc(taken, func(p netip.Prefix) bool { return p.Addr().String() == a })
	}
	l.createNetwork(t, "sixty", []string{"--subnet", lanSubnet4, "--gateway", router4, "--ip-range", "10.99.0.128/25", "-o", "mode=macvlan", "-o", "parent=eth0"})
	started := time.Now()
	var mu sync.Mutex // guards boxes
	var boxes []*box
	each(t, l.Hosts(), func(h *lab.Host) error {
		work := make(chan int)
		go func() {
			defer close(work)
			for i := range on {
				work <- i
			}
		}()
		var failed error
		var wait sync.WaitGroup
		for range 2 { // more parallel starts would starve the cluster of CPU on a small machine
			wait.Go(func() {
				for i := range work {
					b, err := startQuick(t.Context(), h, fmt.Sprintf("sixty-%s-%d", h.Name, i), "sixty")
					mu.Lock()
					if err != nil {
						failed = err
					} else {
						boxes = append(boxes, b)
					}
					mu.Unlock()
				}
			})
		}
		wait.Wait()
		return failed
	})
	t.Logf("%d containers started in %s", len(boxes), time.Since(started).Round(100*time.Millisecond))
	if len(boxes) != on*len(l.Hosts()) {
		t.Fatalf("%d containers, want %d", len(boxes), on*len(l.Hosts()))
	}
	wantDistinctAddrs(t, boxes)
	for _, b := range boxes {
		if a, err := netip.ParseAddr(b.ip4); err != nil || !netip.MustParsePrefix("10.99.0.128/25").Contains(a) || isTaken(b.ip4) {
			t.Errorf("%s on %s has %q, which an external device uses or which is outside the range", b.name, b.host.Name, b.ip4)
		}
	}
	// Each host has run into some of the addresses and reports them.
	var known string
	for _, h := range l.Hosts() {
		eventually(t, 15*time.Second, func() error {
			out, err := isthmus(t.Context(), h, "status")
			if err != nil {
				return err
			}
			for _, p := range taken {
				if a := p.Addr().String(); strings.Contains(out, a) {
					known = a
					return nil
				}
			}
			return fmt.Errorf("status of %s names no address of an external device:\n%s", h.Name, out)
		})
	}
	h := l.Host(3)
	_, err = start(t.Context(), h, "instead", "sixty", "--ip", known)
	if err == nil || !strings.Contains(err.Error(), known) || !strings.Contains(err.Error(), "in use on the LAN") {
		t.Errorf("--ip of an external device: %v, want it refused with the reason", err)
	}
	h.Docker(t.Context(), "rm", "-f", "instead")
	each(t, l.Hosts(), func(h *lab.Host) error { return removeAll(t.Context(), h, "sixty") })

	if err := external.Remove(t.Context()); err != nil {
		t.Fatal(err)
	}
	gone := time.Now()
	b := run(t, h, "instead", "sixty", "--ip", known)
	if b.ip4 != known {
		t.Errorf("--ip %s gave %s", known, b.ip4)
	}
	if err := execFunc(l.machine.Exec).reaches(t, known); err != nil {
		t.Error(err)
	}
	removeBoxes(t, b)
	return func(t *testing.T) {
		for _, h := range l.Hosts() {
			eventually(t, time.Until(gone.Add(75*time.Second)), func() error {
				out, err := isthmus(t.Context(), h, "status")
				for _, p := range taken {
					if err == nil && strings.Contains(out, p.Addr().String()) {
						err = fmt.Errorf("status of %s names %s, who is gone for %s:\n%s", h.Name, p.Addr(), time.Since(gone), out)
					}
				}
				return err
			})
		}
		t.Logf("status stopped naming the external devices within %s of their removal", time.Since(gone).Round(time.Second))
		l.drop(t, "sixty", nil, lanSubnet4)
	}
}

// refusals checks that a configuration that cannot work in this LAN, on this host or with this kernel is rejected
// immediately, with the cause and the remedy.
func (l *lan) refusals(t *testing.T) {
	h := l.Host(1)
	before := snapshot(t, h)
	for _, dev := range []string{"port0", "mine0", "alone0", "docker0v", "free0"} {
		if err := l.AddLink(t.Context(), 1, dev); err != nil {
			t.Fatal(err)
		}
	}
	lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", "ip link add br9 type bridge; ip link set port0 master br9"))
	l.createNetwork(t, "mine", []string{"--subnet", "10.92.1.0/24", "-o", "mode=macvlan", "-o", "parent=mine0"}, h)
	l.createNetwork(t, "alone", []string{"--subnet", "10.92.2.0/24", "-o", "mode=macvlan", "-o", "parent=alone0", "-o", "macvlan_mode=passthru"}, h)
	docker(t, h, "network", "create", "-d", "macvlan", "--subnet", "10.92.3.0/24", "-o", "parent=docker0v", "theirs")
	theirs := run(t, h, "theirs-box", "theirs")

	create := func(args ...string) func() error {
		return func() error {
			_, err := createNetwork(t.Context(), h, "refused", append([]string{"--subnet", "10.92.9.0/24"}, args...)...)
			h.Docker(t.Context(), "network", "rm", "refused")
			return err
		}
	}
	for _, c := range []struct {
		name  string
		do    func() error
		wants []string
	}{
		{"no-parent", create("-o", "mode=macvlan"), []string{"parent=", "eth0", "--internal"}},
		{"parent-of-another-host", create("-o", "mode=macvlan", "-o", "parent.host2=eth0"), []string{"parent.host1="}},
		{"missing", create("-o", "mode=macvlan", "-o", "parent=nope0"), []string{"nope0", "does not exist", "eth0"}},
		{"bridge-port", create("-o", "mode=macvlan", "-o", "parent=port0"), []string{"port0", "port of bridge br9", "parent=br9"}},
		{"passthru-second", create("-o", "mode=macvlan", "-o", "parent=mine0", "-o", "macvlan_mode=passthru"), []string{"passthru", "mine0", "10.92.1.0/24"}},
		{"beside-passthru", create("-o", "mode=macvlan", "-o", "parent=alone0"), []string{"alone0", "10.92.2.0/24", "passthru"}},
		{"passthru-of-the-host", create("-o", "mode=macvlan", "-o", "parent=eth0", "-o", "macvlan_mode=passthru"), []string{"passthru", "eth0"}},
		{"ipvlan-beside-macvlan", create("-o", "mode=ipvlan", "-o", "parent=mine0"), []string{"mine0", "macvlan", "10.92.1.0/24", "cannot also be used for ipvlan"}},
		{"ipvlan-beside-dockers", create("-o", "mode=ipvlan", "-o", "parent=docker0v"), []string{"docker0v", "macvlan", "a container", "cannot also be used for ipvlan"}},
		{"passthru-beside-dockers", create("-o", "mode=macvlan", "-o", "parent=docker0v", "-o", "macvlan_mode=passthru"), []string{"passthru", "docker0v", "a container"}},
		{"host-access-private", create("-o", "mode=macvlan", "-o", "parent=eth0", "-o", "macvlan_mode=private", "-o", "host_access=on"), []string{"host_access", "private"}},
		{"mtu", create("-o", "mode=macvlan", "-o", "parent=eth0", "-o", "mtu=9000"), []string{"mtu=9000", "eth0", "1500"}},
		{"dhcp-with-range", create("-o", "mode=macvlan", "-o", "parent=eth0", "--ipam-opt", "dhcp=on", "--ip-range", "10.92.9.64/26"), []string{"dhcp", "--ip-range"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			err := c.do()
			if err == nil {
				t.Fatal("accepted")
			}
			for _, word := range c.wants {
				if !strings.Contains(err.Error(), word) {
					t.Errorf("the error does not name %q: %v", word, err)
				}
			}
			t.Log(err)
		})
	}

	for _, c := range []struct{ module, link, options string }{
		{"ipvlan", "link free0 type ipvlan", "-o mode=ipvlan -o parent=free0"},
		{"8021q", "link eth0 type vlan id 50", "-o mode=macvlan -o parent=eth0.50"},
	} {
		t.Run("module-"+c.module, func(t *testing.T) {
			if kernelSupports(t, h, c.link) {
				lab.Must(t)("", create(strings.Fields(c.options)...)())
				forget(t, "10.92.9.0/24", h)
				return
			}

			if err := create(strings.Fields(c.options)...)(); err == nil || !strings.Contains(err.Error(), "modprobe "+c.module) {
				t.Errorf("got %v, want a refusal that names the module", err)
			}
		})
	}

	t.Run("published-port", func(t *testing.T) {
		b := run(t, h, "published", "mine", "-p", "8082:80")
		defer removeBoxes(t, b)
		if out, err := l.Host(2).Exec(t.Context(), "box", "get", fmt.Sprintf("http://%s:8082/", h.IP())); err == nil {
			t.Errorf("the host answers on a published port: %s", out)
		}
		// The container is still reachable at its own address.
		lab.Must(t)(l.machine.Exec(t.Context(), "ip", "address", "replace", "10.92.1.200/24", "dev", "eth0"))
		defer l.machine.Exec(t.Context(), "ip", "address", "del", "10.92.1.200/24", "dev", "eth0")
		eventually(t, 10*time.Second, func() error {
			_, err := l.machine.Exec(t.Context(), "box", "get", fmt.Sprintf("http://%s/", b.ip4))
			return err
		})
	})
	removeBoxes(t, theirs)
	docker(t, h, "network", "rm", "theirs")
	for name, subnet := range map[string]string{"mine": "10.92.1.0/24", "alone": "10.92.2.0/24"} {
		l.removeNetwork(t, name, h)
		forget(t, subnet, h)
	}
	lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", "for dev in br9 port0 mine0 alone0 docker0v free0; do ip link del $dev; done"))
	eventually(t, 15*time.Second, func() error { return unchanged(t.Context(), h, before) })
}

// commandsIn returns the code blocks of a manual page that follow a paragraph ending in lead.
func commandsIn(t *testing.T, page, lead string) []string {
	t.Helper()
	text, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	var all []string
	for _, below := range strings.Split(string(text), lead+"\n\n")[1:] {
		command, _, _ := strings.Cut(below, "\n\n")
		all = append(all, strings.TrimSpace(strings.ReplaceAll(command, "\\\n", "")))
	}
	return all
}

// migrate runs the commands from docs/migrate.md verbatim, and checks that containers reach each other at every step.
func (l *lan) migrate(t *testing.T) {
	const subnet = "192.168.7.0/24"
	lines := [][]string{commandsIn(t, "../docs/migrate.md", "on host1:"), commandsIn(t, "../docs/migrate.md", "on host2:")}
	for _, of := range lines {
		of0, of1 := slices.ContainsFunc(of[:1], usesDockerMacvlan), slices.ContainsFunc(of[1:], usesDockerMacvlan)
		if len(of) != 2 || !of0 || of1 {
			t.Fatalf("lines of the page are %q, want Docker's and isthmus'", of)
		}
	}
	ranges := []netip.Prefix{netip.MustParsePrefix("192.168.7.64/27"), netip.MustParsePrefix("192.168.7.96/27")}
	hosts := l.Hosts()[:2]
	boxes := make([]*box, 2)
	create := func(i, step int) {
		t.Helper()
		lab.Must(t)(hosts[i].Exec(t.Context(), "sh", "-ec", lines[i][step]))
		boxes[i] = run(t, hosts[i], fmt.Sprintf("lan-%d", i), "lan", "--ip", ranges[i].Addr().Next().Next().Next().String())
		more := run(t, hosts[i], fmt.Sprintf("more-%d", i), "lan")
		if a, err := netip.ParseAddr(more.ip4); err != nil || !ranges[i].Contains(a) || more.ip4 == boxes[i].ip4 {
			t.Errorf("%s got %q beside %s, want another one of %s", more.name, more.ip4, boxes[i].ip4, ranges[i])
		}
		removeBoxes(t, more)
	}
	works := func() {
		t.Helper()
		eventually(t, 10*time.Second, func() error {
			if err := execFunc(boxes[0].exec).reaches(t, boxes[1].ip4); err != nil {
				return err
			}
			return execFunc(boxes[1].exec).reaches(t, boxes[0].ip4)
		})
	}
	create(0, 0)
	create(1, 0)
	works()
	for i, h := range hosts {
		removeBoxes(t, boxes[i])
		if err := removeNetwork(h, "lan"); err != nil {
			t.Fatal(err)
		}
		create(i, 1)
		works()
	}
	removeBoxes(t, boxes...)
	l.removeNetwork(t, "lan", hosts...)
	forget(t, subnet, hosts...)
}

func usesDockerMacvlan(line string) bool { return strings.Contains(line, "-d macvlan ") }
