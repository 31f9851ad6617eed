package cluster

import (
	"bytes"
	"encoding/json"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"testing"

	"pgregory.net/rapid"
)

// Leases must behave and be encoded like the map by ID that earlier releases use, and a change must not affect earlier
// values.
func TestLeasesMatchMapModel(t *testing.T) {
	pools := []PoolKey{{Prefix: netip.MustParsePrefix("10.1.0.0/24")}, {Space: "b", Prefix: netip.MustParsePrefix("10.1.0.0/24")}}
	hosts := []HostID{"a", "b", "c"}
	addr := func(t *rapid.T) netip.Addr {
		return netip.AddrFrom4([4]byte{10, 1, 0, rapid.Byte().Draw(t, "address")})
	}
	rapid.Check(t, func(t *rapid.T) {
		versions, models := []Leases{{}}, []map[uint64]Lease{{}}
		for i := range rapid.IntRange(1, 40).Draw(t, "steps") {
			s, m, id := versions[i], maps.Clone(models[i]), rapid.Uint64Range(1, 15).Draw(t, "id")
			if rapid.IntRange(0, 2).Draw(t, "step") == 0 {
				s = s.Without(id)
				delete(m, id)
			} else {
				a := addr(t)
				m[id] = Lease{
					ID: id, Pool: rapid.SampledFrom(pools).Draw(t, "pool"), Holder: rapid.SampledFrom(hosts).Draw(t, "holder"),
					Block: netip.PrefixFrom(a, 32-rapid.IntRange(0, blockBits).Draw(t, "size")).Masked(), Without: []netip.Addr{a},
				}
				s = s.With(m[id])
			}
			versions, models = append(versions, s), append(models, m)
		}
		for i, s := range versions {
			m := models[i]
			written, _ := json.Marshal(s)
			var read Leases
			if want, _ := json.Marshal(m); !bytes.Equal(written, want) || json.Unmarshal(want, &read) != nil || !reflect.DeepEqual(read, s) || !read.Equal(s) || s.Len() != len(m) {
				t.Fatalf("%s, read as %v; want %s", written, read, want)
			}
			for id := range uint64(17) {
				if l, held := s.Held("a", id); !s.Get(id).Equal(m[id]) || held != (m[id].Holder == "a") || (held && !l.Equal(m[id])) {
					t.Fatalf("lease %d is %v, want %v", id, s.Get(id), m[id])
				}
			}
			list, a := slices.Collect(s.InPool(pools[0])), addr(t)
			isCovered := slices.ContainsFunc(list, func(l Lease) bool { return l.Covers(a) })
			if l, ok := s.Covering(pools[0], a); ok != isCovered || (ok && !l.Covers(a)) {
				t.Fatalf("%s is covered by %v of %v", a, l, list)
			}
			if i > 0 && slices.EqualFunc(list, slices.Collect(versions[i-1].InPool(pools[0])), Lease.Equal) != (s.Sum(pools[0]) == versions[i-1].Sum(pools[0])) {
				t.Fatalf("the sum does not tell %v from %v", s, versions[i-1])
			}
		}
	})
}

func TestLeasesRejectMismatchedKeys(t *testing.T) {
	for _, text := range []string{`{"7":null}`, `{"7":{"id":8}}`, `[]`} {
		if err := json.Unmarshal([]byte(text), new(Leases)); err == nil {
			t.Errorf("%s was read", text)
		}
	}
}
