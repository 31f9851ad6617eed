//go:build e2e

package e2e

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/e2e/twin"
	"github.com/isthmus-net/isthmus/internal/seed"
)

// TestTwins is a differential test of the fast path. For any traffic and any change to the hosts, a network must
// deliver the same packets as its twin, an identical network with fast=off. The links segment packets and verify their
// checksums.
//
// By default, each change is applied once. With ISTHMUS_SOAK, the test continues for that duration and combines
// changes. ISTHMUS_SEED replays a run, and -run TestTwins/length selects the subtests with that name.
func TestTwins(t *testing.T) {
	t.Parallel()
	w, r := newTwins(t), seed.Rand(t)
	end := time.Now().Add(shortOrLong(0, soakTime(t)))
	for deck := 0; deck == 0 || time.Now().Before(end); deck++ {
		for _, p := range w.shuffledParts(r, min(deck, 2)) {
			if deck == 0 || time.Now().Before(end) {
				t.Run(p.name, p.do)
			}
		}
	}
}

var twinModes = [][2]string{
	{"gw", "-o mode=host-gw"}, {"routed", "-o mode=routed -o inbound=published"}, {"vxlan", "-o attach=macvlan"}, {"bridge", "-o attach=bridge"},
	{"gw-encrypted", "-o mode=host-gw -o encrypt=wireguard -o inbound=published"}, {"vxlan-encrypted", "-o encrypt=wireguard"},
}

type twins struct {
	*routes
	networks  []string // each network is followed by its twin
	sandboxes map[*box]string
	simple    bool // see twin.Pair.Simple
}

func emptyTwins(s *site) *twins {
	return &twins{routes: &routes{site: s, boxes: map[string][]*box{}}, sandboxes: map[*box]string{}}
}

func newTwins(t *testing.T) *twins {
	w := emptyTwins(newSite(t, lab.Config{Hosts: 2, Segmenting: true}))
	w.runOn(t, 0, "sysctl -w net.ipv6.conf.eth0.keep_addr_on_down=1 net.netfilter.nf_conntrack_acct=1")

	for _, mode := range twinModes {
		for _, fast := range []string{"auto", "off"} {
			name := mode[0] + "-" + fast
			w.create(t, name, fmt.Sprintf("--subnet 10.66.%[1]d.0/24 --ipv6 --subnet fd66:%[1]d::/64 %s -o fast=%s", len(w.networks), mode[1], fast))
			w.networks = append(w.networks, name)
			for _, b := range w.boxes[name] {
				w.locate(t, b)
			}
		}
	}
	return w
}

// fastPackets returns the number of packets that the fast path of the first host has forwarded.
func (s *site) fastPackets(t *testing.T) struct{ Out, In int } {
	var status struct{ Fast struct{ Out, In int } }
	if err := decode(lab.Must(t)(isthmus(t.Context(), s.Host(1), "status", "--json")), &status); err != nil {
		t.Fatal(err)
	}
	return status.Fast
}

func (w *twins) locate(t *testing.T, b *box) {
	w.sandboxes[b] = strings.TrimPrefix(strings.TrimSpace(docker(t, b.host, "inspect", "-f", "{{.NetworkSettings.SandboxKey}}", b.name)), "/var")
}

func (w *twins) pair(network string, six bool) twin.Pair {
	end := func(b *box) twin.End {
		return twin.End{Sandbox: b.host.Path(w.sandboxes[b]), IP: netip.MustParseAddr(map[bool]string{false: b.ip4, true: b.ip6}[six])}
	}
	return twin.Pair{A: end(w.boxes[network][0]), B: end(w.boxes[network][1]), Timeout: timeoutFor(15 * time.Second), Simple: w.simple}
}

// runOn runs commands on a host, or on both hosts if host is 0.
func (w *twins) runOn(t *testing.T, host int, commands string) {
	t.Helper()
	each(t, w.Hosts(), func(h *lab.Host) error {
		if host != 0 && host != h.Index {
			return nil
		}
		b, sandboxes := "b=", "sandboxes="
		for _, boxes := range w.boxes {
			b += " " + boxes[1].ip4 + " " + boxes[1].ip6
			sandboxes += " " + w.sandboxes[boxes[h.Index-1]]
		}
		_, err := h.Exec(t.Context(), "env", b, sandboxes, "peer="+w.Host(3-h.Index).IP().String(), "sh", "-ec", twinShell+commands)
		return err
	})
}

// shuffledParts returns each traffic scenario and each change once, in random order. Each change is combined with up to
// the given number of other changes.
func (w *twins) shuffledParts(r *rand.Rand, others int) (parts []part) {
	own := func() *rand.Rand { return rand.New(rand.NewPCG(r.Uint64(), 0)) } // a generator per part, so that skipping parts does not affect the others
	for _, scenario := range twin.Scenarios {
		r := own()
		parts = append(parts, part{scenario.Name, func(t *testing.T) { w.runScenario(t, scenario, r) }})
	}
	all := twinChanges()
	for _, first := range all {
		changes, name, r := []twinChange{first}, first.name, own()
		for _, i := range r.Perm(len(all))[:others] {
			if c := all[i]; (first.traits|c.traits)&alone == 0 && c.name != first.name {
				changes, name = append(changes, c), name+"+"+c.name
			}
		}
		parts = append(parts, part{name, func(t *testing.T) { w.round(t, changes, r) }})
	}
	r.Shuffle(len(parts), func(i, j int) { parts[i], parts[j] = parts[j], parts[i] })
	return append([]part{{"fast-path-used", w.areTwins}}, parts...)
}

// areTwins checks that exactly one network of each pair takes the fast path, even with the strict firewall.
func (w *twins) areTwins(t *testing.T) {
	w.runOn(t, 0, twinFirewall.do)
	defer w.runOn(t, 0, twinFirewall.undo)
	w.simple = true
	for i, network := range w.networks {
		s := w.stream(t, network, false)
		eventually(t, 90*time.Second, func() error {
			before := w.fastPackets(t)
			s.Sample()
			after := w.fastPackets(t)

			out := after.Out - before.Out
			in := after.In - before.In
			if fast := i%2 == 0; (out > 100) != fast || (in > 100) != fast {
				return fmt.Errorf("%s: the fast path sent %d packets and received %d", network, out, in)
			}
			return nil
		})
		s.Stop()
	}
}

// awaitFast waits until no leftover from an earlier round keeps a network on the kernel path.
func (w *twins) awaitFast(t *testing.T) {
	each(t, w.Hosts(), func(h *lab.Host) error {
		return retry(30*time.Second, 200*time.Millisecond, func() error {
			var networks []struct{ Fast string }
			out, err := isthmus(t.Context(), h, "networks", "--json")
			err = errors.Join(err, decode(out, &networks))
			for _, n := range networks {
				if n.Fast != "on" && n.Fast != "fast=off" {
					return errors.New(n.Fast)
				}
			}
			return err
		})
	})
}

func (w *twins) stream(t *testing.T, network string, six bool) *twin.Stream {
	s, err := twin.Start(w.pair(network, six))
	if err != nil {
		t.Fatalf("%s: %v", network, err)
	}
	t.Cleanup(s.Stop)
	return s
}

// runScenario runs a traffic scenario with the strict firewall in two pairs of twins: a pair whose connections the hosts
// track, and one other pair.
func (w *twins) runScenario(t *testing.T, scenario twin.Scenario, r *rand.Rand) {
	w.runOn(t, 0, twinFirewall.do)
	defer w.runOn(t, 0, twinFirewall.undo)
	w.awaitFast(t)
	var all sync.WaitGroup
	for _, mode := range []int{r.IntN(2), 2 + r.IntN(len(twinModes)-2)} {
		six, seed := r.IntN(2) == 0, r.Uint64()
		for _, network := range w.networks[2*mode:][:2] {
			all.Go(func() {
				if err := scenario.Do(w.pair(network, six), rand.New(rand.NewPCG(seed, 0))); err != nil {
					t.Errorf("%s: %v", network, err)
				}
			})
		}
	}
	all.Wait()
}

// A twinRound has one running stream in each network.
type twinRound struct {
	*twins
	streams []*twin.Stream
	six     []bool // by mode
	mode    int    // index of the mode whose containers are changed
}

// round compares the twins before, during and after a set of changes.
func (w *twins) round(t *testing.T, changes []twinChange, r *rand.Rand) {
	round := twinRound{twins: w, mode: r.IntN(len(twinModes))}
	w.runOn(t, 0, "inside 'ip route flush cache; ip -6 route flush cache'") // forget path MTUs from earlier rounds
	if r.IntN(3) > 0 {
		t.Log("behind the firewall")
		w.runOn(t, 0, twinFirewall.do)
		defer w.runOn(t, 0, twinFirewall.undo)
	}
	w.awaitFast(t)
	w.simple = r.IntN(2) == 0
	for i, network := range w.networks {
		if i%2 == 0 {
			round.six = append(round.six, r.IntN(2) == 0)
		}
		round.streams = append(round.streams, w.stream(t, network, round.six[i/2]))
	}
	var traits twinTraits
	for _, c := range changes {
		traits |= c.traits
	}
	before := round.agree(t, "before", 1, time.Minute, compareFlowing)

	started := time.Now()
	for _, c := range changes {
		round.change(t, c, c.do)
	}
	within, same := 3*time.Second, twin.Sample.Differences
	if traits&unannounced != 0 {
		within = 30 * time.Second
	}
	if traits&randomDrops != 0 {
		same = compareDeliveryRate
	}
	during := round.agree(t, "meanwhile", 2, within, same)
	if traits&harmless == 0 && slices.EqualFunc(before, during, func(a, b twin.Sample) bool { return a.Differences(b) == nil }) {
		t.Error("the change made no difference in any network")
	}

	for _, c := range slices.Backward(changes) {
		round.change(t, c, c.undo)
	}
	round.agree(t, "afterwards", 1, within+2*time.Since(started), twin.Sample.Differences) // TCP's backoff lasts as long as the outage
}

// compareFlowing compares the twins and also requires that all packets with a sufficient TTL arrive.
func compareFlowing(fast, plain twin.Sample) []string {
	if !plain.TCP || plain.DeliveryRate() < 88 {
		return []string{fmt.Sprintf("on the kernel path: %v", plain)}
	}
	return fast.Differences(plain)
}

func compareDeliveryRate(fast, plain twin.Sample) []string {
	if a, b := fast.DeliveryRate(), plain.DeliveryRate(); max(a, b)-min(a, b) > 15 {
		return []string{fmt.Sprintf("%d and %d %% arrive", a, b)}
	}
	return nil
}

func (r twinRound) change(t *testing.T, c twinChange, commands string) {
	if c.traits&perContainer == 0 {
		r.runOn(t, c.host, commands)
		return
	}
	for i := 2 * r.mode; i < 2*r.mode+2; i++ {
		b := r.boxes[r.networks[i]][1]
		addresses, sandbox := "--ip "+b.ip4+" --ip6 "+b.ip6, r.sandboxes[b]
		if commands != "" {
			r.runOn(t, c.host, fmt.Sprintf("name=%s net=%s addresses='%s'; %s", b.name, b.network, addresses, commands))
		} else { // move the container to the other host
			removeBoxes(t, b)
			*b = *run(t, r.Host(3-b.host.Index), b.name, b.network, strings.Fields(addresses)...)
		}
		if r.locate(t, b); r.sandboxes[b] != sandbox {
			eventually(t, 10*time.Second, func() error { return r.streams[i].SetResponder(r.pair(b.network, r.six[r.mode]).B) })
		}
	}
}

// agree waits until each network has matched its twin the given number of times in a row, and returns the last samples.
func (r twinRound) agree(t *testing.T, when string, times int, within time.Duration, differences func(fast, plain twin.Sample) []string) []twin.Sample {
	t.Helper()
	seen, agreed := make([]twin.Sample, len(r.streams)), make([]int, len(twinModes))
	for started, looks := time.Now(), 0; slices.Min(agreed) < times; looks++ {
		// Allow enough samples for a busy machine, but not so many that twins match by chance.
		late := time.Since(started) > within && looks >= int(3*within/time.Second)
		var all sync.WaitGroup
		for i, s := range r.streams {
			all.Go(func() { seen[i] = s.Sample() })
		}
		all.Wait()
		var failed error
		for m, mode := range twinModes {
			if found := differences(seen[2*m], seen[2*m+1]); found == nil {
				agreed[m]++
			} else if agreed[m] < times {
				agreed[m] = 0
				failed = errors.Join(failed, fmt.Errorf("%s, IPv6 %v: %s", mode[0], r.six[m], strings.Join(found, "; ")))
			}
		}
		if late && failed != nil {
			t.Errorf("%s, with the fast path and without:\n%v", when, failed)
			break
		}
	}
	return seen
}

// A twinChange is a change to the hosts that affects both twins equally.
type twinChange struct {
	name     string
	host     int    // 0 for both hosts
	do, undo string // shell commands, which can use twinShell
	traits   twinTraits
}

type twinTraits int

const (
	harmless     twinTraits = 1 << iota // may have no effect on the traffic
	randomDrops                         // drops random packets, so only the delivery rate is compared
	unannounced                         // causes no kernel notification, or the hosts have to reconnect
	alone                               // is never combined with another change
	perContainer                        // runs for the second container of one pair of twins, with $name, $net and $addresses
)

// twinShell defines helpers for the changes. Scripts can also use $peer (the other host), $b (the addresses of the
// second containers) and $sandboxes (the sandboxes of the local containers).
const twinShell = `
both() {
	xt=iptables ip=ip route=ip chain=DOCKER-USER nets=10.66.0.0/16; eval "$1"
	xt=ip6tables ip=ip6 route='ip -6' chain=FORWARD nets=fd66::/16; eval "$1"
}
links() { for path in /sys/class/net/$1; do link=${path##*/}; eval "$2"; done; }
inside() { for ns in $sandboxes; do nsenter --net=$ns sh -ec "$1"; done; }
forget() { conntrack -D -p $1 --dport 6000 || :; conntrack -D -p $1 --dport 6001 || :; }
restart() { docker plugin disable -f isthmus; docker plugin set isthmus $1; docker plugin enable isthmus; }
tbf='root tbf rate 200kbit burst 16k limit 4k'
`

// twinFirewall is a strict firewall. It drops invalid packets, TCP connections that do not start with a SYN, and FTP
// data connections that the conntrack helper did not expect.
var twinFirewall = twinChange{name: "firewall", undo: "nft delete table inet strict", do: fmt.Sprintf(`
	cd /proc/sys/net/netfilter; echo %.0f >nf_conntrack_tcp_timeout_unacknowledged; echo 2 >nf_conntrack_tcp_timeout_close
	nft 'table inet strict {
		ct helper ftp { type "ftp" protocol tcp; }
		chain helpers { type filter hook prerouting priority 0; tcp dport 21 ct helper set "ftp"; }
		chain forward {
			type filter hook forward priority 5
			meta l4proto { tcp, udp } ct state invalid drop
			ct state new tcp flags & (syn | ack) != syn drop
			ct state new tcp dport 20000-20999 drop
		}
	}'`, twin.ConntrackTimeout.Seconds())}

// iptablesChange returns a change that inserts a rule for both IPv4 and IPv6.
func iptablesChange(name, rule string, traits twinTraits) twinChange {
	return twinChange{name, 0, "both '" + rule + "'", "both '" + strings.ReplaceAll(rule, " -I ", " -D ") + "'", traits}
}

// nftChange returns a change that adds an nftables rule for the traffic of the first containers.
func nftChange(name, hook, rule string, traits twinTraits) twinChange {
	return inTable("inet", name, hook, "meta l4proto { tcp, udp } th dport 6000-6001 "+rule, traits)
}

func inTable(family, name, hook, rule string, traits twinTraits) twinChange {
	table := "table " + family + " twin-" + name
	return twinChange{name, 0, "nft '" + table + " { chain c { type filter hook " + hook + "; " + rule + "; }; }'", "nft delete " + table, traits}
}

func (c twinChange) on(host int) twinChange {
	c.host = host
	return c
}

// flushConntrack makes a change delete the conntrack entries of the given protocols when it is applied and when it is
// undone.
func (c twinChange) flushConntrack(protocols ...string) twinChange {
	for _, p := range protocols {
		c.do, c.undo = c.do+"; forget "+p, c.undo+"; forget "+p
	}
	return c
}

func twinChanges() []twinChange {
	const forward, raw = "forward priority 0", "prerouting priority -350"
	const udp, tcp, nat = "$xt -I $chain -s $nets -p udp ", "$xt -I $chain -s $nets -p tcp ", "$xt -t mangle -I FORWARD -p udp --sport 6000 -m conntrack --ctstate NEW -j DROP; $xt -t nat -I "
	return []twinChange{
		// Rules that treat a flow as a whole.
		iptablesChange("drop", udp+"-j DROP; "+tcp+"-j DROP", 0).on(1),
		iptablesChange("drop-answers", udp+"--sport 6000 -j DROP", 0).on(2),
		iptablesChange("drop-tunnels", "$xt -I INPUT -p udp -m multiport --dports 8475,8477 -j DROP", 0).on(2),
		nftChange("reject", forward, "reject", 0),
		nftChange("reset", forward, "meta l4proto tcp reject with tcp reset", alone).on(2), // another rule could hide it before it affects both twins
		nftChange("mark", forward, "meta mark set 7", harmless),
		iptablesChange("dscp", "$xt -t mangle -I FORWARD -s $nets -j DSCP --set-dscp 8", 0),

		// Rules that distinguish between the packets of a flow.
		iptablesChange("length", udp+"-m length --length 300:700 -j DROP", 0).on(1),
		iptablesChange("string", udp+"-m string --algo bm --string AAAA -j DROP", 0).on(2),
		iptablesChange("u32", udp+"-m u32 --u32 56=0x41414141 -j DROP", 0),
		iptablesChange("psh", tcp+"--tcp-flags PSH PSH -j DROP", 0),
		iptablesChange("legacy", "$xt-legacy -t mangle -I FORWARD -s $nets -p udp -m length --length 300:700 -j DROP", unannounced).on(1),
		iptablesChange("tunnel-length", "$xt -I INPUT -p udp -m multiport --dports 8475,8477 -m length --length 300:700 -j DROP", 0).on(2),
		iptablesChange("tunnel-limit", "$xt -I OUTPUT -p udp --dport 8475 -m hashlimit --hashlimit-above 50/sec --hashlimit-name twin -j DROP", randomDrops).on(1),
		nftChange("nft-length", forward, "meta length 300-700 drop", 0).on(2),
		nftChange("content", forward, "meta l4proto udp @th,64,8 0x41 drop", 0),
		nftChange("volume", forward, "ct original bytes > 30000 drop", 0),
		nftChange("random", forward, "numgen random mod 2 0 drop", randomDrops).on(1),
		nftChange("limit", raw, "limit rate over 50/second drop", randomDrops).on(1),
		inTable("inet", "ttl", forward, "udp dport 6000 ip ttl < 9 drop; udp dport 6000 ip6 hoplimit < 9 drop", 0),
		inTable("netdev", "ingress", "ingress device eth0 priority 0", "udp dport { 6000, 8475 } meta length 400-700 drop", 0).on(2),
		inTable("bridge", "bridge", "prerouting priority 0", "udp dport 6000 meta length 400-700 drop", 0).on(1),

		// Connection tracking.
		twinChange{name: "forgotten", do: ":", undo: ":", traits: harmless}.flushConntrack("tcp", "udp"),
		iptablesChange("untracked", "$xt -t raw -I PREROUTING -s $nets -j CT --notrack", harmless|alone).flushConntrack("tcp"),
		iptablesChange("zone", "$xt -t raw -I PREROUTING -s $nets -p tcp -j CT --zone 5", harmless|alone).flushConntrack("tcp"),
		iptablesChange("dnat", nat+"PREROUTING -p udp --dport 6000 -j DNAT --to-destination :9", alone).on(1).flushConntrack("udp"),
		iptablesChange("snat", nat+"POSTROUTING -p udp --dport 6000 -j MASQUERADE", alone).on(2).flushConntrack("udp"),

		// Routes and interfaces.
		{"blackhole", 1, "both '$route rule add from $nets ipproto udp prio 98 blackhole'", "both '$route rule del prio 98'", 0},
		{"unreachable", 1, "for to in $b; do ip route add unreachable $to metric 1; done", "for to in $b; do ip route del unreachable $to metric 1; done", 0},
		{"uplink-down", 2, "ip route save default >/tmp/default; ip link set eth0 down", "ip link set eth0 up; ip route restore </tmp/default", unannounced | alone},
		{"uplink-mtu", 0, "ip link set eth0 mtu 1420", "ip link set eth0 mtu 1500", harmless | unannounced | alone},
		{"gro-off", 2, "ethtool -K eth0 gro off", "ethtool -K eth0 gro on", harmless},
		{"offloads-off", 1, "ethtool -K eth0 tx off", "ethtool -K eth0 tx on", harmless},
		{"path-mtu", 0, "ip route add $peer dev eth0 mtu 1420", "ip route del $peer dev eth0", harmless | unannounced | alone},
		{"container-mtu", 2, "inside 'ip link set eth0 alias $(ip link show eth0 | grep -Po \"mtu \\K\\d+\") mtu 1280'",
			"inside 'ip link set eth0 mtu $(ip link show eth0 | grep -Po \"alias \\K\\d+\")'", harmless | unannounced | alone},
		{"tbf-container", 2, "links 'is-p*' 'tc qdisc add dev $link $tbf'", "links 'is-p*' 'tc qdisc del dev $link root'", randomDrops},
		{"tbf-tunnel", 1, "links 'is-v*' 'tc qdisc add dev $link $tbf'", "links 'is-v*' 'tc qdisc del dev $link root'", randomDrops},
		{"ifb", 1, `links 'is-p*' 'ifb=twin${link#is-p}; ip link add $ifb up type ifb; tc qdisc add dev $ifb $tbf; tc qdisc replace dev $link clsact
			tc filter add dev $link ingress u32 match u32 0 0 action mirred egress redirect dev $ifb'`,
			"links 'is-p*' 'tc qdisc del dev $link clsact; ip link del twin${link#is-p}'", randomDrops | unannounced},

		// Containers, and the plugin.
		{"disconnected", 2, "docker network disconnect $net $name", "docker network connect $addresses $net $name; docker restart -t 0 $name", perContainer | alone | unannounced},
		{"moved", 2, "", "", perContainer | alone | unannounced},
		{"plugin-restarted", 0, "restart FAST=auto", "", harmless | alone | unannounced},
		{"fast-off", 1, "restart FAST=off", "restart FAST=auto", harmless | alone | unannounced},
	}
}
