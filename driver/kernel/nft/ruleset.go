package nft

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// This file defines the model of our tables, which can print itself in nft syntax. sets.go generates the sets,
// chains.go and tunnels.go generate the rules, statement.go defines the statements that rules consist of, read.go
// parses existing tables, and write.go changes them.

// TableName is the name of our nftables tables, in the families inet and arp.
const TableName = "isthmus"

// layout starts the comment of each of our rules. If the rule encodes an object, the object's text follows. Tables with
// a different layout version or with different rules are replaced.
const layout = "isthmus layout 10"

// ruleset is one of our tables.
type ruleset struct {
	family  nftables.TableFamily
	keyword string // nft keyword for the family
	sets    []ruleSet
	chains  []ruleChain
}

// ruleSet is an nftables set or map.
type ruleSet struct {
	name     string
	key      []nftables.SetDatatype
	data     []nftables.SetDatatype // value type; set only for maps
	native   bool                   // keys are in host byte order
	interval bool
	elements []element
}

type element struct {
	text     string // empty for the end of an interval
	key, val []byte
	end      bool
	to       string // target chain, in a verdict map
	kind     expr.VerdictKind
}

// verdictElement returns a verdict map element that transfers control to the chain to, with either goto or jump.
func verdictElement(text string, key []byte, kind expr.VerdictKind, to string) element {
	return element{text: fmt.Sprintf("%s : %s %s", text, map[expr.VerdictKind]string{expr.VerdictGoto: "goto", expr.VerdictJump: "jump"}[kind], to), key: key, to: to, kind: kind}
}

// ruleChain is a base chain, or a regular chain that other rules jump to.
type ruleChain struct {
	name     string
	typ      nftables.ChainType // empty for a regular chain
	hook     *nftables.ChainHook
	keyword  string // nft keyword for the hook; defaults to the chain's name
	priority nftables.ChainPriority
	rules    []rule
}

type rule struct {
	statements []statement
	object     string // text of the object that the rule's comment encodes, if any
}

// comment returns the comment by which a dump identifies r.
func (r rule) comment() string { return strings.TrimSpace(layout + " " + r.object) }

// Protocols maps the protocols that published ports support to their IP protocol numbers.
var Protocols = map[string]byte{"tcp": 6, "udp": 17, "sctp": 132}

// Render returns the tables for the firewall objects in state, in nft syntax. It returns "" if no tables are needed.
func Render(state kernel.State) string {
	var b strings.Builder
	for _, r := range render(state) {
		b.WriteString(r.String())
	}
	return b.String()
}

// render generates the tables that implement the objects in state.
func render(state kernel.State) []ruleset {
	s := sortObjects(state)
	inet, arp := ruleset{family: nftables.TableFamilyINet, keyword: "inet"}, ruleset{family: nftables.TableFamilyARP, keyword: "arp"}
	inet.sets = append(s.linkSets(), s.peerSets()...)
	for _, f := range families {
		inet.sets = append(inet.sets, s.addressSets(f)...)
	}
	filter := func(name string, hook *nftables.ChainHook, rules []rule) ruleChain {
		// Run before all other chains, and before connection tracking (priority -200).
		return ruleChain{name: name, typ: nftables.ChainTypeFilter, hook: hook, priority: -310, rules: rules}
	}
	nat := func(name string, hook *nftables.ChainHook, word string, priority nftables.ChainPriority, rules []rule) ruleChain {
		return ruleChain{name: name, typ: nftables.ChainTypeNAT, hook: hook, keyword: word, priority: priority, rules: rules}
	}
	inet.addUsed(
		filter("prerouting", nftables.ChainHookPrerouting, s.prerouting()),
		ruleChain{name: "refused", rules: s.refusedChain()},
		ruleChain{name: "checked", rules: s.checkedChain()},
		ruleChain{name: "sent", rules: s.sentChain()},
		ruleChain{name: "joined", rules: s.joinedChain()},
		filter("input", nftables.ChainHookInput, s.input()),
		filter("forward", nftables.ChainHookForward, s.forward()),
		ruleChain{name: "clamp", rules: s.clamp()},
		ruleChain{name: "inbound", rules: s.inboundChain()},
		ruleChain{name: "transit", rules: s.transitChain()},
		ruleChain{name: "across", rules: s.acrossChain()},
		filter("output", nftables.ChainHookOutput, s.output()),
		ruleChain{name: "off_link", rules: s.offLinkChain()},
		// Run before third-party NAT chains (priorities -100 and 100), because the first translation wins.
		ruleChain{name: "published", rules: s.published()},
		nat("publish", nftables.ChainHookPrerouting, "prerouting", -105, s.publish()),
		nat("publish_own", nftables.ChainHookOutput, "output", -105, s.publishOwn()),
		ruleChain{name: "translate", rules: s.masquerade()},
		nat("egress", nftables.ChainHookPostrouting, "postrouting", 95, s.egress()),
		// A rule that the user has inserted for a subnet precedes masquerading, as it does on Docker's bridge.
		nat("egress_last", nftables.ChainHookPostrouting, "postrouting", 105, s.egressLast()),
	)
	inet.addUsed(s.unusedChains()...)
	inet.addUsed(s.proxiedChains()...)
	inet.addUsed(s.tunnelChains()...)
	inet.addUsed(s.networkChains()...)
	inet.addUsed(s.hostAccessChains()...)
	arp.sets = []ruleSet{linkSet("drop_links", s.dropLinks), linkSet("drop_bridges", s.dropBridges)}
	arp.addUsed(ruleChain{name: "input", typ: nftables.ChainTypeFilter, hook: nftables.ChainHookRef(0), rules: s.inputARP()})
	s.addHostAccessARP(&arp)
	return []ruleset{inet.trimmed(), arp.trimmed()}
}

// addUsed adds the given chains to r, except empty ones. Every chain that packets enter adds to the cost of every
// packet on the host.
func (r *ruleset) addUsed(chains ...ruleChain) {
	for _, c := range chains {
		if len(c.rules) > 0 {
			r.chains = append(r.chains, c)
		}
	}
}

// trimmed returns r without the sets that are both empty and unreferenced.
func (r ruleset) trimmed() ruleset {
	referenced := map[string]bool{}
	for _, c := range r.chains {
		for _, rule := range c.rules {
			for _, l := range rule.lookups() {
				referenced[l.SetName] = true
			}
		}
	}
	r.sets = slices.DeleteFunc(r.sets, func(s ruleSet) bool { return len(s.elements) == 0 && !referenced[s.name] })
	return r
}

// lookups returns the set lookup expressions in r.
func (r rule) lookups() (out []*expr.Lookup) {
	for _, s := range r.statements {
		for _, e := range s.exprs {
			if l, ok := e.(*expr.Lookup); ok {
				out = append(out, l)
			}
		}
	}
	return out
}

func (r ruleset) empty() bool { return len(r.sets)+len(r.chains) == 0 }

func (f ipFamily) has(a netip.Addr) bool { return a.IsValid() && a.BitLen() == int(f.size)*8 }

// String formats the table like "nft list". It prints only the rule comments that encode objects.
func (r ruleset) String() string {
	if r.empty() {
		return ""
	}
	var b strings.Builder
	for _, s := range r.sets {
		kind, types := "set", typeNames(s.key)
		if s.data != nil {
			kind, types = "map", types+" : "+typeNames(s.data)
		}
		fmt.Fprintf(&b, "\t%s %s {\n\t\ttype %s\n", kind, s.name, types)
		if s.interval {
			b.WriteString("\t\tflags interval\n")
		}
		if len(s.elements) > 0 {
			b.WriteString("\t\telements = {\n")
			for _, e := range s.elements {
				if !e.end {
					fmt.Fprintf(&b, "\t\t\t%s,\n", e.text)
				}
			}
			b.WriteString("\t\t}\n")
		}
		b.WriteString("\t}\n")
	}
	for _, c := range r.chains {
		fmt.Fprintf(&b, "\tchain %s {\n", c.name)
		if c.typ != "" {
			fmt.Fprintf(&b, "\t\ttype %s hook %s priority %d; policy accept;\n", c.typ, cmp.Or(c.keyword, c.name), c.priority)
		}
		for _, rule := range c.rules {
			var words []string
			for _, s := range rule.statements {
				if s.text != "" {
					words = append(words, s.text)
				}
			}
			fmt.Fprintf(&b, "\t\t%s", strings.Join(words, " "))
			if rule.object != "" {
				fmt.Fprintf(&b, " comment %q", rule.object)
			}
			b.WriteString("\n")
		}
		b.WriteString("\t}\n")
	}
	return fmt.Sprintf("table %s %s {\n%s}\n", r.keyword, TableName, b.String())
}

func typeNames(types []nftables.SetDatatype) string {
	var names []string
	for _, t := range types {
		names = append(names, t.Name)
	}
	return strings.Join(names, " . ")
}

// sameElements reports whether the elements read from the kernel equal those of s, in any order.
func (s ruleSet) sameElements(read []nftables.SetElement) bool {
	text := func(key, val []byte, end bool) string { return fmt.Sprintf("%x %x %t", key, val, end) }
	verdicts := len(s.data) == 1 && s.data[0].Name == nftables.TypeVerdict.Name
	var want, have []string
	for _, e := range s.elements {
		want = append(want, text(e.key, e.val, e.end))
	}
	for _, e := range read {
		if e.IntervalEnd && bytes.Count(e.Key, []byte{0}) == len(e.Key) {
			continue // nft adds an interval end at the zero address
		}
		if verdicts {
			e.Val = nil
		}
		have = append(have, text(e.Key, e.Val, e.IntervalEnd))
	}
	slices.Sort(want)
	slices.Sort(have)
	return slices.Equal(want, have)
}

// Check returns an error if o is invalid, or is inconsistent with the other objects in want.
func Check(o kernel.Object, want kernel.State) error {
	switch o := o.(type) {
	case kernel.Guard:
		switch {
		case o.Rule == kernel.DropInput || o.Rule == kernel.DropBridgeInput || o.Rule == kernel.IsolateBridge || o.Rule == kernel.HostAccess || o.IsTransit():
			return checkDev(o.Dev)
		case o.Rule == kernel.OnlyOnLink && o.Subnet.Contains(o.Tunnel.Addr()), o.Rule == kernel.AllowOffLink && o.Subnet.IsValid():
			return checkDev(o.Out)
		case o.Rule == kernel.ClampExternal:
			return checkDev(o.Dev)
		case o.Rule == kernel.ClampGwbridge, o.Rule == kernel.ResetProxied:
			return nil
		case o.Rule == kernel.DropProxied && o.Ports.Addr.Is6() && Protocols[o.Ports.Proto] != 0:
			return nil
		case slices.Contains(subnetRules, o.Rule):
			return Check(kernel.Pool{Prefix: o.Subnet}, want)
		case o.Rule == kernel.NoContainers && o.Kind == "" && o.Tunnel.IsValid(), o.Rule == kernel.IdleVTEP && o.Peer.IsValid():
			return nil
		case o.Rule == kernel.AllowVTEP && o.Peer.IsValid(), o.Rule == kernel.CloseSpare && o.Peer.Is4():
			return nil
		case o.Rule == kernel.NoTrack && o.Tunnel.IsValid() && slices.Contains([]kernel.Kind{"", kernel.IPIP, kernel.GRE}, o.Kind):
			return nil
		case (o.Rule == kernel.DropUnknownVTEPs || o.Rule == kernel.OnlyEncrypted) && o.Kind == "" && o.Tunnel.IsValid():
			return nil
		}
		return errors.New("unknown rule")
	case kernel.Gateway:
		return checkDev(o.Dev)
	case kernel.Uplink:
		return checkDev(o.Dev)
	case kernel.Source:
		if !o.IP.IsValid() || o.IP != o.IP.Unmap().WithZone("") {
			return fmt.Errorf("%q is not a plain IP address", o.IP)
		}
		return checkDev(o.Dev)
	case kernel.Pool:
		if !o.Prefix.IsValid() || o.Prefix != o.Prefix.Masked() || o.Prefix.Addr().Is4In6() || o.Prefix.Bits() == 0 {
			return fmt.Errorf("%q is not a subnet", o.Prefix)
		}
	case kernel.Passage:
		found := map[uint32]bool{}
		for _, w := range want {
			if p, ok := w.(kernel.Pool); ok {
				found[p.Network] = true
			}
		}
		if o.A >= o.B || !found[o.A] || !found[o.B] {
			return fmt.Errorf("networks %d and %d must be in ascending order and must both have a pool", o.A, o.B)
		}
	case kernel.PublishedPort:
		if _, ok := Protocols[o.Proto]; !ok {
			return fmt.Errorf("unknown protocol %q", o.Proto)
		}
		if !o.Host.IsValid() || !o.To.IsValid() || o.Host.Port() == 0 || o.To.Port() == 0 || o.To.Addr().IsUnspecified() ||
			o.Host.Addr() != o.Host.Addr().Unmap().WithZone("") || o.To.Addr() != o.To.Addr().Unmap().WithZone("") {
			return fmt.Errorf("invalid port mapping from %s to %s", o.Host, o.To)
		}
		if o.Host.Addr().Is4() != o.To.Addr().Is4() {
			return fmt.Errorf("%s and %s are in different address families", o.Host.Addr(), o.To.Addr())
		}
	}
	return nil
}

func checkDev(dev string) error {
	if dev == "" || len(dev) > 15 {
		return fmt.Errorf("%q is not a valid interface name", dev)
	}
	return nil
}
