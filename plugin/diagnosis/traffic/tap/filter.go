package tap

import (
	"encoding/binary"
	"net/netip"
	"slices"

	"golang.org/x/net/bpf"
	"golang.org/x/sys/unix"
)

var (
	accept = bpf.RetConstant{Val: maxIPLength}
	reject = bpf.RetConstant{}
)

// These values stand for the distance of a jump until finish resolves them.
const (
	toAccept = 254
	toReject = 255
)

// finish appends the two verdicts to a program, and resolves the jumps to them.
func finish(program []bpf.Instruction) []bpf.Instruction {
	for i, instruction := range program {
		jump, isJump := instruction.(bpf.JumpIf)
		if !isJump {
			continue
		}

		for _, skip := range []*uint8{&jump.SkipTrue, &jump.SkipFalse} {
			if *skip >= toAccept {
				*skip = uint8(len(program)-i-1) + *skip - toAccept
			}
		}

		program[i] = jump
	}

	return append(program, accept, reject)
}

// observerFilter returns a filter for the packets that an observer interprets. The traffic of a busy container must not
// pass, because it would fill the socket's buffer.
func observerFilter(own netip.Addr, token Token) []bpf.Instruction {
	// The register X contains the length of the IP header, and the register A the protocol.
	transport := []bpf.Instruction{
		bpf.JumpIf{Val: unix.IPPROTO_UDP, SkipFalse: 2},
		bpf.LoadIndirect{Off: 2, Size: 2}, // destination port
		bpf.JumpIf{Val: Port, SkipTrue: toAccept, SkipFalse: toReject},
		bpf.JumpIf{Val: unix.IPPROTO_TCP, SkipFalse: toReject},
		bpf.LoadIndirect{Off: tcpFlags, Size: 1},
		bpf.JumpIf{Cond: bpf.JumpBitsSet, Val: flagSYN | flagRST, SkipFalse: toReject},
		bpf.LoadIndirect{Off: 2, Size: 2},
		bpf.JumpIf{Val: Port, SkipTrue: toAccept},
		bpf.ALUOpConstant{Op: bpf.ALUOpAnd, Val: portBlockMask},
		bpf.JumpIf{Val: uint32(token.portBlock()), SkipTrue: toAccept},
		bpf.LoadIndirect{Off: 0, Size: 2}, // source port
		bpf.ALUOpConstant{Op: bpf.ALUOpAnd, Val: portBlockMask},
		bpf.JumpIf{Val: uint32(token.portBlock()), SkipTrue: toAccept, SkipFalse: toReject},
	}

	if own.Is6() {
		return finish(slices.Concat([]bpf.Instruction{
			bpf.LoadExtension{Num: bpf.ExtProto},
			bpf.JumpIf{Val: unix.ETH_P_IPV6, SkipFalse: toReject},
			bpf.LoadConstant{Dst: bpf.RegX, Val: ipv6Header},
			bpf.LoadAbsolute{Off: 6, Size: 1}, // next header
			bpf.JumpIf{Val: unix.IPPROTO_ICMPV6, SkipFalse: 5},
			bpf.LoadIndirect{Size: 1}, // ICMP type
			bpf.JumpIf{Val: icmp6Unreachable, SkipTrue: toAccept},
			bpf.JumpIf{Val: icmpTooBig, SkipTrue: toAccept},
			bpf.JumpIf{Val: neighborSolicitation, SkipTrue: toAccept},
			bpf.JumpIf{Val: neighborAdvertisement, SkipTrue: toAccept, SkipFalse: toReject},
		}, transport))
	}

	addr := binary.BigEndian.Uint32(own.AsSlice())

	return finish(slices.Concat([]bpf.Instruction{
		bpf.LoadExtension{Num: bpf.ExtProto},
		bpf.JumpIf{Val: unix.ETH_P_ARP, SkipFalse: 4},
		bpf.LoadAbsolute{Off: 14, Size: 4}, // sender address
		bpf.JumpIf{Val: addr, SkipTrue: toAccept},
		bpf.LoadAbsolute{Off: 24, Size: 4}, // target address
		bpf.JumpIf{Val: addr, SkipTrue: toAccept, SkipFalse: toReject},
		bpf.JumpIf{Val: unix.ETH_P_IP, SkipFalse: toReject},
		bpf.LoadMemShift{},
		bpf.LoadAbsolute{Off: 9, Size: 1}, // protocol
		bpf.JumpIf{Val: unix.IPPROTO_ICMP, SkipFalse: 2},
		bpf.LoadIndirect{Size: 1}, // ICMP type
		bpf.JumpIf{Val: icmpUnreachable, SkipTrue: toAccept, SkipFalse: toReject},
	}, transport))
}

// TrailerFilter returns a filter for the packets that end with a token. Tunnels add headers but no trailer, so the
// filter also matches encapsulated packets.
func TrailerFilter(token Token) []bpf.Instruction {
	return finish([]bpf.Instruction{
		bpf.LoadExtension{Num: bpf.ExtLen},
		bpf.ALUOpConstant{Op: bpf.ALUOpSub, Val: tokenSize},
		bpf.TAX{},
		bpf.LoadIndirect{Size: tokenSize},
		bpf.JumpIf{Val: uint32(token), SkipFalse: toReject},
	})
}
