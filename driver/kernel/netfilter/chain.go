package netfilter

import (
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// Chain is one that packets enter by themselves.
type Chain struct {
	table  table
	name   string
	family byte
	hook   uint32
}

type table interface {
	String() string
	rules(chain string) []rule
}

type rule interface {
	// meet says what becomes of packets. More than one thing may, where a map has the verdicts.
	meet(packet) []outcome
}

// outcome is a verdict, and for which packets it is.
type outcome struct {
	match   match
	verdict int32 // as nftables has them
	chain   string
}

const final = 0 // NF_DROP; accepted packets meet no more rules of the table either

// each is the outcome of a rule that has to see each packet.
var each = []outcome{{match: somePackets}}

// Counted names a chain with a rule that has to see each packet of the flows. It is empty if there is none.
func Counted(chains []Chain, f kernel.Flows) string {
	protocols := []byte{unix.IPPROTO_UDP, unix.IPPROTO_TCP}
	if f.Port != 0 {
		protocols = protocols[:1]
	}
	for _, c := range chains {
		for _, protocol := range protocols {
			w := walk{table: c.table, packet: packet{f, protocol, c.atLink()}, ends: map[string]bool{}}
			if !c.sees(w.packet) {
				continue
			}
			if w.follow(c.name); w.found != "" {
				return c.table.String() + " " + w.found
			}
		}
	}
	return ""
}

func (c Chain) atLink() bool {
	const ingress = unix.NF_INET_NUMHOOKS
	return c.family == unix.NFPROTO_NETDEV || c.family == unix.NFPROTO_BRIDGE || c.hook == ingress
}

func (c Chain) sees(p packet) bool {
	switch c.family {
	case unix.NFPROTO_NETDEV:
		return true
	case unix.NFPROTO_BRIDGE:
		return !p.tunnel() && c.hook != unix.NF_INET_FORWARD
	}
	return (c.family == unix.NFPROTO_INET || c.family == p.family()) && p.meets(c.hook)
}

// walk is the way of packets through a table.
type walk struct {
	table  table
	packet packet
	ends   map[string]bool // what follow said
	found  string
}

// follow reports whether the way of all packets ends in a chain.
func (w *walk) follow(chain string) (ends bool) {
	if ends, seen := w.ends[chain]; seen {
		return ends
	}
	w.ends[chain] = false
	defer func() { w.ends[chain] = ends }()
	returned := false // some did
	for _, r := range w.table.rules(chain) {
		for _, o := range r.meet(w.packet) {
			if o.match == none {
				continue
			}
			if o.match == somePackets {
				w.found = chain
			}
			over := o.verdict >= final || o.chain != "" && w.found == "" && w.follow(o.chain)
			back := !over && (o.verdict == unix.NFT_RETURN || o.verdict == unix.NFT_GOTO)
			returned = returned || back
			if w.found != "" || o.match == all && (over || back) {
				return !returned
			}
		}
	}
	return false
}
