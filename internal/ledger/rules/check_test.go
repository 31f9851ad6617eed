package rules_test

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/ledgertest"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
)

// Check detects and describes each kind of invariant violation.
func TestCheckDetectsViolations(t *testing.T) {
	l, leases := twoNetworks(t)
	l.hello("c")
	l.must("b", forget("a", false))
	l.must("b", reserve("10.1.0.0/24", "10.1.0.100"))
	l.must("b", gateway("10.1.0.0/24", "10.1.0.101"))
	l.must("b", releaseAddr(leases["b vxlan"].ID, leases["b vxlan"].Block.Addr().Next().String()))
	vxlan, macvlan := pool("10.1.0.0/24"), pool("10.2.0.0/24")
	kept, quarantined := leases["b vxlan"].ID, leases["a macvlan"].ID

	host := func(name string, change func(h *cluster.Host)) func(*cluster.State) {
		return func(r *cluster.State) { h := r.Hosts[id(name)]; change(&h); r.Hosts[id(name)] = h }
	}
	pools := func(key cluster.PoolKey, change func(p *cluster.Pool)) func(*cluster.State) {
		return func(r *cluster.State) { p := r.Pools[key]; change(&p); r.Pools[key] = p }
	}
	lease := func(n uint64, change func(l *cluster.Lease)) func(*cluster.State) {
		return func(r *cluster.State) { l := r.Leases.Get(n); change(&l); r.Leases = r.Leases.Without(n).With(l) }
	}
	net := func(key cluster.PoolKey, change func(n *cluster.Network)) func(*cluster.State) {
		return func(r *cluster.State) {
			n, _ := r.NetworkOf([]cluster.PoolKey{key})
			change(&n)
			r.Networks[n.ID] = n
		}
	}
	addr := netip.MustParseAddr
	for _, tc := range []struct {
		words  string
		change func(r *cluster.State)
	}{
		{"was never bootstrapped", func(r *cluster.State) { r.Cluster = "" }},
		{"generation 0", func(r *cluster.State) { r.Gen = 0 }},
		{"offset 7", func(r *cluster.State) { r.Offset = 7 }},
		{"next VNI is 7", func(r *cluster.State) { r.NextVNI = 7 }},
		{"next network ID is 0", func(r *cluster.State) { r.NextNet = 0 }},
		{"dissolved into c0 with 2 pools", func(r *cluster.State) { r.Dissolved = "c0" }},

		{"is stored under the key", host("b", func(h *cluster.Host) { h.PublicKey = key("c") })},
		{"generation 2, which is later than the current generation 1", host("b", func(h *cluster.Host) { h.Gen = 2 })},
		{"of generation 0, want a session above", host("b", func(h *cluster.Host) { h.Gen = 0 })},
		{"has session 1000", host("b", func(h *cluster.Host) { h.Session = 1000 })},
		{"share session", host("b", func(h *cluster.Host) { h.Session = l.r.Hosts[id("c")].Session })},
		{"was replaced by", host("b", func(h *cluster.Host) { h.Replaced = id("c") })},
		{"was removed but has session", host("a", func(h *cluster.Host) { h.Session, h.Gen = 2, 1 })},
		{"share the name c", host("b", func(h *cluster.Host) { h.Name = "c" })},
		{"has a stored result but no session", func(r *cluster.State) { r.Requests[id("a")] = &cluster.LastRequest{} }},
		{"has a stored result but no session", func(r *cluster.State) { r.Requests["x"] = &cluster.LastRequest{} }},
		{"outside its session", func(r *cluster.State) { r.Requests[id("b")] = &cluster.LastRequest{Request: 1} }},

		{"is stored under the key 10.1.0.0/24", pools(vxlan, func(p *cluster.Pool) { p.Key.Space = "x" })},
		{"127.0.0.0/8 is invalid", func(r *cluster.State) {
			r.Pools[pool("127.0.0.0/8")] = cluster.Pool{Key: pool("127.0.0.0/8"), Holders: []cluster.HostID{id("b")}}
		}},
		{"share the name web", func(r *cluster.State) {
			pools(vxlan, func(p *cluster.Pool) { p.Name = "web" })(r)
			pools(macvlan, func(p *cluster.Pool) { p.Name = "web" })(r)
		}},
		{"pools 10.0.0.0/8 and 10.1.0.0/24 overlap", func(r *cluster.State) {
			r.Pools[pool("10.0.0.0/8")] = cluster.Pool{Key: pool("10.0.0.0/8"), Holders: []cluster.HostID{id("b")}}
		}},
		{"does not contain its gateway 10.9.0.1", pools(vxlan, func(p *cluster.Pool) { p.Gateway = addr("10.9.0.1") })},
		{"does not contain its cursor 10.9.0.1", pools(vxlan, func(p *cluster.Pool) { p.Cursor = addr("10.9.0.1") })},
		{"reserved addresses of pool 10.1.0.0/24 are not sorted", pools(vxlan, func(p *cluster.Pool) { p.Reserved = []netip.Addr{addr("10.1.0.9"), addr("10.1.0.9")} })},
		{"reserves 10.1.0.101", pools(vxlan, func(p *cluster.Pool) { p.Reserved = []netip.Addr{addr("10.1.0.101")} })},
		{"holders of pool 10.1.0.0/24 are not sorted", pools(vxlan, func(p *cluster.Pool) { p.Holders = []cluster.HostID{id("b"), id("b")} })},
		{"unknown or was removed", pools(vxlan, func(p *cluster.Pool) { p.Holders = []cluster.HostID{id("a")} })},
		{"is unused but was not deleted", func(r *cluster.State) { r.Pools[pool("10.3.0.0/24")] = cluster.Pool{Key: pool("10.3.0.0/24")} }},

		{"at index", func(r *cluster.State) {
			r.Leases = r.Leases.With(cluster.Lease{ID: 1000, Pool: vxlan, Block: netip.MustParsePrefix("10.1.0.128/32"), Holder: id("b")})
		}},
		{"unknown host", lease(kept, func(l *cluster.Lease) { l.Holder = "x" })},
		{"in quarantine, but its pool has no network", func(r *cluster.State) {
			n, _ := r.NetworkOf([]cluster.PoolKey{macvlan})
			delete(r.Networks, n.ID)
		}},
		{"unknown pool", lease(kept, func(l *cluster.Lease) { l.Pool = pool("10.9.0.0/24") })},
		{"not aligned", lease(kept, func(l *cluster.Lease) { l.Block = netip.MustParsePrefix("10.9.0.0/29") })},
		{"not aligned", lease(kept, func(l *cluster.Lease) { l.Block = netip.MustParsePrefix("10.1.0.129/29") })},
		{"larger than 64", lease(kept, func(l *cluster.Lease) { l.Block = netip.MustParsePrefix("10.1.0.128/25") })},
		{"not aligned", lease(kept, func(l *cluster.Lease) { l.Block = netip.Prefix{} })},
		{"not sorted or lie outside", lease(kept, func(l *cluster.Lease) { l.Without = []netip.Addr{addr("10.1.0.200")} })},
		{"all addresses of block", lease(quarantined, func(l *cluster.Lease) {
			l.Without = nil
			for a := l.Block.Addr(); l.Block.Contains(a); a = a.Next() {
				l.Without = append(l.Without, a)
			}
		})},
		{"overlap", func(r *cluster.State) {
			r.Leases = r.Leases.With(cluster.Lease{ID: 1, Pool: vxlan, Block: netip.PrefixFrom(r.Leases.Get(kept).Block.Addr(), 32), Holder: id("c")})
		}},

		{"network", net(vxlan, func(n *cluster.Network) { n.ID = 0 })},
		{"are missing or not sorted", net(vxlan, func(n *cluster.Network) { n.Pools = nil })},
		{"unknown pool", net(vxlan, func(n *cluster.Network) { n.Pools = []cluster.PoolKey{pool("10.9.0.0/24")} })},
		{"share pool", net(vxlan, func(n *cluster.Network) { n.Pools = []cluster.PoolKey{macvlan} })},
		{"not fully defined", net(vxlan, func(n *cluster.Network) { n.Def.Mode = "" })},
		{"has VNI 0", net(vxlan, func(n *cluster.Network) { n.Def.VNI = 0 })},
		{"share VNI", func(r *cluster.State) {
			n, _ := r.NetworkOf([]cluster.PoolKey{vxlan})
			net(macvlan, func(m *cluster.Network) { m.Def.VNI = n.Def.VNI })(r)
		}},
		{"unknown or was removed", net(vxlan, func(n *cluster.Network) { n.Holders = []cluster.HostID{id("a")} })},
		{"is unused but was not deleted", func(r *cluster.State) {
			r.Networks[9] = cluster.Network{ID: 9, Pools: []cluster.PoolKey{pool("10.3.0.0/24")}}
		}},
	} {
		r, err := rules.Decode([]byte(text(t, l.r)))
		if err != nil {
			t.Fatal(err)
		}
		if err := rules.Check(r); err != nil {
			t.Fatal(err)
		}
		tc.change(r)
		first := rules.Check(r)
		if first == nil || !strings.Contains(first.Error(), tc.words) {
			t.Errorf("%s: %v", tc.words, first)
			continue
		}
		for range 5 {
			if again := rules.Check(r); again == nil || again.Error() != first.Error() {
				t.Errorf("%s: %v, and then %v", tc.words, first, again)
			}
		}
	}
	// An address that was released from a block may be leased to another host.
	r, _ := rules.Decode([]byte(text(t, l.r)))
	r.Leases = r.Leases.With(cluster.Lease{ID: 1, Pool: vxlan, Block: netip.PrefixFrom(r.Leases.Get(kept).Without[0], 32), Holder: id("c")})
	if err := rules.Check(r); err != nil {
		t.Error(err)
	}
}

// checkContract checks one step against the behavior documented in cluster/command.go.
func checkContract(before, after *cluster.State, c cluster.Command, res cluster.Result) error {
	if c.Rebuild != nil {
		return nil
	}
	if err := checkTransition(before, after, c, res); err != nil {
		return err
	}
	if res.Refused != nil {
		if res.Refused.Text == "" || res.Refused.Code == "" {
			return fmt.Errorf("a refusal without a text or code")
		}
		if after.Leases.Len() != before.Leases.Len() || len(after.Pools) != len(before.Pools) || len(after.Networks) != len(before.Networks) {
			return fmt.Errorf("a refused command changed something")
		}
		isStored := res.Index != after.Index // the result of an earlier command with the same request number
		if res.Refused.Code == cluster.Full && c.Grant != nil && !isStored {
			return verifyFull(before, c.Grant)
		}
		return nil
	}
	if res.Index != after.Index {
		return nil // the stored result of an earlier request
	}
	switch {
	case c.Grant != nil:
		l := res.Lease
		p := before.Pools[l.Pool]
		if c.Grant.Range.IsValid() && !(c.Grant.Range.Contains(l.Block.Addr()) && l.Block.Bits() >= c.Grant.Range.Bits()) {
			return fmt.Errorf("block %s outside range", l.Block)
		}
		bits := l.Pool.Prefix.Addr().BitLen() - l.Pool.Prefix.Bits()
		size := 1 << (l.Block.Addr().BitLen() - l.Block.Bits())
		if bits < 20 && size > max(1, 1<<bits/(2*max(1, len(p.Holders)))) {
			return fmt.Errorf("block %s of %d addresses is more than the host's share", l.Block, size)
		}
		if c.Grant.Want > 0 && size >= 2*c.Grant.Want {
			return fmt.Errorf("block %s is larger than was wanted", l.Block)
		}
		if size > 1 || endpoint(p, l.Block.Addr()) {
			return nil
		}
		return fmt.Errorf("block %s has no usable address", l.Block)
	case c.GrantExact != nil:
		if !res.Lease.Block.Contains(c.GrantExact.Addr) || res.Lease.Holder != c.Host {
			return fmt.Errorf("wrong lease")
		}
	case c.Release != nil:
		if l, ok := after.Leases.Get(c.Release.Lease), after.Leases.Has(c.Release.Lease); ok && (!c.Release.Addr.IsValid() || l.Covers(c.Release.Addr)) {
			return fmt.Errorf("still leased")
		}
	case c.Hello != nil:
		if h := after.Hosts[c.Host]; h.Session != after.Index || h.Gen != after.Gen {
			return fmt.Errorf("no session was opened: %+v", h)
		}
	case c.Forget != nil:
		if !after.Hosts[c.Forget.Host].Tombstone {
			return fmt.Errorf("not forgotten")
		}
		for _, l := range after.Leases.All() {
			if l.Holder == c.Forget.Host && c.Forget.Dead {
				return fmt.Errorf("lease %d outlives its holder", l.ID)
			}
		}
	case c.Confirm != nil, c.Leave != nil:
		for _, l := range after.Leases.All() {
			if l.Holder == c.Host {
				return fmt.Errorf("lease %d stayed behind", l.ID)
			}
		}
	case c.Dissolve != nil:
		if after.Dissolved != c.Dissolve.Into {
			return fmt.Errorf("not dissolved")
		}
	case c.Share != nil:
		if n := after.Networks[c.Share.Network]; n.Shared == nil || res.Network.Shared != n.Shared {
			return fmt.Errorf("not shared")
		}
	case c.Unshare != nil:
		for _, n := range after.Shared() {
			if n.Shared.ID == c.Unshare.ID {
				return fmt.Errorf("still shared")
			}
		}
	case c.AttachNetwork != nil && c.AttachNetwork.Def.MTU != 0:
		if res.Network.Def.MTU != c.AttachNetwork.Def.MTU {
			return fmt.Errorf("a contradiction was accepted")
		}
	}
	return nil
}

// checkTransition checks the rules that hold for every command. An address must be free before it passes to another
// lease. A lease ends only if its holder releases it or is removed. Lease IDs increase, and removed hosts stay removed.
func checkTransition(before, after *cluster.State, c cluster.Command, res cluster.Result) error {
	for id, l := range after.Leases.All() {
		old, had := before.Leases.Get(id), before.Leases.Has(id)
		if had {
			if old.Holder != l.Holder || old.Pool != l.Pool || old.Block != l.Block || len(old.Without) > len(l.Without) {
				return fmt.Errorf("lease %+v became %+v", old, l)
			}
			continue
		}
		if (c.Hello == nil && id != after.Index) || id > after.Index {
			return fmt.Errorf("lease %d was made at number %d", id, after.Index)
		}
		if c.Hello != nil && before.Hosts[c.Host].Gen >= before.Gen {
			return fmt.Errorf("the claim %d was believed in a log that was not lost", id)
		}
		for _, o := range before.LeasesOf(l.Pool, "") {
			if o.Claim().Overlaps(l.Claim()) {
				return fmt.Errorf("lease %+v was made over %+v", l, o)
			}
		}
	}
	for id, l := range before.Leases.All() {
		now, stays := after.Leases.Get(id), after.Leases.Has(id)
		if stays && len(now.Without) == len(l.Without) {
			continue
		}
		said := c.Release != nil && c.Release.Lease == id && c.Host == l.Holder
		left := c.Leave != nil && c.Host == l.Holder
		confirmed := c.Confirm != nil && c.Host == l.Holder && before.Hosts[l.Holder].Tombstone
		skipsQuarantine := !before.Hosts[l.Holder].Tombstone && !unfenced(before, l.Pool)
		forgotten := c.Forget != nil && c.Forget.Host == l.Holder && (c.Forget.Dead || skipsQuarantine)
		mayEnd := said || left || confirmed || forgotten
		if res.Refused != nil || !mayEnd {
			return fmt.Errorf("lease %+v ended or shrank", l)
		}
	}
	for id, h := range before.Hosts {
		now, stays := after.Hosts[id]
		if h.Tombstone && (!stays || !now.Tombstone) {
			return fmt.Errorf("host %s was forgotten, and is not any more", id)
		}
		if !stays && !(c.Leave != nil && c.Host == id) {
			return fmt.Errorf("host %s is gone", id)
		}
	}
	return nil
}

func unfenced(r *cluster.State, key cluster.PoolKey) bool {
	for _, n := range r.Networks {
		if slices.Contains(n.Pools, key) {
			return n.Def.Mode != "vxlan"
		}
	}
	return false
}

// endpoint reports whether an address may be assigned to an endpoint. It is implemented independently of the product
// code.
func endpoint(p cluster.Pool, a netip.Addr) bool {
	if a == p.Gateway {
		return false
	}
	if slices.Contains(p.Reserved, a) {
		return false
	}
	if a.Is4() && p.Key.Prefix.Bits() < 31 && (!p.Key.Prefix.Contains(a.Prev()) || !p.Key.Prefix.Contains(a.Next())) {
		return false
	}
	return a.Is4() || p.Key.Prefix.Bits() >= 127 || p.Key.Prefix.Contains(a.Prev())
}

// verifyFull verifies, address by address, that a range reported as full has no free address.
func verifyFull(r *cluster.State, c *cluster.Grant) error {
	p := r.Pools[c.Pool]
	in := c.Pool.Prefix
	if c.Range.IsValid() {
		in = c.Range.Masked()
	}
	leases := r.LeasesOf(c.Pool, "")
next:
	for a, n := in.Addr(), 0; in.Contains(a) && n < 1<<12; a, n = a.Next(), n+1 {
		for _, l := range leases {
			if l.Covers(a) {
				continue next
			}
		}
		if endpoint(p, a) {
			return fmt.Errorf("%s is free", a)
		}
	}
	return nil
}

// bench applies commands for benchmarks, and fails if one is rejected.
type bench struct {
	b *testing.B
	r *cluster.State
}

func newBench(b *testing.B, hosts int) *bench {
	r, _ := rules.Apply(nil, cluster.Command{Bootstrap: &cluster.Bootstrap{Cluster: "c1"}}, 1)
	for i := range hosts {
		r, _ = rules.Apply(r, hello(fmt.Sprint("host", i), 1), r.Index+1)
	}
	return &bench{b, r}
}

func (l *bench) do(host int, c cluster.Command) cluster.Result {
	h := l.r.Hosts[id(fmt.Sprint("host", host))]
	c.Host, c.Session, c.Request = h.ID, h.Session, l.r.LastRequest(h.ID).Request+1
	next, res := rules.Apply(l.r, c, l.r.Index+1)
	if l.r = next; res.Refused != nil {
		l.b.Fatal(res.Refused)
	}
	return res
}

// BenchmarkGrant uses a cluster of 100 hosts with 100 networks of 50 blocks each.
func BenchmarkGrant(b *testing.B) {
	l := newBench(b, 100)
	pool := func(i int) string { return fmt.Sprintf("10.%d.0.0/16", i) }
	for i := range 100 {
		l.do(0, attach(pool(i)))
		for j := range 50 {
			l.do(j, grant(pool(i), 8))
		}
	}
	for b.Loop() {
		lease := l.do(7, grant(pool(7), 8)).Lease
		l.do(7, release(lease.ID))
	}
}

// BenchmarkOneLargePool uses one network with 200 endpoints on each of 200 hosts, in blocks of doubling size. One
// address of each host's first block is leased to the next host.
func BenchmarkOneLargePool(b *testing.B) {
	const subnet = "10.1.0.0/16"
	l := newBench(b, 200)
	grants := 0
	var first []cluster.Lease
	for i := range 200 {
		l.do(i, attach(subnet))
	}
	for i := range 200 {
		for have, want := 0, 8; have < 200; want = min(2*want, 64) {
			lease := l.do(i, grant(subnet, want)).Lease
			if have += 1 << (32 - lease.Block.Bits()); grants%6 == 0 {
				first = append(first, lease)
			}
			grants++
		}
	}
	for i, lease := range first {
		a := lease.Block.Addr().Next().String()
		holder := i
		for j := range 200 {
			if id(fmt.Sprint("host", j)) == lease.Holder {
				holder = j
			}
		}
		l.do(holder, releaseAddr(lease.ID, a))
		l.do((holder+1)%200, exact(subnet, a))
	}
	for b.Loop() {
		lease := l.do(7, grant(subnet, 8)).Lease
		l.do(7, releaseAddr(lease.ID, lease.Block.Addr().String()))
		l.do(7, release(lease.ID))
	}
	b.ReportMetric(float64(grants)/200, "blocks/host")
	if err := rules.Check(l.r); err != nil {
		b.Fatal(err)
	}
}

// BenchmarkLeaseBySize measures the cost of applying one grant, in clusters in which every host has 300 networks and a
// stored result.
func BenchmarkLeaseBySize(b *testing.B) {
	for _, hosts := range []int{30, 1000} {
		b.Run(fmt.Sprint(hosts, " hosts"), func(b *testing.B) {
			r := ledgertest.Large(hosts, 300)
			var c cluster.Command
			for id, h := range r.Hosts {
				r.Index++
				h.Session, r.Requests[id] = r.Index, &cluster.LastRequest{Request: 1}
				r.Hosts[id], c = h, cluster.Command{Host: id, Session: h.Session, Request: 2, Grant: &cluster.Grant{Pool: ledgertest.PoolOf(7)}}
			}
			b.ReportAllocs()
			for b.Loop() {
				if _, res := rules.Apply(r, c, r.Index+1); res.Refused != nil {
					b.Fatal(res.Refused)
				}
			}
		})
	}
}
