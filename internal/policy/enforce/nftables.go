package enforce

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/google/nftables/userdata"
	"github.com/mdlayher/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/policy"
)

type family = nftables.TableFamily

const (
	inet   = nftables.TableFamilyINet
	netdev = nftables.TableFamilyNetdev
)

// kernel reads and writes the two tables of an endpoint in the network namespace of the calling thread.
type kernel struct {
	name    string
	support *support
	commits uint32 // number of successful transactions, each of which increments the generation

	conn   *nftables.Conn
	socket *netlink.Conn
}

// timeout limits the use of a socket. Some replies never arrive, because a kernel that is out of memory answers a whole
// batch with a single error.
const timeout = 10 * time.Second

// open connects to nftables. After an error, the caller must not send further changes, because the socket may have
// unread replies.
func (k *kernel) open() (err error) {
	const buffer = 64 << 20 // a transaction is one message; the kernel allocates only what is used
	k.conn, err = nftables.New(nftables.AsLasting(), nftables.WithSockOptions(func(c *netlink.Conn) error {
		k.socket = c
		return errors.Join(c.SetWriteBuffer(buffer), c.SetReadBuffer(buffer), c.SetDeadline(time.Now().Add(timeout)))
	}))
	if err != nil {
		return fmt.Errorf("connect to nftables: %w", err)
	}
	return nil
}

// close closes the socket in the background. The kernel blocks the call for some milliseconds after a transaction, until
// it has freed the old rules.
func (k *kernel) close() { go k.socket.Close() }

func (k *kernel) table(f family) *nftables.Table { return &nftables.Table{Name: k.name, Family: f} }

func (k *kernel) commit() error {
	err := k.conn.Flush()
	if err == nil {
		k.commits++
		return nil
	}
	for { // the library reports each message of the transaction, but only the first error indicates the cause
		var joined interface{ Unwrap() []error }
		if !errors.As(err, &joined) {
			return err
		}
		err = joined.Unwrap()[0]
	}
}

func request(kind int, f family, flags netlink.HeaderFlags, attributes []byte) netlink.Message {
	return netlink.Message{
		Header: netlink.Header{Type: netlink.HeaderType(unix.NFNL_SUBSYS_NFTABLES<<8 | kind), Flags: netlink.Request | flags},
		Data:   append([]byte{byte(f), unix.NFNETLINK_V0, 0, 0}, attributes...),
	}
}

// generation returns a number that each change to nftables increments.
func (k *kernel) generation() (uint32, error) {
	replies, err := k.socket.Execute(request(unix.NFT_MSG_GETGEN, 0, 0, nil))
	for _, m := range replies {
		attributes, _ := netlink.UnmarshalAttributes(m.Data[min(4, len(m.Data)):])
		for _, a := range attributes {
			if a.Type == unix.NFTA_GEN_ID && len(a.Data) == 4 {
				return binary.BigEndian.Uint32(a.Data), nil
			}
		}
	}
	return 0, fmt.Errorf("read the generation of nftables: %w", errors.Join(err, errors.ErrUnsupported))
}

// replace replaces the inet table in one transaction, so that the container is never without it.
func (k *kernel) replace(t policy.Table) error {
	table, rules := k.table(inet), t.Render()
	k.recreate(table)
	for _, s := range rules.Sets {
		s.Table = table
		if err := errors.Join(addSet(k.conn, &s.Set), inChunks(k.conn.SetAddElements, &s.Set, s.Elements)); err != nil {
			return err
		}
	}
	k.addChains(table, rules.Chains)
	if _, err := k.queueMembers(t, nil); err != nil {
		return err
	}
	return k.commit()
}

// setIDs serializes the creation of sets, for which the library increments a global variable without a lock.
var setIDs sync.Mutex

func addSet(conn *nftables.Conn, s *nftables.Set) error {
	setIDs.Lock()
	defer setIDs.Unlock()
	return conn.AddSet(s, nil)
}

// recreate queues the commands that leave an empty table, whether or not the table exists.
func (k *kernel) recreate(table *nftables.Table) {
	k.conn.DelTable(k.conn.AddTable(table))
	k.conn.AddTable(table)
}

func (k *kernel) addChains(table *nftables.Table, chains []policy.Chain) {
	for _, c := range chains { // a chain must exist before a rule jumps to it
		c.Table = table
		k.conn.AddChain(&c.Chain)
	}
	k.addRules(table, chains)
}

func (k *kernel) addRules(table *nftables.Table, chains []policy.Chain) {
	for _, c := range chains {
		for _, r := range c.Rules {
			k.conn.AddRule(&nftables.Rule{Table: table, Chain: &c.Chain, Exprs: r.Exprs, UserData: comment(table.Family, r)})
		}
	}
}

// comment returns the comment of a rule: a checksum by which has recognizes the rule, and the reason that it counts.
func comment(f family, r policy.Rule) []byte {
	sum := sha256.New()
	for _, e := range r.Exprs {
		b, _ := expr.Marshal(byte(f), e) // AddRule reports the same error
		sum.Write(b)
	}
	return userdata.AppendString(nil, userdata.TypeComment, strings.TrimSpace(fmt.Sprintf("%x %s", sum.Sum(nil)[:6], r.Counts)))
}

// inChunks passes elements to change in portions that fit the 16-bit length of a netlink attribute.
func inChunks(change func(*nftables.Set, []nftables.SetElement) error, set *nftables.Set, elements []nftables.SetElement) error {
	for chunk := range slices.Chunk(elements, 512) {
		if err := change(set, chunk); err != nil {
			return err
		}
	}
	return nil
}

// updateMembers changes the sets for names from before to t.Members in one transaction.
func (k *kernel) updateMembers(t policy.Table, before map[string][]policy.Member) error {
	if changed, err := k.queueMembers(t, before); err != nil || !changed {
		return err
	}
	return k.commit()
}

func (k *kernel) queueMembers(t policy.Table, before map[string][]policy.Member) (changed bool, err error) {
	for name, members := range t.Members {
		added, removed := policy.Difference(before[name], members)
		changed = changed || len(added)+len(removed) > 0
		for i, setName := range t.NameSets(name) {
			set := &nftables.Set{Table: k.table(inet), Name: setName}
			elements := func(members []policy.Member) (out []nftables.SetElement) {
				for _, m := range members {
					if m.Addr.Is6() == (i == 1) {
						out = append(out, nftables.SetElement{Key: m.Addr.AsSlice(), Comment: m.Endpoint})
					}
				}
				return out
			}
			err = errors.Join(err, inChunks(k.conn.SetDeleteElements, set, elements(removed)), inChunks(k.conn.SetAddElements, set, elements(added)))
		}
	}
	return changed, err
}

// members reads the sets for the names in the lists. A missing set has no members.
func (k *kernel) members(lists policy.Lists) (map[string][]policy.Member, error) {
	out := map[string][]policy.Member{}
	sets := k.setNames(inet)
	for _, name := range lists.Names() {
		for _, set := range lists.NameSets(name) {
			if !slices.Contains(sets, set) {
				continue
			}
			elements, err := k.elements(set)
			if err != nil {
				return nil, err
			}
			for _, e := range elements {
				out[name] = append(out[name], policy.Member{Addr: addrOf(e.Key), Endpoint: e.Comment})
			}
		}
		// A dump repeats elements if the kernel resizes the set in the meantime.
		slices.SortFunc(out[name], func(a, b policy.Member) int { return a.Addr.Compare(b.Addr) })
		out[name] = slices.Compact(out[name])
	}
	return out, nil
}

// setNames returns the names of the sets in a table, or nil if the table does not exist.
func (k *kernel) setNames(f family) (out []string) {
	sets, _ := k.conn.GetSets(k.table(f))
	for _, s := range sets {
		out = append(out, s.Name)
	}
	return out
}

func (k *kernel) elements(set string) ([]nftables.SetElement, error) {
	elements, err := k.conn.GetSetElements(&nftables.Set{Table: k.table(inet), Name: set})
	if err != nil {
		return nil, fmt.Errorf("read set %s: %w", set, err)
	}
	return elements, nil
}

// chains returns the chains of a table, or nil if the table is missing, dormant or unreadable.
func (k *kernel) chains(f family) []*nftables.Chain {
	tables, _ := k.conn.ListTablesOfFamily(f)
	if !slices.ContainsFunc(tables, func(t *nftables.Table) bool { return t.Name == k.name && t.Flags == 0 }) {
		return nil
	}
	chains, _ := k.conn.ListChainsOfTableFamily(f)
	return slices.DeleteFunc(chains, func(c *nftables.Chain) bool { return c.Table.Name != k.name })
}

// has reports whether a table contains exactly the given rules and sets, apart from the members of names. A table that
// cannot be read counts as different.
func (k *kernel) has(f family, want policy.Ruleset) bool {
	chains := k.chains(f)
	if len(chains) != len(want.Chains) || len(k.setNames(f)) != len(want.Sets) {
		return false
	}
	for _, w := range want.Chains {
		if !slices.ContainsFunc(chains, func(c *nftables.Chain) bool { return c.Name == w.Name && sameHook(c, &w.Chain) }) {
			return false
		}
		rules, err := k.conn.GetRules(k.table(f), &w.Chain)
		if err != nil || !slices.EqualFunc(rules, w.Rules, func(r *nftables.Rule, w policy.Rule) bool { return bytes.Equal(r.UserData, comment(f, w)) }) {
			return false
		}
	}
	for _, s := range want.Sets {
		if s.Fixed {
			have, err := k.elements(s.Name)
			if err != nil || !slices.Equal(keys(have), keys(s.Elements)) {
				return false
			}
		}
	}
	return true
}

func sameHook(have, want *nftables.Chain) bool {
	if have.Hooknum == nil || want.Hooknum == nil {
		return have.Hooknum == want.Hooknum
	}
	return *have.Hooknum == *want.Hooknum && *have.Priority == *want.Priority && *have.Policy == nftables.ChainPolicyAccept
}

func keys(elements []nftables.SetElement) (out []string) {
	for _, e := range elements {
		out = append(out, fmt.Sprint(e.Key, e.IntervalEnd))
	}
	slices.Sort(out)
	return out
}

// counter identifies the rules of one table that count the same reason.
type counter struct {
	family family
	reason policy.Reason
}

// counters returns the number of packets that the current rules have dropped. It omits rules that cannot be read.
func (k *kernel) counters() map[counter]uint64 {
	out := map[counter]uint64{}
	for _, f := range []family{inet, netdev} {
		for _, c := range k.chains(f) {
			rules, _ := k.conn.GetRules(c.Table, c)
			for _, r := range rules {
				text, _ := userdata.GetString(r.UserData, userdata.TypeComment)
				_, reason, _ := strings.Cut(text, " ")
				for _, e := range r.Exprs {
					if c, ok := e.(*expr.Counter); ok && slices.Contains(policy.Reasons, policy.Reason(reason)) {
						out[counter{f, policy.Reason(reason)}] += c.Packets
					}
				}
			}
		}
	}
	return out
}

func (k *kernel) denials(lists policy.Lists) (out []policy.Denial, err error) {
	for _, d := range policy.Directions {
		if lists.Of(d) == "" {
			continue
		}
		for _, set := range policy.DeniedSets(d) {
			elements, err := k.elements(set)
			if err != nil {
				return nil, err
			}
			for _, e := range elements {
				if denial, ok := policy.DenialOf(d, e, time.Now()); ok {
					out = append(out, denial)
				}
			}
		}
	}
	return out, nil
}

// remove deletes both tables.
func (k *kernel) remove() error {
	for _, f := range []family{inet, netdev} {
		if f == inet || !k.support.noEgress.Load() {
			k.conn.DelTable(k.conn.AddTable(k.table(f)))
		}
	}
	return k.commit()
}
