package vip

import (
	"encoding/binary"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
)

// MaxBackends is the number of backends that a service uses at most. Its map must fit into one netlink attribute.
const MaxBackends = 1000

// TableName is the name of the nftables table in each client.
const TableName = "isthmus_services"

// Table maps the service addresses of a client to the addresses of their backends.
type Table map[netip.Addr][]netip.Addr

// TableOf returns the table for some services.
func TableOf(services []Service) Table {
	return tableOf(services, func(s Service) []Backend { return s.Backends })
}

// RetainedOf is like TableOf for the backends that only keep their flows.
func RetainedOf(services []Service) Table {
	return tableOf(services, func(s Service) []Backend { return s.Retained })
}

func tableOf(services []Service, backends func(Service) []Backend) Table {
	t := Table{}

	for _, s := range services {
		for _, addr := range s.Addrs {
			t[addr] = nil

			for _, b := range backends(s) {
				if to := b.AddrFor(addr); to.IsValid() {
					t[addr] = append(t[addr], to)
				}
			}
		}
	}

	return t
}

// These chains count the connections to each service address, with the address as the label. Their rules do not depend on
// the backends.
const (
	OutputChain     = "output"     // the client's own connections
	PreroutingChain = "prerouting" // connections that the client forwards
)

// ChainOf returns the name of the chain whose map contains the backends of a service address.
func ChainOf(addr netip.Addr) string { return "to_" + strings.ReplaceAll(addr.String(), ":", "_") }

// retryMemory is how long the table remembers that a connection was refused.
const retryMemory = 3 * time.Second

// Render returns the content of an nftables table of family inet. The list of chains depends only on the service
// addresses.
func (t Table) Render() ruleset.Ruleset {
	// These hooks precede Docker's own NAT rules. A network policy checks allow_from earlier, and allow_to later.
	output := baseChain(OutputChain, nftables.ChainTypeNAT, nftables.ChainHookOutput, -110)
	prerouting := baseChain(PreroutingChain, nftables.ChainTypeNAT, nftables.ChainHookPrerouting, -110)

	// These hooks follow the reverse translation.
	input := baseChain("input", nftables.ChainTypeFilter, nftables.ChainHookInput, 110)
	postrouting := baseChain("postrouting", nftables.ChainTypeFilter, nftables.ChainHookPostrouting, 110)

	retry := ruleset.Chain{Name: "retry"}
	input.Add(isRefusal(), goTo(retry))
	postrouting.Add(isRefusal(), goTo(retry))

	var chains []ruleset.Chain
	for _, addr := range slices.SortedFunc(maps.Keys(t), netip.Addr.Compare) {
		chain := ruleset.Chain{Name: ChainOf(addr)}
		f := familyOf(addr)

		if backends := t[addr]; len(backends) > 0 {
			chain.Rules = []ruleset.Rule{f.translate(backends)}
			retry.Add(f.addrIs(f.source, addr), f.dropOnce())
		} else {
			refuse(&chain)
		}

		output.Rules = append(output.Rules, f.dispatch(addr, nil, chain))
		prerouting.Rules = append(prerouting.Rules, f.dispatch(addr, isFromOtherNetwork(), chain))
		chains = append(chains, chain)
	}

	return ruleset.Ruleset{
		Sets:   []ruleset.Set{ipv4.retried(), ipv6.retried()},
		Chains: append(chains, retry, input, postrouting, output, prerouting),
	}
}

// dispatch returns the rule that counts the connections to a service address that meet a condition, and passes them to a chain.
func (f family) dispatch(addr netip.Addr, condition exprs, to ruleset.Chain) ruleset.Rule {
	return ruleset.Rule{
		Exprs:  slices.Concat(f.addrIs(f.destination, addr), condition, exprs{&expr.Counter{}}, goTo(to)),
		Counts: addr.String(),
	}
}

// isFromOtherNetwork matches a packet unless it has arrived on the interface that leads to its destination. Containers
// inherit IP forwarding from the host, so every client would otherwise translate for its neighbors, whose allow_to would
// then see the service address instead of the backend. Linux 5.10 allows this lookup only in the prerouting hook.
func isFromOtherNetwork() exprs {
	return exprs{&expr.Fib{Register: 1, FlagDADDR: true, FlagIIF: true, ResultOIF: true}, equals(native32(0)...)}
}

// translate returns the rule that selects a random backend. The map is anonymous, so that a packet never sees the
// modulus of one version with the elements of another.
func (f family) translate(backends []netip.Addr) ruleset.Rule {
	choices := &ruleset.Set{Anonymous: true, Constant: true, IsMap: true, KeyType: nftables.TypeInteger, DataType: f.addrType}
	for i, b := range backends {
		choices.Elements = append(choices.Elements, nftables.SetElement{Key: binary.BigEndian.AppendUint32(nil, uint32(i)), Val: b.AsSlice()})
	}

	return ruleset.Rule{Map: choices, Exprs: exprs{
		&expr.Numgen{Register: 1, Type: unix.NFT_NG_RANDOM, Modulus: uint32(len(backends))},
		// The library declares the keys as big-endian. With any other order, nft would save and restore them wrongly.
		&expr.Byteorder{SourceRegister: 1, DestRegister: 1, Op: expr.ByteorderHton, Len: 4, Size: 4},
		&expr.Lookup{SourceRegister: 1, DestRegister: 1, IsDestRegSet: true},
		&expr.NAT{Type: expr.NATTypeDestNAT, Family: uint32(f.number), RegAddrMin: 1},
	}}
}

// refuse redirects connections to the client's own port 0, on which nothing can listen. A reject rule would not work: a
// network policy drops its reset as forged, and established connections break if the table has no NAT rule.
func refuse(chain *ruleset.Chain) {
	toPortZero := exprs{&expr.Immediate{Register: 1, Data: []byte{0, 0}}, &expr.Redir{RegisterProtoMin: 1}}

	chain.Add(metaIs(expr.MetaKeyL4PROTO, unix.IPPROTO_TCP), toPortZero)
	chain.Add(metaIs(expr.MetaKeyL4PROTO, unix.IPPROTO_UDP), toPortZero)
	chain.Add(exprs{&expr.Verdict{Kind: expr.VerdictDrop}})
}

// isRefusal matches a TCP reset for a connection that was never established.
func isRefusal() exprs {
	const (
		flagsOffset = 13
		reset       = 1 << 2
		assured     = 1 << 2 // IPS_ASSURED
	)

	return slices.Concat(
		metaIs(expr.MetaKeyL4PROTO, unix.IPPROTO_TCP),
		exprs{load(expr.PayloadBaseTransportHeader, flagsOffset, 1), mask(reset), equals(reset)},
		exprs{&expr.Ct{Key: expr.CtKeySTATUS, Register: 1}, mask(native32(assured)...), equals(native32(0)...)},
	)
}

// retried returns the set of the source addresses and ports whose connections were refused within retryMemory.
func (f family) retried() ruleset.Set {
	key := nftables.MustConcatSetType(f.addrType, nftables.TypeInetService)

	return ruleset.Set{Name: f.retriedSet, KeyType: key, Dynamic: true, HasTimeout: true, Timeout: retryMemory}
}

// dropOnce drops the first refusal of a connection. The refusal has deleted the conntrack entry, so the retransmitted SYN
// selects a backend again. This covers the time between the stop signal of a backend and the update of the table.
func (f family) dropOnce() exprs {
	afterAddr := unix.NFT_REG32_00 + f.addrType.Bytes/4

	addr := load(expr.PayloadBaseNetworkHeader, f.destination, f.addrType.Bytes)
	port := &expr.Payload{DestRegister: afterAddr, Base: expr.PayloadBaseTransportHeader, Offset: 2, Len: 2}

	return exprs{
		addr, port,
		&expr.Lookup{SourceRegister: 1, SetName: f.retriedSet, Invert: true},
		addr, port,
		&expr.Dynset{SrcRegKey: 1, SetName: f.retriedSet, Operation: unix.NFT_DYNSET_OP_ADD},
		&expr.Verdict{Kind: expr.VerdictDrop},
	}
}

type exprs = []expr.Any

// family contains the parameters that differ between IPv4 and IPv6.
type family struct {
	number              byte
	addrType            nftables.SetDatatype
	source, destination uint32 // offsets in the header
	retriedSet          string
}

var (
	ipv4 = family{unix.NFPROTO_IPV4, nftables.TypeIPAddr, 12, 16, "retried4"}
	ipv6 = family{unix.NFPROTO_IPV6, nftables.TypeIP6Addr, 8, 24, "retried6"}
)

func familyOf(a netip.Addr) family {
	if a.Is4() {
		return ipv4
	}

	return ipv6
}

func (f family) addrIs(offset uint32, a netip.Addr) exprs {
	return append(metaIs(expr.MetaKeyNFPROTO, f.number), load(expr.PayloadBaseNetworkHeader, offset, f.addrType.Bytes), equals(a.AsSlice()...))
}

func baseChain(name string, kind nftables.ChainType, hook *nftables.ChainHook, priority nftables.ChainPriority) ruleset.Chain {
	return ruleset.Chain{Name: name, Type: kind, Hooknum: hook, Priority: &priority}
}

func metaIs(key expr.MetaKey, value byte) exprs {
	return exprs{&expr.Meta{Key: key, Register: 1}, equals(value)}
}

func load(base expr.PayloadBase, offset, size uint32) expr.Any {
	return &expr.Payload{DestRegister: 1, Base: base, Offset: offset, Len: size}
}

func mask(bits ...byte) expr.Any {
	return &expr.Bitwise{SourceRegister: 1, DestRegister: 1, Len: uint32(len(bits)), Mask: bits, Xor: make([]byte, len(bits))}
}

func equals(value ...byte) expr.Any { return &expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: value} }
func goTo(c ruleset.Chain) exprs    { return exprs{&expr.Verdict{Kind: expr.VerdictGoto, Chain: c.Name}} }
func native32(n uint32) []byte      { return binary.NativeEndian.AppendUint32(nil, n) }
