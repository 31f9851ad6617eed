package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"strconv"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/spf13/pflag"
	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"
)

type stream struct {
	target
	over                     string
	size                     int
	interval, length, linger time.Duration
}

func (s *stream) options(flags *pflag.FlagSet) {
	s.target.options(flags)
	flags.StringVar(&s.over, "over", "tcp", "Protocol: tcp or udp.")
	flags.IntVar(&s.size, "size", 64, "Size of each message in bytes, at least 8.")
	flags.DurationVar(&s.interval, "interval", 10*time.Millisecond, "Interval between messages.")
	flags.DurationVar(&s.length, "for", 0, "Duration; 0 runs until interrupted.")
	flags.DurationVar(&s.linger, "linger", time.Second, "How long to wait for the last replies.")
}

// flow is the result of a stream. A gap is an interval without replies.
type flow struct {
	Sent       int      `json:"sent"`
	Received   int      `json:"received"` // excluding duplicates
	Duplicates int      `json:"duplicates"`
	Lost       int      `json:"lost"`
	LostRanges [][2]int `json:"lostRanges,omitempty"` // first and last sequence number of each range
	MaxGap     float64  `json:"maxGapMillis"`
	Broken     string   `json:"broken,omitempty"` // why the connection ended early
}

// run prints {"ready":true} after the first reply, and the flow at the end. It does not reconnect a broken TCP
// connection.
func (s *stream) run(ctx context.Context, args []string) error {
	if s.over != "tcp" && s.over != "udp" {
		return fmt.Errorf("unknown protocol %q; use tcp or udp", s.over)
	}
	if s.length > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, s.length)
		defer cancel()
	}
	c, err := net.DialTimeout(s.over, s.at(args[0], echoPort), s.timeout)
	if err != nil {
		return err
	}
	defer c.Close()

	echoes, broken := make(chan uint64, 1024), make(chan error, 1)
	go s.receive(c, echoes, broken)

	var f flow
	var missing []bool // by sequence number: sent but not yet echoed
	last := time.Now()
	note := func(n uint64) {
		if n >= uint64(len(missing)) {
			return
		}
		if gap := float64(time.Since(last).Microseconds()) / 1000; f.Received > 0 && gap > f.MaxGap {
			f.MaxGap = gap
		}
		last = time.Now()
		if !missing[n] {
			f.Duplicates++
			return
		}
		missing[n] = false
		if f.Received++; f.Received == 1 {
			report(map[string]any{"ready": true})
		}
	}
	tick := time.NewTicker(s.interval)
	defer tick.Stop()
	message := make([]byte, s.size)
	sending, linger := true, (<-chan time.Time)(nil)
	end := func() {
		if sending {
			sending, linger = false, time.After(s.linger)
			tick.Stop()
		}
	}
	done := ctx.Done()
loop:
	for {
		select {
		case <-done:
			done = nil
			end()
		case <-linger:
			break loop
		case n := <-echoes:
			note(n)
			if !sending && f.Received == f.Sent && !s.udp() {
				break loop
			}
		case err := <-broken:
			f.Broken = err.Error()
			break loop
		case <-tick.C:
			if !sending {
				continue
			}
			binary.BigEndian.PutUint64(message, uint64(f.Sent))
			missing = append(missing, true)
			f.Sent++
			// With UDP, Write returns the ICMP error of an earlier datagram, which is counted as lost.
			if _, err := c.Write(message); err != nil && !s.udp() {
				f.Broken = err.Error()
				break loop
			}
		}
	}
	for n, lost := range missing {
		if !lost {
			continue
		}
		f.Lost++
		if k := len(f.LostRanges); k > 0 && f.LostRanges[k-1][1] == n-1 {
			f.LostRanges[k-1][1] = n
		} else {
			f.LostRanges = append(f.LostRanges, [2]int{n, n})
		}
	}
	report(f)
	return nil
}

func (s *stream) udp() bool { return s.over == "udp" }

func (s *stream) receive(c net.Conn, echoes chan<- uint64, broken chan<- error) {
	b := make([]byte, s.size)
	for {
		_, err := io.ReadFull(c, b)
		if err != nil && s.udp() && !errors.Is(err, net.ErrClosed) {
			continue // an ICMP error, reported once
		}
		if err != nil {
			broken <- err
			return
		}
		echoes <- binary.BigEndian.Uint64(b)
	}
}

// rate measures the rate of an operation with several parallel clients.
type rate struct {
	target
	length  time.Duration
	clients int
}

func (r *rate) options(flags *pflag.FlagSet) {
	r.target.options(flags)
	flags.DurationVar(&r.length, "for", 5*time.Second, "Duration of the measurement.")
	flags.IntVar(&r.clients, "clients", 8, "Number of parallel clients.")
}

// measure makes the clients call do until the time is up, and prints the successes per second.
func (r *rate) measure(ctx context.Context, do func(context.Context) (int, error)) error {
	var total atomic.Int64
	begun := time.Now()
	var g errgroup.Group
	for range r.clients {
		g.Go(func() error {
			for time.Since(begun) < r.length && ctx.Err() == nil {
				n, err := do(ctx)
				if err != nil {
					return err
				}
				total.Add(int64(n))
			}
			return nil
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	report(map[string]float64{"perSecond": float64(total.Load()) / time.Since(begun).Seconds()})
	return nil
}

// connections repeatedly opens a connection, exchanges one byte and closes it.
type connections struct{ rate }

func (c *connections) run(ctx context.Context, args []string) error {
	to := c.at(args[0], echoPort)
	return c.measure(ctx, func(ctx context.Context) (int, error) {
		conn, err := (&net.Dialer{Timeout: c.timeout}).DialContext(ctx, "tcp", to)
		if err != nil {
			return 0, err
		}
		defer conn.Close()
		_ = conn.(*net.TCPConn).SetLinger(0) // avoids TIME_WAIT, which would exhaust the ports
		b := []byte{1}
		if _, err := conn.Write(b); err != nil {
			return 0, err
		}
		_, err = io.ReadFull(conn, b)
		return 1, err
	})
}

// datagrams sends bursts of small datagrams and counts the replies.
type datagrams struct{ rate }

const burst = 16

func (d *datagrams) run(ctx context.Context, args []string) error {
	free := make(chan net.Conn, d.clients) // each client takes one socket at a time
	for range d.clients {
		conn, err := net.Dial("udp", d.at(args[0], echoPort))
		if err != nil {
			return err
		}
		defer conn.Close()
		free <- conn
	}
	return d.measure(ctx, func(context.Context) (returned int, err error) {
		conn, b := <-free, make([]byte, 64)
		defer func() { free <- conn }()
		for range burst {
			if _, err := conn.Write(b); err != nil {
				return 0, err
			}
		}
		if err := conn.SetReadDeadline(time.Now().Add(20 * time.Millisecond)); err != nil {
			return 0, err
		}
		for range burst {
			if _, err := conn.Read(b); errors.Is(err, os.ErrDeadlineExceeded) {
				break // the rest is lost
			} else if err != nil {
				return returned, err
			}
			returned++
		}
		return returned, nil
	})
}

type receiver struct {
	iface       string
	port, count int
}

func (r *receiver) options(flags *pflag.FlagSet) {
	flags.StringVar(&r.iface, "iface", "", "Interface to join the group on.")
	flags.IntVar(&r.port, "port", 7100, "UDP port.")
	flags.IntVar(&r.count, "count", 0, "Exit after this many datagrams; 0 runs until interrupted.")
}

// delivery is one received datagram. Duplicates are reported separately.
type delivery struct {
	From    string `json:"from"`
	To      string `json:"to"`
	Iface   string `json:"iface"`
	Payload string `json:"payload"`
}

// run prints {"ready":true} once it is listening, and then each delivery.
func (r *receiver) run(ctx context.Context, args []string) error {
	// Unless IP_MULTICAST_ALL is off, Linux delivers datagrams for the groups that any socket has joined on any
	// interface.
	config := net.ListenConfig{Control: control(func(fd int) error {
		return errors.Join(unix.SetsockoptInt(fd, unix.IPPROTO_IP, unix.IP_MULTICAST_ALL, 0), unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_REUSEADDR, 1))
	})}
	conn, err := config.ListenPacket(ctx, "udp4", portOf(r.port))
	if err != nil {
		return err
	}
	conn6, err := config.ListenPacket(ctx, "udp6", portOf(r.port))
	if err != nil {
		return err
	}
	v4, v6 := ipv4.NewPacketConn(conn), ipv6.NewPacketConn(conn6)
	if err := v4.SetControlMessage(ipv4.FlagDst|ipv4.FlagInterface, true); err != nil {
		return err
	}
	if err := v6.SetControlMessage(ipv6.FlagDst|ipv6.FlagInterface, true); err != nil {
		return err
	}
	if len(args) > 0 {
		if err := r.join(args[0], v4, v6); err != nil {
			return fmt.Errorf("join group %s on %q: %w", args[0], r.iface, err)
		}
	}
	deliveries := make(chan delivery)
	go func() {
		b := make([]byte, 64<<10)
		for {
			n, m, from, err := v4.ReadFrom(b)
			if err != nil {
				return
			}
			deliveries <- delivery{From: host(from), To: m.Dst.String(), Iface: ifaceName(m.IfIndex), Payload: string(b[:n])}
		}
	}()
	go func() {
		b := make([]byte, 64<<10)
		for {
			n, m, from, err := v6.ReadFrom(b)
			if err != nil {
				return
			}
			deliveries <- delivery{From: host(from), To: m.Dst.String(), Iface: ifaceName(m.IfIndex), Payload: string(b[:n])}
		}
	}()
	report(map[string]any{"ready": true})
	for i := 0; r.count == 0 || i < r.count; i++ {
		select {
		case <-ctx.Done():
			if r.count == 0 {
				return nil
			}
			return fmt.Errorf("receive: only %d of %d datagrams arrived", i, r.count)
		case d := <-deliveries:
			report(d)
		}
	}
	return nil
}

func (r *receiver) join(addr string, v4 *ipv4.PacketConn, v6 *ipv6.PacketConn) error {
	group, err := netip.ParseAddr(addr)
	if err != nil {
		return err
	}
	var iface *net.Interface // Without one, the kernel uses the route to the group.
	if r.iface != "" {
		if iface, err = net.InterfaceByName(r.iface); err != nil {
			return err
		}
	}
	to := &net.UDPAddr{IP: group.AsSlice()}
	if group.Is4() {
		return v4.JoinGroup(iface, to)
	}
	return v6.JoinGroup(iface, to)
}

type sender struct {
	iface       string
	port, count int
	interval    time.Duration
}

func (s *sender) options(flags *pflag.FlagSet) {
	flags.StringVar(&s.iface, "iface", "", "Interface to send on, regardless of the routing table.")
	flags.IntVar(&s.port, "port", 7100, "UDP port.")
	flags.IntVar(&s.count, "count", 1, "Number of datagrams to send. If there are several, a sequence number follows each payload.")
	flags.DurationVar(&s.interval, "interval", 10*time.Millisecond, "Interval between datagrams.")
}

func (s *sender) run(ctx context.Context, args []string) error {
	to, err := netip.ParseAddr(args[0])
	if err != nil {
		return err
	}
	network := "udp6"
	if to.Is4() {
		network = "udp4"
	}
	config := net.ListenConfig{Control: control(func(fd int) error {
		if s.iface == "" {
			return nil
		}
		return unix.BindToDevice(fd, s.iface)
	})}
	c, err := config.ListenPacket(ctx, network, ":0")
	if err != nil {
		return err
	}
	defer c.Close()
	if s.iface != "" && to.IsMulticast() {
		iface, err := net.InterfaceByName(s.iface)
		if err != nil {
			return err
		}
		if to.Is4() {
			err = ipv4.NewPacketConn(c).SetMulticastInterface(iface)
		} else {
			err = ipv6.NewPacketConn(c).SetMulticastInterface(iface)
		}
		if err != nil {
			return err
		}
	}
	for i := range s.count {
		payload := args[1]
		if s.count > 1 {
			payload += " " + strconv.Itoa(i)
		}
		if _, err := c.WriteTo([]byte(payload), net.UDPAddrFromAddrPort(netip.AddrPortFrom(to, uint16(s.port)))); err != nil {
			return err
		}
		if i+1 < s.count {
			time.Sleep(s.interval)
		}
	}
	report(map[string]any{"sent": s.count})
	return nil
}

// control returns a function that sets socket options before the socket is bound.
func control(set func(fd int) error) func(string, string, syscall.RawConn) error {
	return func(_, _ string, raw syscall.RawConn) error {
		var err error
		if controlErr := raw.Control(func(fd uintptr) { err = set(int(fd)) }); controlErr != nil {
			return controlErr
		}
		return err
	}
}

func host(a net.Addr) string {
	return a.(*net.UDPAddr).AddrPort().Addr().Unmap().WithZone("").String()
}

func ifaceName(index int) string {
	iface, err := net.InterfaceByIndex(index)
	if err != nil {
		return strconv.Itoa(index)
	}
	return iface.Name
}
