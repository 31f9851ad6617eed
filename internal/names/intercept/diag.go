package intercept

import (
	"encoding/binary"
	"fmt"
	"sync"

	"github.com/mdlayher/netlink"
	"golang.org/x/sys/unix"
)

// diagRequest is struct inet_diag_req_v2; see sock_diag(7).
type diagRequest struct {
	Family, Protocol uint8
	_                [2]byte
	States           uint32
	_                [48]byte
}

// diagReply is the beginning of struct inet_diag_msg.
type diagReply struct {
	_    [4]byte
	Port [2]byte // big-endian
	_    [2]byte
	Addr [4]byte
	_    [52]byte
	UID  uint32
}

// hasDiag reports whether the kernel lists TCP sockets through sock_diag. The result is kept, because the kernel runs
// modprobe for each request while the module tcp_diag is missing.
var hasDiag = sync.OnceValue(func() bool {
	table, err := openDiagTable()
	if err != nil {
		return false
	}
	defer table.Close()

	_, err = table.ports()

	return err == nil
})

// Prepare makes the kernel load the module that a Finder uses, so that the first container does not have to wait for it.
func Prepare() { hasDiag() }

// diagTable lists the listening TCP sockets. In contrast, /proc/net/tcp scans the hash table of all connections on the
// machine, which takes milliseconds even if the table is empty.
type diagTable struct{ *netlink.Conn }

func openDiagTable() (socketTable, error) {
	conn, err := netlink.Dial(unix.NETLINK_SOCK_DIAG, nil)
	if err != nil {
		return nil, err
	}

	return diagTable{conn}, nil
}

func (t diagTable) ports() (out []uint16, err error) {
	filter := diagRequest{Family: unix.AF_INET, Protocol: unix.IPPROTO_TCP, States: 1 << stateListening}

	data, err := binary.Append(nil, binary.NativeEndian, filter)
	if err != nil {
		return nil, err
	}

	header := netlink.Header{Type: unix.SOCK_DIAG_BY_FAMILY, Flags: netlink.Request | netlink.Dump}

	replies, err := t.Execute(netlink.Message{Header: header, Data: data})
	if err != nil {
		return nil, fmt.Errorf("list TCP sockets: %w", err)
	}

	for _, reply := range replies {
		var socket diagReply
		if _, err := binary.Decode(reply.Data, binary.NativeEndian, &socket); err != nil {
			return nil, fmt.Errorf("parse TCP socket: %w", err)
		}

		if socket.Addr == dockerIP && socket.UID == 0 {
			out = append(out, binary.BigEndian.Uint16(socket.Port[:]))
		}
	}

	return out, nil
}
