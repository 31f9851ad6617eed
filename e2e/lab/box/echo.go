package main

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"slices"
	"strconv"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/spf13/pflag"
	"golang.org/x/sync/errgroup"
)

// target holds the flags that all clients share.
type target struct {
	port    int
	timeout time.Duration
}

func (t *target) options(flags *pflag.FlagSet) {
	flags.IntVar(&t.port, "port", 0, "Port, if it differs from the default port of serve.")
	flags.DurationVar(&t.timeout, "timeout", 3*time.Second, "How long to wait for a reply.")
}

func (t *target) at(addr string, usual int) string {
	return net.JoinHostPort(addr, strconv.Itoa(cmp.Or(t.port, usual)))
}

type tcp struct {
	target
	size int
}

func (t *tcp) options(flags *pflag.FlagSet) {
	t.target.options(flags)
	flags.IntVar(&t.size, "size", 1000, "Bytes to send.")
}

func (t *tcp) run(ctx context.Context, args []string) error {
	begin := time.Now()
	c, err := (&net.Dialer{Timeout: t.timeout}).DialContext(ctx, "tcp", t.at(args[0], echoPort))
	if err != nil {
		return err
	}
	defer c.Close()
	c.SetDeadline(begin.Add(t.timeout))
	sent, got := make([]byte, t.size), make([]byte, t.size)
	rand.Read(sent)
	written := make(chan error, 1)
	go func() {
		_, err := c.Write(sent)
		written <- err
	}()
	if _, err := io.ReadFull(c, got); err != nil {
		return fmt.Errorf("read echo of %s: %w", args[0], err)
	}
	if err := <-written; err != nil {
		return err
	}
	if !bytes.Equal(sent, got) {
		return fmt.Errorf("read echo of %s: the received data differs from the sent data", args[0])
	}
	report(map[string]any{"bytes": t.size, "micros": time.Since(begin).Microseconds(), "local": c.LocalAddr().String()})
	return nil
}

type udp struct {
	target
	size, count      int
	interval, linger time.Duration
}

func (u *udp) options(flags *pflag.FlagSet) {
	u.target.options(flags)
	flags.IntVar(&u.size, "size", 100, "Size of each datagram in bytes, at least 16.")
	flags.IntVar(&u.count, "count", 1, "Datagrams to send.")
	flags.DurationVar(&u.interval, "interval", 10*time.Millisecond, "Interval between datagrams.")
	flags.DurationVar(&u.linger, "linger", 200*time.Millisecond, "How long to wait for duplicates after all replies have arrived.")
}

// run sends numbered datagrams with random data that identifies this run.
func (u *udp) run(ctx context.Context, args []string) error {
	c, err := net.Dial("udp", u.at(args[0], echoPort))
	if err != nil {
		return err
	}
	defer c.Close()
	if u.size < 16 {
		return errors.New("send datagrams: size must be 16 or more")
	}
	sent := make([]byte, u.size)
	rand.Read(sent)
	failed := make(chan error, 1)
	go func() {
		for i := range u.count {
			b := bytes.Clone(sent)
			binary.BigEndian.PutUint64(b, uint64(i))
			if _, err := c.Write(b); err != nil {
				failed <- err
				return
			}
			time.Sleep(u.interval)
		}
	}()
	seen := map[uint64]int{}
	got := make([]byte, 64<<10)
	c.SetReadDeadline(time.Now().Add(u.timeout + time.Duration(u.count)*u.interval))
	for {
		n, err := c.Read(got)
		if errors.Is(err, os.ErrDeadlineExceeded) {
			break
		}
		if err != nil {
			return fmt.Errorf("read echo of %s: %w", args[0], err)
		}
		if n != u.size || !bytes.Equal(got[8:n], sent[8:]) {
			return fmt.Errorf("read echo of %s: the received data differs from the sent data", args[0])
		}
		seen[binary.BigEndian.Uint64(got)]++
		if len(seen) == u.count {
			c.SetReadDeadline(time.Now().Add(u.linger))
		}
	}
	select {
	case err := <-failed:
		return err
	default:
	}
	duplicates := 0
	for _, n := range seen {
		duplicates += n - 1
	}
	report(map[string]any{"sent": u.count, "received": len(seen), "duplicates": duplicates})
	if len(seen) != u.count || duplicates > 0 {
		return fmt.Errorf("read echo of %s: received %d of %d replies, with %d duplicates", args[0], len(seen), u.count, duplicates)
	}
	return nil
}

type server struct {
	echo, sink, http int
	socket           string
}

func (s *server) options(flags *pflag.FlagSet) {
	flags.IntVar(&s.echo, "echo", echoPort, "Port of the TCP and UDP echo.")
	flags.IntVar(&s.sink, "sink", sinkPort, "Port of the TCP sink.")
	flags.IntVar(&s.http, "http", httpPort, "Port of the HTTP server, which replies with the host name.")
	flags.StringVar(&s.socket, "socket", "", "Also accept connections on this Unix socket, as Docker expects of a plugin.")
}

// run serves on all IPv4 and IPv6 addresses until ctx is canceled.
func (s *server) run(ctx context.Context, _ []string) error {
	echo, err := net.Listen("tcp", portOf(s.echo))
	if err != nil {
		return err
	}
	sink, err := net.Listen("tcp", portOf(s.sink))
	if err != nil {
		return err
	}
	web, err := net.Listen("tcp", portOf(s.http))
	if err != nil {
		return err
	}
	packets, err := net.ListenPacket("udp", portOf(s.echo))
	if err != nil {
		return err
	}
	name, err := os.Hostname()
	if err != nil {
		return err
	}
	g, ctx := errgroup.WithContext(ctx)
	if s.socket != "" {
		plugin, err := net.Listen("unix", s.socket)
		if err != nil {
			return err
		}
		defer plugin.Close()
		go accept(plugin, echoTCP)
	}
	g.Go(func() error { return accept(echo, echoTCP) })
	g.Go(func() error { return accept(sink, measureSink) })
	g.Go(func() error { return echoUDP(packets) })
	g.Go(func() error {
		return http.Serve(web, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			fmt.Fprintf(w, "%s %s\n", name, r.RemoteAddr)
		}))
	})
	g.Go(func() error {
		<-ctx.Done()
		return errors.Join(echo.Close(), sink.Close(), web.Close(), packets.Close())
	})
	report(map[string]any{"ready": true, "name": name})
	if err := g.Wait(); !errors.Is(err, net.ErrClosed) {
		return err
	}
	return nil
}

func portOf(p int) string { return ":" + strconv.Itoa(p) }

func accept(l net.Listener, handle func(net.Conn)) error {
	for {
		c, err := l.Accept()
		if err != nil {
			return err
		}
		go func() {
			defer c.Close()
			handle(c)
		}()
	}
}

func echoTCP(c net.Conn) {
	b := make([]byte, 64<<10)
	for {
		n, err := c.Read(b)
		if err != nil {
			return
		}
		if _, err := c.Write(b[:n]); err != nil {
			return
		}
	}
}

func echoUDP(c net.PacketConn) error {
	b := make([]byte, 64<<10)
	for {
		n, from, err := c.ReadFrom(b)
		if errors.Is(err, net.ErrClosed) {
			return err
		}
		if err == nil {
			c.WriteTo(b[:n], from) // the client counts lost replies
		}
	}
}

// received is the sink's measurement of one connection.
type received struct {
	Bytes   int64   `json:"bytes"`
	Seconds float64 `json:"seconds"`
	Mbit    float64 `json:"mbitPerSecond"`
}

// measureSink reads until EOF and replies with the measured throughput. Measuring at the receiver keeps the send buffer
// from inflating the result.
func measureSink(c net.Conn) {
	b := make([]byte, 256<<10)
	var total int64
	var first time.Time
	for {
		n, err := c.Read(b)
		if first.IsZero() {
			first = time.Now()
		}
		total += int64(n)
		if err != nil {
			break
		}
	}
	seconds := time.Since(first).Seconds()
	json.NewEncoder(c).Encode(received{Bytes: total, Seconds: seconds, Mbit: float64(total) * 8 / 1e6 / seconds})
}

type throughput struct {
	target
	length     time.Duration
	streams    int
	congestion string
}

func (t *throughput) options(flags *pflag.FlagSet) {
	t.target.options(flags)
	flags.DurationVar(&t.length, "for", 5*time.Second, "Duration of the measurement.")
	flags.IntVar(&t.streams, "streams", 1, "Number of parallel connections.")
	flags.StringVar(&t.congestion, "congestion", "", "Congestion control algorithm, if not the system's default.")
}

// run prints the total throughput of all connections, as measured by the receiver.
func (t *throughput) run(ctx context.Context, args []string) error {
	g, ctx := errgroup.WithContext(ctx)
	results := make([]received, t.streams)
	for i := range results {
		g.Go(func() error { return t.stream(ctx, t.at(args[0], sinkPort), &results[i]) })
	}
	if err := g.Wait(); err != nil {
		return err
	}
	var sum received
	for _, r := range results {
		sum.Bytes += r.Bytes
		sum.Mbit += r.Mbit
		sum.Seconds = max(sum.Seconds, r.Seconds)
	}
	report(sum)
	return nil
}

// setCongestion selects the algorithm before the connection starts. A connection that starts with BBR keeps its pacing.
func (t *throughput) setCongestion(_, _ string, c syscall.RawConn) (err error) {
	if t.congestion == "" {
		return nil
	}
	set := func(fd uintptr) {
		err = syscall.SetsockoptString(int(fd), syscall.IPPROTO_TCP, syscall.TCP_CONGESTION, t.congestion)
	}
	if failed := c.Control(set); failed != nil {
		return failed
	}
	return err
}

func (t *throughput) stream(ctx context.Context, sink string, r *received) error {
	c, err := (&net.Dialer{Timeout: t.timeout, Control: t.setCongestion}).DialContext(ctx, "tcp", sink)
	if err != nil {
		return err
	}
	defer c.Close()
	var over atomic.Bool
	timer := time.AfterFunc(t.length, func() { over.Store(true) })
	defer timer.Stop()
	c.SetDeadline(time.Now().Add(t.length + 10*time.Second))
	b := make([]byte, 128<<10)
	for !over.Load() && ctx.Err() == nil {
		if _, err := c.Write(b); err != nil {
			return err
		}
	}
	if err := c.(*net.TCPConn).CloseWrite(); err != nil {
		return err
	}
	return json.NewDecoder(c).Decode(r)
}

type rr struct {
	target
	length time.Duration
	size   int
}

func (r *rr) options(flags *pflag.FlagSet) {
	r.target.options(flags)
	flags.DurationVar(&r.length, "for", 5*time.Second, "Duration of the measurement.")
	flags.IntVar(&r.size, "size", 1, "Size of each request and response in bytes.")
}

// roundTrips holds latency statistics in microseconds.
type roundTrips struct {
	Count int     `json:"count"`
	Mean  float64 `json:"meanMicros"`
	P50   float64 `json:"p50Micros"`
	P99   float64 `json:"p99Micros"`
}

func (r *rr) run(ctx context.Context, args []string) error {
	c, err := (&net.Dialer{Timeout: r.timeout}).DialContext(ctx, "tcp", r.at(args[0], echoPort))
	if err != nil {
		return err
	}
	defer c.Close()
	c.SetDeadline(time.Now().Add(r.length + 10*time.Second))
	b := make([]byte, r.size)
	times := make([]time.Duration, 0, 1<<20)
	begin := time.Now()
	for now := begin; now.Sub(begin) < r.length && ctx.Err() == nil; {
		if _, err := c.Write(b); err != nil {
			return err
		}
		if _, err := io.ReadFull(c, b); err != nil {
			return err
		}
		after := time.Now()
		times = append(times, after.Sub(now))
		now = after
	}
	if len(times) == 0 {
		return errors.New("measure latency: no round trip completed")
	}
	slices.Sort(times)
	micros := func(d time.Duration) float64 { return float64(d.Nanoseconds()) / 1000 }
	report(roundTrips{
		Count: len(times),
		Mean:  micros(time.Since(begin)) / float64(len(times)),
		P50:   micros(times[len(times)/2]),
		P99:   micros(times[len(times)*99/100]),
	})
	return nil
}
