package names

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/miekg/dns"
	"pgregory.net/rapid"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestReverse(t *testing.T) {
	var d Directory
	d.SetNetworks([]uint32{1})
	d.Set("host1", recordsOf(containerRecord(1, 2, false, "app"), containerRecord(1, 4, true, "alone"), containerRecord(1, 5, false)))
	d.Set("host2", recordsOf(containerRecord(1, 3, true, "app"), cluster.Record{Network: 1, IPv4: netip.MustParseAddr("10.1.0.254")}))
	v := View{Directory: &d, Networks: []Network{{ID: 1, Name: "shop"}}}
	for addr, want := range map[string]string{
		"10.1.0.2":   "app.shop",
		"10.1.0.3":   "10-1-0-3.shop", // The answer for app.shop omits this container.
		"fd01::3":    "fd01-0000-0000-0000-0000-0000-0000-0003.shop",
		"10.1.0.4":   "alone.shop",
		"10.1.0.5":   "10-1-0-5.shop", // Its host has not published its names yet.
		"10.1.0.6":   "",
		"10.1.0.254": "", // The address of a host.
	} {
		if got := v.Reverse(netip.MustParseAddr(addr)); got != want {
			t.Errorf("%s has the name %q, want %q", addr, got, want)
		}
	}
	for name, want := range map[string]bool{
		"10-1-0-3": true, "FD01-0000-0000-0000-0000-0000-0000-0003.shop": true,
		"10-1-0-6.shop": false, "10-1-0-3.example.com": false, "10-1-0-03.shop": false, "fd01-0-0-0-0-0-0-3.shop": false,
	} {
		if _, known := v.Lookup(name, false); known != want {
			t.Errorf("%s is known: %t, want %t", name, known, want)
		}
	}
}

// TestReverseOfMovedAddress checks the case in which the new host's record arrives before the old host withdraws its
// record.
func TestReverseOfMovedAddress(t *testing.T) {
	var d Directory
	d.SetNetworks([]uint32{1})
	before, after := containerRecord(1, 2, false, "db"), containerRecord(1, 2, false, "db")
	after.Endpoint[5]++
	d.Set("host1", recordsOf(before))
	d.Set("host2", recordsOf(after))
	d.Set("host1", nil)
	if got := (View{Directory: &d, Networks: []Network{{ID: 1, Name: "shop"}}}).Reverse(after.IPv4); got != "db.shop" {
		t.Errorf("the address has the name %q, want db.shop", got)
	}
}

// TestReverseResolvesBack checks that the name in the PTR record of every container address resolves to that address,
// even if the answer is truncated to 512 bytes.
func TestReverseResolvesBack(t *testing.T) {
	name := rapid.SampledFrom([]string{"app", "App", "app", "db", "app.shop", "db.back", "app.", "a..b", "10-1-0-2", "10-1-0-3.shop", strings.Repeat("x", 64)})
	rapid.Check(t, func(t *rapid.T) {
		var d Directory
		d.SetNetworks([]uint32{1, 2})
		v := View{Directory: &d}
		for i, id := range rapid.Permutation([]uint32{0, 1, 2}).Draw(t, "order") {
			n := Network{ID: id, Links: rapid.MapOfN(name, name, 0, 2).Draw(t, "links")}
			n.Name = rapid.SampledFrom([]string{"shop", "back", "shop.back", "", "a..b", "a b", strings.Repeat("n", 64)}).Draw(t, fmt.Sprint("network ", i))
			if id == 0 {
				n.Docker = rapid.MapOfN(rapid.Map(name, strings.ToLower), rapid.Just(true), 0, 2).Draw(t, "names of Docker")
			}
			v.Networks = append(v.Networks, n)
		}
		// Each host runs the same containers, as with one Compose file on all hosts. Later steps replace what a host published.
		hosts := map[cluster.HostID]records{}
		for step := range rapid.IntRange(1, 4).Draw(t, "steps") {
			network, names := rapid.Uint32Range(1, 2).Draw(t, "network"), rapid.SliceOfNDistinct(name, 0, 3, strings.ToLower).Draw(t, "names")
			first := rapid.IntRange(1, 100).Draw(t, "first host")
			for n := first; n < first+rapid.SampledFrom([]int{1, 2, 3, 20, 40, 150}).Draw(t, "replicas"); n++ {
				r := containerRecord(network, byte(n), rapid.IntRange(0, 3).Draw(t, "health") == 0, names...)
				host := cluster.HostID(fmt.Sprint(n, step%2))
				r.Endpoint[2] = byte(step)
				hosts[host] = recordsOf(r)
				d.Set(host, hosts[host])
			}
		}
		for _, published := range hosts {
			for _, r := range published {
				for _, addr := range []netip.Addr{r.IPv4, r.IPv6} {
					if ptr := v.Reverse(addr); !slices.Contains(truncatedAnswer(t, v, ptr, addr), addr) {
						t.Fatalf("%s has the name %q, which does not resolve back", addr, ptr)
					}
				}
			}
		}
	})
}

// truncatedAnswer returns the addresses that a client without TCP receives for a name, if the wanted address is sorted last.
func truncatedAnswer(t *rapid.T, v View, name string, wanted netip.Addr) []netip.Addr {
	addrs, _ := v.Lookup(name, wanted.Is6())
	if i := slices.Index(addrs, wanted); i >= 0 {
		addrs = append(slices.Delete(addrs, i, i+1), wanted)
	}
	m := new(dns.Msg).SetQuestion(name+".", dns.TypeA)
	for _, a := range addrs {
		if a.Is4() {
			m.Answer = append(m.Answer, &dns.A{Hdr: dns.RR_Header{Name: name + ".", Rrtype: dns.TypeA}, A: a.AsSlice()})
		} else {
			m.Answer = append(m.Answer, &dns.AAAA{Hdr: dns.RR_Header{Name: name + ".", Rrtype: dns.TypeAAAA}, AAAA: a.AsSlice()})
		}
	}
	m.Truncate(dns.MinMsgSize)
	if _, err := m.Pack(); err != nil {
		t.Fatalf("%q is not a valid name: %v", name, err)
	}
	return addrs[:len(m.Answer)]
}
