//go:build e2e

package e2e

import (
	"fmt"
	"strings"

	"github.com/isthmus-net/isthmus/e2e/twin"
)

// A twinChange is what somebody does to hosts, for both twins alike.
type twinChange struct {
	name     string
	host     int    // 0: both
	do, undo string // for the shell, after twinShell
	traits   twinTraits
}

type twinTraits int

const (
	harmless    twinTraits = 1 << iota // the same may arrive as before
	byChance                           // which packets arrive is up to chance, and only their share is compared
	unannounced                        // the kernel tells nobody, or hosts have to find each other again
	alone                              // no other change comes with it
	ofContainer                        // it is typed for the second container of one pair of twins: $name, $net, $addresses
)

// twinShell has $peer, the other host; $b, the addresses of the second containers; and $sandboxes, those of the containers here.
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

// twinFirewall lets nothing pass that is invalid, and no connection begin but with SYN, or at a port of FTP that no helper saw.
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
	}'`, twin.Forgotten.Seconds())}

// byIptables is a rule in both families.
func byIptables(name, rule string, traits twinTraits) twinChange {
	return twinChange{name, 0, "both '" + rule + "'", "both '" + strings.ReplaceAll(rule, " -I ", " -D ") + "'", traits}
}

// byNft is a rule for what the first containers send.
func byNft(name, hook, rule string, traits twinTraits) twinChange {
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

// anew has the connections of some protocols forgotten after a change, and after its end.
func (c twinChange) anew(protocols ...string) twinChange {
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
		byIptables("drop", udp+"-j DROP; "+tcp+"-j DROP", 0).on(1),
		byIptables("drop-answers", udp+"--sport 6000 -j DROP", 0).on(2),
		byIptables("drop-tunnels", "$xt -I INPUT -p udp -m multiport --dports 8475,8477 -j DROP", 0).on(2),
		byNft("reject", forward, "reject", 0),
		byNft("reset", forward, "meta l4proto tcp reject with tcp reset", alone).on(2), // another rule may hide it before it counts for both
		byNft("mark", forward, "meta mark set 7", harmless),
		byIptables("dscp", "$xt -t mangle -I FORWARD -s $nets -j DSCP --set-dscp 8", 0),

		// Rules that tell its packets apart.
		byIptables("length", udp+"-m length --length 300:700 -j DROP", 0).on(1),
		byIptables("string", udp+"-m string --algo bm --string AAAA -j DROP", 0).on(2),
		byIptables("u32", udp+"-m u32 --u32 56=0x41414141 -j DROP", 0),
		byIptables("psh", tcp+"--tcp-flags PSH PSH -j DROP", 0),
		byIptables("legacy", "$xt-legacy -t mangle -I FORWARD -s $nets -p udp -m length --length 300:700 -j DROP", unannounced).on(1),
		byIptables("tunnel-length", "$xt -I INPUT -p udp -m multiport --dports 8475,8477 -m length --length 300:700 -j DROP", 0).on(2),
		byIptables("tunnel-limit", "$xt -I OUTPUT -p udp --dport 8475 -m hashlimit --hashlimit-above 50/sec --hashlimit-name twin -j DROP", byChance).on(1),
		byNft("nft-length", forward, "meta length 300-700 drop", 0).on(2),
		byNft("content", forward, "meta l4proto udp @th,64,8 0x41 drop", 0),
		byNft("volume", forward, "ct original bytes > 30000 drop", 0),
		byNft("random", forward, "numgen random mod 2 0 drop", byChance).on(1),
		byNft("limit", raw, "limit rate over 50/second drop", byChance).on(1),
		inTable("inet", "ttl", forward, "udp dport 6000 ip ttl < 9 drop; udp dport 6000 ip6 hoplimit < 9 drop", 0),
		inTable("netdev", "ingress", "ingress device eth0 priority 0", "udp dport { 6000, 8475 } meta length 400-700 drop", 0).on(2),
		inTable("bridge", "bridge", "prerouting priority 0", "udp dport 6000 meta length 400-700 drop", 0).on(1),

		// Connection tracking.
		twinChange{name: "forgotten", do: ":", undo: ":", traits: harmless}.anew("tcp", "udp"),
		byIptables("untracked", "$xt -t raw -I PREROUTING -s $nets -j CT --notrack", harmless|alone).anew("tcp"),
		byIptables("zone", "$xt -t raw -I PREROUTING -s $nets -p tcp -j CT --zone 5", harmless|alone).anew("tcp"),
		byIptables("dnat", nat+"PREROUTING -p udp --dport 6000 -j DNAT --to-destination :9", alone).on(1).anew("udp"),
		byIptables("snat", nat+"POSTROUTING -p udp --dport 6000 -j MASQUERADE", alone).on(2).anew("udp"),

		// Routes and links.
		{"blackhole", 1, "both '$route rule add from $nets ipproto udp prio 98 blackhole'", "both '$route rule del prio 98'", 0},
		{"unreachable", 1, "for to in $b; do ip route add unreachable $to metric 1; done", "for to in $b; do ip route del unreachable $to metric 1; done", 0},
		{"uplink-down", 2, "ip route save default >/tmp/default; ip link set eth0 down", "ip link set eth0 up; ip route restore </tmp/default", unannounced | alone},
		{"uplink-mtu", 0, "ip link set eth0 mtu 1420", "ip link set eth0 mtu 1500", harmless | unannounced | alone},
		{"path-mtu", 0, "ip route add $peer dev eth0 mtu 1420", "ip route del $peer dev eth0", harmless | unannounced | alone},
		{"container-mtu", 2, "inside 'ip link set eth0 alias $(ip link show eth0 | grep -Po \"mtu \\K\\d+\") mtu 1280'",
			"inside 'ip link set eth0 mtu $(ip link show eth0 | grep -Po \"alias \\K\\d+\")'", harmless | unannounced | alone},
		{"tbf-container", 2, "links 'is-p*' 'tc qdisc add dev $link $tbf'", "links 'is-p*' 'tc qdisc del dev $link root'", byChance},
		{"tbf-tunnel", 1, "links 'is-v*' 'tc qdisc add dev $link $tbf'", "links 'is-v*' 'tc qdisc del dev $link root'", byChance},
		{"ifb", 1, `ip link add twin up type ifb; tc qdisc add dev twin $tbf
			links 'is-p*' 'tc qdisc replace dev $link clsact; tc filter add dev $link ingress u32 match u32 0 0 action mirred egress redirect dev twin'`,
			"links 'is-p*' 'tc qdisc del dev $link clsact'; ip link del twin", byChance | unannounced},

		// Containers, and the plugin.
		{"disconnected", 2, "docker network disconnect $net $name", "docker network connect $addresses $net $name; docker restart -t 0 $name", ofContainer | alone | unannounced},
		{"moved", 2, "", "", ofContainer | alone | unannounced},
		{"plugin-restarted", 0, "restart FAST=auto", "", harmless | alone | unannounced},
		{"fast-off", 1, "restart FAST=off", "restart FAST=auto", harmless | alone | unannounced},
	}
}
