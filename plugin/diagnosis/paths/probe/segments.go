package probe

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	lanframe "github.com/isthmus-net/isthmus/internal/lan/frame"

	"github.com/isthmus-net/isthmus/internal/netif"
)

// Containers pass large TCP packets without checksums to the kernel (GSO packets). The NIC splits them into segments
// and computes the checksums, even for packets inside a tunnel. If this offload is broken, small packets get through
// but connections hang. To detect this, hosts send each other an offload probe, which is a GSO packet sent through an
// overlay's VXLAN device. Its IP destination has no receiver; see emptyPacket.
//
// The VXLAN device selects the remote host by the frame's destination MAC. The probe's MAC therefore gets a temporary
// forwarding entry, which expires by itself if the process exits. If the entry briefly leads to several hosts, each
// host recognizes the probe that is meant for it.
const (
	idleType      = unix.ETH_P_802_EX1 + 1 // an EtherType that is never sent
	segments      = 3                      // number of segments in an offload probe
	segmentWait   = time.Second            // time limit for receiving all segments
	segmentHead   = 14 + 20 + 20           // Ethernet, IPv4 and TCP headers
	vnetHead      = 10                     // struct virtio_net_hdr
	maxGSOPacket  = 64<<10 + 1<<10         // size of the largest GSO packet, including headers
	auxdata       = 20                     // struct tpacket_auxdata
	needsChecksum = 1                      // VIRTIO_NET_HDR_F_NEEDS_CSUM
	isTCP         = 1                      // VIRTIO_NET_HDR_GSO_TCPV4
	csumNotReady  = 1 << 3                 // TP_STATUS_CSUMNOTREADY: the packet passed no NIC that would have added the checksum
)

// ProbeOffload sends an offload probe through the named VXLAN device, and reports whether its TCP segments arrived
// intact. No segment is larger than mtu. An error means that the result is unknown.
func (pr *Prober) ProbeOffload(ctx context.Context, by Route, device string, mtu int) (bool, error) {
	arrived, err := pr.sendSegments(ctx, by, device, mtu)
	if err != nil {
		return false, fmt.Errorf("send TCP segments to %s via %s: %w", by.To.Addr(), device, err)
	}
	return arrived, nil
}

func (pr *Prober) sendSegments(ctx context.Context, by Route, device string, mtu int) (bool, error) {
	link, err := netif.ByName(device)
	if err != nil {
		return false, err
	}
	p, answers := pr.newProbe(probeListen), make(chan uint16, 2*probeTries)
	defer pr.answers.listen(p.nonce, func(a probe, _ netip.Addr) {
		select {
		case answers <- a.got:
		default:
		}
	})()
	await := func(want uint16) bool {
		late := time.After(probeWait)
		for {
			select {
			case got := <-answers:
				if got >= want {
					return true
				}
			case <-late:
				return false
			case <-ctx.Done():
				return false
			}
		}
	}
	ready := false
	for try := 0; try < probeTries && !ready; try++ {
		binary.BigEndian.PutUint16(p.nonce[6:], uint16(try))
		if err := pr.transport.WriteProbe(frame(by.VNI, pr.host(), p.encode(pr.key())), by.To); err != nil {
			return false, err
		}
		ready = await(0)
	}
	if !ready {
		return false, errors.Join(errors.New("no answer"), ctx.Err())
	}
	entry := &netlink.Neigh{
		LinkIndex: link.Index, Family: unix.AF_BRIDGE, State: netlink.NUD_REACHABLE, Flags: netlink.NTF_SELF, // not permanent, so the driver ignores it
		IP: by.To.Addr().Unmap().AsSlice(), HardwareAddr: tunnelTo[:],
	}
	if err := netlink.NeighAppend(entry); err != nil {
		return false, fmt.Errorf("add forwarding entry: %w", err)
	}
	defer netlink.NeighDel(entry)
	for range probeTries {
		if err := sendGSOPacket(&link, gsoPacket(min(mtu, link.MTU), tunnelFrom(pr.host()), p.nonce)); err != nil {
			return false, err
		}
		if await(1) {
			return true, nil
		}
	}
	return false, ctx.Err()
}

// gsoPacket builds the frame for an offload probe. Its TCP acknowledgment number contains the payload length, and its
// payload repeats the nonce.
func gsoPacket(mtu int, from []byte, nonce [8]byte) []byte {
	each := min(mtu-40, 20<<10) &^ 7 // an IP packet is limited to 64 kB
	b := make([]byte, vnetHead+segmentHead, vnetHead+segmentHead+segments*each)
	b[0], b[1] = needsChecksum, isTCP
	for i, v := range []int{segmentHead, each, 14 + 20, 16} {
		binary.NativeEndian.PutUint16(b[2+2*i:], uint16(v))
	}
	eth := b[vnetHead:]
	copy(eth, tunnelTo[:])
	copy(eth[6:], from)
	binary.BigEndian.PutUint16(eth[12:], unix.ETH_P_IP)
	ip, tcp := eth[14:], eth[34:]
	copy(ip, emptyPacket)
	ip[9], ip[10], ip[11] = unix.IPPROTO_TCP, 0, 0
	binary.BigEndian.PutUint16(ip[2:], uint16(40+segments*each))
	binary.BigEndian.PutUint16(ip[10:], lanframe.Checksum(ip[:20]))
	binary.BigEndian.PutUint32(tcp[8:], uint32(segments*each))
	tcp[12], tcp[13] = 5<<4, 1<<4 // data offset and the ACK flag
	binary.BigEndian.PutUint16(tcp[16:], ^lanframe.Checksum(pseudoHeader(ip, 20+segments*each)))
	for range segments * each / 8 {
		b = append(b, nonce[:]...)
	}
	return b
}

func sendGSOPacket(link *net.Interface, b []byte) error {
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return err
	}
	defer unix.Close(fd)
	if err := unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_VNET_HDR, 1); err != nil {
		return err
	}
	return unix.Sendto(fd, b, 0, &unix.SockaddrLinklayer{Protocol: networkOrder(unix.ETH_P_IP), Ifindex: link.Index})
}

// awaitSegments receives an offload probe on an interface. It calls answer with 0 when it starts listening, and with 1
// when all segments with the nonce have arrived intact. Only one offload probe can be received at a time.
func (pr *Prober) awaitSegments(link int, nonce [8]byte, answer func(got uint16)) error {
	if !pr.listening.TryLock() {
		return errors.New("the offload probe of another host is in progress")
	}
	if err := bindPacket(pr.offload, unix.ETH_P_IP, link); err != nil {
		pr.listening.Unlock()
		return err
	}
	pr.offload.SetReadDeadline(time.Now().Add(segmentWait))
	go func() {
		defer pr.listening.Unlock()
		defer bindPacket(pr.offload, idleType, link)
		for b, left := make([]byte, maxGSOPacket), -1; left != 0; {
			packet, csumPending, err := readSegment(pr.offload, b)
			if errors.Is(err, unix.ENETDOWN) {
				continue // The kernel reports this error once if the device of an earlier probe has gone down.
			}
			if err != nil {
				return
			}
			length, data := segmentOf(packet, nonce, csumPending)
			if left < 0 && data > 0 {
				left = length
			}
			left = max(left-data, min(left, 0))
		}
		answer(1)
	}()
	answer(0)
	return nil
}

// listenSegments opens the socket for offload probes. The socket receives nothing until it is bound to a VXLAN device.
// It then receives only packets for the host itself, because container packets have been delivered before that point.
// Without CAP_NET_RAW, the result is nil.
func listenSegments() (*os.File, error) {
	fd, err := unix.Socket(unix.AF_PACKET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if errors.Is(err, unix.EPERM) {
		return nil, nil
	}
	if err == nil {
		err = unix.SetsockoptInt(fd, unix.SOL_PACKET, unix.PACKET_AUXDATA, 1)
	}
	if err != nil {
		return nil, fmt.Errorf("listen for offload probes: %w", err)
	}
	return os.NewFile(uintptr(fd), "offload probes"), nil
}

func bindPacket(f *os.File, kind uint16, link int) error {
	c, err := f.SyscallConn()
	if err != nil {
		return err
	}
	return control(c, func(fd int) error {
		return unix.Bind(fd, &unix.SockaddrLinklayer{Protocol: networkOrder(kind), Ifindex: link})
	})
}

// readSegment reads a packet, and reports whether its checksum has not been computed yet.
func readSegment(f *os.File, b []byte) (packet []byte, csumPending bool, err error) {
	c, err := f.SyscallConn()
	if err != nil {
		return nil, false, err
	}
	var n, oobn int
	var failed error
	oob := make([]byte, unix.CmsgSpace(auxdata))
	err = c.Read(func(fd uintptr) bool {
		n, oobn, _, _, failed = unix.Recvmsg(int(fd), b, oob, 0)
		return !errors.Is(failed, unix.EAGAIN) && !errors.Is(failed, unix.EINTR)
	})
	if err = errors.Join(err, failed); err != nil {
		return nil, false, err
	}
	if oobn >= unix.CmsgLen(4) { // tp_status is the first field
		csumPending = binary.NativeEndian.Uint32(oob[unix.CmsgLen(0):])&csumNotReady != 0
	}
	return b[:n], csumPending, nil
}

// segmentOf returns the total payload length of the offload probe, and the number of payload bytes in this packet. Both
// are 0 if the packet is corrupt or is not part of the probe.
func segmentOf(ip []byte, nonce [8]byte, csumPending bool) (length, data int) {
	if len(ip) < 48 || ip[0] != 0x45 || ip[9] != unix.IPPROTO_TCP || [6]byte(ip[40:]) != [6]byte(nonce[:6]) {
		return 0, 0
	}
	size := int(binary.BigEndian.Uint16(ip[2:]))
	if size > len(ip) || size < 48 {
		return 0, 0
	}
	if tcp := ip[20:size]; !csumPending && lanframe.Checksum(append(pseudoHeader(ip, len(tcp)), tcp...)) != 0 {
		return 0, 0
	}
	return int(binary.BigEndian.Uint32(ip[28:])), size - 40
}

// pseudoHeader returns the part of an IPv4 header that the checksum of a TCP segment covers.
func pseudoHeader(ip []byte, length int) []byte {
	return slices.Concat(ip[12:20], []byte{0, unix.IPPROTO_TCP, byte(length >> 8), byte(length)})
}

func networkOrder(v uint16) uint16 {
	return binary.BigEndian.Uint16(binary.NativeEndian.AppendUint16(nil, v))
}
