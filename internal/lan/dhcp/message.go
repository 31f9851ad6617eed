package dhcp

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"time"

	"github.com/insomniacslk/dhcp/dhcpv4"
	"golang.org/x/net/bpf"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ipconv"
	"github.com/isthmus-net/isthmus/internal/lan"
	"github.com/isthmus-net/isthmus/internal/lan/frame"
)

// transaction holds the fields that all messages share from the DISCOVER to the last REQUEST.
type transaction struct {
	id    dhcpv4.TransactionID
	since time.Duration // time elapsed since the first message was sent
}

// clientMessage is a message from a client, without the transaction fields.
type clientMessage struct {
	Request
	kind     dhcpv4.MessageType
	ciaddr   netip.Addr  // set when the address is in use (renewing, rebinding or releasing)
	server   netip.Addr  // server identifier; set once a server is selected
	text     string      // human-readable reason
	offerTxn transaction // transaction of the OFFER; zero starts a new transaction
}

// discover and the following functions build the client messages of RFC 2131, tables 4 and 5.
func discover(r Request) clientMessage {
	return clientMessage{Request: r, kind: dhcpv4.MessageTypeDiscover}
}

// request builds the REQUEST for an offer. It reuses the offer's transaction, because relay agents and switches track
// it (RFC 2131 section 3.1, step 3).
func request(r Request, addr netip.Addr, offer reply) clientMessage {
	r.Addr = addr
	return clientMessage{Request: r, kind: dhcpv4.MessageTypeRequest, server: offer.server(), offerTxn: offer.txn}
}

func reboot(l Lease) clientMessage {
	return clientMessage{Request: l.repeatRequest(), kind: dhcpv4.MessageTypeRequest}
}

// renew builds the REQUEST for renewing or rebinding. The two differ only in their destination.
func renew(l Lease) clientMessage {
	r := l.Request
	r.Addr = netip.Addr{}
	return clientMessage{Request: r, kind: dhcpv4.MessageTypeRequest, ciaddr: l.Prefix.Addr()}
}

func release(l Lease) clientMessage {
	a := renew(l)
	a.kind, a.server, a.Hostname = dhcpv4.MessageTypeRelease, l.Server, ""
	return a
}

func decline(l Lease, why string) clientMessage {
	return clientMessage{Request: l.repeatRequest(), kind: dhcpv4.MessageTypeDecline, server: l.Server, text: why}
}

// encode serializes the message.
func (a clientMessage) encode(t transaction) ([]byte, error) {
	m, err := dhcpv4.New(
		dhcpv4.WithTransactionID(t.id),
		dhcpv4.WithHwAddr(a.MAC[:]),
		dhcpv4.WithBroadcast(true),
		dhcpv4.WithMessageType(a.kind),
		dhcpv4.WithOption(dhcpv4.OptClientIdentifier(a.ClientID)),
	)
	if err != nil {
		return nil, err
	}
	m.NumSeconds = uint16(min(t.since/time.Second, 0xffff))
	if a.ciaddr.IsValid() {
		m.ClientIPAddr = a.ciaddr.AsSlice()
	}
	if a.Addr.IsValid() {
		m.UpdateOption(dhcpv4.OptRequestedIPAddress(a.Addr.AsSlice()))
	}
	if a.server.IsValid() {
		m.UpdateOption(dhcpv4.OptServerIdentifier(a.server.AsSlice()))
	}
	if a.text != "" {
		m.UpdateOption(dhcpv4.OptMessage(a.text))
	}
	if a.kind == dhcpv4.MessageTypeDiscover || a.kind == dhcpv4.MessageTypeRequest {
		if name := hostname(a.Hostname); name != "" {
			m.UpdateOption(dhcpv4.OptHostName(name))
		}
		m.UpdateOption(dhcpv4.OptMaxMessageSize(1500))
		m.UpdateOption(dhcpv4.OptParameterRequestList(
			dhcpv4.OptionSubnetMask, dhcpv4.OptionClasslessStaticRoute, dhcpv4.OptionRouter, // RFC 3442 requires this order.
			dhcpv4.OptionDomainNameServer, dhcpv4.OptionDomainName,
			dhcpv4.OptionInterfaceMTU, dhcpv4.OptionIPAddressLeaseTime, dhcpv4.OptionRenewTimeValue, dhcpv4.OptionRebindingTimeValue))
	} else {
		m.SetUnicast() // The message gets no reply.
	}
	return m.ToBytes(), nil
}

// reply is a message from a server.
type reply struct {
	*dhcpv4.DHCPv4
	addressing
	txn transaction
}

// parseReply parses a frame and reports whether it is a message from a server to any client.
func parseReply(frame []byte) (reply, bool) {
	payload, ends, ok := decodeFrame(frame)
	if !ok {
		return reply{}, false
	}
	m, err := dhcpv4.FromBytes(payload)
	if err != nil || m.OpCode != dhcpv4.OpcodeBootReply {
		return reply{}, false
	}
	// Option 52 indicates that more options follow in the "file" and "sname" fields, in that order (RFC 2131 section
	// 4.1).
	if overload := m.GetOneOption(dhcpv4.OptionOptionOverload); len(overload) == 1 {
		for bit, field := range [][]byte{payload[108:236], payload[44:108]} {
			if overload[0]&(1<<bit) != 0 && m.Options.FromBytes(field) != nil {
				return reply{}, false
			}
		}
	}
	return reply{DHCPv4: m, addressing: ends}, true
}

// isReplyTo reports whether the message is the reply to q in transaction t.
func (a reply) isReplyTo(q clientMessage, t transaction) bool {
	id := a.GetOneOption(dhcpv4.OptionClientIdentifier) // RFC 6842
	return a.TransactionID == t.id && bytes.Equal(a.ClientHWAddr, q.MAC[:]) && (id == nil || bytes.Equal(id, q.ClientID))
}

// NAK is the error for a server's refusal. The address is unavailable or not valid on this network.
type NAK struct {
	Server  netip.Addr
	Message string // explanation from the server; often empty
}

func (n *NAK) Error() string {
	if n.Message != "" {
		return fmt.Sprintf("DHCP server %s refused the address: %s", n.Server, n.Message)
	}
	return fmt.Sprintf("DHCP server %s refused the address", n.Server)
}

// server returns the server identifier of a reply, or its source address if it has none.
func (a reply) server() netip.Addr {
	if s := unicastAddr(a.ServerIdentifier()); s.IsValid() {
		return s
	}
	return a.from
}

// lease returns the lease that an ACK grants. All lease times are relative to asked, the time when the request was
// first sent (RFC 2131 section 4.4.1).
func (a reply) lease(r Request, asked time.Time) (Lease, error) {
	l := Lease{Request: r, Server: a.server(), ServerMAC: a.fromMAC, Granted: asked, Domain: a.DomainName()}
	l.Addr = unicastAddr(a.YourIPAddr)
	if !l.Addr.IsValid() {
		return l, errors.New("the DHCP reply contains no address")
	}
	bits := 32
	if mask := a.SubnetMask(); len(mask) == 4 {
		if ones, size := mask.Size(); size == 32 && ones > 0 {
			bits = ones
		}
	}
	l.Prefix = netip.PrefixFrom(l.Addr, bits)
	l.Router, l.Routes = a.routes()
	l.DNS = unicastAddrs(a.DHCPv4.DNS())
	if b := a.GetOneOption(dhcpv4.OptionInterfaceMTU); len(b) == 2 {
		if mtu := int(b[0])<<8 | int(b[1]); mtu >= 68 { // RFC 2132 section 5.1
			l.MTU = mtu
		}
	}
	leaseTime := a.IPAddressLeaseTime(0)
	const infinite = 0xffffffff * time.Second
	switch {
	case leaseTime <= 0:
		return l, errors.New("the DHCP reply contains no lease time")
	case leaseTime == infinite:
		return l, nil
	}
	t1, t2 := a.IPAddressRenewalTime(0), a.IPAddressRebindingTime(0)
	if t2 <= 0 || t2 >= leaseTime {
		t2 = leaseTime / 8 * 7
	}
	if t1 <= 0 || t1 >= t2 {
		t1 = min(leaseTime/2, t2)
	}
	l.Renew, l.Rebind, l.Expires = asked.Add(t1), asked.Add(t2), asked.Add(leaseTime)
	return l, nil
}

// routes returns the default gateway and the other routes. A valid option 121 replaces the router option (RFC 3442).
func (a reply) routes() (router netip.Addr, routes []Route) {
	classless := a.ClasslessStaticRoute()
	if routers := unicastAddrs(a.DHCPv4.Router()); len(classless) == 0 && len(routers) > 0 {
		return routers[0], nil
	}
	for _, r := range classless {
		ip, _ := netip.AddrFromSlice(r.Dest.IP)
		bits, _ := r.Dest.Mask.Size()
		if bits > 0 {
			routes = append(routes, Route{netip.PrefixFrom(ip.Unmap(), bits).Masked(), unicastAddr(r.Router)})
		} else if !router.IsValid() {
			router = unicastAddr(r.Router)
		}
	}
	return router, routes
}

func unicastAddr(ip net.IP) netip.Addr {
	a := ipconv.Addr(ip)
	if !a.Is4() || a.IsUnspecified() || a == broadcastIP || a.IsMulticast() {
		return netip.Addr{}
	}
	return a
}

func unicastAddrs(ips []net.IP) []netip.Addr {
	var out []netip.Addr
	for _, ip := range ips {
		if a := unicastAddr(ip); a.IsValid() {
			out = append(out, a)
		}
	}
	return out
}

// path returns the source and destination addresses of a message, which depend on the client's state and on whether it
// has an address. If toServer is set, the message is unicast to the server of the lease.
func (a clientMessage) path(l Lease, toServer bool) addressing {
	e := addressing{fromMAC: a.MAC, toMAC: broadcastMAC, from: anyIP, to: broadcastIP}
	if a.ciaddr.IsValid() {
		e.from = a.ciaddr
	}
	if toServer {
		e.to = l.Server
		if e.toMAC = l.ServerMAC; e.toMAC == (cluster.MAC{}) {
			e.toMAC = broadcastMAC
		}
	}
	return e
}

const (
	serverPort = 67
	clientPort = 68
	headers    = 14 + 20 + 8 // Ethernet, IPv4 without options, UDP
)

var (
	broadcastMAC = cluster.MAC{0xff, 0xff, 0xff, 0xff, 0xff, 0xff}
	broadcastIP  = netip.AddrFrom4([4]byte{255, 255, 255, 255})
	anyIP        = netip.AddrFrom4([4]byte{})
)

// replyFilter is the socket filter of a client. It accepts unfragmented UDP over IPv4 to port 68.
var replyFilter = []bpf.Instruction{
	bpf.LoadAbsolute{Off: 12, Size: 2},
	bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: 0x0800, SkipTrue: 8},
	bpf.LoadAbsolute{Off: 14 + 9, Size: 1},
	bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: 17, SkipTrue: 6},
	bpf.LoadAbsolute{Off: 14 + 6, Size: 2},
	bpf.JumpIf{Cond: bpf.JumpBitsSet, Val: 0x3fff, SkipTrue: 4},
	bpf.LoadMemShift{Off: 14},
	bpf.LoadIndirect{Off: 14 + 2, Size: 2},
	bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: clientPort, SkipTrue: 1},
	bpf.RetConstant{Val: 1 << 16},
	bpf.RetConstant{Val: 0},
}

// Open returns a Wire that receives the DHCP replies that are sent to mac or broadcast. It operates in the network
// namespace of the calling thread.
func Open(ifname string, mac cluster.MAC) (lan.Wire, error) {
	if mac.IsZero() {
		return lan.Open(ifname, replyFilter)
	}
	return lan.Open(ifname, replyFilter, mac)
}

// addressing holds the source and destination addresses of a packet.
type addressing struct {
	fromMAC, toMAC cluster.MAC
	from, to       netip.Addr
}

// encodeFrame wraps a client message in UDP, IPv4 and Ethernet headers.
func encodeFrame(e addressing, payload []byte) []byte {
	src, dst := e.from.As4(), e.to.As4()
	b := make([]byte, 0, headers+len(payload))
	b = append(append(b, e.toMAC[:]...), e.fromMAC[:]...)
	b = append(b, 0x08, 0x00)

	b = append(b, 0x45, 0x10) // low-delay TOS, like other DHCP clients
	b = binary.BigEndian.AppendUint16(b, uint16(20+8+len(payload)))
	b = append(b, 0, 0, 0x40, 0, 64, 17, 0, 0)
	b = append(append(b, src[:]...), dst[:]...)
	binary.BigEndian.PutUint16(b[14+10:], frame.Checksum(b[14:34]))

	udp := binary.BigEndian.AppendUint16(nil, clientPort)
	udp = binary.BigEndian.AppendUint16(udp, serverPort)
	udp = binary.BigEndian.AppendUint16(udp, uint16(8+len(payload)))
	udp = append(append(udp, 0, 0), payload...)
	pseudo := append(append(append([]byte{}, src[:]...), dst[:]...), 0, 17)
	pseudo = binary.BigEndian.AppendUint16(pseudo, uint16(len(udp)))
	sum := frame.Checksum(append(pseudo, udp...))
	if sum == 0 {
		sum = 0xffff // Zero would mean no checksum (RFC 768).
	}
	binary.BigEndian.PutUint16(udp[6:], sum)
	return append(b, udp...)
}

// decodeFrame returns the payload and the addresses of a frame from a server to a client. It returns false for any
// other frame.
func decodeFrame(frame []byte) (payload []byte, from addressing, ok bool) {
	if len(frame) < headers || binary.BigEndian.Uint16(frame[12:]) != 0x0800 {
		return nil, from, false
	}
	ip := frame[14:]
	header, total := int(ip[0]&15)*4, int(binary.BigEndian.Uint16(ip[2:]))
	if ip[0]>>4 != 4 || header < 20 || total > len(ip) || total < header+8 || ip[9] != 17 || binary.BigEndian.Uint16(ip[6:])&0x3fff != 0 {
		return nil, from, false
	}
	udp := ip[header:total]
	length := int(binary.BigEndian.Uint16(udp[4:]))
	if binary.BigEndian.Uint16(udp[2:]) != clientPort || length < 8 || length > len(udp) {
		return nil, from, false
	}
	from = addressing{
		fromMAC: cluster.MAC(frame[6:12]), toMAC: cluster.MAC(frame[0:6]),
		from: netip.AddrFrom4([4]byte(ip[12:16])), to: netip.AddrFrom4([4]byte(ip[16:20])),
	}
	return udp[8:length], from, true
}
