package resolver

import (
	"bytes"
	"net/netip"
	"strings"
	"testing"

	"github.com/miekg/dns"
)

func (hosts) Covers(addr netip.Addr) bool {
	return netip.MustParsePrefix("10.0.0.0/16").Contains(addr) || netip.MustParsePrefix("fd00::/64").Contains(addr)
}

// dockerRecords maps records in Docker's answer to the TTL that a client receives.
var dockerRecords = map[string]uint32{
	"service. 600 A 10.0.9.1":                       ttl,
	"service. 600 AAAA fd00::9":                     ttl,
	"1.9.0.10.in-addr.arpa. 600 PTR service.1.app.": ttl,
	"service. 600 A 172.18.0.2":                     600,  // a network that isthmus does not manage
	"service. 3600 A 10.0.9.2":                      3600, // from a DNS server in the LAN
	"service. 600 TXT 10.0.9.1":                     600,
	"2.0.18.172.in-addr.arpa. 600 PTR web.bridge.":  600,
}

func dockerAnswer(t testing.TB, query *dns.Msg) *dns.Msg {
	reply := new(dns.Msg).SetReply(query)
	reply.Compress = true
	for text := range dockerRecords {
		record, err := dns.NewRR(text)
		if err != nil {
			t.Error(err)
		}
		reply.Answer = append(reply.Answer, record)
	}
	return reply
}

func TestAnswersOfDockerHaveShortTTLs(t *testing.T) {
	want := dockerAnswer(t, ask("service.", dns.TypeA))
	addr := serve(t, newDocker(t, func(w dns.ResponseWriter, query *dns.Msg) { _ = w.WriteMsg(want.Copy().SetReply(query)) }))
	for _, network := range []string{"udp", "tcp"} {
		got, _, err := (&dns.Client{Net: network, Timeout: generousTimeout}).Exchange(ask("service.", dns.TypeA), addr)
		if err != nil || len(got.Answer) != len(want.Answer) {
			t.Fatalf("%s: got %v, %v", network, got, err)
		}
		for i, record := range want.Answer {
			text := strings.NewReplacer("\tIN", "", "\t", " ", `"`, "").Replace(record.String())
			if !dns.IsDuplicate(got.Answer[i], record) || got.Answer[i].Header().Ttl != dockerRecords[text] {
				t.Errorf("%s: got %s for %s, want TTL %d", network, got.Answer[i], text, dockerRecords[text])
			}
		}
	}
}

// FuzzShortenTTLs checks that, for any reply, only TTL fields with Docker's TTL are modified.
func FuzzShortenTTLs(f *testing.F) {
	seed, err := dockerAnswer(f, ask("service.", dns.TypeA)).Pack()
	if err != nil {
		f.Fatal(err)
	}
	for end := range len(seed) + 1 {
		f.Add(seed[:end])
	}
	f.Fuzz(func(t *testing.T, reply []byte) {
		changed := bytes.Clone(reply)
		shortenTTLs(known, changed)
		for i := 0; i < len(reply); i++ {
			if changed[i] == reply[i] {
				continue
			}
			if i < 2 || !bytes.HasPrefix(reply[i-2:], dockerTTLField) || !bytes.HasPrefix(changed[i-2:], []byte{0, 0, 0, ttl}) {
				t.Fatalf("byte %d changed:\n%x\n%x", i, reply, changed)
			}
			i++
		}
	})
}
