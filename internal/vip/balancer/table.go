package balancer

import (
	"fmt"
	"maps"
	"net/netip"
	"reflect"
	"slices"

	"github.com/google/nftables"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/conntrack"
	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
	"github.com/isthmus-net/isthmus/internal/vip"
)

var nftTable = &nftables.Table{Name: vip.TableName, Family: nftables.TableFamilyINet}

// table is the nftables table of one sandbox, with the conntrack entries that depend on it.
type table struct {
	sandbox  nftconn.Sandbox
	written  vip.Table               // nil until this process has written or verified the table
	earlier  map[string][]netip.Addr // the backends that an earlier process has written, by chain
	retained vip.Table               // see Balancer.Apply

	stale     map[netip.Addr]bool // service addresses whose flows may lead to something other than a backend
	uncounted map[netip.Addr]bool // service addresses that may have flows which the current rules have not counted
}

func newTable(path, dir string) table {
	return table{sandbox: nftconn.Sandbox{Path: path, Dir: dir}, stale: map[netip.Addr]bool{}, uncounted: map[netip.Addr]bool{}}
}

// write makes the kernel's table equal to want.
func (t *table) write(want vip.Table, isComplete bool) error {
	if len(want) == 0 {
		t.written = nil
		t.earlier = nil
		clear(t.stale)

		return t.sandbox.Remove(nftTable)
	}

	err := t.sandbox.Update(true, func(c *nftconn.Conn, untouched bool) (err error) {
		if isComplete {
			t.forgetEarlier()
		} else if want, err = t.withEarlierBackends(c, want); err != nil {
			return err
		}

		hasSameAddrs := maps.EqualFunc(t.written, want, func(_, _ []netip.Addr) bool { return true })
		if hasSameAddrs && (untouched || c.Has(nftTable, t.written.Render())) {
			return t.changeBackends(c, want)
		}

		return t.replace(c, want)
	})
	if err != nil {
		return fmt.Errorf("write nftables table %s: %w", nftTable.Name, err)
	}

	return nil
}

// retain sets the backends that keep their flows although they are not in the table.
func (t *table) retain(retained vip.Table) {
	for addr, backends := range t.retained {
		if !slices.Equal(backends, retained[addr]) {
			t.stale[addr] = true
		}
	}

	t.retained = retained
}

// usesEarlier reports whether a service still has the backends from an earlier process. All of its flows are then kept,
// because the kernel's table does not show which backends that process retained.
func (t *table) usesEarlier(addr netip.Addr) bool { return len(t.earlier[vip.ChainOf(addr)]) > 0 }

func (t *table) forgetEarlier() {
	for addr := range t.written {
		if t.usesEarlier(addr) {
			t.stale[addr] = true
		}
	}

	t.earlier = nil
}

// withEarlierBackends returns a copy of want in which each service keeps the backends from an earlier process, if it had any.
func (t *table) withEarlierBackends(c *nftconn.Conn, want vip.Table) (out vip.Table, err error) {
	if t.earlier == nil {
		if t.earlier, err = readBackends(c); err != nil {
			return nil, err
		}
	}

	out = maps.Clone(want)
	for addr := range want {
		if backends := t.earlier[vip.ChainOf(addr)]; len(backends) > 0 {
			out[addr] = backends
		}
	}

	return out, nil
}

// readBackends returns the backends in the kernel's table, by chain.
func readBackends(c *nftconn.Conn) (map[string][]netip.Addr, error) {
	out := map[string][]netip.Addr{}

	for _, chain := range c.Chains(nftTable) {
		elements, err := c.MapElements(nftTable, chain)
		if err != nil {
			return nil, err
		}

		for _, e := range elements {
			if backend, ok := netip.AddrFromSlice(e.Val); ok {
				out[chain.Name] = append(out[chain.Name], backend)
			}
		}
	}

	return out, nil
}

// replace writes the whole table, unless an earlier process has left the same table.
func (t *table) replace(c *nftconn.Conn, want vip.Table) error {
	if content := want.Render(); !c.Has(nftTable, content) {
		if t.written == nil {
			finish := conntrack.TrackSockets()
			defer finish() // Only a later network policy depends on the entries, and the enforcer reports the error.
		}

		if err := c.Replace(nftTable, content); err != nil {
			return err
		}
		if err := c.Flush(); err != nil {
			return err
		}
	}

	for addr := range want {
		t.stale[addr] = true
		t.uncounted[addr] = true
	}
	t.written = want

	return nil
}

// changeBackends rewrites only the chains that differ, which preserves the counters and the retried connections.
func (t *table) changeBackends(c *nftconn.Conn, want vip.Table) error {
	if maps.EqualFunc(t.written, want, slices.Equal) {
		return nil
	}

	var changed []ruleset.Chain
	before := t.written.Render().Chains
	for i, chain := range want.Render().Chains {
		if !reflect.DeepEqual(chain, before[i]) {
			changed = append(changed, chain)
		}
	}

	if err := c.Refill(nftTable, changed); err != nil {
		return err
	}
	if err := c.Flush(); err != nil {
		return err
	}

	for addr, backends := range t.written {
		wasRefused := len(backends) == 0 && len(want[addr]) > 0
		isRemoved := func(b netip.Addr) bool { return !slices.Contains(want[addr], b) }

		if wasRefused || slices.ContainsFunc(backends, isRemoved) {
			t.stale[addr] = true
		}
	}
	t.written = want

	return nil
}

// deleteStaleFlows makes the next packet of each stale flow select a backend. Established connections keep their backend.
func (t *table) deleteStaleFlows() error {
	return t.sandbox.Enter(func(c *nftconn.Conn) error {
		// Reading the flows takes about 10 ms even in an idle sandbox, and most clients use few of the services.
		counters := c.Counters(nftTable, &nftables.Chain{Name: vip.OutputChain}, &nftables.Chain{Name: vip.PreroutingChain})
		maps.DeleteFunc(t.stale, func(addr netip.Addr, _ bool) bool { return counters[addr.String()] == 0 && !t.uncounted[addr] })

		if len(t.stale) == 0 {
			return nil
		}

		used := map[netip.Addr]bool{}
		err := conntrack.Delete(unix.AF_UNSPEC, func(f conntrack.Flow) bool {
			backends, isService := t.written[f.Dest.Addr()]
			if !isService {
				return false
			}

			used[f.Dest.Addr()] = true
			isEstablished := f.IsAnswered && (f.Protocol == unix.IPPROTO_TCP || f.Protocol == unix.IPPROTO_SCTP)
			isRetained := slices.Contains(t.retained[f.Dest.Addr()], f.ReplySource.Addr()) || t.usesEarlier(f.Dest.Addr())

			return !isEstablished && !isRetained && !slices.Contains(backends, f.ReplySource.Addr())
		})
		if err != nil {
			return err
		}

		t.uncounted = used
		clear(t.stale)

		return nil
	})
}
