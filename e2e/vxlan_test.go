//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestVXLAN tests the vxlan mode on three hosts with an IPv4 underlay. All parts share one lab, and each part leaves it
// unchanged.
func TestVXLAN(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 3})
	before := snapshots(t, s)

	reach := func(attach string) func(*testing.T) {
		return func(t *testing.T) { reachability(t, s, attach, "10.32.0.0/16", "fd32::/64") }
	}
	runAllParts(t, []part{
		{"reach-macvlan", reach("macvlan")},
		{"reach-bridge", reach("bridge")},
		s.part("mixed-attach", mixedAttach),
		s.part("flood", floods),
		s.part("bridge-filter", bridgeFilter),
		s.part("isolation", isolation),
		s.part("host-stack", hostStack),
		s.part("ports", publishedPorts),
		s.part("compose", compose),
		s.part("pools", poolChoices),
		s.part("refusals", refusals),
		s.part("broken-paths", brokenPaths),
		s.part("no-false-problems", noFalseProblems),
		s.part("churn", churn),
		s.part("move", addressMoves),
		s.part("kill-plugin", killPlugin),
		s.part("repair", repairs),
		{"nothing-left", func(t *testing.T) { nothingLeft(t, s, before) }},
		s.part("partition", partition),
		s.part("restart-engine", restartEngine),
		s.part("reboot-alone", rebootAlone),
		s.part("removed-while-disabled", removedWhileDisabled),
		s.part("reset", reset),
	})
}

// TestIPv6Underlay repeats the tests that depend on the address family of the underlay.
func TestIPv6Underlay(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 3, IPv6Underlay: true})
	if got := lab.Must(t)(s.Host(1).Exec(t.Context(), "ip", "-4", "addr", "show", "eth0")); got != "" {
		t.Fatalf("host1 has an IPv4 address on the underlay, and the test proves nothing: %s", got)
	}
	for _, attach := range shortOrLong([]string{"macvlan"}, []string{"macvlan", "bridge"}) {
		t.Run("reach-"+attach, func(t *testing.T) { reachability(t, s, attach, "10.32.0.0/16", "fd32::/64") })
	}
	t.Run("routes", func(t *testing.T) { routesOverIPv6(t, s) })
	t.Run("external-vteps", func(t *testing.T) { externalOverIPv6(t, s) })
	t.Run("blocked-port", func(t *testing.T) {
		s.createShared(t, "app", "--subnet 10.62.0.0/24")
		refusesBlockedPort(t, s, "ip6tables", s.oneOnEach(t, "app"))
	})
}

func snapshots(t *testing.T, s *site) map[string][]string {
	t.Helper()
	all := map[string][]string{}
	for _, h := range s.Hosts() {
		all[h.Name] = snapshot(t, h)
	}
	return all
}

func snapshot(t *testing.T, h *lab.Host) []string {
	t.Helper()
	lines, err := h.Snapshot(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return lines
}

// settledSnapshot returns the kernel state once it has stopped changing. It is for hosts whose networks or containers have
// just changed, because the plugin updates the fast path in the background.
func settledSnapshot(t *testing.T, h *lab.Host) []string {
	t.Helper()

	lines := snapshot(t, h)
	since := time.Now()

	eventually(t, 30*time.Second, func() error {
		if err := unchanged(t.Context(), h, lines); err != nil {
			lines = snapshot(t, h)
			since = time.Now()

			return err
		}

		if time.Since(since) < 2*time.Second {
			return fmt.Errorf("the kernel state of %s has just changed", h.Name)
		}

		return nil
	})

	return lines
}

// mixedAttach checks that the hosts of one network can use different attach options.
func mixedAttach(t *testing.T, s *site) {
	for i, attach := range []string{"macvlan", "bridge", "auto"} {
		s.createNetwork(t, "mixed", []string{"--subnet", "10.33.0.0/24", "-o", "attach=" + attach}, s.Host(i+1))
	}
	boxes := s.oneOnEach(t, "mixed")
	for _, from := range boxes {
		for _, to := range boxes {
			if from != to {
				from.must(t, "ping", "-c", "2", "-i", "0.1", "-W", "3", to.ip4)
			}
		}
	}
	removeBoxes(t, boxes...)
	s.removeNetwork(t, "mixed")
}

// isolation checks that no frame crosses between two networks, whether by unicast or broadcast, even if a container has
// a route to the other subnet.
func isolation(t *testing.T, s *site) {
	s.createNetwork(t, "red", []string{"--subnet", "10.34.0.0/24", "--internal"})
	s.createNetwork(t, "blue", []string{"--subnet", "10.35.0.0/24", "--internal"})
	red, blue := s.oneOnEach(t, "red", "--cap-add", "NET_ADMIN"), s.oneOnEach(t, "blue")
	each(t, s.Hosts(), func(h *lab.Host) error {
		from := red[h.Index-1]
		reached := "" // script that prints each container that it reaches
		for _, to := range blue {
			reached += "ping -c 1 -W 1 " + to.ip4 + " >/dev/null && echo " + to.name + "; "
		}
		neighbor := red[h.Index%len(red)]
		out, err := from.exec(t.Context(), "sh", "-c", "ip route add 10.35.0.0/24 dev eth0; "+reached+
			"ping -c 1 -W 3 "+neighbor.ip4+" >/dev/null && echo "+neighbor.name)
		if err == nil && strings.TrimSpace(out) != neighbor.name {
			err = fmt.Errorf("%s on red reaches %q, want only %s", from.name, out, neighbor.name)
		}
		return err
	})
	// An internal network adds no second interface for external traffic.
	if links := red[0].must(t, "ip", "-o", "link"); strings.Count(links, ": eth") != 1 {
		t.Errorf("container of an internal network has more than one interface:\n%s", links)
	}
	removeBoxes(t, slices.Concat(red, blue)...)
	s.removeNetwork(t, "red")
	s.removeNetwork(t, "blue")
}

// TestModes is the smoke test that make test runs with real engines. It tests each kind of network once on two hosts.
// The other tests in this package cover the details.
func TestModes(t *testing.T) {
	r := &routes{site: newSite(t, lab.Config{Hosts: 2}), boxes: map[string][]*box{}}
	before := snapshots(t, r.site)
	var near []*box // in the hosts' LAN, which the other networks reach through NAT
	runParts(t, []part{
		{"create", func(t *testing.T) {
			r.create(t, "by-macvlan", "--subnet 10.50.0.0/24 --ipv6 --subnet fd50::/64 -o attach=macvlan")
			r.create(t, "by-bridge", "--subnet 10.51.0.0/24 -o attach=bridge -o gateway=distributed")
			r.create(t, "gw", "--subnet 10.60.0.0/24 --ipv6 --subnet fd60::/64 -o mode=host-gw")
			r.create(t, "rt", "--subnet 10.62.0.0/24 -o mode=routed")
			r.createNetwork(t, "lan", slices.Concat(lanArgs, []string{"-o", "mode=macvlan", "-o", "parent=eth0"}))
			near = r.oneOnEach(t, "lan")
		}},
		{"reach", func(t *testing.T) {
			r.reach(t)
			near[0].must(t, "box", "tcp", near[1].ip4)
			near[1].must(t, "box", "tcp", near[0].ip6)
		}},
		{"publish", func(t *testing.T) {
			for _, network := range []string{"by-macvlan", "by-bridge", "gw", "rt"} {
				r.published(t, network)
			}
		}},
		{"kill-plugin", r.killed},
		{"remove", func(t *testing.T) {
			removeBoxes(t, near...)
			r.removeNetwork(t, "lan")
			r.remove(t)
		}},
		{"nothing-left", func(t *testing.T) { nothingLeft(t, r.site, before) }},
	})
}

// published checks that another host reaches a published port.
func (r *routes) published(t *testing.T, network string) {
	t.Helper()
	web := run(t, r.Host(1), "web", network, "-p", "8081:80")
	defer removeBoxes(t, web)
	eventually(t, time.Minute, func() error {
		out, err := r.Host(2).Exec(t.Context(), "box", "get", "http://"+r.Host(1).IP().String()+":8081/")
		if err == nil && !strings.HasPrefix(out, "web ") {
			err = fmt.Errorf("port of a container in %s: the wrong container answers: %q", network, out)
		}
		return err
	})
}

// publishedPorts checks that -p works through docker_gwbridge, as on Docker's own overlay.
func publishedPorts(t *testing.T, s *site) {
	s.createNetwork(t, "ports", []string{"--subnet", "10.39.0.0/24"})
	b := run(t, s.Host(1), "web", "ports", "-p", "8081:80", "-p", "7070:7000/udp")
	defer func() {
		removeBoxes(t, b)
		s.removeNetwork(t, "ports")
	}()
	published := func() {
		t.Helper()
		for _, from := range []*lab.Host{s.Host(2), s.Host(1)} {
			eventually(t, 5*time.Second, func() error {
				out, err := from.Exec(t.Context(), "box", "get", fmt.Sprintf("http://%s:8081/", s.Host(1).IP()))
				if err == nil && !strings.HasPrefix(out, "web ") {
					err = fmt.Errorf("answered %q", out)
				}
				return err
			})
		}
		if _, err := s.Host(2).Exec(t.Context(), "box", "udp", s.Host(1).IP().String(), "--port", "7070", "--count", "3"); err != nil {
			t.Error(err)
		}
	}
	published()
	docker(t, s.Host(1), "restart", "-t", "1", "web")
	published()
	// Outbound traffic works as well.
	if _, err := b.exec(t.Context(), "ping", "-c", "1", "-W", "3", s.Host(2).IP().String()); err != nil {
		t.Errorf("egress: %v", err)
	}
}

// compose runs one project with a different file on each of two hosts and a shared network.
func compose(t *testing.T, s *site) {
	web, client := s.Host(1), s.Host(2)
	for range 2 { // up, down, and up again
		for h, file := range map[*lab.Host]string{web: "web.yml", client: "client.yml"} {
			if out, err := h.Compose(t.Context(), "../examples/"+file, "isthmus-example", "up", "-d"); err != nil {
				t.Fatalf("compose up of %s: %v: %s", file, err, out)
			}
		}
		eventually(t, 20*time.Second, func() error {
			out, err := client.Compose(t.Context(), "../examples/client.yml", "isthmus-example", "logs")
			if err == nil && !strings.Contains(out, "10.90.0.") {
				err = fmt.Errorf("client fetched nothing yet: %s", out)
			}
			return err
		})
		if out, err := s.Host(3).Exec(t.Context(), "box", "get", fmt.Sprintf("http://%s:8080/", web.IP())); err != nil {
			t.Errorf("published port: %v: %s", err, out)
		}
		for h, file := range map[*lab.Host]string{web: "web.yml", client: "client.yml"} {
			if out, err := h.Compose(t.Context(), "../examples/"+file, "isthmus-example", "down", "-t", "1"); err != nil {
				t.Fatalf("compose down of %s: %v: %s", file, err, out)
			}
		}
	}
}

// poolChoices tests the ways to specify or omit the addresses of a network.
func poolChoices(t *testing.T, s *site) {
	subnets := func(h *lab.Host, name string) []netip.Prefix {
		var all []netip.Prefix
		for f := range strings.FieldsSeq(docker(t, h, "network", "inspect", "-f", "{{range .IPAM.Config}}{{.Subnet}} {{end}}", name)) {
			all = append(all, netip.MustParsePrefix(f))
		}
		return all
	}
	t.Run("no-subnet", func(t *testing.T) {
		s.createNetwork(t, "auto", nil)
		a, b := subnets(s.Host(1), "auto"), subnets(s.Host(2), "auto")
		if len(a) != 1 || len(b) != 1 || a[0].Overlaps(b[0]) {
			t.Errorf("two hosts that name no subnet got %v and %v, want one each, of their own", a, b)
		}
		removeBoxes(t, run(t, s.Host(1), "auto-box", "auto"))
		s.removeNetwork(t, "auto")
	})
	t.Run("named", func(t *testing.T) {
		s.createNetwork(t, "named", []string{"--ipam-opt", "network=shop", "--ipv6"})
		a, b := subnets(s.Host(1), "named"), subnets(s.Host(2), "named")
		if len(a) != 2 || fmt.Sprint(a) != fmt.Sprint(b) {
			t.Errorf("two hosts that name the network got %v and %v, want the same IPv4 and IPv6 subnet", a, b)
		}
		boxes := s.oneOnEach(t, "named")
		boxes[0].must(t, "ping", "-c", "1", "-W", "3", boxes[1].ip4)
		boxes[0].must(t, "ping", "-c", "1", "-W", "3", boxes[1].ip6)
		removeBoxes(t, boxes...)
		s.removeNetwork(t, "named")
	})
	t.Run("ranges", func(t *testing.T) {
		for i, h := range s.Hosts() {
			s.createNetwork(t, "ranges", []string{"--subnet", "10.48.0.0/24", "--gateway", "10.48.0.254",
				"--aux-address", "router=10.48.0.65", "--ip-range", fmt.Sprintf("10.48.0.%d/27", 64+32*i)}, h)
		}
		boxes := make([]*box, 3*len(s.Hosts()))
		each(t, s.Hosts(), func(h *lab.Host) (err error) {
			for n := range 3 {
				i := 3*(h.Index-1) + n
				if boxes[i], err = start(t.Context(), h, fmt.Sprintf("range-%d", i), "ranges"); err != nil {
					return err
				}
			}
			return nil
		})
		for i, b := range boxes {
			inside := netip.MustParsePrefix(fmt.Sprintf("10.48.0.%d/27", 64+32*(i/3)))
			if a := netip.MustParseAddr(b.ip4); !inside.Contains(a) || b.ip4 == "10.48.0.65" {
				t.Errorf("%s got %s, want one of %s and not the auxiliary address", b.name, b.ip4, inside)
			}
		}
		removeBoxes(t, boxes...)
	})
	s.removeNetwork(t, "ranges")
	t.Run("space", func(t *testing.T) {
		s.createNetwork(t, "space-a", []string{"--subnet", "10.49.0.0/24"})
		s.createNetwork(t, "space-b", []string{"--subnet", "10.49.0.0/24", "--ipam-opt", "space=b", "-o", "space=b"})
		a, b := run(t, s.Host(1), "in-a", "space-a"), run(t, s.Host(2), "in-b", "space-b", "--ip", "10.49.0.77")
		twin := run(t, s.Host(1), "twin", "space-a", "--ip", "10.49.0.77")
		if out, err := a.exec(t.Context(), "ping", "-c", "1", "-W", "1", "10.49.0.77"); err != nil {
			t.Errorf("own space: %v: %s", err, out)
		}
		removeBoxes(t, a, b, twin)
		s.removeNetwork(t, "space-a")
		s.removeNetwork(t, "space-b")
	})
}

// startFirewalld starts firewalld on a host and configures it with the commands from docs/firewall.md.
func (s *site) startFirewalld(t *testing.T, h *lab.Host) {
	t.Helper()
	started := time.Now()
	if err := h.StopEngine(t.Context()); err != nil { // the engine detects firewalld only at startup
		t.Fatal(err)
	}
	if err := h.EnableFirewall(t.Context(), lab.Firewalld); err != nil {
		t.Fatal(err)
	}
	if err := h.StartEngine(t.Context()); err != nil {
		t.Fatal(err)
	}
	s.awaitMembers(t, len(s.Hosts()))
	t.Logf("%s has firewalld after %s", h.Name, time.Since(started))
}

// noIPv6RPFilter applies the remedy that status gives if the return path uses another interface.
const noIPv6RPFilter = "sed -i 's/^IPv6_rpfilter=.*/IPv6_rpfilter=no/' /etc/firewalld/firewalld.conf"

// firewalld checks that status reports traffic that firewalld rejects, and that isthmus recovers within 15 s after
// firewalld is reloaded or restarted.
func (r *routes) firewalld(t *testing.T) {
	h := r.Host(3)
	reached := func() error {
		for _, network := range []string{"gw", "rt"} {
			here, there := r.boxes[network][2], r.boxes[network][0]
			for _, pair := range [][2]*box{{here, there}, {there, here}} {
				if out, err := pair[0].exec(t.Context(), "ping", "-c", "1", "-W", "1", pair[1].ip4); err != nil {
					return fmt.Errorf("from %s to %s: %w %s", pair[0].host.Name, pair[1].host.Name, err, out)
				}
			}
		}
		return nil
	}
	rejects := func() bool {
		out, _ := isthmus(t.Context(), h, "status")
		return strings.Contains(out, "firewalld on this host rejects forwarded packets")
	}
	r.createNetwork(t, "joined", strings.Fields("--subnet 10.66.0.0/24 --ipv6 --subnet fd66::/64 -o gateway=distributed -o route_to=fd60::/64"), h)
	defer r.removeNetwork(t, "joined", h)
	awaitStatusText(t, h, true, []string{"firewalld's reverse-path filter on this host drops them", "Set IPv6_rpfilter=no in /etc/firewalld/firewalld.conf"})
	lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", noIPv6RPFilter)) // takes effect with the reload below
	// The second command triggers an immediate reconcile.
	if out, err := h.Exec(t.Context(), "sh", "-ec", "firewall-cmd -q --zone=isthmus --remove-interface=is-+; iptables -D FORWARD -i is-+ -o eth0 -m comment --comment 'isthmus is-+ eth0' -j ACCEPT"); err != nil {
		t.Fatal(err, out)
	}
	eventually(t, 15*time.Second, func() error {
		if !rejects() {
			return errors.New("status does not say that firewalld rejects what containers send")
		}
		return nil
	})
	if reached() == nil {
		t.Error("firewalld rejects nothing, but status says so")
	}
	if err := runStatusRemedy(t.Context(), h, "firewalld on this host rejects forwarded packets", "firewall-cmd", h); err != nil {
		t.Fatal(err)
	}
	eventually(t, 15*time.Second, reached)
	for _, what := range []string{"firewall-cmd -q --reload", "kill $(cat /run/firewalld.pid); while [ -e /run/firewalld.pid ]; do sleep 0.05; done; " + lab.RunFirewalld} {
		if out, err := h.Exec(t.Context(), "sh", "-ec", what); err != nil {
			t.Fatal(err, out)
		}
		t.Logf("%s: %s", what, eventually(t, 15*time.Second, reached))
	}
	awaitStatusText(t, h, false, []string{"firewalld on this host", "firewalld's reverse-path filter"})
}

// defaultDrop adds a forward chain with a policy of drop, as is common on routers, and checks that the remedy from
// status lets container traffic pass.
func (r *routes) defaultDrop(t *testing.T) {
	h := r.Host(1)
	lab.Must(t)(h.Exec(t.Context(), "nft", `table inet own {
		chain forward {
			type filter hook forward priority 0; policy drop
			ct state vmap { established : accept, related : accept, invalid : drop }
			iifname lan0 accept
		}
	}`))
	defer h.Exec(context.Background(), "nft", "delete table inet own")
	if err := runStatusRemedy(t.Context(), h, "chain inet own forward on this host drops", "nft insert", h); err != nil {
		t.Fatal(err)
	}
	for _, network := range []string{"gw", "rt"} {
		here, there := r.boxes[network][0], r.boxes[network][1]
		eventually(t, 5*time.Second, func() error {
			return errors.Join(execFunc(here.exec).reaches(t, there.ip4), execFunc(there.exec).reaches(t, here.ip4))
		})
	}
}

// dockerUser adds a DOCKER-USER rule that blocks external access to a network, and that unintentionally also blocks
// remote containers because they use the same interface.
func (r *routes) dockerUser(t *testing.T) {
	h, here, there := r.Host(1), r.boxes["rt"][0], r.boxes["rt"][1]
	lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", "iptables -I DOCKER-USER -i eth0 -d 10.62.0.0/16 -m conntrack --ctstate NEW,UNTRACKED -j DROP"))
	defer h.Exec(context.Background(), "sh", "-c", "iptables -D DOCKER-USER 1; iptables -D DOCKER-USER 1")
	if err := runStatusRemedy(t.Context(), h, "a rule in the DOCKER-USER chain drops", "iptables", h); err != nil {
		t.Fatal(err)
	}
	eventually(t, 5*time.Second, func() error { return execFunc(there.exec).reaches(t, here.ip4) })
}
