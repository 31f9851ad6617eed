package intercept

import (
	"encoding/binary"
	"net/netip"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
)

var table = &nftables.Table{Name: "isthmus", Family: nftables.TableFamilyIPv4}

// aliveSet contains the address of Docker's resolver until stallLimit has passed since the last heartbeat.
const aliveSet = "alive"

// Offsets in the IP header, and in the UDP and TCP headers.
const (
	sourceIP, destinationIP     = 12, 16
	sourcePort, destinationPort = 0, 2
)

// rules returns the content of the fallback's table:
//
//	heartbeats: ip saddr 127.0.0.12 udp sport PORT update @alive { ip daddr } drop
//	queries:    ip saddr != 127.0.0.12 ip daddr @alive udp dport PORT tproxy to 127.0.0.12:PORT (and the same for TCP)
//
// Like the program, tproxy only selects a socket, and has no effect once that socket is closed. The alternatives fall
// short. The kernel refuses to rewrite packets in a user namespace. DNAT would preempt Docker's own DNAT, and would tie
// a client that keeps its socket to a plugin that has stopped.
func rules(docker Ports) ruleset.Ruleset {
	heartbeats := chain("heartbeats", nftables.ChainHookOutput, -500) // before the container's rules and conntrack
	heartbeats.Add(
		loadIP(sourceIP), compare(expr.CmpOpEq, pluginIP[:]),
		portIs(unix.IPPROTO_UDP, sourcePort, docker.UDP),
		loadIP(destinationIP), exprs{&expr.Dynset{SrcRegKey: 1, SetName: aliveSet, Operation: unix.NFT_DYNSET_OP_UPDATE}},
		exprs{&expr.Verdict{Kind: expr.VerdictDrop}},
	)

	queries := chain("queries", nftables.ChainHookPrerouting, 300) // after the container's rules
	redirect := func(protocol byte, port uint16) {
		queries.Add(
			loadIP(sourceIP), compare(expr.CmpOpNeq, pluginIP[:]),
			loadIP(destinationIP), exprs{&expr.Lookup{SourceRegister: 1, SetName: aliveSet}},
			portIs(protocol, destinationPort, port),
			deliverTo(at(pluginIP, port)),
		)
	}

	redirect(unix.IPPROTO_UDP, docker.UDP)
	redirect(unix.IPPROTO_TCP, docker.TCP)

	alive := nftables.Set{Name: aliveSet, KeyType: nftables.TypeIPAddr, Dynamic: true, HasTimeout: true, Timeout: stallLimit}

	return ruleset.Ruleset{Sets: []ruleset.Set{{Set: alive}}, Chains: []ruleset.Chain{heartbeats, queries}}
}

type exprs = []expr.Any

func chain(name string, hook *nftables.ChainHook, priority nftables.ChainPriority) ruleset.Chain {
	return ruleset.Chain{Name: name, Type: nftables.ChainTypeFilter, Hooknum: hook, Priority: &priority}
}

// loadIP loads an address of the IP header into register 1.
func loadIP(offset uint32) exprs {
	return exprs{&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseNetworkHeader, Offset: offset, Len: 4}}
}

func compare(op expr.CmpOp, data []byte) exprs {
	return exprs{&expr.Cmp{Op: op, Register: 1, Data: data}}
}

func portIs(protocol byte, offset uint32, port uint16) exprs {
	return exprs{
		&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: 1},
		&expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: []byte{protocol}},
		&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: offset, Len: 2},
		&expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: binary.BigEndian.AppendUint16(nil, port)},
	}
}

// deliverTo selects the socket that listens on an address, if it has the option IP_TRANSPARENT.
func deliverTo(socket netip.AddrPort) exprs {
	return exprs{
		&expr.Immediate{Register: 1, Data: socket.Addr().AsSlice()},
		&expr.Immediate{Register: 2, Data: binary.BigEndian.AppendUint16(nil, socket.Port())},
		&expr.TProxy{Family: byte(nftables.TableFamilyIPv4), RegAddr: 1, RegPort: 2},
	}
}
