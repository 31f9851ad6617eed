package guard

import (
	"encoding/binary"
	"maps"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/nftconn/match"
	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
)

// TableName is the name of the table, whose family is ip.
const TableName = "isthmus_names"

var table = &nftables.Table{Name: TableName, Family: nftables.TableFamilyIPv4}

// The names of the sets.
const (
	deniedSet    = "denied"
	allowedSet   = "allowed"
	suspendedSet = "suspended"
)

// The addresses of Docker's resolver and of the plugin's resolver. See package intercept.
var dockerIP, pluginIP = []byte{127, 0, 0, 11}, []byte{127, 0, 0, 12}

// Names describes the queries that must not reach Docker's resolver. Names have no final dot, and match in any case.
type Names struct {
	Denied []string

	// The other fields describe the names that are too many to list.
	Domains   []string // also deny LABEL.DOMAIN, and all single labels for an empty domain
	DeniesAll bool
	Allowed   []string // the exceptions to Domains and DeniesAll
}

// Rules is the content of a table. It is immutable, so sandboxes can share it. nil stands for no table.
type Rules struct {
	denied, allowed hashes
	chains          []ruleset.Chain
}

// hashes is a sorted set.
type hashes []uint32

func hashesOf(names []string) (h hashes, sizes []int) {
	isUsed := map[int]bool{}

	for _, name := range names {
		hash, size := hashOf(name)
		h = append(h, hash)
		isUsed[size] = true
	}

	slices.Sort(h)

	return slices.Compact(h), slices.Sorted(maps.Keys(isUsed))
}

func (h hashes) contains(hash uint32) bool {
	_, found := slices.BinarySearch(h, hash)
	return found
}

// without returns the hashes that others lacks, as set elements.
func (h hashes) without(others hashes) (out []nftables.SetElement) {
	for _, hash := range h {
		if !others.contains(hash) {
			out = append(out, nftables.SetElement{Key: binary.NativeEndian.AppendUint32(nil, hash)})
		}
	}

	return out
}

// A TCP segment is examined only if it has the usual header with timestamps, and starts with the length of a message.
const (
	tcpHeaderSize                = 32
	tcpQuestion   match.Question = tcpHeaderSize + 2 + 12
)

// Rules returns the rules for the names, or nil if no name is denied.
func (n Names) Rules() *Rules {
	if len(n.Denied)+len(n.Domains) == 0 && !n.DeniesAll {
		return nil
	}

	denied, deniedSizes := hashesOf(n.Denied)
	allowed, allowedSizes := hashesOf(n.Allowed)

	examine := func(name string, q match.Question, deny match.Exprs) ruleset.Chain {
		c := ruleset.Chain{Name: name}

		for _, size := range deniedSizes {
			c.Add(loadHash(q, size), match.Exprs{match.InSet(deniedSet, true)}, deny)
		}
		for _, size := range allowedSizes {
			c.Add(loadHash(q, size), match.Exprs{match.InSet(allowedSet, true)}, match.Accept())
		}

		for _, domain := range n.Domains {
			if int(q)+1+match.MaxLabel+len(domain)+1 > match.LastOffset {
				continue
			}

			for _, isInDomain := range q.InDomain(strings.ToLower(domain)) {
				c.Add(isInDomain, deny)
			}
		}

		if n.DeniesAll {
			c.Add(deny)
		}

		return c
	}

	// A UDP client repeats a dropped query, so that a short restart only delays it. Some TCP clients would wait forever.
	reset := match.Exprs{&expr.Reject{Type: unix.NFT_REJECT_TCP_RST}}
	datagrams := examine("datagrams", match.UDPQuestion, match.Drop())
	messages := examine("messages", tcpQuestion, reset)

	const headerSizeAt, questionCountAt = 12, tcpHeaderSize + 2 + 4
	segments := ruleset.Chain{Name: "segments"}
	segments.Add(
		match.Exprs{match.Payload(expr.PayloadBaseTransportHeader, headerSizeAt, 1), match.Mask(1, 0xf0), match.Equals(tcpHeaderSize / 4 << 4)},
		match.Bytes(expr.PayloadBaseTransportHeader, questionCountAt, 0, 1, 0),
		match.Goto(messages.Name),
	)
	segments.Add(match.Protocol(unix.IPPROTO_TCP), reset)

	queries := selecting("queries", nftables.ChainHookInput, match.Destination, datagrams.Name, segments.Name)

	// A query can pass if it follows another query in its segment, or if the plugin exits at that moment. Its reply repeats the question.
	replies := selecting("replies", nftables.ChainHookOutput, match.Source, datagrams.Name, segments.Name)

	const lengthAt, idAt = 4, 8
	replies.Add(
		hasAddr(match.Source, match.Equals(pluginIP...)),
		match.Protocol(unix.IPPROTO_UDP),
		match.Bytes(expr.PayloadBaseTransportHeader, lengthAt, match.Big16(uint16(match.UDPQuestion))...),
		match.Bytes(expr.PayloadBaseTransportHeader, idAt, 0, 0, 0, 0),
		hasAddr(match.Destination, &expr.Dynset{SrcRegKey: 1, SetName: suspendedSet, Operation: unix.NFT_DYNSET_OP_ADD}),
	)

	return &Rules{denied, allowed, []ruleset.Chain{datagrams, messages, segments, queries, replies}}
}

func hasAddr(which match.Field, test expr.Any) match.Exprs {
	return match.Exprs{match.IPv4.Addr(which, 1), test}
}

// selecting returns a base chain that passes the messages between a client and Docker's resolver to the chain for their protocol.
// docker says at which end of a packet the resolver is.
func selecting(name string, hook *nftables.ChainHook, docker match.Field, udp, tcp string) ruleset.Chain {
	const push = 0x08

	// Docker translates port 53 to the port of its resolver. Other programs in the container can listen on the same address.
	isDirect := slices.Concat(
		hasAddr(docker, match.Equals(dockerIP...)),
		hasAddr(1-docker, match.Differs(pluginIP...)),
		hasAddr(docker, match.InSet(suspendedSet, false)),
		match.Status(match.Translated, true),
	)

	// The lookup of the socket also runs the interception.
	isDocker := match.Exprs{&expr.Socket{Key: expr.SocketKeyTransparent, Register: 1}, match.Equals(0)}

	c := ruleset.BaseChain(name, nftables.ChainTypeFilter, hook, 300) // after the container's rules
	c.Add(isDirect, match.Protocol(unix.IPPROTO_UDP), isDocker, match.Goto(udp))
	c.Add(isDirect, match.TCPFlags(push, push), isDocker, match.Goto(tcp))

	return c
}
