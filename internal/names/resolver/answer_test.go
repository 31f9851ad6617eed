package resolver

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/miekg/dns"
)

// hosts implements Names with a map from names to addresses.
type hosts map[string][]netip.Addr

func (h hosts) Lookup(name string, v6 bool) (addrs []netip.Addr, known bool) {
	all, known := h[strings.ToLower(name)]
	for _, addr := range all {
		if addr.Is6() == v6 {
			addrs = append(addrs, addr)
		}
	}
	return addrs, known
}

func (h hosts) Reverse(addr netip.Addr) string {
	for name, addrs := range h {
		if slices.Contains(addrs, addr) {
			return name
		}
	}
	return ""
}

func addrs(text ...string) (addrs []netip.Addr) {
	for _, s := range text {
		addrs = append(addrs, netip.MustParseAddr(s))
	}
	return addrs
}

// many returns n addresses of one family.
func many(n int) (addrs []netip.Addr) {
	addr := netip.MustParseAddr("10.1.0.1")
	for range n {
		addrs = append(addrs, addr)
		addr = addr.Next()
	}
	return addrs
}

var known = hosts{
	"web":                   addrs("10.0.0.2", "fd00::2"),
	"db.app":                addrs("10.0.0.3"),
	"a b.ü":                 addrs("10.0.0.4"),
	"none":                  nil,
	"many":                  many(300),
	strings.Repeat("x", 64): addrs("10.0.0.9"), // too long to encode in DNS
}

func ask(name string, qtype uint16, change ...func(*dns.Msg)) *dns.Msg {
	m := new(dns.Msg).SetQuestion(name, qtype)
	m.Id = 7
	for _, f := range change {
		f(m)
	}
	return m
}

func edns(size uint16) func(*dns.Msg) {
	return func(m *dns.Msg) { m.SetEdns0(size, true) }
}

func packed(t testing.TB, m *dns.Msg) []byte {
	t.Helper()
	b, err := m.Pack()
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// render formats the relevant parts of a reply as one line.
func render(t *testing.T, reply []byte, forward bool) string {
	t.Helper()
	if forward {
		return "pass"
	}
	if reply == nil {
		return "drop"
	}
	var m dns.Msg
	if err := m.Unpack(reply); err != nil {
		t.Fatalf("the answer cannot be read: %v", err)
	}
	if m.Id != 7 || !m.Response || !m.RecursionAvailable || m.Authoritative {
		t.Errorf("wrong header: %v", m.MsgHdr)
	}
	parts := []string{dns.RcodeToString[m.Rcode]}
	if m.Truncated {
		parts = append(parts, "TC")
	}
	for _, q := range m.Question {
		parts = append(parts, q.Name)
	}
	var data []string
	for _, record := range m.Answer {
		h := record.Header()
		if h.Ttl != 2 || h.Name != m.Question[0].Name {
			t.Errorf("wrong record: %v", record)
		}
		data = append(data, strings.TrimPrefix(record.String(), h.String()))
	}
	slices.Sort(data)
	if len(data) > 3 {
		data = []string{fmt.Sprint(len(data), " records")}
	}
	parts = append(parts, data...)
	if opt := m.IsEdns0(); opt != nil {
		parts = append(parts, fmt.Sprintf("OPT do=%t", opt.Do()))
	}
	return strings.Join(parts, " ")
}

func TestAnswer(t *testing.T) {
	const reverse6 = "2.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.d.f.ip6.arpa."
	for _, c := range []struct {
		name  string
		query *dns.Msg
		want  string
	}{
		{"A", ask("web.", dns.TypeA), "NOERROR web. 10.0.0.2"},
		{"AAAA", ask("web.", dns.TypeAAAA), "NOERROR web. fd00::2"},
		{"letter case", ask("DB.aPP.", dns.TypeA), "NOERROR DB.aPP. 10.0.0.3"},
		{"no address of the family", ask("db.app.", dns.TypeAAAA), "NOERROR db.app."},
		{"any text", ask(`A\ b.\195\188.`, dns.TypeA), `NOERROR A\ b.\195\188. 10.0.0.4`},
		{"no address at all", ask("none.", dns.TypeA), "NOERROR none."},
		{"MX", ask("web.", dns.TypeMX), "NOERROR web."},
		{"SRV", ask("web.", dns.TypeSRV), "pass"},
		{"TXT", ask("web.", dns.TypeTXT), "pass"},
		{"HTTPS", ask("web.", dns.TypeHTTPS), "pass"},
		{"a type without a name", ask("web.", 65280), "pass"},
		{"SOA", ask("web.", dns.TypeSOA), "pass"},
		{"ANY", ask("web.", dns.TypeANY), "pass"},
		{"PTR of a name", ask("web.", dns.TypePTR), "pass"},
		{"unknown", ask("example.com.", dns.TypeA), "pass"},
		{"unknown MX", ask("example.com.", dns.TypeMX), "pass"},
		{"root", ask(".", dns.TypeNS), "pass"},
		{"other class", ask("web.", dns.TypeTXT, func(m *dns.Msg) { m.Question[0].Qclass = dns.ClassCHAOS }), "pass"},
		{"unpackable name", ask(`\120`+strings.Repeat("x", 62)+".", dns.TypeA), "pass"},

		{"PTR", ask("2.0.0.10.in-addr.ARPA.", dns.TypePTR), "NOERROR 2.0.0.10.in-addr.ARPA. web."},
		{"PTR of IPv6", ask(reverse6, dns.TypePTR), "NOERROR " + reverse6 + " web."},
		{"A of a reverse name", ask("2.0.0.10.in-addr.arpa.", dns.TypeA), "pass"},
		{"PTR of an unknown address", ask("1.0.0.10.in-addr.arpa.", dns.TypePTR), "pass"},
		{"PTR of a network", ask("0.0.10.in-addr.arpa.", dns.TypePTR), "pass"},
		{"PTR of IPv6 without dots", ask(strings.Replace(reverse6, "0.0", "000", 1), dns.TypePTR), "pass"},
		{"PTR of a host with an impossible name", ask("9.0.0.10.in-addr.arpa.", dns.TypePTR), "SERVFAIL 9.0.0.10.in-addr.arpa."},

		{"EDNS", ask("web.", dns.TypeA, edns(4096)), "NOERROR web. 10.0.0.2 OPT do=true"},
		{"EDNS version: BADVERS has the number of BADSIG", ask("web.", dns.TypeA, edns(4096), func(m *dns.Msg) { m.IsEdns0().SetVersion(1) }), "BADSIG web. OPT do=true"},
		{"two OPT", ask("web.", dns.TypeA, edns(4096), edns(4096)), "FORMERR"},
		{"too many for 512 bytes", ask("many.", dns.TypeA), "NOERROR TC many. 30 records"},
		{"too many for EDNS", ask("many.", dns.TypeA, edns(1232)), "NOERROR TC many. 74 records OPT do=true"},
		{"EDNS with less than 512 bytes", ask("many.", dns.TypeA, edns(100)), "NOERROR TC many. 29 records OPT do=true"},
		{"enough EDNS", ask("many.", dns.TypeA, edns(65535)), "NOERROR many. 300 records OPT do=true"},

		{"response", ask("web.", dns.TypeA, func(m *dns.Msg) { m.Response = true }), "drop"},
		{"no question", ask("web.", dns.TypeA, func(m *dns.Msg) { m.Question = nil }), "FORMERR"},
		{"two questions", ask("web.", dns.TypeA, func(m *dns.Msg) { m.Question = append(m.Question, m.Question...) }), "FORMERR"},
		{"other opcode", ask("web.", dns.TypeA, func(m *dns.Msg) { m.Opcode = dns.OpcodeUpdate }), "pass"},
	} {
		t.Run(c.name, func(t *testing.T) {
			reply, forward := answer(known, packed(t, c.query), false)
			if got := render(t, reply, forward); got != c.want {
				t.Errorf("got  %s\nwant %s", got, c.want)
			}
		})
	}
}

func TestAnswerToBrokenMessages(t *testing.T) {
	good := packed(t, ask("web.", dns.TypeA, edns(4096)))
	for _, c := range []struct {
		name    string
		message []byte
		want    string
	}{
		{"nothing", nil, "drop"},
		{"half a header", good[:8], "drop"},
		{"only a header", good[:12], "FORMERR"},
		{"half a question", good[:15], "FORMERR"},
		{"half an OPT", good[:len(good)-3], "FORMERR"},
		{"a name that points to itself", append(good[:12:12], 0xc0, 12, 0, 1, 0, 1), "FORMERR"},
		{"oversized", append(good[:len(good):len(good)], make([]byte, maxQuery)...), "FORMERR"},
	} {
		t.Run(c.name, func(t *testing.T) {
			reply, forward := answer(known, slices.Clone(c.message), false)
			if got := render(t, reply, forward); got != c.want {
				t.Errorf("got %s, want %s", got, c.want)
			}
		})
	}
}

func TestAllByTCP(t *testing.T) {
	reply, forward := answer(known, packed(t, ask("many.", dns.TypeA)), true)
	if got, want := render(t, reply, forward), "NOERROR many. 300 records"; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

// TestRotation checks that every address is sometimes first in the answer.
func TestRotation(t *testing.T) {
	names := hosts{"web": addrs("10.0.0.1", "10.0.0.2", "10.0.0.3")}
	first := map[string]bool{}
	for range 1000 {
		records, _ := lookup(names, dns.Question{Name: "web.", Qtype: dns.TypeA, Qclass: dns.ClassINET})
		first[records[0].(*dns.A).A.String()] = true
	}
	if len(first) != 3 {
		t.Errorf("only %v came first", first)
	}
}

func FuzzAnswer(f *testing.F) {
	for _, m := range []*dns.Msg{
		ask("web.", dns.TypeA), ask("many.", dns.TypeANY, edns(1232)), ask("2.0.0.10.in-addr.arpa.", dns.TypePTR),
		ask("example.com.", dns.TypeHTTPS), ask("web.", dns.TypeA, edns(512), edns(512)),
	} {
		f.Add(packed(f, m), false)
	}
	f.Fuzz(func(t *testing.T, message []byte, tcp bool) {
		id := slices.Clone(message[:min(2, len(message))])
		reply, forward := answer(known, slices.Clone(message), tcp)
		if forward {
			if reply != nil {
				t.Fatal("answered and passed on")
			}
			reply = serverFailure(message)
		}
		if reply == nil {
			return
		}
		var m dns.Msg
		if err := m.Unpack(reply); err != nil {
			t.Fatalf("the answer cannot be read: %v", err)
		}
		if !m.Response || !slices.Equal(reply[:2], id) {
			t.Fatalf("not an answer to this: %v", m)
		}
	})
}

// echo answers each question with the queried name, so that a misdirected reply is detected.
func echo(w dns.ResponseWriter, m *dns.Msg) {
	reply := new(dns.Msg).SetReply(m)
	reply.Answer = []dns.RR{&dns.CNAME{Hdr: header(m.Question[0].Name, dns.TypeCNAME), Target: m.Question[0].Name}}
	_ = w.WriteMsg(reply)
}

// TestForwardSameID checks that clients that use the same query ID each get their own reply, in whatever order the
// replies arrive.
func TestForwardSameID(t *testing.T) {
	const clients = 50
	var held []func()
	asked := make(chan func())
	addr := serve(t, newDocker(t, func(w dns.ResponseWriter, m *dns.Msg) { asked <- func() { echo(w, m) } }))
	var conns []*net.UDPConn
	for i := range clients {
		conns = append(conns, dialUDP(t, addr))
		if _, err := conns[i].Write(packed(t, ask(fmt.Sprintf("name%d.example.", i), dns.TypeA))); err != nil {
			t.Fatal(err)
		}
		held = append(held, <-asked)
	}
	slices.Reverse(held)
	for _, answer := range held {
		answer()
	}
	for i, conn := range conns {
		reply := make([]byte, maxQuery)
		n, err := conn.Read(reply)
		if err != nil {
			t.Fatal(err)
		}
		var m dns.Msg
		want := fmt.Sprintf("name%d.example.", i)
		if err := m.Unpack(reply[:n]); err != nil || m.Id != 7 || len(m.Answer) != 1 || m.Answer[0].(*dns.CNAME).Target != want {
			t.Errorf("client %d got %v, %v; want %s", i, &m, err, want)
		}
	}
}

// TestForwardUnchanged checks that Docker's resolver receives exactly the bytes that the client sent.
func TestForwardUnchanged(t *testing.T) {
	there, err := net.ListenUDP("udp4", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	defer there.Close()
	client := dialUDP(t, serve(t, &docker{addr: there.LocalAddr().String()}))
	message := string(packed(t, ask("Example.COM.", 65280, edns(4000)))) + "and more"
	if _, err := client.Write([]byte(message)); err != nil {
		t.Fatal(err)
	}
	got := make([]byte, maxQuery)
	n, from, err := there.ReadFromUDPAddrPort(got)
	if err != nil || string(got[:n]) != message {
		t.Errorf("Docker's resolver got %x, %v; want %x", got[:n], err, message)
	}
	const answer = "\x00\x07any answer"
	if _, err := there.WriteToUDPAddrPort([]byte(answer), from); err != nil {
		t.Fatal(err)
	}
	if n, err = client.Read(got); err != nil || string(got[:n]) != answer {
		t.Errorf("the client got %q, %v; want %q", got[:n], err, answer)
	}
}

// TestDrainOnShutdown checks that UDP and TCP queries that arrived before shutdown are still answered.
func TestDrainOnShutdown(t *testing.T) {
	asked, release := make(chan bool), make(chan struct{})
	d := newDocker(t, func(w dns.ResponseWriter, m *dns.Msg) {
		asked <- true
		<-release
		echo(w, m)
	})
	udp, tcp := sockets(t)
	docker, err := net.Dial("udp", d.addr)
	if err != nil {
		t.Fatal(err)
	}
	ctx, end := context.WithCancel(t.Context())
	ended := make(chan error, 1)
	go func() {
		ended <- New(Config{UDP: udp, TCP: tcp, Docker: docker.(*net.UDPConn), DialDocker: d.dial, Names: known}).Run(ctx)
	}()
	by := map[string]chan error{"udp": make(chan error, 1), "tcp": make(chan error, 1)}
	for network, got := range by {
		go func() {
			_, _, err := (&dns.Client{Net: network, Timeout: generousTimeout}).Exchange(ask("example.com.", dns.TypeA), udp.LocalAddr().String())
			got <- err
		}()
		<-asked
	}
	end()
	close(release)
	for network, got := range by {
		if err := <-got; err != nil {
			t.Errorf("by %s: %v", network, err)
		}
	}
	if err := <-ended; err != nil {
		t.Error(err)
	}
	if _, err := udp.Write(nil); !errors.Is(err, net.ErrClosed) {
		t.Errorf("the socket is still open: %v", err)
	}
}

func at(port uint16) netip.AddrPort {
	return netip.AddrPortFrom(netip.AddrFrom4([4]byte{127, 0, 0, 1}), port)
}

// TestUnansweredQueriesExpire checks that queries to a resolver that never replies are eventually removed, and that a
// retransmission does not add a second entry.
func TestUnansweredQueriesExpire(t *testing.T) {
	silent, err := net.ListenUDP("udp4", &net.UDPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	defer silent.Close()
	docker, err := net.Dial("udp", silent.LocalAddr().String())
	if err != nil {
		t.Fatal(err)
	}
	r := forwarder{docker: docker.(*net.UDPConn)}
	r.waiting = map[uint16]question{} // pretend that the read goroutine is running
	client := silent.LocalAddr().(*net.UDPAddr).AddrPort()
	query := packed(t, ask("example.com.", dns.TypeA))
	now := time.Now()
	for range 3 {
		if id, err := r.expect(question{client, query, now}); err != nil || id != 7 || len(r.waiting) != 1 {
			t.Fatalf("got id %d, %v; %d wait", id, err, len(r.waiting))
		}
	}
	for _, now := range []time.Time{now, now.Add(2 * dockerTimeout)} {
		refused := 0
		for port := range uint16(maxWaiting + 10) {
			if _, err := r.expect(question{at(port), query, now}); err != nil {
				refused++
			}
		}
		if len(r.waiting) != maxWaiting || refused < 10 || refused > 11 {
			t.Errorf("%d wait, and %d were refused", len(r.waiting), refused)
		}
	}
	docker.Close()
}
