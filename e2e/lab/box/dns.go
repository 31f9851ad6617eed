package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/miekg/dns"
	"github.com/spf13/pflag"
	"golang.org/x/sync/errgroup"
)

type nameServer struct{ Deny bool } // printed as JSON when the server is ready

func (s *nameServer) options(flags *pflag.FlagSet) {
	flags.BoolVar(&s.Deny, "deny", false, "Answer every query with NXDOMAIN.")
}

// records are the records that the server returns for every name.
var records = map[uint16]string{
	dns.TypeA: "A 192.0.2.1", dns.TypeTXT: "TXT outside", dns.TypeSOA: "SOA ns. mail. 1 2 3 4 5", dns.TypeNS: "NS ns.",
	dns.TypeMX: "MX 1 mail.", dns.TypeSRV: "SRV 0 0 80 web.", dns.TypeCAA: `CAA 0 issue "ca"`, dns.TypeHTTPS: "HTTPS 1 .",
}

// run answers every query with the fixed record of its type, or with NXDOMAIN if Deny is set.
func (s *nameServer) run(ctx context.Context, _ []string) error {
	answer := dns.HandlerFunc(func(w dns.ResponseWriter, q *dns.Msg) {
		r := new(dns.Msg).SetReply(q)
		if s.Deny {
			r.Rcode = dns.RcodeNameError
		} else if data, ok := records[q.Question[0].Qtype]; ok {
			rr, err := dns.NewRR(q.Question[0].Name + " 1 IN " + data)
			if err != nil {
				panic(err)
			}
			r.Answer = []dns.RR{rr}
		}
		w.WriteMsg(r)
	})
	group, ctx := errgroup.WithContext(ctx)
	for _, network := range []string{"tcp", "udp"} {
		server := &dns.Server{Addr: ":53", Net: network, Handler: answer}
		if network == "udp" {
			server.NotifyStartedFunc = func() { report(s) }
		}
		context.AfterFunc(ctx, func() { server.Shutdown() })
		group.Go(server.ListenAndServe)
	}
	return group.Wait()
}

type dnsBenchmark struct {
	length  time.Duration
	clients int
}

func (a *dnsBenchmark) options(flags *pflag.FlagSet) {
	flags.DurationVar(&a.length, "for", time.Second, "Duration of the measurement.")
	flags.IntVar(&a.clients, "clients", 1, "Number of parallel queries.")
}

// queryStats is the throughput and latency of a resolver.
type queryStats struct {
	PerSecond float64 `json:"perSecond"`
	P50       float64 `json:"p50Micros"`
}

// run repeatedly queries the resolver in /etc/resolv.conf for the address of a name.
func (a *dnsBenchmark) run(ctx context.Context, names []string) error {
	config, err := dns.ClientConfigFromFile("/etc/resolv.conf")
	if err != nil {
		return err
	}
	server := net.JoinHostPort(config.Servers[0], config.Port)
	times := make([][]time.Duration, a.clients)
	group, ctx := errgroup.WithContext(ctx)
	begun := time.Now()
	for i := range times {
		group.Go(func() error {
			client := dns.Client{Timeout: 5 * time.Second}
			for time.Since(begun) < a.length && ctx.Err() == nil {
				// Use a new socket for each query, as C library resolvers do.
				r, took, err := client.ExchangeContext(ctx, new(dns.Msg).SetQuestion(dns.Fqdn(names[0]), dns.TypeA), server)
				if errors.Is(err, os.ErrDeadlineExceeded) {
					continue // a lost packet
				}
				if err != nil {
					return err
				}
				if len(r.Answer) == 0 {
					return errors.New(names[0] + " has no address")
				}
				times[i] = append(times[i], took)
			}
			return nil
		})
	}
	if err := group.Wait(); err != nil {
		return err
	}
	all := slices.Concat(times...)
	if len(all) == 0 {
		return errors.New("no answer")
	}
	slices.Sort(all)
	report(queryStats{PerSecond: float64(len(all)) / time.Since(begun).Seconds(), P50: float64(all[len(all)/2].Nanoseconds()) / 1000})
	return nil
}

type resolver struct{ every time.Duration }

func (r *resolver) options(flags *pflag.FlagSet) {
	flags.DurationVar(&r.every, "watch", 0, "Repeat the query at this interval, and print each change.")
}

// answer is the response of a resolver for one name, with sorted records.
type answer struct {
	Name  string    `json:"name"`
	Time  time.Time `json:"time"`
	Code  string    `json:"code"` // NOERROR, NXDOMAIN, or the error if there was no response
	Found []string  `json:"found"`
}

func (r *resolver) run(ctx context.Context, names []string) error {
	config, err := dns.ClientConfigFromFile("/etc/resolv.conf")
	if err != nil {
		return err
	}
	server := net.JoinHostPort(config.Servers[0], config.Port)
	if r.every == 0 {
		for _, name := range names {
			report(lookup(ctx, server, name))
		}
		return nil
	}
	var asking sync.WaitGroup // one goroutine per name, because a query may block for a long time
	for _, name := range names {
		asking.Go(func() { watch(ctx, server, name, r.every) })
	}
	asking.Wait()
	return nil
}

// watch prints each change of the answer until ctx is canceled.
func watch(ctx context.Context, server, name string, every time.Duration) {
	last := ""
	for ctx.Err() == nil {
		a := lookup(ctx, server, name)
		if state := a.Code + strings.Join(a.Found, " "); last != state {
			last = state
			report(a)
		}
		select {
		case <-ctx.Done():
		case <-time.After(every):
		}
	}
}

// lookup queries the A and AAAA records of a name, or the PTR record of an address. It uses UDP and retries truncated
// responses over TCP.
func lookup(ctx context.Context, server, name string) answer {
	a := answer{Name: name, Found: []string{}}
	questions := map[uint16]string{dns.TypeA: dns.Fqdn(name), dns.TypeAAAA: dns.Fqdn(name)}
	if _, err := netip.ParseAddr(name); err == nil {
		reverse, _ := dns.ReverseAddr(name)
		questions = map[uint16]string{dns.TypePTR: reverse}
	}
	for kind, text := range questions {
		m := new(dns.Msg).SetQuestion(text, kind)
		r, err := dns.ExchangeContext(ctx, m, server)
		if err == nil && r.Truncated {
			r, _, err = (&dns.Client{Net: "tcp"}).ExchangeContext(ctx, m, server)
		}
		if err != nil {
			a.Code = err.Error()
			break
		}
		a.Code = dns.RcodeToString[r.Rcode]
		for _, rr := range r.Answer {
			a.Found = append(a.Found, strings.TrimPrefix(rr.String(), rr.Header().String()))
		}
		if r.Rcode != dns.RcodeSuccess {
			break
		}
	}
	a.Time = time.Now()
	slices.Sort(a.Found)
	return a
}

type query struct {
	types []string
	tcp   bool
	ttl   bool
	size  uint16
}

func (q *query) options(flags *pflag.FlagSet) {
	flags.StringSliceVar(&q.types, "type", []string{"A", "AAAA"}, "Record types. PTR does a reverse lookup of the name's addresses.")
	flags.BoolVar(&q.tcp, "tcp", false, "Query over TCP.")
	flags.BoolVar(&q.ttl, "ttl", false, "Print the TTL of each record instead of its data.")
	flags.Uint16Var(&q.size, "size", 0, "EDNS buffer size for UDP responses, in bytes.")
}

// run queries the resolver in /etc/resolv.conf and prints one line per query with the type, the response code and the
// sorted records. Like any client, it retries truncated responses over TCP.
func (q *query) run(ctx context.Context, names []string) error {
	config, err := dns.ClientConfigFromFile("/etc/resolv.conf")
	if err != nil {
		return err
	}
	server := net.JoinHostPort(config.Servers[0], config.Port)
	for _, name := range names {
		for _, kind := range q.types {
			if kind != "PTR" {
				status, found := q.ask(ctx, server, dns.Fqdn(name), kind)
				fmt.Println(kind, status, strings.Join(found, " "))
				continue
			}
			_, addrs := q.ask(ctx, server, dns.Fqdn(name), "A")
			for _, addr := range addrs {
				if reverse, err := dns.ReverseAddr(addr); err == nil {
					status, found := q.ask(ctx, server, reverse, "PTR")
					fmt.Println("PTR", status, strings.Join(found, " "))
				}
			}
		}
	}
	return nil
}

func (q *query) ask(ctx context.Context, server, name, kind string) (status string, found []string) {
	m := new(dns.Msg).SetQuestion(name, dns.StringToType[kind])
	if q.size > 0 {
		m.SetEdns0(q.size, false)
	}
	client := dns.Client{Timeout: 5 * time.Second}
	if q.tcp {
		client.Net = "tcp"
	}
	r, _, err := client.ExchangeContext(ctx, m, server)
	if err == nil && r.Truncated {
		client.Net = "tcp"
		r, _, err = client.ExchangeContext(ctx, m, server)
	}
	if err != nil {
		return "no answer", nil
	}
	for _, rr := range r.Answer {
		if q.ttl {
			found = append(found, fmt.Sprint(rr.Header().Ttl))
		} else {
			found = append(found, strings.TrimPrefix(rr.String(), rr.Header().String()))
		}
	}
	slices.Sort(found)
	return dns.RcodeToString[r.Rcode], found
}
