//go:build kernel

package enforce

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/miekg/dns"
	"github.com/sirupsen/logrus/hooks/test"

	"github.com/isthmus-net/isthmus/internal/names/intercept"
	"github.com/isthmus-net/isthmus/internal/names/resolver"
	"github.com/isthmus-net/isthmus/internal/policy"
)

const dockersAddress = "127.0.0.11:5353"

// serveDNS serves UDP and TCP at an address. in runs a function in the server's network namespace.
func serveDNS(t *testing.T, in func(func() error) error, address string, handle dns.HandlerFunc) {
	var udp, tcp dns.Server

	if err := in(func() error {
		var udpErr, tcpErr error
		udp.PacketConn, udpErr = net.ListenPacket("udp4", address)
		tcp.Listener, tcpErr = net.Listen("tcp4", address)

		return errors.Join(udpErr, tcpErr)
	}); err != nil {
		t.Fatal(err)
	}

	for _, s := range []*dns.Server{&udp, &tcp} {
		s.Handler = handle
		go s.ActivateAndServe()
	}

	t.Cleanup(func() { udp.PacketConn.Close(); tcp.Listener.Close() })
}

func answerOf(query *dns.Msg) *dns.Msg {
	reply := new(dns.Msg).SetReply(query)
	reply.Answer = []dns.RR{&dns.A{Hdr: dns.RR_Header{Name: query.Question[0].Name, Rrtype: dns.TypeA, Class: dns.ClassINET}, A: peer4.AsSlice()}}

	return reply
}

// startDocker starts a resolver that behaves like Docker's, and returns the number of queries that it has forwarded.
func (r *rig) startDocker(known ...string) *atomic.Int64 {
	const upstream = "127.0.0.1:53"

	forwarded := new(atomic.Int64)
	r.peer.Sh("ip link set lo up")

	serveDNS(r.t, r.peer.In, upstream, func(w dns.ResponseWriter, query *dns.Msg) {
		forwarded.Add(1)
		w.WriteMsg(answerOf(query))
	})

	serveDNS(r.t, r.container.In, dockersAddress, func(w dns.ResponseWriter, query *dns.Msg) {
		for _, name := range known {
			if q := query.Question[0]; q.Qtype == dns.TypeA && strings.EqualFold(q.Name, name+".") {
				w.WriteMsg(answerOf(query))
				return
			}
		}

		var reply *dns.Msg
		if err := r.peer.In(func() (err error) { reply, err = dns.Exchange(query, upstream); return err }); err != nil {
			reply = new(dns.Msg).SetRcode(query, dns.RcodeServerFailure)
		}

		w.WriteMsg(reply)
	})

	return forwarded
}

// onlyRemote knows one name.
type onlyRemote struct{}

func (onlyRemote) Reverse(netip.Addr) string { return "" }
func (onlyRemote) Covers(netip.Addr) bool    { return false }
func (onlyRemote) Lookup(name string, _ bool) ([]netip.Addr, bool) {
	return []netip.Addr{peer4}, name == "remote"
}

// startResolver starts the plugin's resolver.
func (r *rig) startResolver() (stop func()) {
	ns, err := os.Open(r.container.Path())
	if err != nil {
		r.t.Fatal(err)
	}
	defer ns.Close()

	s, err := intercept.Open(ns, intercept.Ports{UDP: 5353, TCP: 5353})
	if err == nil {
		err = resolver.CheckReachable(s.Docker)
	}
	if err != nil {
		r.t.Fatal(err)
	}

	log, _ := test.NewNullLogger()
	server := resolver.New(resolver.Config{UDP: s.UDP, TCP: s.TCP, Source: intercept.Source, Docker: s.Docker, DialDocker: s.DialDocker, Names: onlyRemote{}, Log: log})
	ctx, cancel := context.WithCancel(r.t.Context())
	ended := make(chan error, 1)

	go func() { ended <- server.Run(ctx) }()

	return func() {
		cancel()

		if err := errors.Join(<-ended, s.Close()); err != nil {
			r.t.Error(err)
		}
	}
}

// resolves reports whether a query gets an answer. A timeout is an error, because a refused name must fail at once.
func (r *rig) resolves(client dns.Client, name string, kind uint16) bool {
	r.t.Helper()

	client.Timeout = 20 * time.Second

	var reply *dns.Msg
	err := r.container.In(func() (err error) {
		reply, _, err = client.Exchange(new(dns.Msg).SetQuestion(name+".", kind), dockersAddress)
		return err
	})
	if errors.Is(err, os.ErrDeadlineExceeded) {
		r.t.Errorf("the query for %s timed out", name)
	}

	return err == nil && len(reply.Answer) > 0
}

func TestDNSGuard(t *testing.T) {
	const long = "the-database.of-a-project-with-a-long-name"

	r := newRig(t)
	r.container.Sh("ip link set lo up")
	forwarded := r.startDocker("db", long, "neighbor")

	d := named("remote", "1", addr("10.201.0.4"))
	d.Add(policy.Member{Addr: peer4, Endpoint: "2"}, []string{"db", long}, true)
	d.Local = map[netip.Addr]bool{peer4: true}

	e := r.endpoint(policy.Lists{To: "db:5432 remote " + long}, d)
	e.LocalDNS = true
	r.enforce(e)

	udp, tcp := dns.Client{}, dns.Client{Net: "tcp"}
	expect := func(when string, client dns.Client, names map[string]bool) {
		t.Helper()

		for name, want := range names {
			if got := r.resolves(client, name, dns.TypeA); got != want {
				t.Errorf("%s: %s resolves over %q: %t", when, name, client.Net, got)
			}
		}
	}

	stop := r.startResolver()
	for _, client := range []dns.Client{udp, tcp} {
		expect("with the plugin", client, map[string]bool{"db": true, "remote": true, "neighbor": true, "typo": false, "example.test": false})
	}

	asPlugin := dns.Client{Dialer: &net.Dialer{LocalAddr: &net.UDPAddr{IP: net.IPv4(127, 0, 0, 12)}}}
	expect("from the plugin's address", asPlugin, map[string]bool{"example.test": false})
	stop()

	expect("without the plugin", udp, map[string]bool{"db": true, "DB": true, long: true, "remote": false, "db.example.test": false})
	expect("without the plugin", tcp, map[string]bool{"example.test": false})

	if r.resolves(udp, "db", dns.TypeTXT) {
		t.Error("a TXT query for a local name is answered")
	}

	r.connect()
	r.Refresh(id)
	expect("in a second network", udp, map[string]bool{"neighbor": true, "example.test": false})

	if n := forwarded.Load(); n != 0 {
		t.Errorf("%d queries were forwarded", n)
	}

	e.LocalDNS = false
	r.enforce(e)
	expect("with external DNS", udp, map[string]bool{"example.test": true})

	defer r.startResolver()()
	expect("with external DNS and the plugin", tcp, map[string]bool{"example.test": true})

	if n := forwarded.Load(); n != 2 {
		t.Errorf("%d queries were forwarded without the rules, want 2", n)
	}
}
