//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// policyEngine is the Debian release whose Docker Engine, 28 or later, supports network policy.
const policyEngine = "sid"

// policyNetworks covers each mode that this kernel supports, both paths, and encryption. TestMachinePolicy covers ipvlan.
var policyNetworks = []struct{ name, args string }{
	{"vxlan", "--subnet 10.70.0.0/24 --ipv6 --subnet fd70::/64"},
	{"kernel-path", "--subnet 10.71.0.0/24 --ipv6 --subnet fd71::/64 -o fast=off -o gateway=distributed"},
	{"encrypted", "--subnet 10.72.0.0/24 --ipv6 --subnet fd72::/64 -o encrypt=on"},
	{"host-gw", "--subnet 10.73.0.0/24 --ipv6 --subnet fd73::/64 -o mode=host-gw"},
	{"routed", "--subnet 10.74.0.0/24 --ipv6 --subnet fd74::/64 -o mode=routed"},
	{"macvlan", "--subnet 10.75.0.0/24 --ipv6 --subnet fd75::/64 -o mode=macvlan -o parent=eth0"},
}

// TestPolicy tests allow_from and allow_to on two hosts.
func TestPolicy(t *testing.T) {
	t.Parallel()

	s := newSite(t, lab.Config{Hosts: 2, Engine: selectedEngine(policyEngine)}, "METRICS=127.0.0.1:7951")
	for _, n := range policyNetworks {
		s.createNetwork(t, n.name, strings.Fields(n.args))
		t.Run(n.name, func(t *testing.T) { whoReachesWhom(t, s, n.name) })
	}
	runAllParts(t, []part{
		s.part("published-ports", policyOfPublishedPorts),
		s.part("two-networks", policyInTwoNetworks),
		s.part("address-reuse", policyAfterAddressReuse),
		s.part("diagnosis", explainsDenials),
		s.part("invalid", refusesInvalidLists),
		s.part("defaults", policyDefaults),
		s.part("router-advertisement", policyWithAutoconfiguration),
		s.part("killed-during-disconnect", killedDuringDisconnect),
	})
}

// restricted starts a container with endpoint options, such as "alias=web" and "allow_to=none", and removes it at the end of
// the test.
func restricted(t *testing.T, h *lab.Host, name, network string, options []string, args ...string) *box {
	t.Helper()
	b := run(t, h, name, withOptions(network, options...), args...)
	t.Cleanup(func() { removeBoxes(t, b) })
	b.network = network
	if err := b.inspect(t.Context()); err != nil {
		t.Fatal(err)
	}
	return b
}

func withOptions(network string, options ...string) string {
	text := "name=" + network
	for _, o := range options {
		if strings.HasPrefix(o, "allow") {
			o = "driver-opt=" + o
		}
		text += "," + o
	}
	return text
}

// An attempt is a connection and its expected outcome. how is tcp:PORT, udp, http:PORT or ping.
type attempt struct {
	from func(context.Context, ...string) (string, error)
	who  string
	to   string
	how  string
	want bool
}

func allowed(from *box, to, how string) attempt { return from.tries(to, how, true) }
func denied(from *box, to, how string) attempt  { return from.tries(to, how, false) }

func (b *box) tries(to, how string, want bool) attempt { return attempt{b.exec, b.name, to, how, want} }

// unanswered matches the errors of a client that has run, and whose packets got no answer. docker-proxy accepts the
// connection first, and a host refuses a port that is not published.
var unanswered = regexp.MustCompile(`100% packet loss|ping: sendto: |box: .*(i/o timeout|deadline exceeded|received 0 of|not permitted|(connect|read): permission denied|connection re(set|fused)|unreachable|no route|EOF)`)

// isDenial reports whether the network, and not the test setup or DNS, has made an attempt fail.
func isDenial(err error) bool {
	return err != nil && unanswered.MatchString(err.Error()) && !strings.Contains(err.Error(), "lookup ")
}

func (a attempt) run(ctx context.Context) error {
	args := []string{"ping", "-c", "2", "-i", "0.5", "-W", "1", a.to}
	switch kind, port, _ := strings.Cut(a.how, ":"); kind {
	case "tcp":
		args = []string{"box", "tcp", "--timeout", "1500ms", "--port", port, a.to}
	case "udp":
		args = []string{"box", "udp", "--timeout", "1500ms", a.to}
	case "http":
		args = []string{"box", "get", "--timeout", "1500ms", "http://" + net.JoinHostPort(a.to, port)}
	}
	if out, err := a.from(ctx, args...); err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}

	return nil
}

// checkAttempts waits until all allowed attempts succeed, which shows that the names have spread. It then checks that
// the other attempts fail.
func checkAttempts(t *testing.T, attempts ...attempt) {
	t.Helper()
	for _, want := range []bool{true, false} {
		var wait sync.WaitGroup
		for _, a := range attempts {
			if a.want != want {
				continue
			}
			wait.Go(func() {
				err := a.run(t.Context())
				if want && err != nil {
					err = retry(30*time.Second, 100*time.Millisecond, func() error { return a.run(t.Context()) })
				}
				if (want && err != nil) || (!want && !isDenial(err)) {
					t.Errorf("%s to %s by %s: got %v, want success: %t", a.who, a.to, a.how, err, want)
				}
			})
		}
		wait.Wait()
	}
}

// checkTraces checks that isthmus trace predicts the outcome of each attempt.
func checkTraces(t *testing.T, h *lab.Host, attempts ...attempt) {
	t.Helper()

	for _, a := range attempts {
		to := a.to
		if _, port, hasPort := strings.Cut(a.how, ":"); hasPort {
			to = net.JoinHostPort(to, port)
		} else if a.how == "udp" {
			to = net.JoinHostPort(to, "7000/udp")
		}

		expectTrace(t, h, a.want, "", a.who, to)
	}
}

func whoReachesWhom(t *testing.T, s *site, network string) {
	h1, h2 := s.Host(1), s.Host(2)
	web := restricted(t, h1, "web-1", network, []string{"alias=web", "allow_to=db:7000 db:7000/udp"})
	near := restricted(t, h2, "web-2", network, []string{"alias=web"})
	admin, other := restricted(t, h1, "admin", network, nil), restricted(t, h1, "other", network, nil)
	around := func(ip string, hostBits int) netip.Prefix {
		a := netip.MustParseAddr(ip)
		return netip.PrefixFrom(a, a.BitLen()-hostBits).Masked()
	}
	db := restricted(t, h2, "db", network, []string{
		fmt.Sprintf("allow_from=web:7000 web:7000/udp %s:80 [%s]:80 %s:7000/udp [%s]:6990-7010/udp", admin.ip4, admin.ip6, around(admin.ip4, 8), around(admin.ip6, 64)),
		"allow_to=none",
	})
	locked := restricted(t, h2, "locked", network, []string{"allow_from=admin"})
	attempts := []attempt{allowed(web, "db", "tcp:7000")}
	for _, ip := range []func(*box) string{ip4, ip6} {
		attempts = append(attempts,
			// by name
			allowed(web, ip(db), "tcp:7000"),
			allowed(web, ip(db), "udp"),
			allowed(web, ip(db), "ping"),
			allowed(near, ip(db), "tcp:7000"),
			denied(near, ip(db), "http:80"),
			denied(other, ip(db), "tcp:7000"),
			// by address
			allowed(admin, ip(db), "http:80"),
			denied(admin, ip(db), "tcp:7000"),
			denied(other, ip(db), "http:80"),
			// by prefix
			allowed(other, ip(db), "udp"),
			allowed(admin, ip(locked), "udp"),
			denied(other, ip(locked), "udp"),
			denied(other, ip(locked), "ping"),
			// allow_to
			denied(db, ip(other), "tcp:7000"),
			denied(db, ip(near), "ping"),
			denied(web, ip(other), "udp"),
			// no list in that direction
			allowed(other, ip(web), "tcp:7000"),
			allowed(locked, ip(other), "tcp:7000"),
		)
	}
	checkAttempts(t, attempts...)
	checkTraces(t, h1, attempts...)

	var networks []struct{ Fast string }
	if err := decode(lab.Must(t)(isthmus(t.Context(), h1, "networks", "--json")), &networks); err != nil {
		t.Fatal(err)
	}
	fast := networks[len(networks)-1].Fast
	if (network == "vxlan" && fast != "on") || (network == "kernel-path" && fast == "on") {
		t.Errorf("the fast path is %q", fast)
	}
	eventually(t, time.Minute, func() error { _, err := h2.Exec(t.Context(), "isthmus", "status"); return err })
}

// policyOfPublishedPorts covers the ports of a default overlay and of a routed network.
func policyOfPublishedPorts(t *testing.T, s *site) {
	h := s.Host(2)
	client, err := s.Station(t.Context(), "client", netip.MustParsePrefix(outside+"/24"))
	if err != nil {
		t.Fatal(err)
	}
	for _, network := range []string{"vxlan", "host-gw"} {
		t.Run(network, func(t *testing.T) {
			ports := []string{"-p", "8080:80", "-p", "8070:7000", "-p", "8071:7001"}
			restricted(t, h, "site", network, []string{"allow_from=any:80 " + outside + ":7000 web:7001 10.70.0.0/24:7001 10.73.0.0/24:7001"}, ports...)
			at := h.IP().String()
			checkAttempts(t,
				attempt{client.Exec, "client", at, "http:8080", true},
				attempt{s.Host(1).Exec, "host1", at, "http:8080", true},
				attempt{h.Exec, "host2", "127.0.0.1", "http:8080", true},
				attempt{client.Exec, "client", at, "tcp:8070", true},
				attempt{s.Host(1).Exec, "host1", at, "tcp:8070", false},
				attempt{h.Exec, "host2", "127.0.0.1", "tcp:8070", false},
			)
			expectTrace(t, h, true, "has the entry any:80", "host2:8080")
			expectTrace(t, h, false, "add the entry `any:7001`", "host2:8071")

			// Containers connect from an address of a host, whatever their names are.
			restricted(t, h, "for-host1", network, []string{"allow_from=" + s.Host(1).IP().String()}, "-p", "8072:7000")
			restricted(t, h, "for-gateways", network, []string{"allow_from=10.70.0.1 10.73.0.0/24"}, "-p", "8073:7000")
			for _, from := range s.Hosts() {
				web := restricted(t, from, "web-"+from.Name, network, []string{"alias=web"})
				attempts := []attempt{allowed(web, at, "http:8080"), denied(web, at, "tcp:8070"), web.tries(at, "tcp:8072", from != h), web.tries(at, "tcp:8073", from == h)}

				checkAttempts(t, attempts...)
				checkTraces(t, from, attempts...)
			}
		})
	}
}

func policyInTwoNetworks(t *testing.T, s *site) {
	h := s.Host(1)
	docker(t, h, "network", "create", "local")
	inBridge, inRouted, inVXLAN := restricted(t, h, "in-bridge", "local", nil), restricted(t, s.Host(2), "in-routed", "routed", nil), restricted(t, s.Host(2), "in-vxlan", "vxlan", nil)
	both := restricted(t, h, "both", "vxlan", []string{"allow_from=in-vxlan:7000", "allow_to=none"}, "--network", "local", "--network", "routed")
	ipIn := func(network string) string {
		return docker(t, h, "inspect", "-f", fmt.Sprintf("{{(index .NetworkSettings.Networks %q).IPAddress}}", network), both.name)
	}
	checkAttempts(t,
		allowed(inVXLAN, both.ip4, "tcp:7000"),
		denied(inVXLAN, both.ip4, "http:80"),
		denied(both, inVXLAN.ip4, "udp"),
		allowed(inBridge, ipIn("local"), "http:80"),
		allowed(both, inBridge.ip4, "udp"),
		allowed(inRouted, ipIn("routed"), "http:80"),
		allowed(both, inRouted.ip6, "udp"),
		attempt{h.Exec, "host1", ipIn("local"), "http:80", false},
		attempt{h.Exec, "host1", ipIn("routed"), "http:80", false},
		denied(both, s.Host(2).IP().String(), "ping"),
	)
	docker(t, h, "network", "disconnect", "routed", both.name)
	docker(t, h, "network", "connect", "--driver-opt", "allow_from=in-routed:80", "routed", both.name)
	checkAttempts(t, allowed(inRouted, ipIn("routed"), "http:80"), denied(inRouted, ipIn("routed"), "tcp:7000"), allowed(inVXLAN, both.ip4, "tcp:7000"))
	docker(t, h, "network", "disconnect", "vxlan", both.name)
	checkAttempts(t, allowed(both, s.Host(2).IP().String(), "ping"), denied(inRouted, ipIn("routed"), "tcp:7000"))
}

// policyAfterAddressReuse also checks that restarts of both plugins neither open nor interrupt anything.
func policyAfterAddressReuse(t *testing.T, s *site) {
	db := restricted(t, s.Host(2), "db", "vxlan", []string{"allow_from=web:7000/udp"})
	for _, h := range s.Hosts() {
		web := run(t, h, "web", "vxlan", "--hostname", "box") // the host name is also a DNS name
		checkAttempts(t, allowed(web, db.ip4, "udp"))
		stream := web.begin(t, "box", "stream", "--over", "udp", "--for", "8s", "--interval", "5ms", db.ip4)
		kill(t, s.Host(1))
		kill(t, s.Host(2))
		stream.lossless(t, 200, 40*time.Second)
		docker(t, h, "rename", "web", "renamed")
		eventually(t, 20*time.Second, func() error {
			if web.name = "renamed"; denied(web, db.ip4, "udp").run(t.Context()) == nil {
				return fmt.Errorf("the container on %s keeps its rights after a rename", h.Name)
			}
			return nil
		})
		docker(t, h, "rename", "renamed", "web")
		web.name = "web"
		checkAttempts(t, allowed(web, db.ip4, "udp"))
		removeBoxes(t, web)
		successor, witness := run(t, h, "successor", "vxlan", "--ip", web.ip4), run(t, s.Host(2), "witness", "vxlan")
		checkAttempts(t, allowed(successor, witness.ip4, "udp"), denied(successor, db.ip4, "udp"))
		removeBoxes(t, successor, witness)
	}
	// An idle socket of the plugin occupies each interface, also after a restart, so that the container cannot use AF_XDP.
	eventually(t, 30*time.Second, func() error {
		out, err := db.host.Exec(t.Context(), "sh", "-c", `nsenter -n -t "$(docker inspect -f '{{.State.Pid}}' db)" cat /proc/net/protocols`)
		if err == nil && strings.Contains(out, "\nXDP ") && !regexp.MustCompile(`\nXDP +\d+ +3 `).MatchString(out) {
			err = fmt.Errorf("want AF_XDP sockets for lo, eth0 and eth1:\n%s", out)
		}
		return err
	})
}

// killedDuringDisconnect kills the plugin between Leave and DeleteEndpoint, when Docker returns the interface to the host.
func killedDuringDisconnect(t *testing.T, s *site) {
	h := s.Host(1)
	s.createNetwork(t, "back", strings.Fields("--subnet 10.69.0.0/24 -o vip.client=10.69.0.200"), h)

	client := restricted(t, h, "client", "back", nil)
	server := restricted(t, h, "server", "back", []string{"allow_from=client:80"})
	checkAttempts(t, allowed(client, server.ip4, "http:80"))

	sh(t, h, `docker network disconnect back server &
		while kill -0 $! && ! grep -q is-e /proc/net/dev; do :; done
		kill -9 `+pluginPID(t, h)+`; wait $!`)

	pid := docker(t, h, "inspect", "-f", "{{.State.Pid}}", server.name)
	eventually(t, 30*time.Second, func() error {
		if out := sh(t, h, "nsenter -n -t "+pid+" nft list tables"); strings.Contains(out, "isthmus") {
			return fmt.Errorf("a container without networks has these tables:\n%s", out)
		}

		return nil
	})

	docker(t, h, "network", "connect", "--driver-opt", "allow_from=client:7000", "back", server.name)
	if err := server.inspect(t.Context()); err != nil {
		t.Fatal(err)
	}

	checkAttempts(t, allowed(client, server.ip4, "tcp:7000"), denied(client, server.ip4, "http:80"), allowed(server, "10.69.0.200", "tcp:7000"))
}

// expectTrace runs isthmus trace, and checks its exit status and that its output contains a text.
func expectTrace(t *testing.T, h *lab.Host, well bool, text string, args ...string) string {
	t.Helper()
	out, err := h.Command(t.Context(), append([]string{"isthmus", "trace"}, args...)...).CombinedOutput()
	lacksDenial := !well && !strings.Contains(string(out), string(problem.TraceDenied))
	if (err == nil) != well || !strings.Contains(string(out), text) || lacksDenial {
		t.Errorf("trace %v: got %v, want success: %t, and %q in:\n%s", args, err, well, text, out)
	}
	return string(out)
}

func explainsDenials(t *testing.T, s *site) {
	h1, h2 := s.Host(1), s.Host(2)
	web, other := restricted(t, h1, "shop-web-1", "host-gw", []string{"alias=web"}), restricted(t, h1, "other", "host-gw", nil)
	db := restricted(t, h2, "db", "host-gw", []string{"allow_from=web:7000 typo", "allow_to=none"})
	checkAttempts(t, allowed(web, db.ip4, "tcp:7000"))
	counter := regexp.MustCompile(`(?m)^isthmus_policy_denied_packets_total\{reason="allow_from"\} (\S+)$`)
	dropped := func() string {
		return counter.FindStringSubmatch(lab.Must(t)(h2.Exec(t.Context(), "box", "get", "http://127.0.0.1:7951/metrics")))[1]
	}
	before := dropped()
	for _, h := range s.Hosts() {
		expectTrace(t, h, true, "has the entry web:7000", "web", "db:7000")
		expectTrace(t, h, true, "has the entry web:7000", "-6", "web", "db")
		expectTrace(t, h, false, "add the entry `web:53/udp` to allow_from of db", "web", "db:53/udp")
		expectTrace(t, h, false, "replace none with `other:80` in allow_to of db", "db", "other:80")
		expectTrace(t, h, false, "replace none with `203.0.113.1:443`", "db", "203.0.113.1:443")
	}
	if now := dropped(); now != before {
		t.Errorf("the probes of isthmus raised the metric from %s to %s", before, now)
	}
	checkAttempts(t, denied(other, db.ip4, "tcp:7000"), denied(db, other.ip6, "ping"))
	out := lab.Must(t)(isthmus(t.Context(), h2, "endpoints"))
	for _, want := range []string{"allow_from  web:7000 typo", "allow_to    none", "is named typo", "tcp 7000 from other (" + other.ip4 + ")", "icmp to other (" + other.ip6 + ")"} {
		if !strings.Contains(out, want) {
			t.Errorf("isthmus endpoints lacks %q:\n%s", want, out)
		}
	}
	if dropped() == before {
		t.Errorf("the metric remains at %s", before)
	}
	// The entries that the traces recommend allow the connections.
	var entries []string
	for _, source := range []string{"other", "host1"} {
		entry := regexp.MustCompile("add the entry `([^`]+)`").FindStringSubmatch(expectTrace(t, h1, false, "add the entry", source, "db:7000"))
		if entry == nil {
			t.FailNow()
		}
		entries = append(entries, entry[1])
	}
	opened := restricted(t, h2, "opened", "host-gw", []string{"allow_from=" + strings.Join(entries, " ")})
	checkAttempts(t, allowed(other, opened.ip4, "tcp:7000"), attempt{h1.Exec, "host1", opened.ip4, "tcp:7000", true})

	// The next owner of an address is not blamed for its denials.
	docker(t, h1, "stop", "-t", "0", other.name)
	next := restricted(t, h1, "next", "host-gw", []string{"ip=" + other.ip4})
	resolves(t, db, next.name, next)

	if out := lab.Must(t)(isthmus(t.Context(), h2, "endpoints")); !strings.Contains(out, "tcp 7000 from "+other.ip4) || strings.Contains(out, "from shop-web-1") {
		t.Errorf("isthmus endpoints prints:\n%s", out)
	}
}

func refusesInvalidLists(t *testing.T, s *site) {
	h := s.Host(1)
	for option, want := range map[string]string{"allow_from=web:http": `invalid entry "web:http"`, "allow_to=": "the list is empty", "allow-from=web": "allow_from, allow_to"} {
		if _, err := h.Docker(t.Context(), "run", "--rm", "--network", withOptions("vxlan", option), lab.Image, "true"); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want an error with %q", option, err, want)
		}
	}
	if _, err := createNetwork(t.Context(), h, "invalid", "-o", "allow_from=5432"); err == nil || !strings.Contains(err.Error(), "any:5432") {
		t.Errorf("got %v for a network with an invalid default", err)
	}
}

func policyDefaults(t *testing.T, s *site) {
	h1, h2 := s.Host(1), s.Host(2)
	s.createNetwork(t, "front", []string{"--subnet", "10.79.0.0/24", "-o", "allow_from=proxy.front:80 admin"}, h1)
	s.createNetwork(t, "front", []string{"--subnet", "10.79.0.0/24"}, h2)
	awaitProblem(t, h1, problem.PolicyDiffers, "host2", "proxy.front:80")
	awaitProblem(t, h2, problem.PolicyDiffers, "host1", "no allow list")

	s.removeNetwork(t, "front", h2)
	s.createNetwork(t, "front", []string{"--subnet", "10.79.0.0/24", "-o", "allow_from=admin,proxy.front:80"}, h2)

	wiki := restricted(t, h1, "wiki", "front", nil)
	proxy := restricted(t, h2, "proxy", "front", nil)
	checkAttempts(t, allowed(proxy, wiki.ip4, "http:80"), denied(wiki, proxy.ip4, "http:80"))
	expectTrace(t, h1, false, "set `proxy.front:80 admin proxy:7000`", "proxy", "wiki:7000")
	s.awaitHealthy(t)

	if out := sh(t, h1, "isthmus networks"); !strings.Contains(out, `allow_from="proxy.front:80 admin"`) {
		t.Errorf("isthmus networks does not show the default:\n%s", out)
	}
	if seconds := wiki.must(t, "cat", "/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_close_wait"); seconds != "3600" {
		t.Errorf("a half-closed connection expires after %s s", seconds)
	}
}

// awaitHealthy waits until isthmus status succeeds on all hosts.
func (s *site) awaitHealthy(t *testing.T) {
	t.Helper()

	for _, h := range s.Hosts() {
		eventually(t, time.Minute, func() error { return checkHealthy(t, h, nil) })
	}
}

// policyWithAutoconfiguration adds a router that advertises the subnet of the macvlan network, and that is also the DNS
// server of a container.
func policyWithAutoconfiguration(t *testing.T, s *site) {
	each(t, s.Hosts(), func(h *lab.Host) error {
		_, err := h.Exec(t.Context(), "sysctl", "-w", "net.ipv6.conf.eth0.accept_ra=0")
		return err
	})

	router := (&lan{site: s}).station(t, "router", "10.75.0.250/24", "fd75::ffff/64")
	begin(t, router, "sh", "-c", "exec dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --leasefile-ro --address=/example.test/192.0.2.1 "+
		"--dhcp-range=fd75::,ra-only --ra-param=eth0,4 2>&1")

	early := restricted(t, s.Host(1), "early", "macvlan", []string{"alias=web"})
	db := restricted(t, s.Host(2), "db", "macvlan", []string{"allow_from=web:7000", "allow_to=10.75.0.250:53/udp"}, "--dns", "10.75.0.250")
	late := restricted(t, s.Host(1), "late", "macvlan", []string{"alias=web"})

	for _, web := range []*box{early, late} {
		eventually(t, time.Minute, func() error {
			if out := web.must(t, "ip", "-6", "addr"); !strings.Contains(out, "dynamic") || strings.Contains(out, "tentative") {
				return fmt.Errorf("%s has no autoconfigured address:\n%s", web.name, out)
			}
			return nil
		})

		checkAttempts(t, allowed(web, db.ip6, "tcp:7000"))
		checkTraces(t, web.host, allowed(web, db.ip6, "tcp:7000"))
	}

	db.must(t, "nslookup", "-type=a", "example.test")
}
