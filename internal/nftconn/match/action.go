package match

import "github.com/google/nftables/expr"

// Accept ends the base chain, and lets the packet pass.
func Accept() Exprs { return Exprs{&expr.Verdict{Kind: expr.VerdictAccept}} }

// Drop drops the packet without counting it.
func Drop() Exprs { return Exprs{&expr.Verdict{Kind: expr.VerdictDrop}} }

// Return continues after the last jump.
func Return() Exprs { return Exprs{&expr.Verdict{Kind: expr.VerdictReturn}} }

// Jump continues in another chain, and then returns.
func Jump(chain string) Exprs { return Exprs{&expr.Verdict{Kind: expr.VerdictJump, Chain: chain}} }

// Goto continues in another chain without returning.
func Goto(chain string) Exprs { return Exprs{&expr.Verdict{Kind: expr.VerdictGoto, Chain: chain}} }

// MarkConnection sets the mark of a packet's connection.
func MarkConnection(mark uint32) Exprs {
	return Exprs{&expr.Immediate{Register: 1, Data: Native32(mark)}, &expr.Ct{Key: expr.CtKeyMARK, Register: 1, SourceRegister: true}}
}

// MarkPacket gives a packet a mark if its connection has that mark.
func MarkPacket(mark uint32) Exprs {
	return Exprs{
		&expr.Ct{Key: expr.CtKeyMARK, Register: 1},
		Equals(Native32(mark)...),
		&expr.Meta{Key: expr.MetaKeyMARK, Register: 1, SourceRegister: true},
	}
}

// ClampMSS lowers the maximum segment size in a TCP handshake to fit the routes to both ends.
func ClampMSS() Exprs {
	return Exprs{
		&expr.Rt{Register: 1, Key: expr.RtTCPMSS},
		&expr.Byteorder{SourceRegister: 1, DestRegister: 1, Op: expr.ByteorderHton, Len: 2, Size: 2},
		storeMSS(),
	}
}

// LimitMSS lowers the maximum segment size in a TCP handshake to a size. The kernel never raises it
// (nft_exthdr_tcp_set_eval in net/netfilter/nft_exthdr.c).
func LimitMSS(size uint16) Exprs {
	return Exprs{&expr.Immediate{Register: 1, Data: Big16(size)}, storeMSS()}
}

func storeMSS() expr.Any {
	const option = 2

	return &expr.Exthdr{SourceRegister: 1, Type: option, Offset: 2, Len: 2, Op: expr.ExthdrOpTcpopt}
}
