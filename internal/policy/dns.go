package policy

import (
	"net/netip"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/miekg/dns"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/names/localquery"
	"github.com/isthmus-net/isthmus/internal/nftconn/match"
	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
)

// This file contains the rules that keep Docker's resolver from forwarding the queries of a container that may reach nothing
// external. Docker would send them from the host, where the container's list does not apply.

// The addresses of Docker's resolver and of the plugin's resolver in a container. See package intercept.
var (
	dockerResolver = netip.MustParseAddr("127.0.0.11")
	pluginResolver = netip.MustParseAddr("127.0.0.12")
)

// ReachesOnly reports whether an allow_to list allows nothing but names of containers, and addresses in some subnets.
func (l List) ReachesOnly(subnets []netip.Prefix) bool {
	return l != "" && !slices.ContainsFunc(l.Entries(), func(e Entry) bool { return !e.isName() && !covers(subnets, e.Prefix) })
}

// DirectNames are the names that a container without external DNS may send to Docker's resolver while the plugin does not
// answer. Docker forwards a name that it does not know, so they should all belong to local containers.
type DirectNames struct {
	Listed       []string // the names in allow_to that a local container has
	SingleLabels bool     // all names without a dot, because the container may reach containers whose names are not listed
}

// maxDirectName keeps a question within the first 255 bytes of a datagram, beyond which older kernels cannot match.
const maxDirectName = 230

// DirectNames returns the names for the table, whose Members must be set.
func (t Table) DirectNames(d *Directory) (out DirectNames) {
	if !t.LocalDNS {
		return out
	}

	for _, name := range t.To.names() {
		isValid := len(name) <= maxDirectName && !slices.Contains(strings.Split(name, "."), "")
		if isValid && !slices.Contains(out.Listed, name) && slices.ContainsFunc(t.Members[name], d.isLocal) {
			out.Listed = append(out.Listed, name)
		}
	}

	hasPrefixes := slices.ContainsFunc(t.To.Entries(), func(e Entry) bool { return !e.isName() })
	out.SingleLabels = hasPrefixes || t.hasNeighbors()

	return out
}

// The offsets of a DNS message and of its first question in a UDP datagram.
const (
	messageAt  = 8
	questionAt = int(match.UDPQuestion)
)

// DNSGuard returns the table of family ip for a table with LocalDNS.
func (t Table) DNSGuard() ruleset.Ruleset {
	addr := func(which match.Field, a netip.Addr) match.Exprs {
		return match.Exprs{match.IPv4.Addr(which, 1), match.Equals(a.AsSlice()...)}
	}

	isUDP, isTCP := match.Protocol(unix.IPPROTO_UDP), match.Protocol(unix.IPPROTO_TCP)
	toDocker, fromPlugin := addr(match.Destination, dockerResolver), addr(match.Source, pluginResolver)
	reset := match.Exprs{&expr.Reject{Type: unix.NFT_REJECT_TCP_RST}}

	// The plugin repeats a query as a local query if sending it fails. Its probes are too short to contain a question.
	const lengthAt = 4
	isProbe := match.Exprs{match.Payload(expr.PayloadBaseTransportHeader, lengthAt, 2), &expr.Cmp{Op: expr.CmpOpLte, Register: 1, Data: match.Big16(uint16(questionAt))}}

	var isLocalQuery match.Exprs
	for _, part := range localquery.Signature {
		isLocalQuery = append(isLocalQuery, match.Bytes(expr.PayloadBaseTransportHeader, messageAt+part.Offset, part.Bytes...)...)
	}

	forwarded := newChain("forwarded")
	forwarded.Add(isUDP, isProbe, match.Accept())
	forwarded.Add(isUDP, isLocalQuery, match.Accept())
	forwarded.Add(isTCP, reset)
	forwarded.Add(match.Drop())

	// The lookup of the socket also runs the interception, and only the sockets of the plugin are transparent.
	asked := newChain("asked")
	asked.Add(fromPlugin, match.Accept())
	asked.Add(match.Exprs{&expr.Socket{Key: expr.SocketKeyTransparent, Register: 1}, match.Equals(1)}, match.Accept())
	asked.Add(isTCP, reset)
	t.Direct.addRules(&asked)
	asked.Add(match.Exprs{&expr.Reject{Type: unix.NFT_REJECT_ICMP_UNREACH, Code: 3}}) // port unreachable

	output := ruleset.BaseChain("output", nftables.ChainTypeFilter, nftables.ChainHookOutput, 0)
	output.Add(toDocker, fromPlugin, match.Goto(forwarded.Name))

	input := ruleset.BaseChain("input", nftables.ChainTypeFilter, nftables.ChainHookInput, 0)
	input.Add(toDocker, match.Goto(asked.Name))

	return ruleset.Ruleset{Chains: []ruleset.Chain{forwarded, asked, output, input}}
}

// addRules adds the rules that accept the queries for the names.
func (n DirectNames) addRules(c *ruleset.Chain) {
	if n.SingleLabels {
		for _, isSingleLabel := range match.UDPQuestion.InDomain("") {
			c.Add(isSingleLabel, match.Accept())
		}
	}

	for _, name := range n.Listed {
		typeAt := uint32(questionAt + len(name) + 2)

		for _, kind := range []uint16{dns.TypeA, dns.TypeAAAA} { // Docker forwards most other types even for a local name.
			c.Add(match.UDPQuestion.Is(name), match.Bytes(expr.PayloadBaseTransportHeader, typeAt, match.Big16(kind)...), match.Accept())
		}
	}
}
