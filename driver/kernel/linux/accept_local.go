package linux

import (
	"fmt"
	"math"
	"net"
	"slices"
	"strconv"
	"strings"

	"github.com/google/nftables/expr"
	"github.com/google/nftables/xt"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/nftconn/match"
)

// This file encodes the rules of kernel.AcceptInput and kernel.AcceptOutput. They are the same that ip6tables generates
// for these arguments:
//
//	-A INPUT -s fd69:7374:686d:7573::/64 -i is-w -p udp --dport 8477 -m comment --comment "isthmus input udp/8477" -j ACCEPT
//	-A OUTPUT -d fd69:7374:686d:7573::/64 -o is-w -p ipv6-icmp -m comment --comment "isthmus output icmpv6" -j ACCEPT
//	-A OUTPUT -d fd69:7374:686d:7573::/64 -o is-w -p udp -m conntrack --ctstate ESTABLISHED -m comment --comment "isthmus output replies" -j ACCEPT

// localComment returns the comment of g's rule.
func localComment(g kernel.Guard) string {
	traffic := "icmpv6"
	switch {
	case g.Replies:
		traffic = "replies"
	case g.Port != 0:
		traffic = fmt.Sprintf("udp/%d", g.Port)
	}

	return commentPrefix + strings.ToLower(g.Chain()) + " " + traffic
}

// localAcceptOf is the inverse of localComment.
func localAcceptOf(comment string) (g kernel.Guard, ours bool) {
	_, digits, _ := strings.Cut(comment, "/")
	port, _ := strconv.ParseUint(digits, 10, 16) // The comparison below rejects an invalid port.

	g = kernel.Guard{Dev: kernel.WireGuardLink, Port: uint16(port), Replies: strings.HasSuffix(comment, " replies")}
	for _, g.Rule = range []kernel.GuardRule{kernel.AcceptInput, kernel.AcceptOutput} {
		if localComment(g) == comment {
			return g, true
		}
	}

	return kernel.Guard{}, false
}

// xtMatch is a match extension of iptables, which has the same data in both backends.
type xtMatch struct {
	name     string
	revision byte
	data     []byte
}

// localTraffic returns the IP protocol of g's rule and its match extension, which is nil for ICMPv6.
func localTraffic(g kernel.Guard) (protocol byte, match *xtMatch) {
	switch {
	case g.Replies:
		const size, matchFlags, stateMask = 168, 146, 150 // of struct xt_conntrack_mtinfo3

		data := make([]byte, size)
		order.PutUint16(data[matchFlags:], uint16(xt.ConntrackState))
		order.PutUint16(data[stateMask:], uint16(expr.CtStateBitESTABLISHED))

		return unix.IPPROTO_UDP, &xtMatch{"conntrack", 3, data}

	case g.Port != 0:
		const size = 16 // of struct xt_udp, which starts with the ranges of the source and destination ports

		data := make([]byte, size)
		for i, port := range []uint16{0, math.MaxUint16, g.Port, g.Port} {
			order.PutUint16(data[2*i:], port)
		}

		return unix.IPPROTO_UDP, &xtMatch{"udp", 0, data}
	}

	return unix.IPPROTO_ICMPV6, nil
}

// localExprs returns the expressions of g's rule for nftables. It uses the match extensions, because older
// versions of iptables cannot parse the native expressions, and would then refuse the whole table.
func localExprs(g kernel.Guard) []expr.Any {
	link, remote := expr.MetaKeyIIFNAME, match.Source
	if g.Rule == kernel.AcceptOutput {
		link, remote = expr.MetaKeyOIFNAME, match.Destination
	}

	protocol, extension := localTraffic(g)
	prefix := cluster.WireGuardNet.Addr().AsSlice()[:cluster.WireGuardNet.Bits()/8]
	exprs := slices.Concat(matchLinkName(link, g.Dev), match.Protocol(protocol), match.Bytes(expr.PayloadBaseNetworkHeader, match.IPv6.Addr(remote, 1).Offset, prefix...))

	if extension != nil {
		exprs = append(exprs, &expr.Match{Name: extension.name, Rev: uint32(extension.revision), Info: (*xt.Unknown)(&extension.data)})
	}

	return append(exprs, &expr.Counter{}, &expr.Verdict{Kind: expr.VerdictAccept})
}

// localMatches returns the start of g's rule for ip6tables-legacy: a struct ip6t_entry, and the match extension.
func localMatches(g kernel.Guard) []byte {
	// Offsets in struct ip6t_ip6, which starts with the source and destination addresses, and the flag IP6T_F_PROTO.
	const masks, proto, flags, matchesProtocol = 32, 128, 131, 1

	side := 0
	if g.Rule == kernel.AcceptOutput {
		side = 1
	}

	protocol, match := localTraffic(g)

	b := make([]byte, xtables6.matches)
	copy(b[net.IPv6len*side:], cluster.WireGuardNet.Addr().AsSlice())
	copy(b[masks+net.IPv6len*side:], net.CIDRMask(cluster.WireGuardNet.Bits(), 8*net.IPv6len))
	xtables6.matchLink(b, side, g.Dev)
	order.PutUint16(b[proto:], uint16(protocol))
	b[flags] = matchesProtocol

	if match == nil {
		return b
	}

	return appendPart(b, match.name, match.revision, match.data)
}
