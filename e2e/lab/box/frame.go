package main

import (
	"cmp"
	"context"
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"regexp"
	"slices"
	"time"

	"github.com/spf13/pflag"
	"github.com/vishvananda/netlink"
	"golang.org/x/net/icmp"
	"golang.org/x/net/ipv6"
	"golang.org/x/sys/unix"
)

type frame struct {
	to, from, payload string
	kind              uint16
}

func (f *frame) options(flags *pflag.FlagSet) {
	flags.StringVar(&f.to, "to", "ff:ff:ff:ff:ff:ff", "Destination hardware address.")
	flags.StringVar(&f.from, "from", "", "Source hardware address, if not the interface's.")
	flags.Uint16Var(&f.kind, "type", 0x88b5, "EtherType; the default is reserved for experiments.")
	flags.StringVar(&f.payload, "payload", "", "Payload after the EtherType, in hexadecimal.")
}

func (f *frame) run(_ context.Context, args []string) error {
	iface, err := net.InterfaceByName(args[0])
	if err != nil {
		return err
	}
	from := iface.HardwareAddr
	if f.from != "" {
		if from, err = net.ParseMAC(f.from); err != nil {
			return err
		}
	}
	to, err := net.ParseMAC(f.to)
	if err != nil {
		return err
	}
	payload, err := hex.DecodeString(f.payload)
	if err != nil {
		return err
	}
	frame := slices.Concat(to, from, binary.BigEndian.AppendUint16(nil, f.kind), payload)
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	if err := unix.Sendto(fd, frame, 0, &unix.SockaddrLinklayer{Ifindex: iface.Index, Halen: 6}); err != nil {
		return fmt.Errorf("send frame on %s: %w", args[0], err)
	}
	return nil
}

type advertisement struct{ lifetime time.Duration }

func (a *advertisement) options(flags *pflag.FlagSet) {
	flags.DurationVar(&a.lifetime, "lifetime", 30*time.Minute, "Router lifetime.")
}

// run sends a router advertisement (RFC 4861, section 4.2) to the all-nodes group.
func (a *advertisement) run(_ context.Context, args []string) error {
	prefix, err := netip.ParsePrefix(args[1])
	if err != nil {
		return err
	}
	iface, err := net.InterfaceByName(args[0])
	if err != nil {
		return err
	}
	c, err := icmp.ListenPacket("ip6:ipv6-icmp", "::")
	if err != nil {
		return err
	}
	defer c.Close()
	body := []byte{64, 0}
	body = binary.BigEndian.AppendUint16(body, uint16(a.lifetime.Seconds()))
	body = append(body, make([]byte, 8)...)                             // reachable time, retransmission timer
	body = append(body, 3, 4, byte(prefix.Bits()), 0xc0)                // prefix option: on-link, autonomous
	body = binary.BigEndian.AppendUint32(body, 3600)                    // valid lifetime
	body = binary.BigEndian.AppendUint32(body, 1800)                    // preferred lifetime
	body = append(append(body, 0, 0, 0, 0), prefix.Addr().AsSlice()...) // reserved, prefix
	message := icmp.Message{Type: ipv6.ICMPTypeRouterAdvertisement, Body: &icmp.RawBody{Data: body}}
	b, err := message.Marshal(nil)
	if err != nil {
		return err
	}
	p := c.IPv6PacketConn()
	if err := p.SetMulticastInterface(iface); err != nil {
		return err
	}
	if err := p.SetMulticastHopLimit(255); err != nil {
		return err
	}
	if _, err := p.WriteTo(b, nil, &net.IPAddr{IP: net.IPv6linklocalallnodes, Zone: args[0]}); err != nil {
		return fmt.Errorf("send router advertisement on %s: %w", args[0], err)
	}
	return nil
}

type sniffer struct {
	subnets []net.IPNet
	again   time.Duration
}

func (s *sniffer) options(flags *pflag.FlagSet) {
	flags.IPNetSliceVar(&s.subnets, "subnet", nil, "Also print the addresses of packets from or to these subnets.")
	flags.DurationVar(&s.again, "again", time.Hour, "Print a repeated line again after this time.")
}

var sprayed = regexp.MustCompile(`<<([a-z0-9 .:+-]{12,})>>`) // long enough not to occur in ciphertext by chance

// run prints "listening", and then the spray labels in packets that arrive on any interface, at any depth of
// encapsulation.
func (s *sniffer) run(ctx context.Context, _ []string) error {
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM, int(networkOrder(unix.ETH_P_ALL)))
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	if err := errors.Join(unix.SetsockoptInt(fd, unix.SOL_SOCKET, unix.SO_RCVBUFFORCE, 64<<20), unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_IGNORE_OUTGOING, 1),
		unix.SetsockoptTimeval(fd, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &unix.Timeval{Sec: 1})); err != nil {
		return fmt.Errorf("prepare socket: %w", err)
	}
	printed := map[string]time.Time{}
	printOnce := func(text string) {
		if time.Since(printed[text]) > s.again {
			printed[text] = time.Now()
			fmt.Println(text)
		}
	}
	printOnce("listening")
	for b := make([]byte, 2048); ctx.Err() == nil; {
		n, from, err := unix.Recvfrom(fd, b, 0)
		if errors.Is(err, unix.EINTR) || errors.Is(err, unix.EAGAIN) {
			continue
		}
		if err != nil {
			return err
		}
		var src, dst net.IP
		switch networkOrder(from.(*unix.SockaddrLinklayer).Protocol) {
		case unix.ETH_P_IP:
			src, dst = b[12:16], b[16:20]
		case unix.ETH_P_IPV6:
			src, dst = b[8:24], b[24:40]
		}
		for _, subnet := range s.subnets {
			if subnet.Contains(src) || subnet.Contains(dst) {
				printOnce(fmt.Sprintf("%s > %s", src, dst))
			}
		}
		if label := sprayed.FindSubmatch(b[:n]); label != nil {
			printOnce(string(label[1]))
		}
	}
	return nil
}

// sprayPort is the source port of all connectionless packets, so that a forged packet looks like part of another
// sender's flow.
const sprayPort = 7002

// A sprayTarget is a destination and the kinds of packets to send to it. Each packet contains <<LABEL KIND>> for sniff.
type sprayTarget struct {
	Label  string
	To     netip.AddrPort
	Kinds  []string
	Forged netip.Addr // source address for the kinds "forged" and "forged-frame"
	Head   []byte     // bytes to send before the label
}

type spray struct {
	rounds int
	pause  time.Duration

	udp, raw4, raw6, frames int // sockets

	neighbors []netlink.Neigh
	addrs     []netlink.Addr
}

func (s *spray) options(flags *pflag.FlagSet) {
	flags.IntVar(&s.rounds, "rounds", 0, "Number of packets of each kind; 0 means unlimited.")
	flags.DurationVar(&s.pause, "pause", 20*time.Millisecond, "Interval between rounds.")
}

// run keeps sending regardless of errors and of changes to interfaces and routes. The receivers decide the outcome.
func (s *spray) run(ctx context.Context, args []string) error {
	text, err := os.ReadFile(args[0])
	if err != nil {
		return err
	}
	var targets []sprayTarget
	if err := json.Unmarshal(text, &targets); err != nil {
		return err
	}
	if err := s.open(); err != nil {
		return fmt.Errorf("open sockets: %w", err)
	}
	var senders []func()
	for _, a := range targets {
		for _, kind := range a.Kinds {
			send := s.sender(a, kind)
			if send == nil {
				return fmt.Errorf("unknown packet kind %q", kind)
			}
			senders = append(senders, send)
		}
	}
	for i := 0; ctx.Err() == nil && (s.rounds == 0 || i < s.rounds); i++ {
		s.neighbors, _ = netlink.NeighList(0, netlink.FAMILY_ALL)
		s.addrs, _ = netlink.AddrList(nil, netlink.FAMILY_ALL)
		for _, send := range senders {
			send()
		}
		time.Sleep(s.pause)
	}
	return nil
}

func (s *spray) open() (err error) {
	socket := func(family, kind, protocol int) (fd int) {
		if err == nil {
			fd, err = unix.Socket(family, kind|unix.SOCK_NONBLOCK, protocol)
		}
		return fd
	}
	s.udp = socket(unix.AF_INET6, unix.SOCK_DGRAM, 0)
	s.raw4, s.raw6 = socket(unix.AF_INET, unix.SOCK_RAW, unix.IPPROTO_RAW), socket(unix.AF_INET6, unix.SOCK_RAW, unix.IPPROTO_RAW)
	s.frames = socket(unix.AF_PACKET, unix.SOCK_DGRAM, 0)
	if err != nil {
		return err
	}
	return unix.Bind(s.udp, &unix.SockaddrInet6{Port: sprayPort})
}

// sender returns a function that sends one packet of a kind, or nil if the kind is unknown.
func (s *spray) sender(a sprayTarget, kind string) func() {
	to, data := a.To.Addr(), fmt.Appendf(slices.Clone(a.Head), "<<%s %s>>", a.Label, kind)
	ports := binary.BigEndian.AppendUint16(binary.BigEndian.AppendUint16(nil, sprayPort), a.To.Port())
	datagram := slices.Concat(ports, binary.BigEndian.AppendUint16(nil, uint16(8+len(data))), []byte{0, 0}, data)
	switch kind {
	case "tcp", "udp":
		return connected(kind, a.To, data)
	case "sendto", "fragments":
		if kind == "fragments" {
			data = append(data, make([]byte, 1600)...)
		}
		return func() { unix.Sendto(s.udp, data, 0, &unix.SockaddrInet6{Addr: to.As16(), Port: int(a.To.Port())}) }
	case "icmp":
		protocol, echo := byte(unix.IPPROTO_ICMP), byte(8)
		if to.Is6() {
			protocol, echo = unix.IPPROTO_ICMPV6, 128
		}
		return func() { s.sendRaw(sourceFor(a.To), to, protocol, append([]byte{echo, 7: 0}, data...)) }
	case "syn", "ack", "rst", "syn+fin":
		flags := map[string]byte{"syn": 2, "ack": 16, "rst": 4, "syn+fin": 3}[kind]
		segment := slices.Concat(ports, []byte{8: 5 << 4, flags, 0xff, 15: 0}, data)
		segment[1] += flags // a separate port for each kind, so that they do not share a conntrack entry
		return func() { s.sendRaw(sourceFor(a.To), to, unix.IPPROTO_TCP, segment) }
	case "forged":
		return func() { s.sendRaw(a.Forged, to, unix.IPPROTO_UDP, datagram) }
	case "frame":
		return func() { s.sendFrames(netip.Addr{}, to, datagram) }
	case "forged-frame":
		return func() { s.sendFrames(a.Forged, to, datagram) }
	}
	return nil
}

// connected returns a function that sends over a connection and reconnects after failures.
func connected(network string, to netip.AddrPort, data []byte) func() {
	due := make(chan struct{}, 1)
	go func() {
		for range due {
			c, err := net.DialTimeout(network, to.String(), 5*time.Second)
			if err != nil {
				continue
			}
			go closeWhenIdle(c)
			for ; err == nil; <-due {
				_, err = c.Write(data)
			}
			c.Close()
		}
	}()
	return func() {
		select {
		case due <- struct{}{}:
		default:
		}
	}
}

// closeWhenIdle reads the replies and closes the connection if none arrives for 3 s. After a fault, a connection may
// otherwise stall for minutes or keep the source address of another interface.
func closeWhenIdle(c net.Conn) {
	defer c.Close()
	for b := make([]byte, 2048); ; {
		c.SetReadDeadline(time.Now().Add(3 * time.Second))
		if _, err := c.Read(b); err != nil {
			return
		}
	}
}

// sourceFor returns the source address that the kernel would choose, or the zero value if there is no route.
func sourceFor(to netip.AddrPort) netip.Addr {
	c, err := net.DialUDP("udp", nil, net.UDPAddrFromAddrPort(to))
	if err != nil {
		return netip.Addr{}
	}
	defer c.Close()
	return c.LocalAddr().(*net.UDPAddr).AddrPort().Addr().Unmap()
}

func (s *spray) sendRaw(from, to netip.Addr, protocol byte, body []byte) {
	switch {
	case from.Is4():
		unix.Sendto(s.raw4, ipPacket(from, to, protocol, body), 0, &unix.SockaddrInet4{Addr: to.As4()})
	case from.Is6():
		unix.Sendto(s.raw6, ipPacket(from, to, protocol, body), 0, &unix.SockaddrInet6{Addr: to.As16()})
	}
}

// sendFrames sends a datagram to every neighbor on every interface, bypassing the routing table. The source is the
// interface's address unless forged is set.
func (s *spray) sendFrames(forged, to netip.Addr, datagram []byte) {
	kind := map[bool]uint16{true: unix.ETH_P_IP, false: unix.ETH_P_IPV6}[to.Is4()]
	for _, a := range s.addrs {
		from, _ := netip.AddrFromSlice(a.IP)
		if from = from.Unmap(); from.Is4() != to.Is4() || !from.IsGlobalUnicast() {
			continue
		}
		for _, n := range s.neighbors {
			if n.LinkIndex == a.LinkIndex && len(n.HardwareAddr) == 6 && !n.IP.IsMulticast() && (n.Family == unix.AF_INET) == to.Is4() {
				at := &unix.SockaddrLinklayer{Protocol: networkOrder(kind), Ifindex: n.LinkIndex, Halen: 6}
				copy(at.Addr[:], n.HardwareAddr)
				unix.Sendto(s.frames, ipPacket(cmp.Or(forged, from), to, unix.IPPROTO_UDP, datagram), 0, at)
			}
		}
	}
}

func networkOrder(v uint16) uint16 {
	return binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, v))
}

// ipPacket prepends an IP header to a TCP, UDP or ICMP message and computes the checksums.
func ipPacket(from, to netip.Addr, protocol byte, body []byte) []byte {
	body = slices.Clone(body)
	ends, size := append(from.AsSlice(), to.AsSlice()...), binary.BigEndian.AppendUint16(nil, uint16(len(body)))
	summed := body
	if protocol != unix.IPPROTO_ICMP {
		summed = slices.Concat(ends, size, []byte{0, protocol}, body)
	}
	at := map[byte]int{unix.IPPROTO_TCP: 16, unix.IPPROTO_UDP: 6, unix.IPPROTO_ICMP: 2, unix.IPPROTO_ICMPV6: 2}[protocol]
	binary.BigEndian.PutUint16(body[at:], internetSum(summed))
	if to.Is6() {
		return slices.Concat([]byte{6 << 4, 0, 0, 0}, size, []byte{protocol, 64}, ends, body)
	}
	header := append([]byte{4<<4 | 5, 8: 64, protocol, 11: 0}, ends...)
	binary.BigEndian.PutUint16(header[2:], uint16(len(header)+len(body)))
	binary.BigEndian.PutUint16(header[10:], internetSum(header))
	return append(header, body...)
}

// internetSum returns the RFC 1071 checksum. It never returns 0, which means "no checksum" in UDP.
func internetSum(data []byte) uint16 {
	sum := 0
	for i, b := range data {
		sum += int(b) << (8 - i%2*8)
	}
	return ^uint16(sum % 0xffff)
}
