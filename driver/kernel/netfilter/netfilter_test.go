package netfilter

import (
	"encoding/binary"
	"math/rand/v2"
	"net/netip"
	"slices"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// Tests with real rules are in package linux.

// The match computed for a condition is correct for every concrete byte that the symbolic value represents.
func TestMatchIsSound(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	random := func() byte { return byte(r.Uint32()) }
	sparse := func() byte { return random() & byte(r.Uint32()) }
	said := map[match]int{}
	for range 3000 {
		open, ofPacket, mask, xor, a, b := sparse(), sparse(), random(), random(), random(), random()
		o := octet{random() &^ open, open &^ ofPacket, open & ofPacket}
		for _, c := range []struct {
			match match
			holds func(byte) bool
		}{
			{value{o}.masked([]byte{mask}, []byte{xor}).equals([]byte{a}), func(x byte) bool { return x&mask^xor == a }},
			{value{o}.between([]byte{a}, []byte{b}), func(x byte) bool { return a <= x && x <= b }},
			{value{o}.equals([]byte{a}).or(value{o}.compare([]byte{b}, 1)).not(true), func(x byte) bool { return x != a && x <= b }},
		} {
			said[c.match]++
			for n := range 256 {
				x := o.ones | byte(n)&open

				isWrong := false
				switch c.match {
				case all:
					isWrong = !c.holds(x)
				case none:
					isWrong = c.holds(x)
				case someFlows:
					isWrong = c.holds(x) != c.holds(x&^o.byPacket)
				}

				if isWrong {
					t.Fatalf("%+v has match %d, which is not true of %d (%d, %d, %d, %d)", o, c.match, x, mask, xor, a, b)
				}
			}
		}
	}
	if len(said) != 4 {
		t.Errorf("not each match came up: %v", said)
	}
}

// Evaluating arbitrary rule bytes does not panic, and reports no chain other than the rule's own.
func FuzzLegacy(f *testing.F) {
	for _, name := range []string{"", "tcp", "udp", "multiport", "conntrack", "addrtype", "CT"} {
		part := slices.Concat(binary.NativeEndian.AppendUint16(nil, 40), []byte(name), make([]byte, 29-len(name)), slices.Repeat([]byte{0xff}, 9))
		f.Add(make([]byte, 88), part, part, "")
		f.Add(make([]byte, 88), []byte{}, part[:35], "FORWARD")
	}
	everybody := netip.MustParsePrefix("0.0.0.0/0")
	f.Fuzz(func(t *testing.T, ip, matches, target []byte, jump string) {
		table := Legacy{Name: "filter", Rules: map[string][]LegacyRule{"FORWARD": {{ip, matches, target, jump}}}}
		if got := FindPerPacketRule(table.Chains(), kernel.Flows{In: "is-p+", Out: "eth0", Src: everybody, Dst: everybody}); got != "" && got != "iptables-legacy filter FORWARD" {
			t.Error(got)
		}
	})
}
