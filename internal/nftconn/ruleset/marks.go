package ruleset

import (
	"encoding/binary"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
)

// This file contains the parts of the tables that route replies by a connection mark.

// BaseChain returns an empty chain that is attached to a hook.
func BaseChain(name string, kind nftables.ChainType, hook *nftables.ChainHook, priority nftables.ChainPriority) Chain {
	return Chain{Name: name, Type: kind, Hooknum: hook, Priority: &priority}
}

// IsReply matches the tracked packets in one direction of their connections.
func IsReply(reply bool) []expr.Any {
	direction := byte(0)
	if reply {
		direction = 1
	}

	return []expr.Any{&expr.Ct{Key: expr.CtKeyDIRECTION, Register: 1}, &expr.Cmp{Register: 1, Data: []byte{direction}}}
}

// MarkConnection sets the mark of a packet's connection.
func MarkConnection(mark uint32) []expr.Any {
	return []expr.Any{
		&expr.Immediate{Register: 1, Data: binary.NativeEndian.AppendUint32(nil, mark)},
		&expr.Ct{Key: expr.CtKeyMARK, Register: 1, SourceRegister: true},
	}
}

// MarkPacket gives a packet a mark if its connection has that mark.
func MarkPacket(mark uint32) []expr.Any {
	return []expr.Any{
		&expr.Ct{Key: expr.CtKeyMARK, Register: 1},
		&expr.Cmp{Register: 1, Data: binary.NativeEndian.AppendUint32(nil, mark)},
		&expr.Meta{Key: expr.MetaKeyMARK, Register: 1, SourceRegister: true},
	}
}
