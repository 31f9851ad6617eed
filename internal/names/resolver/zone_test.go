package resolver

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"testing"

	"github.com/miekg/dns"
)

var testZone = Zone(func(name string) (addrs []netip.Addr, exists bool, err error) {
	if name == "later" {
		return nil, false, errors.New("incomplete")
	}

	count, exists := map[string]byte{"app": 0, "web.app": 2, "many.app": 200}[name]
	for n := range count {
		addrs = append(addrs, netip.AddrFrom4([4]byte{10, 0, 0, n}))
	}

	return addrs, exists, nil
})

func askZone(t *testing.T, name string, kind uint16, tcp bool) (reply dns.Msg, size int) {
	query, _ := new(dns.Msg).SetQuestion(name, kind).SetEdns0(4096, false).Pack()

	packed, forward := Config{Zone: testZone}.answer(query, tcp)
	if err := reply.Unpack(packed); err != nil || forward || reply.RecursionAvailable {
		t.Fatalf("%s: error %v, forwarded %t, reply %v", name, err, forward, &reply)
	}

	return reply, len(packed)
}

func TestZone(t *testing.T) {
	for _, c := range []struct {
		name string
		kind uint16
		want string // the response code, the numbers of answers and authority records, and whether it is authoritative
	}{
		{"WEB.app.Isthmus.internal.", dns.TypeA, "NOERROR 2 0 true"},
		{"web.app." + Domain, dns.TypeAAAA, "NOERROR 0 1 true"},
		{"app." + Domain, dns.TypeA, "NOERROR 0 1 true"},
		{"db.app." + Domain, dns.TypeA, "NXDOMAIN 0 1 true"},
		{Domain, dns.TypeSOA, "NOERROR 1 0 true"},
		{"later." + Domain, dns.TypeA, "SERVFAIL 0 0 false"},
		{Domain, dns.TypeAXFR, "REFUSED 0 0 false"},
		{"example.com.", dns.TypeA, "REFUSED 0 0 false"},
		{"not" + Domain, dns.TypeA, "REFUSED 0 0 false"},
		{".", dns.TypeNS, "REFUSED 0 0 false"},
		{"1.0.0.10.in-addr.arpa.", dns.TypePTR, "REFUSED 0 0 false"},
	} {
		r, _ := askZone(t, c.name, c.kind, false)
		if got := fmt.Sprintf("%s %d %d %t", dns.RcodeToString[r.Rcode], len(r.Answer), len(r.Ns), r.Authoritative); got != c.want {
			t.Errorf("%s: got %s, want %s", c.name, got, c.want)
		}
	}

	if r, size := askZone(t, "many.app."+Domain, dns.TypeA, false); !r.Truncated || size > 1232 {
		t.Errorf("the UDP reply has %d bytes; truncated: %t", size, r.Truncated)
	}
	if r, _ := askZone(t, "many.app."+Domain, dns.TypeA, true); len(r.Answer) != 200 {
		t.Errorf("the TCP reply has %d answers", len(r.Answer))
	}
}

func FuzzZone(f *testing.F) {
	query, _ := new(dns.Msg).SetQuestion("many.app."+Domain, dns.TypeA).SetEdns0(4096, true).Pack()
	f.Add(query)

	f.Fuzz(func(t *testing.T, message []byte) {
		if reply := testZone.answer(slices.Clone(message), false); len(reply) > 1232 {
			t.Errorf("the reply has %d bytes", len(reply))
		}
	})
}
