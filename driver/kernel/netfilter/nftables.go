package netfilter

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// Nftables reads the rules of the calling thread's namespace as they are needed: those on the way are few of thousands. It does
// without google/nftables, which leaves out in silence the expressions that it does not know (exprsFromBytes).
type Nftables struct {
	Err error // of the first request that failed: what was found since means nothing

	links map[string]uint32
}

var families = map[byte]string{
	unix.NFPROTO_INET: "inet", unix.NFPROTO_IPV4: "ip", unix.NFPROTO_IPV6: "ip6", unix.NFPROTO_NETDEV: "netdev", unix.NFPROTO_BRIDGE: "bridge",
}

// Chains lists those that see each packet, but for those of tables with one name.
func (n *Nftables) Chains(but string) (chains []Chain) {
	n.links = map[string]uint32{}
	tables := map[string]*nftTable{}
	for _, m := range n.ask(unix.NFT_MSG_GETCHAIN, unix.NLM_F_DUMP, unix.NFPROTO_UNSPEC) {
		c := parse(m[nl.SizeofNfgenmsg:])
		t := &nftTable{Nftables: n, family: m[0], name: c.text(unix.NFTA_CHAIN_TABLE), chains: map[string][]rule{}, sets: map[string]set{}}
		if !c.has(unix.NFTA_CHAIN_HOOK) || c.text(unix.NFTA_CHAIN_TYPE) == "nat" || t.name == but {
			continue
		}
		t = cmp.Or(tables[t.String()], t)
		tables[t.String()] = t
		chains = append(chains, Chain{t, c.text(unix.NFTA_CHAIN_NAME), t.family, c.in(unix.NFTA_CHAIN_HOOK).number(unix.NFTA_HOOK_HOOKNUM)})
	}
	return chains
}

// ask makes a request with the names of a table and of something in it, which are the first attributes of each.
func (n *Nftables) ask(message, flags int, family byte, names ...string) [][]byte {
	r := nl.NewNetlinkRequest(unix.NFNL_SUBSYS_NFTABLES<<8|message, flags)
	r.AddData(&nl.Nfgenmsg{NfgenFamily: family, Version: nl.NFNETLINK_V0})
	for i, name := range names {
		r.AddData(nl.NewRtAttr(1+i, nl.ZeroTerminated(name)))
	}
	answers, err := r.Execute(unix.NETLINK_NETFILTER, 0)
	if err != nil && n.Err == nil {
		n.Err = fmt.Errorf("read nftables %q: %w", names, err)
	}
	return answers
}

// index is that of a link, and 0 if there is none of that name.
func (n *Nftables) index(name string) uint32 {
	index, asked := n.links[name]
	if !asked {
		if l, err := netlink.LinkByName(name); err == nil {
			index = uint32(l.Attrs().Index)
		}
		n.links[name] = index
	}
	return index
}

type nftTable struct {
	*Nftables
	family byte
	name   string
	chains map[string][]rule
	sets   map[string]set
}

func (t *nftTable) String() string { return families[t.family] + " " + t.name }

func (t *nftTable) rules(chain string) []rule {
	rules, read := t.chains[chain]
	if read {
		return rules
	}
	for _, m := range t.ask(unix.NFT_MSG_GETRULE, unix.NLM_F_DUMP, t.family, t.name, chain) {
		r := nftRule{table: t}
		for _, e := range parse(m[nl.SizeofNfgenmsg:]).list(unix.NFTA_RULE_EXPRESSIONS) {
			r.expressions = append(r.expressions, expression{e.text(unix.NFTA_EXPR_NAME), e.in(unix.NFTA_EXPR_DATA)})
		}
		rules = append(rules, r)
	}
	t.chains[chain] = rules
	return rules
}

// set is one of nftables, or a map. Its elements are read if they are part of a rule, or have verdicts: others may be lists of
// countries, and change without notice.
type set struct {
	fixed    bool // it is part of a rule
	ranges   bool
	counts   bool // its elements have limits or the like
	elements []element
}

type element struct {
	key     []byte
	end     bool // of a range, and not in it
	outcome outcome
}

func (t *nftTable) set(name string) set {
	s, read := t.sets[name]
	if read {
		return s
	}
	const oneExpression, expressions = 17, 18 // NFTA_SET_EXPR, NFTA_SET_EXPRESSIONS
	var about attributes
	for _, m := range t.ask(unix.NFT_MSG_GETSET, 0, t.family, t.name, name) {
		about = parse(m[nl.SizeofNfgenmsg:])
	}
	flags := about.number(unix.NFTA_SET_FLAGS)
	s = set{
		fixed: flags&unix.NFT_SET_ANONYMOUS != 0, ranges: flags&unix.NFT_SET_INTERVAL != 0,
		counts: about.has(expressions) || about.has(oneExpression) && about.in(oneExpression).text(unix.NFTA_EXPR_NAME) != "counter",
	}
	if s.fixed || about.number(unix.NFTA_SET_DATA_TYPE) == unix.NFT_DATA_VERDICT {
		for _, m := range t.ask(unix.NFT_MSG_GETSETELEM, unix.NLM_F_DUMP, t.family, t.name, name) {
			for _, e := range parse(m[nl.SizeofNfgenmsg:]).list(unix.NFTA_SET_ELEM_LIST_ELEMENTS) {
				end := e.number(unix.NFTA_SET_ELEM_FLAGS)&unix.NFT_SET_ELEM_INTERVAL_END != 0
				s.elements = append(s.elements, element{e.data(unix.NFTA_SET_ELEM_KEY), end, e.verdict(unix.NFTA_SET_ELEM_DATA)})
			}
		}
	}
	slices.SortFunc(s.elements, func(a, b element) int { // a range ends before the next one begins
		return cmp.Or(bytes.Compare(a.key, b.key), cmp.Compare(matchOf(a.end), matchOf(b.end)))
	})
	t.sets[name] = s
	return s
}

// attributes are those of a netlink message, by their type.
type attributes map[uint16][]byte

func parse(b []byte) attributes {
	list, _ := nl.ParseRouteAttr(b)
	a := attributes{}
	for _, one := range list {
		a[one.Attr.Type&nl.NLA_TYPE_MASK] = one.Value
	}
	return a
}

func (a attributes) has(kind uint16) bool      { return a[kind] != nil }
func (a attributes) in(kind uint16) attributes { return parse(a[kind]) }
func (a attributes) text(kind uint16) string   { return unix.ByteSliceToString(a[kind]) }
func (a attributes) data(kind uint16) []byte   { return a.in(kind)[unix.NFTA_DATA_VALUE] }

func (a attributes) number(kind uint16) uint32 {
	if len(a[kind]) != 4 {
		return 0
	}
	return binary.BigEndian.Uint32(a[kind])
}

func (a attributes) list(kind uint16) (out []attributes) {
	list, _ := nl.ParseRouteAttr(a[kind])
	for _, one := range list {
		out = append(out, parse(one.Value))
	}
	return out
}

func (a attributes) verdict(kind uint16) outcome {
	v := a.in(kind).in(unix.NFTA_DATA_VERDICT)
	return outcome{verdict: int32(v.number(unix.NFTA_VERDICT_CODE)), chain: v.text(unix.NFTA_VERDICT_CHAIN)}
}
