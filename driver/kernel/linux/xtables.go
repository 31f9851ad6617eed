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
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// What follows reads and edits a table of iptables-legacy as the bytes that the kernel
// gives and takes: x_tables.h, ip_tables.h and ip6_tables.h in include/uapi/linux, as
// they are laid out on 64-bit machines.
//
// Rules are one behind the other, those of a chain together. A chain that packets enter
// by themselves begins and ends where the table's head says, with its policy; another one
// begins with a rule that is nothing but its name, and ends with a return. A jump is the
// offset of the rule that it leads to. So a new rule moves all behind it, and changes all
// that leads there; else what others wrote stays as it is, to the byte.

// xfamily is what differs between IPv4 and IPv6.
type xfamily struct {
	domain, level int
	names         string // file below /proc/net that lists the tables that exist
	links         int    // offsets in a rule: of the names of links,
	sizes         int    // of its target's offset and its own size,
	matches       int    // and of its matches
}

var (
	xtables4 = &xfamily{domain: unix.AF_INET, level: unix.SOL_IP, names: "ip_tables_names", links: 16, sizes: 88, matches: 112}
	xtables6 = &xfamily{domain: unix.AF_INET6, level: unix.SOL_IPV6, names: "ip6_tables_names", links: 64, sizes: 140, matches: 168}
)

const (
	xtName     = 32            // struct xt_table's name
	xtInfo     = xtName + 13*4 // struct ipt_getinfo
	xtPart     = 32            // a match or target before its data: size, name and revision
	xtComment  = xtPart + 256  // match comment
	xtStandard = xtPart + 8    // target that is a verdict or a jump
	xtHooks    = 5
)

// xtChains are those that hooks enter, by hook.
var xtChains = [xtHooks]string{"PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"}

// xtable is a table, taken apart as far as needed.
type xtable struct {
	family        *xfamily
	hooks         uint32          // that enter it, a bit each
	entry, policy [xtHooks]uint32 // offsets of where they do, and of the policy there
	data          []byte
	rules         []xrule
	chainAt       map[int]string // by the offset of its first rule
}

// xrule is a rule by its offsets.
type xrule struct {
	at, target, end int
	chain           string
}

var order = binary.NativeEndian

// parseTable takes what IPT_SO_GET_INFO and IPT_SO_GET_ENTRIES say of a table.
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
			if t.enters(h) && at == int(t.entry[h]) {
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

func (t *xtable) enters(hook int) bool { return t.hooks&(1<<hook) != 0 }

// rule finds the parts of the rule at an offset.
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

// check tells whether all that leads to a rule does, so that it can be moved.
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
		if t.enters(h) && (rules[int(t.entry[h])].end == 0 || policy.end == 0 || policy.target != policy.at+t.family.matches) {
			return fmt.Errorf("hook %d has an invalid entry offset %d or policy offset %d", h, t.entry[h], t.policy[h])
		}
	}
	return nil
}

// jump is the offset of the rule that r leads to, if it is another one's.
func (t *xtable) jump(r xrule) (int, bool) {
	if t.data[r.target+2] != 0 || r.end-r.target < xtPart+4 {
		return 0, false
	}
	to := int(int32(order.Uint32(t.data[r.target+xtPart:])))
	return to, to >= 0
}

// raw is what matters of a rule.
func (t *xtable) raw(r xrule) rawRule {
	out := rawRule{target: text(t.data[r.target+2 : r.target+xtPart-1])}
	// Addresses, links and protocol come first, and then a word that the kernel does not read (nfcache).
	out.selects = slices.Max(t.data[r.at:r.at+t.family.sizes-4]) != 0
	for at := r.at + t.family.matches; at+xtPart <= r.target; {
		size := int(order.Uint16(t.data[at:]))
		if size < xtPart || at+size > r.target {
			break
		}
		match := t.data[at : at+size]
		if text(match[2:xtPart-1]) != "comment" {
			out.selects = true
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

// chain lists the rules of a chain, its policy or return not among them, and the offsets of all.
func (t *xtable) chain(name string) (rules []rawRule, offsets []int) {
	for _, r := range t.rules {
		if r.chain == name {
			rules, offsets = append(rules, t.raw(r)), append(offsets, r.at)
		}
	}
	return rules[:max(0, len(rules)-1)], offsets
}

// forward returns chain FORWARD, and where our own rules belong: the offset of the rule that is there now.
func (t *xtable) forward() (c forwardRules, at int, exists bool) {
	var offsets []int
	if c.rules, offsets = t.chain("FORWARD"); len(offsets) == 0 {
		return c, 0, false
	}
	c.begin, c.end = places(c.rules, func(name string) []rawRule {
		rules, _ := t.chain(name)
		return rules
	})
	return c, offsets[c.begin], true
}

// edit makes a table without the rules of ours that have one of these comments in
// FORWARD, and with new ones where they belong. For each rule it says which of t it is;
// -1: none.
func (t *xtable) edit(stale []string, accepts []kernel.Guard) (*xtable, []int, error) {
	_, place, exists := t.forward()
	if !exists {
		return nil, nil, errors.New("chain does not exist")
	}
	out := &xtable{family: t.family, hooks: t.hooks, entry: t.entry, policy: t.policy, chainAt: map[int]string{}}
	var was []int
	moved, kept := map[int]int{}, map[int]int{} // by offset in t: what leads to a rule comes to those put before it; a policy stays itself
	jumps := map[int]int{}                      // by offset in out of what says where: where that was in t
	for i, r := range t.rules {
		moved[r.at] = len(out.data)
		if r.at == place {
			for _, g := range accepts {
				out.data = append(out.data, t.family.accept(g)...)
				was = append(was, -1)
			}
		}
		kept[r.at] = len(out.data)
		if r.chain == "FORWARD" && slices.Contains(stale, t.raw(r).comment) {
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
		if t.enters(h) {
			out.entry[h], out.policy[h] = uint32(moved[int(t.entry[h])]), uint32(kept[int(t.policy[h])])
		}
	}
	return out, was, out.parse()
}

// replacement is what IPT_SO_SET_REPLACE takes, for a table that had so many rules, whose
// counters go to an address.
func (t *xtable) replacement(had int, counters uint64) []byte {
	b := make([]byte, xtName, xtName+64+len(t.data)) // struct ipt_replace
	copy(b, "filter")
	for _, v := range slices.Concat([]uint32{t.hooks, uint32(len(t.rules)), uint32(len(t.data))}, t.entry[:], t.policy[:], []uint32{uint32(had)}) {
		b = order.AppendUint32(b, v)
	}
	return append(order.AppendUint64(b, counters), t.data...)
}

// accept is the rule of g, as iptables-legacy would write it. Behind a name's end, and
// where it ends with +, the mask is empty.
func (f *xfamily) accept(g kernel.Guard) []byte {
	target := f.matches + xtComment
	b := make([]byte, target+xtStandard)
	for i, link := range []string{g.Dev, cmp.Or(g.Out, g.Dev)} {
		name, mask := b[f.links+16*i:][:16], b[f.links+32+16*i:][:16]
		copy(name, link)
		begin, many := strings.CutSuffix(link, "+")
		if !many {
			begin += "\x00"
		}
		copy(mask, bytes.Repeat([]byte{0xff}, len(begin)))
	}
	order.PutUint16(b[f.sizes:], uint16(target))
	order.PutUint16(b[f.sizes+2:], uint16(len(b)))
	order.PutUint16(b[f.matches:], xtComment)
	copy(b[f.matches+2:], "comment")
	copy(b[f.matches+xtPart:target-1], acceptComment(g))
	order.PutUint16(b[target:], xtStandard)
	order.PutUint32(b[target+xtPart:], ^uint32(1)) // -NF_ACCEPT-1: what is no jump is negative
	return b
}

// text is what a field holds up to its first zero byte.
func text(field []byte) string {
	s, _, _ := bytes.Cut(field, []byte{0})
	return string(s)
}

// counted is the newest answer of Counted. It holds until the rules change.
type counted struct {
	sync.Mutex
	generation uint32
	legacy     []netfilter.Legacy
	asked      []kernel.Flows
	found      map[kernel.Flows]string
}

// Counted implements Kernel.
func (fw *firewall) Counted(_ context.Context, flows []kernel.Flows) (map[kernel.Flows]string, error) {
	if len(flows) == 0 {
		return nil, nil
	}
	c := &fw.counted
	c.Lock()
	defer c.Unlock()
	err := sandbox.Enter(int(fw.ns), func() error {
		generation, err := fw.generation()
		if err != nil {
			return err
		}
		legacy, err := fw.legacyTables()
		if err != nil || c.generation == generation && slices.Equal(c.asked, flows) && reflect.DeepEqual(c.legacy, legacy) {
			return err
		}
		found, err := steady(fw.generation, func() (map[kernel.Flows]string, error) { return countedBy(legacy, flows) })
		if err == nil {
			c.generation, c.legacy, c.asked, c.found = generation, legacy, flows, found
		}
		return err
	})
	return c.found, err
}

func countedBy(legacy []netfilter.Legacy, flows []kernel.Flows) (map[kernel.Flows]string, error) {
	var nftables netfilter.Nftables
	chains := nftables.Chains(nft.TableName)
	for _, t := range legacy {
		chains = append(chains, t.Chains()...)
	}
	found := map[kernel.Flows]string{}
	for _, f := range flows {
		if chain := netfilter.Counted(chains, f); chain != "" {
			found[f] = chain
		}
	}
	return found, nftables.Err
}

// legacyTables reads those of iptables-legacy that exist and see each packet.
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

// parts are those of all rules, without their counters.
func (t *xtable) parts() map[string][]netfilter.LegacyRule {
	chains := map[string][]netfilter.LegacyRule{}
	for _, r := range t.rules {
		chains[r.chain] = append(chains[r.chain], netfilter.LegacyRule{
			IP: t.data[r.at : r.at+t.family.sizes], Matches: t.data[r.at+t.family.matches : r.target], Target: t.data[r.target:r.end], Jump: t.raw(r).jump,
		})
	}
	return chains
}
