package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/spf13/pflag"
	"golang.org/x/net/ipv4"
)

// The port and the multicast group of box identify.
const (
	identifyPort  = 7002
	identifyGroup = "239.1.2.3"
)

// identify answers each line and each datagram with "REQUEST HOSTNAME CLIENT".
func identify(ctx context.Context, _ []string) error {
	name, err := os.Hostname()
	if err != nil {
		return err
	}

	reply := func(request string, client net.Addr) []byte {
		return fmt.Appendln(nil, request, name, client)
	}

	streams, err := net.Listen("tcp", portOf(identifyPort))
	if err != nil {
		return err
	}
	context.AfterFunc(ctx, func() { streams.Close() })

	for _, network := range []string{"udp4", "udp6"} {
		conn, err := net.ListenPacket(network, portOf(identifyPort))
		if err != nil {
			return err
		}

		// A server without a route for the group receives only unicast.
		if network == "udp4" {
			_ = ipv4.NewPacketConn(conn).JoinGroup(nil, &net.UDPAddr{IP: net.ParseIP(identifyGroup)})
		}

		go func() {
			for b := make([]byte, 64); ; {
				if n, from, err := conn.ReadFrom(b); err == nil {
					conn.WriteTo(reply(string(b[:n]), from), from)
				}
			}
		}()
	}

	fmt.Println("ready")

	for {
		conn, err := streams.Accept()
		if err != nil {
			return err
		}

		go func() {
			defer conn.Close()

			for lines := bufio.NewScanner(conn); lines.Scan(); {
				conn.Write(reply(lines.Text(), conn.RemoteAddr()))
			}
		}()
	}
}

// A destination gets one TCP connection, one UDP flow, and a series of new TCP connections. A multicast group gets only
// the UDP flow.
type destination struct {
	To       netip.AddrPort
	Servers  []string // the host names that may answer; empty if the traffic is denied
	MayPause bool     // packets may be lost, but no connection may break
}

type flows struct{ interval time.Duration }

func (f *flows) options(flags *pflag.FlagSet) {
	flags.DurationVar(&f.interval, "interval", 100*time.Millisecond, "Interval between datagrams. TCP requests are five times as far apart.")
}

// run prints a line that starts with "fault" for the first disruption of each flow. Every second, it also prints "ok" if
// all flows have been checked since the last "ok", and otherwise the flows that it is waiting for.
func (f *flows) run(ctx context.Context, args []string) error {
	var destinations []destination
	if err := json.Unmarshal([]byte(args[0]), &destinations); err != nil {
		return err
	}

	var all []*watchedFlow
	start := func(d destination, kind string, interval time.Duration) {
		w := &watchedFlow{destination: d, kind: kind}
		all = append(all, w)

		go func() {
			err := w.watch(interval)
			fmt.Printf("fault at %s: %s: %v\n", time.Now().Format(time.StampMilli), w, err)
		}()
	}

	for _, d := range destinations {
		start(d, udpFlow, f.interval)

		if !d.To.Addr().IsMulticast() {
			start(d, tcpConnection, 5*f.interval)
			start(d, newConnections, 5*f.interval)
		}
	}

	for ; ctx.Err() == nil; time.Sleep(time.Second) {
		pending := slices.DeleteFunc(slices.Clone(all), func(w *watchedFlow) bool { return w.isChecked.Load() })
		if len(pending) > 0 {
			fmt.Println("waiting for", pending)
			continue
		}

		fmt.Println("ok")

		for _, w := range all {
			w.isChecked.Store(false)
		}
	}

	return nil
}

// The kinds of a watchedFlow.
const (
	udpFlow        = "UDP flow"
	tcpConnection  = "TCP connection"
	newConnections = "new connections"
)

type watchedFlow struct {
	destination
	kind      string
	isChecked atomic.Bool

	first string // the server and the client's address in the first reply
	udp   *net.UDPConn
	tcp   net.Conn
}

func (w *watchedFlow) String() string { return fmt.Sprint(w.kind, " to ", w.To, w.Servers) }

// watch returns the first disruption after the first reply.
func (w *watchedFlow) watch(interval time.Duration) error {
	for n := 0; ; n++ {
		// Aligned timers wake the process less often.
		time.Sleep(time.Until(time.Now().Truncate(interval).Add(interval)))

		reply, err := w.exchange(strconv.Itoa(n))
		server, _, _ := strings.Cut(reply, " ")

		switch {
		case err != nil && len(w.Servers) == 0:
		case err != nil && w.toleratesLoss():
			continue
		case err != nil:
			return err
		case !slices.Contains(w.Servers, server):
			return fmt.Errorf("reached %s", server)
		case w.first == "":
			w.first = reply
		case reply != w.first && w.kind != newConnections:
			return fmt.Errorf("changed from %q to %q", w.first, reply)
		}

		w.isChecked.Store(true)
	}
}

func (w *watchedFlow) toleratesLoss() bool {
	return w.first == "" || (w.MayPause && w.kind != tcpConnection)
}

func (w *watchedFlow) deadline() time.Time {
	switch {
	case len(w.Servers) == 0:
		return time.Now().Add(100 * time.Millisecond)
	case w.toleratesLoss():
		return time.Now().Add(2 * time.Second)
	case w.MayPause:
		return time.Time{}
	}

	return time.Now().Add(20 * time.Second)
}

// exchange sends a request, and returns the rest of its reply.
func (w *watchedFlow) exchange(request string) (string, error) {
	if w.kind == udpFlow {
		return w.exchangeDatagram(request)
	}

	if w.tcp == nil {
		conn, err := (&net.Dialer{Deadline: w.deadline()}).Dial("tcp", w.To.String())
		if err != nil {
			return "", err
		}

		conn.(*net.TCPConn).SetLinger(0) // Entries in TIME_WAIT would fill the conntrack table.
		w.tcp = conn
	}

	w.tcp.SetDeadline(w.deadline())
	_, writeErr := fmt.Fprintln(w.tcp, request)
	line, readErr := bufio.NewReader(w.tcp).ReadString('\n')

	err := errors.Join(writeErr, readErr)
	if err != nil || w.kind == newConnections {
		w.tcp.Close()
		w.tcp = nil
	}

	return strings.TrimSpace(strings.TrimPrefix(line, request)), err
}

// listenUDP opens the socket of a UDP flow. A flow that may pause is bound to its source address. While its interface is
// recreated, a datagram would otherwise take the address of another interface, and start a different flow.
func (w *watchedFlow) listenUDP() (*net.UDPConn, error) {
	if !w.MayPause || w.To.Addr().IsMulticast() {
		return net.ListenUDP("udp", nil)
	}

	routed, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(w.To))
	if err != nil {
		return nil, err
	}
	defer routed.Close()

	return net.ListenUDP("udp", &net.UDPAddr{IP: routed.LocalAddr().(*net.UDPAddr).IP})
}

func (w *watchedFlow) exchangeDatagram(request string) (_ string, err error) {
	if w.udp == nil {
		if w.udp, err = w.listenUDP(); err != nil {
			return "", err
		}
	}

	w.udp.SetDeadline(w.deadline())
	if _, err := w.udp.WriteToUDPAddrPort([]byte(request), w.To); err != nil {
		return "", err
	}

	for b := make([]byte, 256); ; {
		n, err := w.udp.Read(b)
		if err != nil {
			return "", err
		}

		answered, reply, _ := strings.Cut(strings.TrimSpace(string(b[:n])), " ")
		isOtherMember := w.To.Addr().IsMulticast() && !strings.HasPrefix(reply, w.Servers[0]+" ")
		isExpected := answered == request && !isOtherMember

		// A reply to denied traffic counts even if it is late.
		if isExpected || len(w.Servers) == 0 {
			return reply, nil
		}
	}
}
