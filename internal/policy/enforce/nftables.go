package enforce

import (
	"errors"
	"net/netip"
	"slices"
	"time"

	"github.com/google/nftables"

	"github.com/isthmus-net/isthmus/internal/ipconv"
	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/policy"
)

type family = nftables.TableFamily

const (
	inet   = nftables.TableFamilyINet
	ipv4   = nftables.TableFamilyIPv4
	netdev = nftables.TableFamilyNetdev
)

// kernel reads and writes the tables of an endpoint in the network namespace of the calling thread.
type kernel struct {
	name    string
	support *support
	conn    *nftconn.Conn
}

func (k *kernel) table(f family) *nftables.Table { return &nftables.Table{Name: k.name, Family: f} }

// replace replaces the inet table in one transaction, so that the container is never without it.
func (k *kernel) replace(t policy.Table) error {
	if err := k.conn.Replace(k.table(inet), t.Render()); err != nil {
		return err
	}
	if _, err := k.queueMembers(t, nil); err != nil {
		return err
	}

	return k.conn.Flush()
}

// writeDNSGuard makes the ip table equal to policy.Table.DNSGuard, or removes it if the container may use external DNS.
func (k *kernel) writeDNSGuard(t policy.Table) error {
	table := k.table(ipv4)

	switch {
	case !t.LocalDNS && len(k.conn.Chains(table)) == 0, t.LocalDNS && k.conn.Has(table, t.DNSGuard()):
		return nil
	case !t.LocalDNS:
		k.conn.RemoveTable(table)
	default:
		if err := k.conn.Replace(table, t.DNSGuard()); err != nil {
			return err
		}
	}

	return k.conn.Flush()
}

// updateMembers changes the sets for names from before to t.Members in one transaction.
func (k *kernel) updateMembers(t policy.Table, before map[string][]policy.Member) error {
	if changed, err := k.queueMembers(t, before); err != nil || !changed {
		return err
	}
	return k.conn.Flush()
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

			err = errors.Join(err, k.conn.SetDeleteElements(set, elements(removed)), k.conn.SetAddElements(set, elements(added)))
		}
	}

	return changed, err
}

// members reads the sets for the names in the lists. A missing set has no members.
func (k *kernel) members(lists policy.Lists) (map[string][]policy.Member, error) {
	out := map[string][]policy.Member{}
	sets := k.conn.SetNames(k.table(inet))
	for _, name := range lists.Names() {
		for _, set := range lists.NameSets(name) {
			if !slices.Contains(sets, set) {
				continue
			}

			elements, err := k.conn.Elements(k.table(inet), set)
			if err != nil {
				return nil, err
			}

			for _, e := range elements {
				out[name] = append(out[name], policy.Member{Addr: ipconv.Addr(e.Key), Endpoint: e.Comment})
			}
		}

		// A dump repeats elements if the kernel resizes the set in the meantime.
		slices.SortFunc(out[name], func(a, b policy.Member) int { return a.Addr.Compare(b.Addr) })
		out[name] = slices.Compact(out[name])
	}

	return out, nil
}

// excluded reads the addresses that count as neither neighbors nor the internet. A missing set is empty.
func (k *kernel) excluded() (hosts []netip.Addr, internal []netip.Prefix, err error) {
	sets := k.conn.SetNames(k.table(inet))

	hosts, internal = policy.ReadExcluded(func(set string) []nftables.SetElement {
		if !slices.Contains(sets, set) {
			return nil
		}

		elements, failed := k.conn.Elements(k.table(inet), set)
		err = errors.Join(err, failed)

		return elements
	})

	return hosts, internal, err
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
		table := k.table(f)
		for label, packets := range k.conn.Counters(table, k.conn.Chains(table)...) {
			if reason := policy.Reason(label); slices.Contains(policy.Reasons, reason) {
				out[counter{f, reason}] = packets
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
			elements, err := k.conn.Elements(k.table(inet), set)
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
