package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/spf13/pflag"
	"golang.org/x/net/ipv4"
	"golang.org/x/net/ipv6"
	"golang.org/x/sys/unix"
)

type meeting struct {
	name     string // name of this participant
	id       string
	iface    string
	interval time.Duration
}

func (m *meeting) options(flags *pflag.FlagSet) {
	flags.StringVar(&m.id, "meeting", "meet", "ID that distinguishes this exchange from earlier ones, whose packets may still be in transit.")
	flags.StringVar(&m.iface, "iface", "eth0", "Name or address of the interface to use.")
	flags.DurationVar(&m.interval, "interval", 100*time.Millisecond, "Interval between rounds.")
}

// meetPort is the port on which all participants listen.
const meetPort = 7200

var (
	meetGroup4    = netip.MustParseAddr("239.7.2.1")
	meetGroup6    = netip.MustParseAddr("ff15::7:201")
	broadcastAddr = netip.MustParseAddr("255.255.255.255")
)

// A reception is a packet from another participant: a question, an answer to a local question, or a multicast or
// broadcast. Each kind is reported when it first arrives, and again whenever one datagram arrives in more copies than
// any earlier one.
type reception struct {
	From   string `json:"from"`
	Kind   string `json:"kind"`
	Copies int    `json:"copies"`
}

// A meetMessage is one datagram, with its sender, kind and sequence number.
type meetMessage struct {
	meeting, from, kind, number string
}

func (w meetMessage) bytes() []byte {
	return []byte(strings.Join([]string{w.meeting, w.from, w.kind, w.number}, " "))
}

func parseMeetMessage(b []byte) (meetMessage, bool) {
	f := strings.Fields(string(b))
	if len(f) != 4 {
		return meetMessage{}, false
	}
	return meetMessage{meeting: f[0], from: f[1], kind: f[2], number: f[3]}, true
}

// run repeatedly sends a question to each address and a message to the multicast groups and the broadcast address,
// until its input is closed. It answers the questions of other participants. It prints {"ready":true} once it is
// listening, and then each reception.
func (m *meeting) run(ctx context.Context, args []string) error {
	m.name = args[0]
	iface, err := interfaceOf(m.iface)
	if err != nil {
		return err
	}
	v4, err := m.listen(ctx, "udp4", iface)
	if err != nil {
		return err
	}
	defer v4.Close()
	v6, err := m.listen(ctx, "udp6", iface)
	if err != nil {
		return err
	}
	defer v6.Close()

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go func() {
		io.Copy(io.Discard, bufio.NewReader(os.Stdin))
		cancel()
	}()
	messages := make(chan meetMessage)
	var listening sync.WaitGroup
	for _, c := range []struct {
		net.PacketConn
		family string
	}{{v4, "4"}, {v6, "6"}} {
		listening.Go(func() { m.receive(ctx, c, c.family, messages) })
	}
	report(map[string]any{"ready": true})

	var addrs []netip.Addr
	for _, text := range args[1:] {
		a, err := netip.ParseAddr(text)
		if err != nil {
			return err
		}
		addrs = append(addrs, a)
	}
	addrs = append(addrs, broadcastAddr, meetGroup4, meetGroup6)
	tick := time.NewTicker(m.interval)
	defer tick.Stop()
	copies, reported := map[meetMessage]int{}, map[reception]bool{}
	for round := 0; ; {
		select {
		case <-ctx.Done():
			v4.Close()
			v6.Close()
			listening.Wait()
			return nil
		case <-tick.C:
			for _, a := range addrs {
				w, c := meetMessage{meeting: m.id, from: m.name, kind: kindTo(a), number: fmt.Sprint(round)}, v6
				if a.Is4() {
					c = v4
				}
				// Ignore errors, because unreachable destinations are what the test measures.
				c.WriteTo(w.bytes(), net.UDPAddrFromAddrPort(netip.AddrPortFrom(a, meetPort)))
			}
			round++
		case w := <-messages:
			copies[w]++
			if h := (reception{From: w.from, Kind: w.kind, Copies: copies[w]}); !reported[h] {
				reported[h] = true
				report(h)
			}
		}
	}
}

// interfaceOf returns the interface with the given name or address.
func interfaceOf(what string) (*net.Interface, error) {
	want, err := netip.ParseAddr(what)
	if err != nil {
		return net.InterfaceByName(what)
	}
	all, err := net.Interfaces()
	if err != nil {
		return nil, err
	}
	for _, iface := range all {
		addrs, err := iface.Addrs()
		if err != nil {
			return nil, err
		}
		for _, a := range addrs {
			if p, err := netip.ParsePrefix(a.String()); err == nil && p.Addr() == want {
				return &iface, nil
			}
		}
	}
	return nil, fmt.Errorf("no interface has address %s", want)
}

func kindTo(a netip.Addr) string {
	switch {
	case a == broadcastAddr:
		return "broadcast"
	case a.IsMulticast():
		return "multicast"
	}
	return "question"
}

// listen opens the socket for one address family and binds it to the interface.
func (m *meeting) listen(ctx context.Context, network string, iface *net.Interface) (net.PacketConn, error) {
	config := net.ListenConfig{Control: control(func(fd int) error {
		err := unix.BindToDevice(fd, iface.Name)
		if network == "udp4" { // otherwise it would receive the groups that other sockets have joined
			err = errors.Join(err, unix.SetsockoptInt(fd, unix.IPPROTO_IP, unix.IP_MULTICAST_ALL, 0))
		}
		return err
	})}
	c, err := config.ListenPacket(ctx, network, portOf(meetPort))
	if err != nil {
		return nil, err
	}
	if network == "udp4" {
		p := ipv4.NewPacketConn(c)
		err = errors.Join(p.JoinGroup(iface, &net.UDPAddr{IP: meetGroup4.AsSlice()}), p.SetMulticastInterface(iface), p.SetMulticastLoopback(false))
	} else {
		p := ipv6.NewPacketConn(c)
		err = errors.Join(p.JoinGroup(iface, &net.UDPAddr{IP: meetGroup6.AsSlice()}), p.SetMulticastInterface(iface), p.SetMulticastLoopback(false))
	}
	if err != nil {
		c.Close()
		return nil, fmt.Errorf("join groups on %s: %w", iface.Name, err)
	}
	return c, nil
}

// receive answers questions and passes all messages from other participants to the channel, until c is closed. It
// ignores read errors, which refer to earlier datagrams that the test counts as not received.
func (m *meeting) receive(ctx context.Context, c net.PacketConn, family string, messages chan<- meetMessage) {
	b := make([]byte, 1500)
	for {
		n, from, err := c.ReadFrom(b)
		if errors.Is(err, net.ErrClosed) {
			return
		}
		w, ok := parseMeetMessage(b[:n])
		if err != nil || !ok || w.meeting != m.id {
			continue
		}
		if w.from == m.name { // a hairpin switch reflected the message
			continue
		}
		if w.kind == "question" {
			c.WriteTo(meetMessage{meeting: m.id, from: m.name, kind: "answer", number: w.number}.bytes(), from)
		}
		if w.kind != "broadcast" {
			w.kind += family
		}
		select {
		case messages <- w:
		case <-ctx.Done():
		}
	}
}
