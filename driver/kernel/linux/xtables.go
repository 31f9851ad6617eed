package linux

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/netfilter"
	"github.com/isthmus-net/isthmus/driver/kernel/nft"
	"github.com/isthmus-net/isthmus/internal/nftconn"
)

// This file parses and edits an iptables-legacy table in the kernel's binary format. The structures are defined in
// x_tables.h, ip_tables.h and ip6_tables.h in include/uapi/linux, and the offsets here are those of 64-bit
// architectures.
//
// A table is a sequence of rules, in which the rules of each chain are contiguous. The table header gives the offsets
// of the first rule and of the final policy rule of each built-in chain. A user-defined chain starts with a pseudo-rule
// that holds its name and ends with a return. A jump is stored as the offset of its target rule. Inserting a rule
// therefore shifts all later rules and requires updating every offset that refers to them. Apart from that, third-party
// rules are preserved byte for byte.

// xfamily holds the parameters that differ between IPv4 and IPv6.
type xfamily struct {
	domain, level int
	names         string // file in /proc/net that lists the existing tables
	links         int    // offset in a rule of the interface names
	sizes         int    // offset in a rule of the fields target_offset and next_offset
	matches       int    // offset in a rule of the first match
}

var (
	xtables4 = &xfamily{domain: unix.AF_INET, level: unix.SOL_IP, names: "ip_tables_names", links: 16, sizes: 88, matches: 112}
	xtables6 = &xfamily{domain: unix.AF_INET6, level: unix.SOL_IPV6, names: "ip6_tables_names", links: 64, sizes: 140, matches: 168}
)

const (
	xtName    = 32            // size of the name in struct xt_table
	xtInfo    = xtName + 13*4 // size of struct ipt_getinfo
	xtPart    = 32            // header of a match or target: size, name and revision
	xtComment = xtPart + 256  // size of a comment match
	xtHooks   = 5
)

// xtChains lists the names of the built-in chains, indexed by hook.
var xtChains = [xtHooks]string{"PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"}

// xtable is a partly parsed iptables-legacy table.
type xtable struct {
	family        *xfamily
	hooks         uint32          // bit mask of the hooks that the table uses
	entry, policy [xtHooks]uint32 // offsets of each hook's first rule and policy rule
	data          []byte
	rules         []xrule
	chainAt       map[int]string // chain names by the offset of their first rule
}

// xrule locates a rule by its offsets in the table.
type xrule struct {
	at, target, end int
	chain           string
}

var order = binary.NativeEndian

// parseTable parses the results of IPT_SO_GET_INFO and IPT_SO_GET_ENTRIES.
func parseTable(family *xfamily, info, data []byte) (*xtable, error) {
	if len(info) != xtInfo {
		return nil, fmt.Errorf("parse table: unexpected header size of %d bytes", len(info))
	}
	t := &xtable{family: family, data: data, chainAt: map[int]string{}}
	t.hooks = order.Uint32(info[xtName:])
	for h := range xtHooks {
		t.entry[h] = order.Uint32(info[xtName+4+4*h:])
		t.policy[h] = order.Uint32(info[xtName+24+4*h:])
	}
	if err := t.parse(); err != nil {
		return nil, fmt.Errorf("parse table: %w", err)
	}
	return t, nil
}

func (t *xtable) parse() error {
	chain := ""
	for at := 0; at < len(t.data); {
		r, err := t.rule(at)
		if err != nil {
			return fmt.Errorf("rule at offset %d: %w", at, err)
		}
		for h := range xtHooks {
			if t.hasHook(h) && at == int(t.entry[h]) {
				chain = xtChains[h]
				t.chainAt[at] = chain
			}
		}
		if text(t.data[r.target+2:r.target+xtPart-1]) == "ERROR" {
			chain = text(t.data[r.target+xtPart : r.end])
			t.chainAt[r.end] = chain
		} else {
			r.chain = chain
		}
		t.rules = append(t.rules, r)
		at = r.end
	}
	if len(t.rules) == 0 {
		return errors.New("table is empty")
	}
	return t.check()
}

func (t *xtable) hasHook(hook int) bool { return t.hooks&(1<<hook) != 0 }

// rule locates the target and the end of the rule at the given offset.
func (t *xtable) rule(at int) (xrule, error) {
	rest := t.data[at:]
	if len(rest) < t.family.matches {
		return xrule{}, errors.New("rule is truncated")
	}
	target, size := int(order.Uint16(rest[t.family.sizes:])), int(order.Uint16(rest[t.family.sizes+2:]))
	if target < t.family.matches || size < target+xtPart || size > len(rest) {
		return xrule{}, fmt.Errorf("invalid layout: size %d, target at offset %d, %d bytes remaining", size, target, len(rest))
	}
	return xrule{at: at, target: at + target, end: at + size}, nil
}

// check verifies that every jump and hook offset points to the start of a rule. Otherwise, rules could not be moved
// safely.
func (t *xtable) check() error {
	rules := map[int]xrule{}
	for _, r := range t.rules {
		rules[r.at] = r
	}
	for _, r := range t.rules {
		if to, ok := t.jump(r); ok && rules[to].end == 0 {
			return fmt.Errorf("rule at offset %d jumps to offset %d, where no rule begins", r.at, to)
		}
	}
	for h := range xtHooks {
		policy := rules[int(t.policy[h])]
		if t.hasHook(h) && (rules[int(t.entry[h])].end == 0 || policy.end == 0 || policy.target != policy.at+t.family.matches) {
			return fmt.Errorf("hook %d has an invalid entry offset %d or policy offset %d", h, t.entry[h], t.policy[h])
		}
	}
	return nil
}

// jump returns the offset to which r jumps, and reports whether r is a jump.
func (t *xtable) jump(r xrule) (int, bool) {
	if t.data[r.target+2] != 0 || r.end-r.target < xtPart+4 {
		return 0, false
	}
	to := int(int32(order.Uint32(t.data[r.target+xtPart:])))
	return to, to >= 0
}

// raw converts r to a rawRule.
func (t *xtable) raw(r xrule) rawRule {
	out := rawRule{target: text(t.data[r.target+2 : r.target+xtPart-1])}
	// A rule starts with the addresses, interfaces and protocol to match, followed by a word that the kernel ignores
	// (nfcache).
	out.conditional = slices.Max(t.data[r.at:r.at+t.family.sizes-4]) != 0
	for at := r.at + t.family.matches; at+xtPart <= r.target; {
		size := int(order.Uint16(t.data[at:]))
		if size < xtPart || at+size > r.target {
			break
		}
		match := t.data[at : at+size]
		if text(match[2:xtPart-1]) != "comment" {
			out.conditional = true
		} else if comment := text(match[xtPart:]); strings.HasPrefix(comment, commentPrefix) {
			out.comment = comment
		}
		at += size
	}
	if to, jumps := t.jump(r); to == -1 { // -NF_DROP-1
		out.target = "DROP"
	} else if jumps {
		out.jump = t.chainAt[to]
	}
	return out
}

// chain returns the rules of a chain without its final policy or return rule, and the offsets of all rules including
// that one.
func (t *xtable) chain(name string) (rules []rawRule, offsets []int) {
	for _, r := range t.rules {
		if r.chain == name {
			rules, offsets = append(rules, t.raw(r)), append(offsets, r.at)
		}
	}
	return rules[:max(0, len(rules)-1)], offsets
}

// builtIn returns a built-in chain and the offset at which to insert our rules.
func (t *xtable) builtIn(name string) (c chainRules, at int, exists bool) {
	var offsets []int
	if c.rules, offsets = t.chain(name); len(offsets) == 0 {
		return c, 0, false
	}

	policy, _ := t.rule(offsets[len(offsets)-1]) // parse has checked all rules
	c.policyDrops = t.raw(policy).dropsAll()

	c.begin, c.end = acceptRange(c.rules, func(name string) []rawRule {
		rules, _ := t.chain(name)
		return rules
	})
	return c, offsets[c.begin], true
}

// edit returns a copy of t in which our rules with the comments in stale are removed from a chain, and rules for accepts are
// inserted at the correct position. The second result gives, for each rule of the copy, its index in t, or -1 for a new
// rule.
func (t *xtable) edit(chain string, stale []string, accepts []kernel.Guard) (*xtable, []int, error) {
	_, place, exists := t.builtIn(chain)
	if !exists {
		return nil, nil, errors.New("chain does not exist")
	}
	out := &xtable{family: t.family, hooks: t.hooks, entry: t.entry, policy: t.policy, chainAt: map[int]string{}}
	var was []int
	moved, kept := map[int]int{}, map[int]int{} // old to new offsets: jumps lead to rules inserted ahead of their target (moved), policy offsets do not (kept)
	jumps := map[int]int{}                      // offset of each jump field in out, to the jump's target offset in t
	for i, r := range t.rules {
		moved[r.at] = len(out.data)
		if r.at == place {
			for _, g := range accepts {
				out.data = append(out.data, t.family.accept(g)...)
				was = append(was, -1)
			}
		}
		kept[r.at] = len(out.data)
		if r.chain == chain && slices.Contains(stale, t.raw(r).comment) {
			continue
		}
		if to, ok := t.jump(r); ok {
			jumps[len(out.data)+r.target-r.at+xtPart] = to
		}
		out.data = append(out.data, t.data[r.at:r.end]...)
		was = append(was, i)
	}
	for at, to := range jumps {
		order.PutUint32(out.data[at:], uint32(moved[to]))
	}
	for h := range xtHooks {
		if t.hasHook(h) {
			out.entry[h], out.policy[h] = uint32(moved[int(t.entry[h])]), uint32(kept[int(t.policy[h])])
		}
	}
	return out, was, out.parse()
}

// replacement returns the argument for IPT_SO_SET_REPLACE. oldCount is the number of rules in the current table, and
// counters is the address at which the kernel stores their counters.
func (t *xtable) replacement(oldCount int, counters uint64) []byte {
	b := make([]byte, xtName, xtName+64+len(t.data)) // struct ipt_replace
	copy(b, "filter")
	for _, v := range slices.Concat([]uint32{t.hooks, uint32(len(t.rules)), uint32(len(t.data))}, t.entry[:], t.policy[:], []uint32{uint32(oldCount)}) {
		b = order.AppendUint32(b, v)
	}
	return append(order.AppendUint64(b, counters), t.data...)
}

// accept encodes the rule for g exactly as iptables-legacy would.
func (f *xfamily) accept(g kernel.Guard) []byte {
	b := make([]byte, f.matches)
	if g.Rule == kernel.AcceptForward {
		f.matchLink(b, 0, g.Dev)
		f.matchLink(b, 1, cmp.Or(g.Out, g.Dev))
	} else {
		b = localMatches(g)
	}

	comment := make([]byte, xtComment-xtPart)
	copy(comment[:len(comment)-1], acceptComment(g))
	b = appendPart(b, "comment", 0, comment)
	order.PutUint16(b[f.sizes:], uint16(len(b)))

	b = appendPart(b, "", 0, order.AppendUint32(nil, ^uint32(1))) // -NF_ACCEPT-1; verdicts are negative, unlike jump offsets
	order.PutUint16(b[f.sizes+2:], uint16(len(b)))

	return b
}

// matchLink sets the incoming (0) or outgoing (1) interface of a rule. The mask covers the name and its terminating NUL
// byte, or only the prefix if the name ends in "+".
func (f *xfamily) matchLink(rule []byte, side int, link string) {
	name, mask := rule[f.links+16*side:][:16], rule[f.links+32+16*side:][:16]
	copy(name, link)

	begin, wildcard := strings.CutSuffix(link, "+")
	if !wildcard {
		begin += "\x00"
	}
	copy(mask, bytes.Repeat([]byte{0xff}, len(begin)))
}

// appendPart appends a match or a target to a rule, and pads it to a multiple of 8 bytes.
func appendPart(rule []byte, name string, revision byte, data []byte) []byte {
	part := make([]byte, xtPart+(len(data)+7)&^7)
	order.PutUint16(part, uint16(len(part)))
	copy(part[2:], name)
	part[xtPart-1] = revision
	copy(part[xtPart:], data)

	return append(rule, part...)
}

// text returns the NUL-terminated string in field.
func text(field []byte) string {
	s, _, _ := bytes.Cut(field, []byte{0})
	return string(s)
}

// perPacketCache caches the latest result of PerPacketRules, which is valid until the rules change.
type perPacketCache struct {
	sync.Mutex
	generation uint32
	legacy     []netfilter.Legacy
	flows      []kernel.Flows
	found      map[kernel.Flows]string
}

// PerPacketRules implements Kernel.
func (fw *firewall) PerPacketRules(_ context.Context, flows []kernel.Flows) (map[kernel.Flows]string, error) {
	if len(flows) == 0 {
		return nil, nil
	}
	c := &fw.perPacket
	c.Lock()
	defer c.Unlock()
	err := fw.inHost(func() error {
		generation, err := fw.querier().Generation()
		if err != nil {
			return err
		}
		legacy, err := fw.legacyTables()
		if err != nil {
			return err
		}

		isCached := c.generation == generation && slices.Equal(c.flows, flows) && reflect.DeepEqual(c.legacy, legacy)
		if isCached {
			return nil
		}

		found, err := nftconn.ReadConsistent(fw.querier().Generation, func() (map[kernel.Flows]string, error) { return findPerPacketRules(legacy, flows) })
		if err == nil {
			c.generation, c.legacy, c.flows, c.found = generation, legacy, flows, found
		}
		return err
	})
	return c.found, err
}

func findPerPacketRules(legacy []netfilter.Legacy, flows []kernel.Flows) (map[kernel.Flows]string, error) {
	var nftables netfilter.Nftables
	chains := nftables.Chains(nft.TableName)
	for _, t := range legacy {
		chains = append(chains, t.Chains()...)
	}
	found := map[kernel.Flows]string{}
	for _, f := range flows {
		if chain := netfilter.FindPerPacketRule(chains, f); chain != "" {
			found[f] = chain
		}
	}
	return found, nftables.Err
}

// legacyTables reads the existing iptables-legacy tables that see every packet, which excludes nat.
func (fw *firewall) legacyTables() (tables []netfilter.Legacy, err error) {
	for _, family := range []*xfamily{xtables4, xtables6} {
		for _, name := range []string{"raw", "mangle", "filter", "security"} {
			f := legacyFilter{fw, family}
			if err := f.open(name, func(fd int) error {
				t, err := f.read(fd, name)
				if err == nil {
					tables = append(tables, netfilter.Legacy{Name: name, IPv6: family == xtables6, Rules: t.parts()})
				}
				return err
			}); err != nil {
				return nil, err
			}
		}
	}
	return tables, nil
}

// parts splits all rules into the form that package netfilter evaluates, without their counters.
func (t *xtable) parts() map[string][]netfilter.LegacyRule {
	chains := map[string][]netfilter.LegacyRule{}
	for _, r := range t.rules {
		chains[r.chain] = append(chains[r.chain], netfilter.LegacyRule{
			IP: t.data[r.at : r.at+t.family.sizes], Matches: t.data[r.at+t.family.matches : r.target], Target: t.data[r.target:r.end], Jump: t.raw(r).jump,
		})
	}
	return chains
}
