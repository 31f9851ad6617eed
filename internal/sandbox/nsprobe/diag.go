package nsprobe

import (
	"encoding/binary"
	"errors"
	"net/netip"
	"sync/atomic"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// lacksDiag is set once the kernel has shown that it lacks the module tcp_diag, which each request would try to load.
var lacksDiag atomic.Bool

// diagTCP lists TCP sockets like Sockets, but with sock_diag(7). The files in /proc cost a scan of the hash table for all
// connections of the machine, which takes milliseconds even if only listening sockets are needed.
func diagTCP(maxConnections int) (out []Socket, err error) {
	const requestSize, replySize = 56, 40 // struct inet_diag_req_v2, and the used part of struct inet_diag_msg

	if lacksDiag.Load() {
		return nil, errors.ErrUnsupported
	}

	states := uint32(1 << unix.BPF_TCP_LISTEN)
	if maxConnections > 0 {
		states = 1<<(unix.BPF_TCP_CLOSING+1) - 1
	}

	for family, size := range map[byte]int{unix.AF_INET: 4, unix.AF_INET6: 16} {
		body := make([]byte, requestSize)
		body[0] = family
		body[1] = unix.IPPROTO_TCP
		binary.NativeEndian.PutUint32(body[4:], states)

		request := nl.NewNetlinkRequest(nl.SOCK_DIAG_BY_FAMILY, unix.NLM_F_DUMP)
		request.AddRawData(body)

		connections := 0
		err := request.ExecuteIter(unix.NETLINK_SOCK_DIAG, nl.SOCK_DIAG_BY_FAMILY, func(reply []byte) bool {
			if len(reply) < replySize {
				return true
			}

			s := Socket{Local: diagEnd(reply[8:][:size], reply[4:]), Remote: diagEnd(reply[24:][:size], reply[6:]), IsConnecting: reply[1] == unix.BPF_TCP_SYN_SENT}
			if s.Remote.Port() != 0 {
				connections++
			}
			if connections <= maxConnections {
				out = append(out, s)
			}

			return connections <= maxConnections
		})
		if errors.Is(err, unix.ENOENT) || errors.Is(err, unix.EPROTONOSUPPORT) {
			lacksDiag.Store(true)
		}
		if err != nil {
			return nil, err
		}
	}

	return out, nil
}

func diagEnd(addr, port []byte) netip.AddrPort {
	a, _ := netip.AddrFromSlice(addr)
	return netip.AddrPortFrom(a.Unmap(), binary.BigEndian.Uint16(port))
}
