//go:build e2e

package e2e

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// routes is a lab whose hosts route container traffic. It has two networks of each mode with a container on every host,
// and an external device in the LAN.
type routes struct {
	*site
	machine *lab.Station
	boxes   map[string][]*box  // by network
	joined  map[[2]string]bool // pairs of networks that reach each other, in both orders
}

const outside, outside6 = "10.99.0.200", "fd99::c8"

// noReplies is the start of a script that fails if any of the appended addresses replies to a ping.
const noReplies = `silent() { for a; do ! ping -c 1 -W 1 "$a" | grep "bytes from" & p="$p $!"; done; for i in $p; do wait $i; done; }; silent `

// TestRoutes tests the modes without tunnels in one lab.
func TestRoutes(t *testing.T) {
	t.Parallel()
	r := &routes{site: newSite(t, lab.Config{Hosts: shortOrLong(3, 5), Legacy: 2}), boxes: map[string][]*box{}}
	r.startFirewalld(t, r.Host(3))
	// Third-party routes and rules must be preserved, even if they overlap a network.
	const foreign, foreign6 = "10.60.255.0/24", "fd60::ff00/120"
	lab.Must(t)(r.Host(1).Exec(t.Context(), "sh", "-ec", "ip route add "+foreign+" via "+outside+"; ip rule add to "+foreign+" lookup main; "+
		"ip -6 route add "+foreign6+" via "+outside6+"; ip -6 rule add to "+foreign6+" lookup main; ip route add 10.62.0.0/17 via "+outside+" table 4711; nft 'add table inet others; add chain inet others idle; add rule inet others idle accept'"))
	before := snapshots(t, r.site)
	var err error
	if r.machine, err = r.Station(t.Context(), "machine", netip.MustParsePrefix(outside+"/24"), netip.MustParsePrefix(outside6+"/64")); err != nil {
		t.Fatal(err)
	}
	// The hosts' LAN counts as an external network even if it also has containers.
	r.createNetwork(t, "lan", slices.Concat(lanArgs, []string{"-o", "mode=macvlan", "-o", "parent=eth0"}))
	r.networks(t)
	awaitStatusText(t, r.Host(1), true, []string{"isthmus did not create (" + foreign, "isthmus did not create (" + foreign6})
	parts := []part{
		{"legacy", r.legacy},
		{"reach", r.reach},
		{"wire", r.wire},
		{"external", r.externalTraffic},
		{"publish", func(t *testing.T) {
			for _, network := range []string{"gw", "rt"} {
				r.publish(t, r.Host(1), network, "gw2")
			}
		}},
		{"spoof", r.spoof},
		{"behind-router", r.behindRouter},
		{"source-check", r.sourceCheck},
		{"kill-plugin", r.killed},
		{"docker-bridges", r.dockerBridges},
		{"remove", r.remove},
		{"nothing-left", func(t *testing.T) {
			r.removeNetwork(t, "lan")
			if err := r.machine.Remove(t.Context()); err != nil {
				t.Fatal(err)
			}
			nothingLeft(t, r.site, before)
		}},
		// The following parts make permanent changes to the hosts.
		{"again", r.networks},
		{"docker-user", r.dockerUser}, // must run before Docker's rules are flushed
		{"repair", func(t *testing.T) { r.repair(t, "gw", "rt") }},
		{"firewalld", r.firewalld},
		{"default-drop", r.defaultDrop},
		{"restart-engine", func(t *testing.T) { r.engineRestarted(t, "gw") }},
	}
	parts = append(parts, shortOrLong(nil, []part{{"readdress", r.readdressed}, {"upgrade", r.upgraded}})...)
	runParts(t, append(parts, part{"lost-state", r.stateLost}, part{"remove-again", r.remove}))
}

// routesOverIPv6 checks that IPv4 and IPv6 container packets cross an IPv6-only underlay without encapsulation.
func routesOverIPv6(t *testing.T, s *site) {
	r := &routes{site: s, boxes: map[string][]*box{}}
	r.create(t, "gw", "--subnet 10.60.0.0/16 -o mode=host-gw --ipv6 --subnet fd60::/64")
	r.create(t, "rt", "--subnet 10.62.0.0/16 -o mode=routed --ipv6 --subnet fd62::/64")
	r.reach(t)
	r.wire(t)
	r.remove(t)
}

// networks creates two networks of each mode.
func (r *routes) networks(t *testing.T) {
	r.create(t, "gw", "--subnet 10.60.0.0/16 -o mode=host-gw -o overlap=on --ipv6 --subnet fd60::/64")
	r.create(t, "gw2", "--subnet 10.61.0.0/24 -o mode=host-gw -o nat=off --ipv6 --subnet fd61::/64")
	r.create(t, "rt", "--subnet 10.62.0.0/16 -o mode=routed --ipv6 --subnet fd62::/64")
	r.create(t, "rt2", "--subnet 10.63.0.0/24 -o mode=routed --internal --ipv6 --subnet fd63::/64")
}

func (r *routes) create(t *testing.T, name, args string) {
	r.createNetwork(t, name, strings.Fields(args))
	r.boxes[name] = r.oneOnEach(t, name)
}

// legacy checks the rules on the second host, which uses iptables-legacy and has a FORWARD policy of DROP.
func (r *routes) legacy(t *testing.T) {
	out, err := r.Host(2).Exec(t.Context(), "sh", "-ec", "iptables-legacy -S FORWARD; nft list tables")
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"-P FORWARD DROP", "-A FORWARD -j DOCKER-USER", `-A FORWARD -i is-+ -o eth0 -m comment --comment "isthmus is-+ eth0" -j ACCEPT`} {
		if !strings.Contains(out, want+"\n") {
			t.Errorf("lacks %s", want)
		}
	}
	if t.Failed() || strings.Contains(out, "table ip filter") {
		t.Errorf("the firewall of host2 is\n%s", out)
	}
}

// reach checks that all containers of a network reach each other with TCP, UDP and ICMP over both IPv4 and IPv6, and
// that networks are isolated from each other unless they are joined.
func (r *routes) reach(t *testing.T) {
	each(t, r.Hosts(), func(h *lab.Host) error {
		for name, boxes := range r.boxes {
			from := boxes[slices.Index(r.Hosts(), h)]
			script := []string{"true"} // a single exec, because each one takes the engine half a second
			for _, to := range boxes {
				for _, a := range []string{to.ip4, to.ip6} {
					if a != "" && to != from {
						script = append(script, "ping -c 1 -W 2 "+a, "box tcp "+a+" --size 100000", "box udp "+a+" --count 5 --size 1300")
					}
				}
			}
			none := noReplies
			for other, others := range r.boxes {
				for _, to := range others {
					if other != name && r.joined[[2]string{name, other}] {
						for _, pair := range [][2]string{{from.ip4, to.ip4}, {from.ip6, to.ip6}} {
							if own, a := pair[0], pair[1]; own != "" && a != "" {
								script = append(script, "box tcp "+a+" --size 100000", "box udp "+a+" --count 5 --size 1300",
									"box get http://"+net.JoinHostPort(a, "80")+" | grep -F ' "+net.JoinHostPort(own, "")+"'") // without NAT
							}
						}
					} else if other != name {
						none += to.ip4 + " " + to.ip6 + " "
					}
				}
			}
			script = append(script, none)
			err := retry(15*time.Second, time.Second, func() error {
				out, err := from.exec(t.Context(), "sh", "-exc", strings.Join(script, "\n"))
				if err != nil {
					return fmt.Errorf("%w: %s", err, out)
				}
				return nil
			})
			if err != nil {
				return err
			}
		}
		return nil
	})
}

func ip4(b *box) string { return b.ip4 }
func ip6(b *box) string { return b.ip6 }

// wire checks that container packets are not encapsulated between hosts in the same subnet, regardless of the
// underlay's address family.
func (r *routes) wire(t *testing.T) {
	for _, name := range []string{"gw", "rt"} {
		for _, address := range []func(*box) string{ip4, ip6} {
			if from, to := r.boxes[name][0], r.boxes[name][1]; address(to) != "" {
				if err := native(t, from, to, address); err != nil {
					t.Error(err)
				}
			}
		}
	}
}

// pingFilter matches pings and their replies. The traffic check can send other packets between containers at any time.
const pingFilter = "(icmp[icmptype] = icmp-echo or icmp[icmptype] = icmp-echoreply or icmp6[icmp6type] = icmp6-echo or icmp6[icmp6type] = icmp6-echoreply)"

// native sends three pings between two containers. It returns an error unless exactly those requests and replies appear
// on the underlay, without encapsulation.
func native(t *testing.T, from, to *box, address func(*box) string) error {
	t.Helper()

	seen := capturePackets(t, from.host, func() { from.must(t, "ping", "-c", "3", "-i", "0.2", "-W", "2", address(to)) },
		"udp port 8475 or ip proto 4 or ip proto 47 or ip6 proto 4 or ip6 proto 41 or ip6 proto 47",
		pingFilter+" and host "+address(to)+" and host "+address(from))
	if len(seen[0]) != 0 || len(seen[1]) != 6 {
		return fmt.Errorf("%s to %s: %d packets in a tunnel and %d plain ones, want 0 and 6: %v", from.name, address(to), len(seen[0]), len(seen[1]), seen[0])
	}
	return nil
}

// externalTraffic checks that traffic to external networks is masqueraded unless the network has nat=off, and is
// blocked for internal networks. A host must reach both local and remote containers.
func (r *routes) externalTraffic(t *testing.T) {
	for name, reaches := range map[string]bool{"gw": true, "rt": true, "gw2": false, "rt2": false} {
		for _, a := range []string{outside, outside6} {
			if out, err := r.boxes[name][0].exec(t.Context(), "ping", "-c", "1", "-W", "1", a); (err == nil) != reaches {
				t.Errorf("container of %s reaches %s: %t, want %t: %s", name, a, err == nil, reaches, out)
			}
		}
	}
	b := r.boxes["gw2"][0]
	lab.Must(t)(r.machine.Exec(t.Context(), "ip", "route", "add", "10.61.0.0/24", "via", b.host.IP().String()))
	b.must(t, "ping", "-c", "1", "-W", "2", outside)
	lab.Must(t)(r.machine.Exec(t.Context(), "ip", "route", "del", "10.61.0.0/24"))
	for _, to := range r.boxes["gw"] {
		if out, err := r.Host(1).Exec(t.Context(), "box", "tcp", to.ip4, "--size", "1000"); err != nil {
			t.Errorf("the host reaches %s on %s: %v %s", to.ip4, to.host.Name, err, out)
		}
	}
}

// publish checks that a published port is reachable on the host from every kind of client while the container runs.
// apart is the name of a second network. h must not be the last host.
func (r *routes) publish(t *testing.T, h *lab.Host, network, apart string) {
	web := run(t, h, "web", network, "-p", "8081:80", "-p", "7070:7000/udp", "-p", "127.0.0.1:8082:80", "-p", "9000-9001:7000-7001")

	// Check only the rule, because not every kernel has SCTP sockets. Forwarding does not need them.
	phone := run(t, h, "phone", network, "-p", "5060:5060/sctp")
	awaitPrints(t, h, "nft list map inet isthmus every4", "sctp . 5060 : "+phone.ip4+" . 5060")
	removeBoxes(t, phone)

	askers := map[string]execFunc{
		"another machine":           r.machine.Exec,
		"another host":              r.Host(3).Exec,
		"its host":                  h.Exec,
		"a container elsewhere":     r.boxes[network][2].exec,
		"a container here":          r.boxes[network][h.Index-1].exec,
		"one of another network":    r.boxes[apart][h.Index-1].exec,
		"one elsewhere of another":  r.boxes[apart][2].exec,
		"its host by its loopback ": h.Exec,
	}
	published := func() {
		t.Helper()
		var group sync.WaitGroup
		for who, from := range askers {
			addresses := []string{h.IP().String(), h.IP6().String()}
			if strings.HasSuffix(who, " ") {
				addresses = []string{"127.0.0.1"}
			}
			script := []string{"box tcp " + addresses[0] + " --port 9000", "box throughput " + addresses[0] + " --port 9001 --for 10ms"}
			for _, a := range addresses {
				script = append(script, "box get http://"+net.JoinHostPort(a, "8081"), "box udp "+a+" --port 7070 --count 3")
			}
			group.Go(func() {
				err := retry(10*time.Second, 200*time.Millisecond, func() error {
					out, err := from(t.Context(), "sh", "-exc", strings.Join(script, "\n"))
					if err == nil && strings.Count(out, "web ") != len(addresses) {
						err = errors.New("the wrong container answered")
					}
					if err != nil {
						return fmt.Errorf("%s asks %s: %w: %s", who, addresses, err, out)
					}
					return nil
				})
				if err != nil {
					t.Error(err)
				}
			})
		}
		group.Wait()
		if out, err := h.Exec(t.Context(), "box", "get", "http://127.0.0.1:8082/"); err != nil || !strings.HasPrefix(out, "web ") {
			t.Errorf("port of the loopback address: %q %v", out, err)
		}
		if out, err := r.machine.Exec(t.Context(), "box", "get", "http://"+h.IP().String()+":8082/"); err == nil {
			t.Errorf("port of the loopback address answers others: %q", out)
		}
	}
	published()
	out, err := h.Docker(t.Context(), "run", "--rm", "--name", "second", "--network", network, "-p", "8081:80", lab.Image, "true")
	if err == nil || !strings.Contains(err.Error()+out, "port is already allocated") {
		t.Errorf("a port that is taken: %v %s", err, out)
	}
	docker(t, h, "rm", "-f", "second")
	docker(t, h, "restart", "-t", "1", "web")
	published()
	kill(t, h)
	published()
	removeBoxes(t, web)
	if out, err := h.Exec(t.Context(), "nft", "list", "table", "inet", "isthmus"); err != nil || strings.Contains(out, "8081") {
		t.Errorf("something of the port is left: %v %s", err, out)
	}
}

// dockerBridges checks that containers whose egress is a Docker bridge, including containers of overlays, reach
// published ports but not routed containers.
func (r *routes) dockerBridges(t *testing.T) {
	h := r.Host(1)
	r.createNetwork(t, "overlay", []string{"--subnet", "10.64.0.0/24"}, h)
	docker(t, h, "network", "create", "--subnet", "192.168.65.0/24", "--ipv6", "--subnet", "fd65::/64", "docker")
	boxes := []*box{run(t, h, "web", "rt", "-p", "8081:80")}
	script := "box get http://" + h.IP().String() + ":8081; " + noReplies
	for _, those := range r.boxes {
		for _, to := range those[:2] { // one local and one remote container
			script += to.ip4 + " " + to.ip6 + " "
		}
	}
	for _, network := range []string{"overlay", "docker"} {
		b := run(t, h, "in-"+network, network)
		boxes = append(boxes, b)
		if out, err := b.exec(t.Context(), "sh", "-ec", script); err != nil || !strings.HasPrefix(out, "web ") {
			t.Errorf("%s: %v %s", network, err, out)
		}
	}
	removeBoxes(t, boxes...)
	r.removeNetwork(t, "overlay", h)
	r.removeNetwork(t, "docker", h)

	// The engine enabled IPv6 forwarding on all interfaces and does not disable it again. An engine that writes IPv6 rules
	// also leaves its FORWARD policy and an empty chain.
	sh(t, h, `sysctl -qw net.ipv6.conf.all.forwarding=0
		if ip6tables -S FORWARD | grep -qx -- '-P FORWARD DROP'; then
			ip6tables -P FORWARD ACCEPT
			nft delete chain ip6 nat POSTROUTING
		fi`)
}

// spoof checks that packets with a spoofed source address are dropped, whether the address is unused or belongs to a
// neighbor. In routed mode, broadcasts must not reach other containers. In no mode may the host accept router
// advertisements from a container.
func (r *routes) spoof(t *testing.T) {
	spoofer := run(t, r.Host(1), "liar", "rt", "--cap-add", "NET_ADMIN")
	defer removeBoxes(t, spoofer)
	neighbor, to := r.boxes["rt"][0], r.boxes["rt"][1]
	eventually(t, 5*time.Second, func() error { return execFunc(spoofer.exec).reaches(t, to.ip4, to.ip6, neighbor.ip4) })
	received := neighbor.begin(t, "box", "recv", "--count", "1", "--iface", "eth0")
	spoofer.must(t, "sh", "-ec", "for to in 255.255.255.255 ff02::1; do box send --iface eth0 $to cast; done; box send "+neighbor.ip4+" last")
	if out, err := received.wait(20 * time.Second); err != nil || !strings.Contains(out, `"last"`) {
		t.Errorf("a neighbor in mode routed received a broadcast: %v %s", err, out)
	}

	c, err := to.host.Capture(t.Context(), "eth0", "(src host 10.62.99.99 or src host "+neighbor.ip4+" or src host "+neighbor.ip6+") and "+pingFilter)
	if err != nil {
		t.Fatal(err)
	}
	for from, to := range map[string]string{"10.62.99.99/32": to.ip4, neighbor.ip4 + "/32": to.ip4, neighbor.ip6 + "/128": to.ip6} {
		address, _, _ := strings.Cut(from, "/")
		spoofer.must(t, "ip", "address", "add", from, "dev", "eth0")
		if out, err := spoofer.exec(t.Context(), "ping", "-c", "2", "-i", "0.2", "-W", "1", "-I", address, to); err == nil {
			t.Errorf("answered: %s", out)
		}
	}
	if seen, err := c.Stop(t.Context()); err != nil || len(seen) != 0 {
		t.Errorf("a spoofed packet left the host: %v %v", seen, err)
	}

	for _, b := range []*box{r.boxes["gw"][0], neighbor} {
		b.must(t, "sh", "-ec", "box ra eth0 2001:db8:bad::/64; ping -c 1 -W 3 "+to.host.IP6().String()) // the ping arrives after the advertisement
	}
	if out, err := r.Host(1).Exec(t.Context(), "sh", "-ec", "ip -6 route show table all; ip -6 address"); err != nil || strings.Contains(out, "2001:db8:bad:") || strings.Contains(out, "proto ra") {
		t.Errorf("a container's router advertisement changed its host: %v\n%s", err, out)
	}
}

// behindRouter moves a host behind a router and back while a TCP connection is open. The traffic must fall back to
// VXLAN.
func (r *routes) behindRouter(t *testing.T) {
	r.moveAndReturn(t, "gw", "vxlan", func() {
		if out, err := isthmus(t.Context(), r.Host(1), "status"); !strings.Contains(out, "behind router") {
			t.Errorf("status does not say that a host is behind a router for mode routed: %v\n%s", err, out)
		}
	})
}

// activeConnection matches the echo server's connections in /proc/net/tcp that have had no retransmission since the
// last acknowledgment.
var activeConnection = regexp.MustCompile(`:1B58 (\S+ )?01 \S+ \S+ 00000000 `)

// strictRPFilter enables the strict reverse-path filter on all hosts, as some distributions do. uplink is the rp_filter
// value for eth0; status recommends 2. The returned function restores the previous values.
func (r *routes) strictRPFilter(t *testing.T, uplink string) (restore func()) {
	t.Helper()
	before := map[*lab.Host]string{}
	for _, h := range r.Hosts() {
		before[h] = lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", `cd /proc/sys/net/ipv4/conf
			echo "echo $(cat all/rp_filter) >all/rp_filter; echo $(cat eth0/rp_filter) >eth0/rp_filter"
			echo `+uplink+` >eth0/rp_filter; echo 1 >all/rp_filter`))
	}
	return func() {
		for h, command := range before {
			if out, err := h.Exec(t.Context(), "sh", "-ec", "cd /proc/sys/net/ipv4/conf; "+command); err != nil {
				t.Error(err, out)
			}
		}
	}
}

// moveAndReturn moves the third host, or the second of two, behind a router and back while TCP connections with small
// and full-size packets are open. The traffic must switch to the network's fallback within 10 s, and then back to
// native routing.
func (r *routes) moveAndReturn(t *testing.T, network, fallback string, meanwhile func()) {
	third := r.Hosts()[min(3, len(r.Hosts()))-1]
	near := r.Hosts()[:third.Index-1]
	a, b := r.boxes[network][0], r.boxes[network][third.Index-1]
	if _, err := r.machine.Exec(t.Context(), "sh", "-ec", "sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.send_redirects=0 net.ipv4.conf.eth0.send_redirects=0"); err != nil {
		t.Fatal(err)
	}
	defer r.strictRPFilter(t, "1")()
	streams := []*session{a.begin(t, "box", "stream", b.ip4)}
	for _, to := range []string{b.ip4, b.ip6} {
		if to != "" {
			streams = append(streams, a.begin(t, "box", "stream", "--size", "20000", "--interval", "100ms", to))
		}
	}
	move := func(verb string) {
		for _, h := range near {
			for _, pair := range [][2]*lab.Host{{h, third}, {third, h}} {
				if out, err := pair[0].Exec(t.Context(), "ip", "route", verb, pair[1].IP().String()+"/32", "via", outside); err != nil {
					t.Fatal(err, out)
				}
			}
		}
	}
	by := func(way string) time.Duration {
		return eventually(t, 10*time.Second, func() error {
			out, err := isthmus(t.Context(), r.Host(1), "networks")
			if err != nil {
				return err
			}
			for _, line := range strings.Split(out, "\n") {
				if strings.Contains(line, " on "+third.Name+": "+way) && strings.HasPrefix(line, a.ip4[:6]) {
					_, err := a.exec(t.Context(), "ping", "-c", "1", "-W", "1", b.ip4)
					return err
				}
			}
			return fmt.Errorf("host1 does not reach %s %s:\n%s", third.Name, way, out)
		})
	}
	for _, h := range near {
		if err := r.Cut(h.Index, third.Index); err != nil {
			t.Fatal(err)
		}
	}
	move("add")
	took := by("via " + fallback)
	t.Logf("by the fallback after %s", took)
	a.must(t, "box", "tcp", b.ip4, "--size", "1000000")
	for _, end := range []*box{a, b} { // in both directions
		eventually(t, 10*time.Second+took, func() error { // TCP's backoff can double the outage
			out, err := end.exec(t.Context(), "cat", "/proc/net/tcp", "/proc/net/tcp6")
			if n := len(activeConnection.FindAllString(out, -1)); err == nil && n != len(streams) {
				err = fmt.Errorf("%d of %d connections go on by the fallback:\n%s", n, len(streams), out)
			}
			return err
		})
	}
	if b.ip6 != "" { // probes that leak into the tunnel would make the direct path look healthy
		if out := a.must(t, "ping", "-q", "-c", "60", "-i", "0.2", "-W", "1", b.ip6); !strings.Contains(out, " 0% packet loss") {
			t.Errorf("IPv6 does not stay with the fallback:\n%s", out)
		}
	}
	meanwhile()
	move("del")
	if err := r.Heal(); err != nil {
		t.Fatal(err)
	}
	t.Logf("natively again after %s", by("native"))
	eventually(t, 10*time.Second, func() error { return native(t, a, b, ip4) })
	a.must(t, "sh", "-c", `for p in $(pidof box); do [ "$p" = 1 ] || kill "$p"; done`) // stop the streams
	for _, stream := range streams {
		stream.lossless(t, 50, 20*time.Second)
	}
}

// sourceCheck makes the network drop packets that lack a host's source address, as cloud networks do. All traffic to
// remote containers must then use the fallback, including traffic from the hosts themselves.
func (r *routes) sourceCheck(t *testing.T) {
	check := func(command string) {
		each(t, r.Hosts(), func(h *lab.Host) error {
			_, err := h.Exec(t.Context(), "nft", command)
			return err
		})
	}
	check(`add table inet cloud; add chain inet cloud check { type filter hook prerouting priority -400; }; add rule inet cloud check iifname eth0 ip saddr 10.60.0.0/14 drop; add rule inet cloud check iifname eth0 ip6 saddr fd60::/14 drop`)
	from, to := r.boxes["gw"][0], r.boxes["gw"][1]
	for _, a := range []string{to.ip4, to.ip6} {
		took := eventually(t, 10*time.Second, func() error {
			_, err := from.exec(t.Context(), "ping", "-c", "1", "-W", "1", a)
			return err
		})
		t.Logf("%s is reached by the fallback after %s", a, took)
		took = eventually(t, 15*time.Second, func() error {
			_, err := from.host.Exec(t.Context(), "ping", "-c", "1", "-W", "1", a)
			return err
		})
		t.Logf("and by the host itself %s later", took)
	}

	// Each host detects the recovery independently. The first host drops incoming probes for a while, so it sends
	// directly while it still receives through the tunnel.
	defer r.strictRPFilter(t, "2")()
	streams := make([]*session, 2)
	for i, ends := range [][2]*box{{from, to}, {to, from}} {
		streams[i] = ends[0].begin(t, "box", "stream", "--over", "udp", "--interval", "5ms", ends[1].ip4)
	}
	awaitNetworksText := func(h *lab.Host, text string, want bool) {
		t.Helper()
		eventually(t, 10*time.Second, func() error {
			out, err := isthmus(t.Context(), h, "networks")
			if err == nil && strings.Contains(out, text) != want {
				err = fmt.Errorf("%s says that hosts are %q: %t, want %t:\n%s", h.Name, text, !want, want, out)
			}
			return err
		})
	}
	lab.Must(t)(from.host.Exec(t.Context(), "nft", "add table inet deaf; add chain inet deaf check { type filter hook prerouting priority -400; }; add rule inet deaf check iifname eth0 icmp type echo-request drop"))
	check("delete table inet cloud")
	awaitNetworksText(from.host, " on "+to.host.Name+": via vxlan", false)
	awaitNetworksText(to.host, " on "+from.host.Name+": via vxlan", true)
	from.must(t, "ping", "-c", "10", "-i", "0.1", "-W", "1", to.ip4)
	lab.Must(t)(from.host.Exec(t.Context(), "nft", "delete table inet deaf"))
	for _, h := range r.Hosts() {
		awaitNetworksText(h, ": via vxlan", false)
	}
	for i, end := range []*box{from, to} {
		end.must(t, "sh", "-c", `for p in $(pidof box); do [ "$p" = 1 ] || kill "$p"; done`)
		streams[i].lossless(t, 500, 20*time.Second)
	}
}

// repair checks that deleted kernel objects are restored within 15 s, and routes immediately. The two networks must
// stay isolated.
func (r *routes) repair(t *testing.T, network, apart string) {
	web := run(t, r.Host(1), "web", network, "-p", "8081:80")
	defer removeBoxes(t, web)
	routes := func() string {
		return lab.Must(t)(r.Host(1).Exec(t.Context(), "sh", "-ec", "ip route show proto 105; ip -6 route show proto 105"))
	}
	// A new host-gw network uses its fallback tunnel until the probes have confirmed the direct routes.
	var before string
	eventually(t, 10*time.Second, func() error {
		if before = routes(); strings.Contains(before, " dev is-v") {
			return fmt.Errorf("some routes still use the fallback tunnel:\n%s", before)
		}
		return nil
	})
	lab.Must(t)(r.Host(1).Exec(t.Context(), "sh", "-ec", "ip route flush proto 105; ip -6 route flush proto 105"))
	took := eventually(t, 3*time.Second, func() error {
		if now := routes(); now != before {
			return fmt.Errorf("of the routes\n%s\nthere are\n%s", before, now)
		}
		return nil
	})
	t.Logf("routes: %s", took)
	for _, f := range []struct {
		hosts int // number of hosts to break, starting with the first
		fault string
	}{
		{2, "iptables -F FORWARD; iptables -F DOCKER-USER"}, // covers both nftables and iptables-legacy
		{1, "nft flush ruleset"},
		{1, "ip address flush dev $(ip -o link | sed -n 's/.*: \\(is-g[0-9a-f]*\\):.*/\\1/p' | head -1)"},
		{1, "ip link set eth0 down; ip link set eth0 up; ip route replace default via 10.99.0.254"},
	} {
		fault := f.fault
		each(t, r.Hosts()[:f.hosts], func(h *lab.Host) error {
			_, err := h.Exec(t.Context(), "sh", "-c", fault)
			return err
		})
		took := eventually(t, 15*time.Second, func() error {
			for _, name := range []string{network, apart} {
				if err := execFunc(r.boxes[name][0].exec).reaches(t, r.boxes[name][1].ip4); err != nil {
					return fmt.Errorf("%s after %s: %w", name, fault, err)
				}
			}
			if out, err := r.boxes[apart][0].exec(t.Context(), "sh", "-ec", noReplies+web.ip4+" "+web.ip6); err != nil {
				return fmt.Errorf("%s is not apart from %s after %s: %w %s", apart, network, fault, err, out)
			}
			out, err := r.Host(2).Exec(t.Context(), "box", "get", "http://"+r.Host(1).IP().String()+":8081")
			if err != nil || !strings.HasPrefix(out, "web ") {
				return fmt.Errorf("published port after %s: %v %s", fault, err, out)
			}
			return nil
		})
		t.Logf("%s: %s", fault, took)
	}
	r.reach(t)
}

// readdressed changes a host's address, as a DHCP server might, and then changes it back.
func (r *routes) readdressed(t *testing.T) {
	h := r.Host(2)
	web := run(t, h, "web", "gw", "-p", "8081:80")
	defer removeBoxes(t, web)
	for _, address := range []string{"10.99.0.52", h.IP().String()} {
		if out, err := h.Exec(t.Context(), "sh", "-ec", "ip -4 address flush dev eth0; ip address add "+address+"/24 dev eth0; ip route add default via 10.99.0.254"); err != nil {
			t.Fatal(err, out)
		}
		took := eventually(t, 30*time.Second, func() error {
			for _, boxes := range r.boxes {
				for _, pair := range [][2]*box{{boxes[0], boxes[1]}, {boxes[1], boxes[2]}} {
					if out, err := pair[0].exec(t.Context(), "ping", "-c", "1", "-W", "1", pair[1].ip4); err != nil {
						return fmt.Errorf("from %s to %s: %w %s", pair[0].name, pair[1].name, err, out)
					}
				}
			}
			out, err := r.Host(1).Exec(t.Context(), "box", "get", "http://"+address+":8081")
			if err != nil || !strings.HasPrefix(out, "web ") {
				return fmt.Errorf("published port at %s: %v %s", address, err, out)
			}
			return nil
		})
		t.Logf("reached by %s after %s", address, took)
		if address != h.IP().String() {
			r.reach(t)
		}
	}

	// Routes via the former address work until its neighbor entry expires, so the pings do not prove that they are gone.
	eventually(t, time.Minute, func() error {
		for _, other := range r.Hosts() {
			if routes := sh(t, other, "ip -4 route show table all"); strings.Contains(routes, "via 10.99.0.52 ") {
				return fmt.Errorf("%s still uses the former address:\n%s", other.Name, routes)
			}
		}

		return nil
	})
}

// upgraded checks that the kernel keeps forwarding during a plugin upgrade.
func (r *routes) upgraded(t *testing.T) {
	from, to := r.boxes["rt"][0], r.boxes["rt"][1]
	stream := from.begin(t, "box", "stream", "--over", "udp", "--for", "20s", "--interval", "5ms", to.ip4)
	r.upgrade(t, from.host)
	stream.lossless(t, 1000, 60*time.Second)
	r.reach(t)
}

// upgrade installs the next version of the plugin on a host. settings lists the settings other than the key that the
// engine resets during an upgrade.
func (s *site) upgrade(t *testing.T, h *lab.Host, settings ...string) {
	t.Helper()
	if err := replacePlugin(t.Context(), h, s.next(t), settings...); err != nil {
		t.Fatal(err)
	}
}

// next pushes a trivially modified copy of the plugin to the registry, because the engine refuses to upgrade to an
// identical plugin.
func (s *site) next(t *testing.T) (ref string) {
	t.Helper()
	dir := t.TempDir()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	must(os.CopyFS(dir, os.DirFS(pluginDir(t))))
	config, err := os.ReadFile(filepath.Join(dir, "config.json"))
	must(err)
	must(os.WriteFile(filepath.Join(dir, "config.json"), bytes.Replace(config, []byte(`"description": "`), []byte(`"description": "Next: `), 1), 0o644))
	must(os.WriteFile(filepath.Join(dir, "rootfs", "next"), []byte("next"), 0o644))
	ref, err = s.StorePluginAs(dir, "next")
	must(err)
	return ref
}

// replacePlugin replaces the plugin of a host as described in docs/upgrade.md.
func replacePlugin(ctx context.Context, h *lab.Host, ref string, settings ...string) error {
	for _, args := range [][]string{
		{"disable", "-f", driverName},
		{"upgrade", "--grant-all-permissions", "--skip-remote-check", driverName, ref},
		slices.Concat([]string{"set", driverName, keySetting(ref)}, settings),
		{"enable", driverName},
	} {
		if _, err := h.Docker(ctx, append([]string{"plugin"}, args...)...); err != nil {
			return err
		}
	}
	return nil
}

// killed checks that the kernel keeps forwarding while the plugin is dead, and that the restart causes no disruption.
func (r *routes) killed(t *testing.T) {
	from, to := r.boxes["gw"][0], r.boxes["gw"][1]
	stream := from.begin(t, "box", "stream", "--over", "udp", "--for", "8s", "--interval", "5ms", to.ip4)
	kill(t, from.host)
	stream.lossless(t, 1000, 40*time.Second)
	r.reach(t)
}

// engineRestarted checks that everything works after the engine restarts and rewrites its rules.
func (r *routes) engineRestarted(t *testing.T, network string) {
	h := r.Host(1)
	restartDocker(t, h) // Earlier parts have deleted Docker's chains, without which it reserves no port.

	web := run(t, h, "web", network, "--restart", "always", "-p", "8081:80")
	if err := h.StopEngine(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := h.StartEngine(t.Context()); err != nil {
		t.Fatal(err)
	}
	for _, boxes := range r.boxes {
		docker(t, h, "start", boxes[0].name)
		if err := boxes[0].inspect(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	r.reach(t)
	if out, err := r.Host(2).Exec(t.Context(), "box", "get", "http://"+h.IP().String()+":8081"); err != nil || !strings.HasPrefix(out, "web ") {
		t.Errorf("published port: %q %v", out, err)
	}
	removeBoxes(t, web)
}

// stateLost deletes the isthmus state of a host that has running containers. The containers become unreachable but
// their addresses stay reserved, and status explains how to recover.
func (r *routes) stateLost(t *testing.T) {
	h, near := r.Host(3), r.Host(1)
	if err := swapState(t.Context(), h, func() error { return loseState(t.Context(), h) }); err != nil {
		t.Fatal(err)
	}
	former := previousIdentity(t, h)
	for _, network := range []string{"gw", "rt"} {
		from, old := r.boxes[network][near.Index-1], r.boxes[network][h.Index-1]
		awaitStatusText(t, h, true, []string{"Interface eth0 (" + old.ip4, "create both again"})
		eventually(t, 30*time.Second, func() error {
			if !strings.Contains(h.Logs(), "Interface eth0 ("+old.ip4) {
				return fmt.Errorf("the log does not name %s", old.ip4)
			}
			return nil
		})
		if out, err := from.exec(t.Context(), "ping", "-c", "1", "-W", "1", old.ip4); err == nil {
			t.Errorf("%s is reached without a lease: %s", old.name, out)
		}
		_, err := start(t.Context(), near, "instead", network, "--ip", old.ip4)
		near.Docker(t.Context(), "rm", "-f", "instead")
		if err == nil || !strings.Contains(err.Error(), "isthmus node rm "+former+" --dead") {
			t.Errorf("--ip of %s: %v, want it refused with the remedy", old.name, err)
		}
	}
	again := func(network, args string, more ...string) *box {
		old := r.boxes[network][h.Index-1]
		r.removeNetwork(t, network, h)
		r.createNetwork(t, network, strings.Fields(args), h)
		b := run(t, h, old.name, network, more...)
		r.boxes[network][h.Index-1] = b
		from := r.boxes[network][near.Index-1]
		for _, pair := range [][2]*box{{from, b}, {b, from}} {
			eventually(t, 10*time.Second, func() error { return execFunc(pair[0].exec).reaches(t, pair[1].ip4) })
		}
		return b
	}
	// While the previous identity exists, the host gets different addresses. After its removal, the old addresses are
	// available again.
	old := r.boxes["gw"][h.Index-1]
	removeBoxes(t, old)
	if b := again("gw", "--subnet 10.60.0.0/16 -o mode=host-gw --ipv6 --subnet fd60::/64"); b.ip4 == old.ip4 {
		t.Errorf("%s was given away although %s leases it", b.ip4, former)
	}
	old = r.boxes["rt"][h.Index-1]
	removeBoxes(t, old)
	docker(t, h, "stop", "-t", "1", r.boxes["gw2"][h.Index-1].name, r.boxes["rt2"][h.Index-1].name)
	awaitStatusText(t, h, false, []string{"is no longer managed"})
	if err := runStatusRemedy(t.Context(), h, "its previous identity, "+former, "isthmus node rm", h); err != nil {
		t.Fatal(err)
	}
	again("rt", "--subnet 10.62.0.0/16 -o mode=routed --ipv6 --subnet fd62::/64", "--ip", old.ip4)
	awaitStatusText(t, h, false, []string{former})
}

// remove removes all networks and checks that none of their routes remain.
func (r *routes) remove(t *testing.T) {
	for name, boxes := range r.boxes {
		removeBoxes(t, boxes...)
		r.removeNetwork(t, name)
		delete(r.boxes, name)
	}
	each(t, r.Hosts(), func(h *lab.Host) error {
		return retry(20*time.Second, 200*time.Millisecond, func() error {
			out, err := h.Exec(t.Context(), "sh", "-c", "ip route show proto 105; ip -6 route show proto 105")
			if err == nil && out != "" {
				err = fmt.Errorf("routes are left: %s", out)
			}
			return err
		})
	})
}
