package netfilter

import (
	"encoding/binary"
	"fmt"
	"net/netip"
	"slices"

	"golang.org/x/sys/unix"
)

// This file reduces a rule to what remains of it for a set of packets. Rules that differ only in the interface or the subnet
// of the containers then have equal steps.

// A step is a verdict with the conditions that the known properties of the packets do not decide.
type step struct {
	conditions []string // opaque, and equal for equal matches
	verdict    int32    // nftables verdict code
	chain      string   // the target of a jump
	source     string   // opaque; the new source address, if the rule sets a fixed one
}

const dropped, accepted = 0, 1 // NF_DROP, NF_ACCEPT

// require adds a condition to s, unless m decides it. It reports whether any packet can match.
func (s *step) require(m match, condition ...any) bool {
	if m != all && m != none {
		s.conditions = append(slices.Clip(s.conditions), fmt.Sprintf("%v", condition))
	}

	return m != none
}

// ending returns s with a verdict.
func (s step) ending(verdict int32, chain string) []step {
	s.verdict, s.chain = verdict, chain
	return []step{s}
}

func (s *step) requireMatch(x extension, p packet) bool {
	if x.isStateful() {
		return s.require(somePackets, x.name) // The data contains the state.
	}

	return s.require(x.match(p), x.name, x.data)
}

func (s step) endingInTarget(x extension) []step {
	switch x.name {
	case "REJECT":
		return s.ending(dropped, "")
	case "SNAT":
		s.source = fmt.Sprint(x.data)
		return s.ending(accepted, "")
	case "MASQUERADE":
		return s.ending(accepted, "")
	}

	return nil
}

// isContainerAddress reports whether the leading bytes of an IPv4 address are in one of the compared subnets. All conditions
// on such addresses count as equal, because an address changes together with its subnet.
func (p packet) isContainerAddress(leading []byte) bool {
	var a [4]byte
	copy(a[:], leading)

	return slices.ContainsFunc(p.compared, func(subnet netip.Prefix) bool { return subnet.Contains(netip.AddrFrom4(a)) })
}

func (r *LegacyRule) steps(p packet) []step {
	m, isGoto := r.matchHeader(p)
	if m == none || len(r.IP) < 16 {
		return nil
	}

	var s step

	for i, subnet := range []netip.Prefix{p.Src, p.Dst} {
		address, mask := r.IP[4*i:][:4], r.IP[8+4*i:][:4]
		m := addressIn(subnet).masked(mask, nil).equals(address)

		if p.isContainerAddress(address) {
			address, mask = nil, nil
		}

		const inversions, ofSource = 83, 0x08                                                // in struct ipt_ip
		s.require(m, i, address, mask, extension{data: r.IP}.byte(inversions)&(ofSource<<i)) // matchHeader has applied the inversion.
	}

	for rest := r.Matches; len(rest) > 0; {
		var x extension
		if x, rest = next(rest); !s.requireMatch(x, p) {
			return nil
		}
	}

	switch target, _ := next(r.Target); {
	case r.Jump != "" && isGoto:
		return s.ending(unix.NFT_GOTO, r.Jump)
	case r.Jump != "":
		return s.ending(unix.NFT_JUMP, r.Jump)
	case target.name != "" || len(target.data) < 4:
		return s.endingInTarget(target)
	default:
		verdicts := map[int32]int32{-1: dropped, -2: accepted, -5: unix.NFT_RETURN}
		if verdict, exists := verdicts[int32(binary.NativeEndian.Uint32(target.data))]; exists {
			return s.ending(verdict, "")
		}
	}

	return nil
}

func (r nftRule) steps(p packet) []step {
	var s step
	var loaded registers
	var operand []any  // the expressions that have computed the loaded value
	var address uint32 // the offset of the loaded address in the IPv4 header, or 0

	require := func(m match, with ...any) bool {
		condition := append(operand, with...)
		operand = nil

		return s.require(m, condition...)
	}

	for _, e := range r.expressions {
		canMatch := true

		switch e.name {
		case "counter", "log":
		case "cmp":
			op, data := e.number(unix.NFTA_CMP_OP), e.data(unix.NFTA_CMP_DATA)
			m := compared(loaded.use(), op, data)

			if address != 0 && p.isContainerAddress(data) {
				operand, data = []any{address}, nil
			}

			canMatch = require(m, op, data)
		case "range":
			within := loaded.use().between(e.data(unix.NFTA_RANGE_FROM_DATA), e.data(unix.NFTA_RANGE_TO_DATA))
			canMatch = require(within.not(e.number(unix.NFTA_RANGE_OP) == unix.NFT_RANGE_NEQ), e)
		case "lookup":
			name, key := e.text(unix.NFTA_LOOKUP_SET), loaded.use()
			set := r.table.set(name)

			if e.has(unix.NFTA_LOOKUP_DREG) && e.number(unix.NFTA_LOOKUP_DREG) == unix.NFT_REG_VERDICT {
				return s.endingInMap(set, key, operand)
			}

			// The names of anonymous sets differ between equal rules.
			isInverted := e.number(unix.NFTA_LOOKUP_FLAGS)&unix.NFT_LOOKUP_F_INV != 0
			if set.anonymous || set.ofLinks {
				canMatch = require(set.contains(key).not(isInverted), set.elements, isInverted)
			} else {
				canMatch = require(someFlows, name, isInverted)
			}
		case "match":
			canMatch = s.requireMatch(extension{e.text(unix.NFTA_MATCH_NAME), byte(e.number(unix.NFTA_MATCH_REV)), e.attributes[unix.NFTA_MATCH_INFO]}, p)
		case "limit", "quota", "connlimit", "dynset":
			canMatch = require(somePackets, e.name)
		case "target":
			return s.endingInTarget(extension{name: e.text(unix.NFTA_TARGET_NAME), data: e.attributes[unix.NFTA_TARGET_INFO]})
		case "reject":
			return s.ending(dropped, "")
		case "nat":
			if e.number(unix.NFTA_NAT_TYPE) == unix.NFT_NAT_SNAT {
				s.source = fmt.Sprint(operand)
			}

			return s.ending(accepted, "")
		case "masq":
			return s.ending(accepted, "")
		case "bitwise", "byteorder":
			operand = append(operand, e)

			if v := loaded.use(); e.name == "bitwise" && e.has(unix.NFTA_BITWISE_MASK) && len(v) < allRegisters {
				loaded.load(v.masked(e.data(unix.NFTA_BITWISE_MASK), e.data(unix.NFTA_BITWISE_XOR)))
			} else {
				loaded.load(derived(v))
			}
		default:
			if e.name == "immediate" && e.number(unix.NFTA_IMMEDIATE_DREG) == unix.NFT_REG_VERDICT {
				o := e.verdict(unix.NFTA_IMMEDIATE_DATA)
				return s.ending(o.verdict, o.chain)
			}

			const firstAddress = 12
			isHeader := e.name == "payload" && e.number(unix.NFTA_PAYLOAD_BASE) == unix.NFT_PAYLOAD_NETWORK_HEADER

			if address = e.number(unix.NFTA_PAYLOAD_OFFSET); !isHeader || address < firstAddress {
				address = 0
			}

			operand = append(operand, e)

			if v := e.loadedValue(p, r.table.Nftables); v != nil {
				loaded.load(v)
			} else {
				loaded = registers{value: byPacket(allRegisters)}
			}
		}

		if !canMatch {
			return nil
		}
	}

	return nil
}

// endingInMap returns a step for each element of a verdict map that can match key.
func (s step) endingInMap(m set, key value, operand []any) (steps []step) {
	starts := slices.DeleteFunc(slices.Clone(m.elements), func(e element) bool { return e.end })

	for i, o := range m.outcomes(key, all) {
		if s := s; s.require(o.match, operand, starts[i].key) {
			steps = append(steps, s.ending(o.verdict, o.chain)...)
		}
	}

	return steps
}
