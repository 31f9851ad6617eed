//go:build e2e

package e2e

import (
	"fmt"
	"net/netip"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// A fabric describes one BGP router implementation and the lab setup for it.
type fabric struct {
	lab      lab.Config
	at       netip.Prefix // the router's address
	family   string       // address family flag for ip(8)
	also     netip.Prefix // the router's second address, if sessions carry both families
	protocol string       // kernel protocol of the routes that the router learns
	block    string       // text prefix of an announced block
	behind   netip.Prefix // prefix behind the router, which the hosts import
	address  func(*box) string
	start    func(f fabric, hosts []*lab.Host) (script, config string)
	daemon   string // command that starts the BGP daemon and writes the file "pid"
}

// The router accepts the blocks of all networks except these subnets.
const refused4, refused6 = "10.61.0.0/16", "fd61::/64"

const bgpPassword = "correct-horse"

// noRedirects enables forwarding on a station and suppresses ICMP redirects, which would point hosts to a blocked
// direct path. IPv6 has no sysctl for this, so a rule drops the redirects.
const noRedirects = `
		sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.eth0.send_redirects=0 net.ipv6.conf.all.forwarding=1
		nft 'add table ip6 quiet; add chain ip6 quiet out { type filter hook output priority 0; }; add rule ip6 quiet out icmpv6 type nd-redirect drop'`

// logToFile redirects a daemon's output to a file. Otherwise the caller would wait for the daemon to close its output.
const logToFile = ` >"$2/said" 2>&1 || { cat "$2/said"; exit 1; }`

var fabrics = map[string]fabric{
	"FRR": {
		lab: lab.Config{Hosts: 3}, at: netip.MustParsePrefix(outside + "/24"), also: netip.MustParsePrefix("fd99::c8/64"), family: "-4", protocol: "bgp", block: "10.60.", behind: netip.MustParsePrefix("203.0.113.0/24"),
		address: func(b *box) string { return b.ip4 },
		start: func(f fabric, hosts []*lab.Host) (script, config string) {
			config = "ip prefix-list known deny " + refused4 + " le 32\nip prefix-list known permit any\nipv6 prefix-list known deny " + refused6 + " le 128\nipv6 prefix-list known permit any\n" +
				"router bgp 65000\n bgp router-id " + outside + "\n no bgp ebgp-requires-policy\n no bgp network import-check\n no bgp default ipv4-unicast\n"
			for _, h := range hosts {
				config += fmt.Sprintf(" neighbor %[1]s remote-as 65001\n neighbor %[1]s password %[2]s\n neighbor %[1]s timers 3 9\n neighbor %[1]s timers connect 3\n", h.IP(), bgpPassword)
			}
			for _, family := range []string{"ipv4", "ipv6"} {
				config += " address-family " + family + " unicast\n"
				for _, h := range hosts {
					config += fmt.Sprintf("  neighbor %[1]s activate\n  neighbor %[1]s prefix-list known in\n", h.IP())
				}
				if family == "ipv4" {
					config += "  network " + f.behind.String() + "\n"
				}
				config += " exit-address-family\n"
			}
			return noRedirects + `
		ip address add ` + f.also.String() + ` dev eth0 nodad
		chown frr "$2"; chmod 755 "$(dirname "$2")"
		printf '%s' "$1" >"$2/bgpd.conf"; : >"$2/zebra.conf"
		/usr/lib/frr/zebra -d -P 0 -z "$2/zserv.api" --vty_socket "$2" -f "$2/zebra.conf" -i "$2/zebra.pid"` + logToFile, config
		},
		daemon: `/usr/lib/frr/bgpd -d -P 0 -z "$2/zserv.api" --vty_socket "$2" -f "$2/bgpd.conf" -i "$2/pid"` + logToFile,
	},
	"BIRD over IPv6": {
		lab: lab.Config{Hosts: 3, IPv6Underlay: true}, at: netip.MustParsePrefix("fd99::c8/64"), family: "-6", protocol: "bird", block: "fd60:", behind: netip.MustParsePrefix("2001:db8:113::/64"),
		address: func(b *box) string { return b.ip6 },
		start: func(f fabric, hosts []*lab.Host) (script, config string) {
			config = "router id 192.0.2.200;\nprotocol device { }\nprotocol kernel { ipv6 { import none; export where source = RTS_BGP; }; }\nprotocol static { ipv6; route " + f.behind.String() + " blackhole; }\n"
			for _, h := range hosts {
				config += fmt.Sprintf("protocol bgp %s {\n local %s as 65000;\n neighbor %s as 65001;\n password %q;\n hold time 9;\n connect retry time 3;\n connect delay time 1;\n error wait time 1, 3;\n ipv6 { import where net !~ [ %s+ ]; export all; };\n}\n",
					h.Name, f.at.Addr(), h.IP(), bgpPassword, refused6)
			}
			return noRedirects + `
		printf '%s' "$1" >"$2/bird.conf"`, config
		},
		daemon: `/usr/sbin/bird -c "$2/bird.conf" -s "$2/bird.ctl" -P "$2/pid"` + logToFile,
	},
}

// TestRouteBGP checks that blocks are announced to a router, so that containers on both sides of the router reach each
// other without a tunnel.
func TestRouteBGP(t *testing.T) {
	t.Parallel()
	for name, f := range fabrics {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			f.test(t)
		})
	}
}

// routed is a lab with a router that has a BGP session with each host.
type routed struct {
	*routes
	fabric
	router *lab.Station
	dir    string // directory of the router's files
}

// setUp starts the router and the hosts.
func (f fabric) setUp(t *testing.T) *routed {
	r := &routed{routes: &routes{site: &site{Lab: lab.New(t, f.lab)}, boxes: map[string][]*box{}}, fabric: f, dir: t.TempDir()} // stations share the test machine's file system
	var err error
	if r.router, err = r.Station(t.Context(), "router", f.at); err != nil {
		t.Fatal(err)
	}
	script, config := f.start(f, r.Hosts())
	script += "\nip address add " + f.behind.Addr().Next().String() + " dev lo\n" + f.daemon
	lab.Must(t)(r.router.Exec(t.Context(), "sh", "-ec", script, "sh", config, r.dir))

	if r.ref, err = r.StorePlugin(pluginDir(t)); err != nil {
		t.Fatal(err)
	}
	each(t, r.Hosts(), func(h *lab.Host) error {
		if err := h.WriteFile("/etc/isthmus.bgp", bgpPassword+"\n", 0o600); err != nil {
			return err
		}
		return r.install(t.Context(), h, "bgp.source=/etc/isthmus.bgp", "METRICS=127.0.0.1:7951", "BGP_AS=65001", "BGP_PEERS="+f.at.Addr().String()+" as=65000", "BGP_IMPORT="+f.behind.String())
	})
	r.awaitMembers(t, len(r.Hosts()))
	return r
}

// awaitRoutes waits until the router has learned the given number of routes. In networks that the hosts route, each
// host's own address counts as a block.
func (r *routed) awaitRoutes(t *testing.T, want int) {
	t.Helper()
	r.awaitFamilyRoutes(t, r.family, want)
}

func (r *routed) awaitFamilyRoutes(t *testing.T, family string, want int) {
	t.Helper()
	eventually(t, time.Minute, func() error {
		out, err := r.router.Exec(t.Context(), "ip", family, "route", "show", "proto", r.protocol)
		if err == nil && strings.Count(out, " via ") != want {
			err = fmt.Errorf("the router has %d routes, want %d:\n%s", strings.Count(out, " via "), want, out)
		}
		return err
	})
}

// moveBehindRouter puts the last host on the other side of the router.
func (r *routed) moveBehindRouter(t *testing.T) {
	t.Helper()
	hosts := r.Hosts()
	last := hosts[len(hosts)-1]
	for _, h := range hosts[:len(hosts)-1] {
		for _, pair := range [][2]*lab.Host{{h, last}, {last, h}} {
			lab.Must(t)(pair[0].Exec(t.Context(), "ip", "route", "add", pair[1].IP().String(), "via", r.at.Addr().String()))
			if r.also.IsValid() {
				lab.Must(t)(pair[0].Exec(t.Context(), "ip", "route", "add", pair[1].IP6().String(), "via", r.also.Addr().String()))
			}
		}
		if err := r.Cut(h.Index, last.Index); err != nil {
			t.Fatal(err)
		}
	}
}

// routedVia reports whether the output of isthmus networks shows the wanted path for the block that contains an
// address: native, which means through the router, or a tunnel.
func (f fabric) routedVia(networks, host, address, by string) bool {
	for line := range strings.Lines(networks) {
		block, way, _ := strings.Cut(line, " on "+host+": ")
		p, err := netip.ParsePrefix(block)
		if err == nil && p.Contains(netip.MustParseAddr(address)) {
			namesRouter := strings.Contains(way, f.at.Addr().String()) ||
				(f.also.IsValid() && strings.Contains(way, f.also.Addr().String()))

			return strings.HasPrefix(way, by) && (by != "native" || namesRouter)
		}
	}
	return false
}

// reportsUnrelatedLoss cuts an overlay while the BGP session is down. The session explains only the loss of the network that
// needs the router.
func (r *routed) reportsUnrelatedLoss(t *testing.T) {
	const subnet = "10.63.0.0/24"

	one, two := r.Host(1), r.Host(2)
	r.createNetwork(t, "overlay", []string{"--subnet", subnet}, one, two)
	run(t, one, "overlay-1", "overlay")
	target := netip.MustParseAddr(run(t, two, "overlay-2", "overlay").ip4)

	// The rule matches the destination inside VXLAN, so the probes of the tunnel still arrive.
	sh(t, two, fmt.Sprintf("nft 'table netdev cut { chain in { type filter hook ingress device eth0 priority 0; udp dport 8475 @th,368,32 0x%x drop; }; }'", target.AsSlice()))
	defer sh(t, two, "nft delete table netdev cut")

	awaitProblem(t, one, problem.BGPDown)
	awaitProblem(t, one, problem.TrafficLost, subnet)
	awaitPrints(t, one, "box get http://127.0.0.1:7951/metrics", `code="bgp-down"`, `isthmus_traffic_lost{network="`+subnet+`",peer="host2"} 1`)

	if p, err := findProblem(t.Context(), one, problem.TrafficLost, "10.62.0.0/16"); err == nil {
		t.Errorf("the cause of this loss is known: %s", p)
	}
}

func (f fabric) test(t *testing.T) {
	r := f.setUp(t)
	r.create(t, "gw", "--subnet 10.60.0.0/16 -o mode=host-gw -o bgp=on --ipv6 --subnet fd60::/64")
	r.create(t, "rt", "--subnet 10.62.0.0/16 -o mode=routed -o bgp=on --ipv6 --subnet fd62::/64")
	r.create(t, "refused", "--subnet "+refused4+" -o mode=host-gw -o bgp=on --ipv6 --subnet "+refused6)
	r.awaitRoutes(t, 12)
	addresses := []func(*box) string{f.address}
	if f.also.IsValid() {
		r.awaitFamilyRoutes(t, "-6", 12)
		addresses = append(addresses, func(b *box) string { return b.ip6 })
	}
	if out, err := isthmus(t.Context(), r.Host(1), "status"); err != nil || !strings.Contains(out, "established") || !regexp.MustCompile(`Announced by AS 65001: .*\b`+f.block).MatchString(out) {
		t.Errorf("status: %v\n%s", err, out)
	}

	// meet checks that containers on both sides of the router reach each other over the given path of each network.
	meet := func(ways map[string]string) {
		t.Helper()
		for name, by := range ways {
			list := r.boxes[name]
			for _, way := range [][2]*box{{list[0], list[2]}, {list[2], list[0]}} { // each host chooses its path independently
				eventually(t, 15*time.Second, func() error {
					from, to := way[0], way[1]
					out, err := isthmus(t.Context(), from.host, "networks")
					for _, address := range addresses {
						if err == nil && !f.routedVia(out, to.host.Name, address(to), by) {
							err = fmt.Errorf("%s on %s is not reached %s:\n%s", address(to), to.host.Name, by, out)
						}
						if err == nil {
							_, err = from.exec(t.Context(), "ping", "-c", "1", "-W", "1", address(to))
						}
					}
					return err
				})
			}
		}
	}
	r.moveBehindRouter(t)
	usual := map[string]string{"gw": "native", "rt": "native", "refused": "via vxlan"}
	meet(usual)
	for name, by := range usual {
		list := r.boxes[name]
		for _, address := range addresses {
			seen := capturePackets(t, r.Host(1), func() { list[0].must(t, "box", "tcp", address(list[2]), "--size", "1000000") }, "udp port 8475 and greater 400")
			if tunnelled := len(seen[0]) > 8; tunnelled == (by == "native") { // allow for tunnel probes
				t.Errorf("%s to %s, which is reached %s: %d packets in a tunnel", name, address(list[2]), by, len(seen[0]))
			}
		}
	}

	// The prefix behind the router is reachable, and its route must never be deleted during the following steps. The
	// blackhole route shows that the monitor is running.
	eventually(t, 15*time.Second, func() error { return execFunc(r.boxes["gw"][0].exec).reaches(t, f.behind.Addr().Next().String()) })
	monitor := begin(t, r.Host(1), "sh", "-c", "ip monitor route & while ip route add blackhole 192.0.2.1; do ip route del blackhole 192.0.2.1; sleep 1; done")

	// Killing or upgrading the plugin must not lose routes. The router keeps them until the next process has announced
	// them again, which takes a few seconds after the session starts.
	for what, do := range map[string]func(){"kill": func() { kill(t, r.Host(1)) }, "upgrade": func() { r.upgrade(t, r.Host(1), "bgp.source=/etc/isthmus.bgp") }} {
		enough := filepath.Join(t.TempDir(), "enough")
		watch := r.router.Command(t.Context(), "sh", "-c", `i=0; while [ $i -lt 100 ] || [ ! -e `+enough+` ]; do i=$((i+1)); ip `+f.family+` route show proto `+f.protocol+` | grep -c "via `+r.Host(1).IP().String()+` "; sleep 0.1; done | sort | uniq -c`)
		var lines strings.Builder
		watch.Stdout = &lines
		if err := watch.Start(); err != nil {
			t.Fatal(err)
		}
		do()
		eventually(t, 30*time.Second, func() error {
			out, err := isthmus(t.Context(), r.Host(1), "status")
			if err == nil && !regexp.MustCompile(`established +\S+ +\d+ +1/`).MatchString(out) {
				err = fmt.Errorf("no session, or nothing is let in:\n%s", out)
			}
			return err
		})
		lab.Must(t)(r.router.Exec(t.Context(), "touch", enough))
		if err := watch.Wait(); err != nil || len(strings.Fields(lines.String())) != 2 || strings.Fields(lines.String())[1] != "4" {
			t.Errorf("how often the router had how many routes to host1 over a plugin's %s: %q %v, want 4 at all times", what, lines.String(), err)
		}
	}

	changes, err := monitor.lines()
	if err != nil || slices.ContainsFunc(changes, func(line string) bool { return strings.HasPrefix(line, "Deleted "+f.behind.String()) }) {
		t.Errorf("over that, this host had no route to %s for a while: %v", f.behind, err)
	}

	// When the router's daemon stops, networks that have a fallback use it.
	lab.Must(t)(r.router.Exec(t.Context(), "sh", "-ec", `p=$(cat "$1/pid"); kill $p; while kill -0 $p 2>&-; do sleep 0.1; done`, "sh", r.dir))
	meet(map[string]string{"gw": "via vxlan", "refused": "via vxlan"})
	if f.family == "-4" { // One router is enough, and the rule that cuts the overlay assumes IPv4.
		r.reportsUnrelatedLoss(t)
	}
	lab.Must(t)(r.router.Exec(t.Context(), "sh", "-ec", f.daemon, "sh", "", r.dir))
	r.awaitRoutes(t, 12)
	meet(usual)

	// The route to a released block is withdrawn.
	removeBoxes(t, r.boxes["rt"][1])
	r.removeNetwork(t, "rt", r.Host(2))
	r.awaitRoutes(t, 10)
}
