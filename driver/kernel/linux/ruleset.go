package linux

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/google/nftables/xt"
	"github.com/mdlayher/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/nftconn"
)

// ruleset simulates how an nftables table handles a packet. Simulation is necessary because chain names reveal little,
// and an operator can allow traffic in many ways. If a rule depends on an unknown property of the packet, such as its
// mark, the simulation assumes the outcome that lets the packet pass.
type ruleset struct {
	conn  *nftconn.Conn
	table *nftables.Table
	index func(link string) int

	rules map[string][][]expr.Any // loaded on demand, because a packet visits only a few of hundreds of chains
	sets  map[string][]nftables.SetElement
	err   error
}

// packet is a kernel.Packet under simulation. It is a UDP packet if Port is set and TCP is not, and otherwise the
// first packet of a TCP connection.
type packet struct{ kernel.Packet }

// drops reports whether a base chain drops p.
func (r *ruleset) drops(p kernel.Packet, chain *nftables.Chain) bool {
	switch r.follow(packet{Packet: p}, chain.Name) {
	case expr.VerdictDrop:
		return true
	case expr.VerdictReturn:
		return chain.Policy != nil && *chain.Policy == nftables.ChainPolicyDrop
	}
	return false
}

// follow returns the verdict of a chain for p: accept, drop, or return if no rule decides.
func (r *ruleset) follow(p packet, chain string) expr.VerdictKind {
	mayHaveReturned := false
	for _, rule := range r.chain(chain) {
		v, sure := r.verdict(p, rule)
		end := v.Kind
		if end == expr.VerdictJump || end == expr.VerdictGoto {
			if end = r.follow(p, v.Chain); end == expr.VerdictReturn && v.Kind == expr.VerdictJump {
				continue
			}
		}

		switch {
		case end == expr.VerdictReturn && !sure:
			mayHaveReturned = true
		case end == expr.VerdictDrop && sure && mayHaveReturned:
			return expr.VerdictReturn
		case end == expr.VerdictAccept, end == expr.VerdictReturn, end == expr.VerdictDrop && sure:
			return end
		}
	}
	if r.err != nil {
		return expr.VerdictAccept
	}
	return expr.VerdictReturn
}

func (r *ruleset) chain(name string) [][]expr.Any {
	if rules, known := r.rules[name]; known || r.err != nil {
		return rules
	}
	list, err := r.conn.GetRules(r.table, &nftables.Chain{Name: name})
	if err != nil {
		r.err = fmt.Errorf("read chain %s of table %s: %w", name, r.table.Name, err)
	}
	rules := make([][]expr.Any, len(list))
	for i, rule := range list {
		rules[i] = rule.Exprs
	}
	if r.rules == nil {
		r.rules = map[string][][]expr.Any{}
	}
	r.rules[name] = rules
	return rules
}

// verdict returns the verdict of one rule for p, which is continue if the rule does not match. sure is false if it is
// unknown whether the rule matches.
func (r *ruleset) verdict(p packet, rule []expr.Any) (v expr.Verdict, sure bool) {
	next := expr.Verdict{Kind: expr.VerdictContinue}
	loaded := map[uint32][]byte{} // register contents; nil if unknown
	sure = true
	for _, e := range rule {
		matches, known := true, true
		switch e := e.(type) {
		case *expr.Counter, *expr.Log:
		case *expr.Meta:
			loaded[e.Register] = r.meta(p, e.Key)
		case *expr.Ct:
			loaded[e.Register] = p.connection(e.Key)
		case *expr.Payload:
			loaded[e.DestRegister] = p.payload(e)
		case *expr.Bitwise:
			loaded[e.DestRegister] = masked(loaded[e.SourceRegister], e.Mask)
		case *expr.Fib:
			loaded[e.Register] = p.reversePath(e)
		case *expr.Cmp:
			have := loaded[e.Register]
			if known = len(have) >= len(e.Data); known {
				matches = satisfies(e.Op, bytes.Compare(have[:len(e.Data)], e.Data))
			}
		case *expr.Range:
			have := loaded[e.Register]
			if known = len(have) == len(e.FromData); known {
				matches = (bytes.Compare(have, e.FromData) >= 0 && bytes.Compare(have, e.ToData) <= 0) == (e.Op == expr.CmpOpEq)
			}
		case *expr.Lookup:
			var found *nftables.SetElement
			found, known = r.lookup(e.SetName, loaded[e.SourceRegister])
			matches = (found != nil) != e.Invert
			switch {
			case !e.IsDestRegSet:
			case e.DestRegister != unix.NFT_REG_VERDICT: // a map to data, such as marks, rather than to verdicts
				loaded[e.DestRegister] = nil
			case !known:
				return expr.Verdict{Kind: expr.VerdictAccept}, false
			case found != nil:
				return decodeVerdict(found.Val), sure
			}
		case *expr.Match:
			matches, known = p.matchXT(e)
		case *expr.Target:
			if e.Name == "REJECT" {
				return expr.Verdict{Kind: expr.VerdictDrop}, sure
			}
		case *expr.Reject:
			return expr.Verdict{Kind: expr.VerdictDrop}, sure
		case *expr.Verdict:
			return *e, sure
		default:
			known = false
			clear(loaded)
		}
		if known && !matches {
			return next, true
		}
		sure = sure && known
	}
	return next, true
}

// lookup returns the element of a set that equals or contains value. It reads only anonymous sets, which are part of a
// rule, because named sets can be huge, such as the address ranges of whole countries.
func (r *ruleset) lookup(set string, value []byte) (found *nftables.SetElement, known bool) {
	if value == nil || !strings.HasPrefix(set, "__") {
		return nil, false
	}
	elements, read := r.sets[set]
	if !read {
		var err error
		if elements, err = r.conn.GetSetElements(&nftables.Set{Table: r.table, Name: set}); err != nil {
			return nil, false
		}
		if r.sets == nil {
			r.sets = map[string][]nftables.SetElement{}
		}
		r.sets[set] = elements
	}
	ranges := false // an interval starts at one element and ends before an element with IntervalEnd
	for i, e := range elements {
		if len(e.Key) != len(value) {
			return nil, false // the key is a concatenation
		}
		ranges = ranges || e.IntervalEnd
		if bytes.Compare(e.Key, value) > 0 {
			continue
		}
		if found == nil || bytes.Compare(e.Key, found.Key) > 0 {
			found = &elements[i]
		} else if !e.IntervalEnd && bytes.Equal(e.Key, found.Key) { // an interval may start where another ends
			found = &elements[i]
		}
	}

	if found == nil || found.IntervalEnd {
		return nil, true
	}
	if !ranges && !bytes.Equal(found.Key, value) {
		return nil, true
	}

	return found, true
}

// decodeVerdict decodes the value of a verdict map element, which the library returns as raw netlink attributes.
func decodeVerdict(b []byte) (v expr.Verdict) {
	attributes, err := netlink.NewAttributeDecoder(b)
	if err != nil {
		return expr.Verdict{Kind: expr.VerdictAccept}
	}
	attributes.ByteOrder = binary.BigEndian
	for attributes.Next() {
		switch attributes.Type() {
		case unix.NFTA_VERDICT_CODE:
			v.Kind = expr.VerdictKind(int32(attributes.Uint32()))
		case unix.NFTA_VERDICT_CHAIN:
			v.Chain = attributes.String()
		}
	}
	return v
}

// satisfies reports whether the result of a three-way comparison satisfies op. The ordering operators are needed
// because nft compiles a port range to two comparisons.
func satisfies(op expr.CmpOp, result int) bool {
	switch op {
	case expr.CmpOpEq:
		return result == 0
	case expr.CmpOpNeq:
		return result != 0
	case expr.CmpOpLt:
		return result < 0
	case expr.CmpOpLte:
		return result <= 0
	case expr.CmpOpGt:
		return result > 0
	case expr.CmpOpGte:
		return result >= 0
	}
	return false
}

func (r *ruleset) meta(p packet, key expr.MetaKey) []byte {
	needsUnknownOut := p.Out == "" && (key == expr.MetaKeyOIFNAME || key == expr.MetaKeyOIF)
	needsUnknownProtocol := p.Port == 0 && key == expr.MetaKeyL4PROTO
	if p.Published && (needsUnknownProtocol || needsUnknownOut) {
		return nil
	}

	switch key {
	case expr.MetaKeyIIFNAME:
		return append([]byte(p.In), make([]byte, unix.IFNAMSIZ-len(p.In))...)
	case expr.MetaKeyOIFNAME:
		return append([]byte(p.Out), make([]byte, unix.IFNAMSIZ-len(p.Out))...)
	case expr.MetaKeyIIF:
		return binary.NativeEndian.AppendUint32(nil, uint32(r.index(p.In)))
	case expr.MetaKeyOIF:
		return binary.NativeEndian.AppendUint32(nil, uint32(r.index(p.Out)))
	case expr.MetaKeyL4PROTO:
		return p.protocol()
	case expr.MetaKeyNFPROTO:
		if p.Src.Is4() {
			return []byte{unix.NFPROTO_IPV4}
		}
		return []byte{unix.NFPROTO_IPV6}
	}
	return nil
}

func (p packet) protocol() []byte {
	if p.Port != 0 && !p.TCP {
		return []byte{unix.IPPROTO_UDP}
	}
	return []byte{unix.IPPROTO_TCP}
}

// connection returns a conntrack property of p, or nil if it is unknown. The connection is new or untracked, and it
// has no NAT unless p is addressed to a published port.
func (p packet) connection(key expr.CtKey) []byte {
	switch {
	case key == expr.CtKeySTATE && p.Untracked:
		return binary.NativeEndian.AppendUint32(nil, expr.CtStateBitUNTRACKED)
	case key == expr.CtKeySTATE:
		return binary.NativeEndian.AppendUint32(nil, expr.CtStateBitNEW)
	case key == expr.CtKeySTATUS && !p.Published:
		return make([]byte, 4)
	}
	return nil
}

// matchXT evaluates the most common iptables match extensions: comment, UDP ports, lists of ports, and connection state.
func (p packet) matchXT(m *expr.Match) (matches, known bool) {
	if m.Name == "comment" {
		return true, true
	}
	if u, is := m.Info.(*xt.Udp); is && p.Port != 0 {
		isInRange := u.DstPorts[0] <= p.Port && p.Port <= u.DstPorts[1]
		matches = isInRange == (u.InvFlags&xt.UdpInvDestPorts == 0)
		allowsAnySource := u.SrcPorts == [2]uint16{0, math.MaxUint16} && u.InvFlags&xt.UdpInvSrcPorts == 0

		return matches, !matches || allowsAnySource
	}
	if info, is := m.Info.(*xt.Unknown); is && m.Name == "multiport" && p.Port != 0 {
		return matchPortList(*info, p.Port)
	}
	const translated = 1 << 7 // XT_CONNTRACK_STATE_DNAT
	c, is := m.Info.(*xt.ConntrackMtinfo3)
	if !is {
		return true, false
	}

	dependsOnDNAT := p.Published && c.StateMask&translated != 0
	testsMoreThanState := c.MatchFlags&^uint16(xt.ConntrackState|xt.ConntrackStateAlias) != 0
	if dependsOnDNAT || testsMoreThanState {
		return true, false
	}

	state := expr.CtStateBitNEW
	if p.Untracked {
		state = 1 << 8 // XT_CONNTRACK_STATE_UNTRACKED
	}
	return uint32(c.StateMask)&state != 0 == (c.InvertFlags&uint16(xt.ConntrackState) == 0), true
}

// matchPortList evaluates a struct xt_multiport_v1 for a destination port.
func matchPortList(info []byte, port uint16) (matches, known bool) {
	const destinationPorts, maxPorts = 1, 15
	const ports, startsRange, inverts = 2, 32, 47 // offsets

	if len(info) <= inverts || info[0] != destinationPorts {
		return true, false
	}

	count := min(int(info[1]), maxPorts)
	for i := 0; i < count; i++ {
		first := order.Uint16(info[ports+2*i:])
		if info[startsRange+i] != 0 {
			i++
		}

		last := order.Uint16(info[ports+2*i:])
		if first <= port && port <= last {
			return info[inverts] == 0, true
		}
	}

	return info[inverts] != 0, true
}

// payload returns the header bytes that e loads, or nil if they are unknown. Only the IP protocol, the IP addresses and
// the destination port are known.
func (p packet) payload(e *expr.Payload) []byte {
	known, first, protocol := slices.Concat(p.Src.AsSlice(), p.Dst.AsSlice()), uint32(12), uint32(9)
	if p.Src.Is6() {
		first, protocol = 8, 6
	}
	if p.Published {
		known, first = p.Dst.AsSlice(), first+uint32(p.Src.BitLen()/8)
	}
	switch {
	case p.Published && p.Port == 0:
		return nil
	case e.Base == expr.PayloadBaseTransportHeader && p.Port != 0:
		known, first = binary.BigEndian.AppendUint16(nil, p.Port), 2
	case e.Base != expr.PayloadBaseNetworkHeader:
		return nil
	case e.Offset == protocol && e.Len == 1:
		return p.protocol()
	}
	if e.Offset < first || e.Offset-first+e.Len > uint32(len(known)) {
		return nil
	}
	return known[e.Offset-first:][:e.Len]
}

// reversePath evaluates a fib expression that performs a reverse-path check. The result is nonzero if the route back to
// the source uses the incoming interface, and nil for other fib expressions.
func (p packet) reversePath(e *expr.Fib) []byte {
	isReversePathCheck := e.FlagSADDR && e.FlagIIF && (e.ResultOIF || e.FlagPRESENT)

	switch {
	case !isReversePathCheck:
		return nil
	case p.Asymmetric:
		return make([]byte, 4)
	}
	return []byte{1, 0, 0, 0}
}

func masked(b, mask []byte) []byte {
	if len(b) != len(mask) {
		return nil
	}
	out := make([]byte, len(b))
	for i := range b {
		out[i] = b[i] & mask[i]
	}
	return out
}
