package fastpath

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// From include/uapi/linux/netfilter/nfnetlink_conntrack.h and nf_conntrack_tcp.h.
const (
	helper         = 5    // CTA_HELP
	beLiberal      = 0x08 // IP_CT_TCP_FLAG_BE_LIBERAL
	unacknowledged = 0x10 // IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED
	maxAckSet      = 0x20 // IP_CT_TCP_FLAG_MAXACK_SET
)

// flowKey is struct key of the programs.
type flowKey [40]byte

func (k flowKey) protocol() byte { return byte(binary.NativeEndian.Uint32(k[36:])) }

// conntrack is the connection tracking of the calling thread's namespace, in zone 0.
type conntrack struct{ socket *nl.SocketHandle }

// entry is what it knows of a connection.
type entry struct {
	found       bool // else it is not tracked, or in another zone
	helped      bool // a helper reads its packets, as of FTP
	established bool // of TCP, as is the next
	liberal     bool
	left        time.Duration
}

func (c conntrack) get(k flowKey) (e entry, err error) {
	answers, err := c.request(nl.IPCTNL_MSG_CT_GET, k).Execute(unix.NETLINK_NETFILTER, 0)
	if errors.Is(err, unix.ENOENT) {
		return entry{}, nil
	}
	if err != nil || len(answers) == 0 {
		return entry{}, err
	}
	all := answers[0][nl.SizeofNfgenmsg:]
	tcp := attribute(attribute(all, nl.CTA_PROTOINFO), nl.CTA_PROTOINFO_TCP)
	state, flags := attribute(tcp, nl.CTA_PROTOINFO_TCP_STATE), attribute(tcp, nl.CTA_PROTOINFO_TCP_FLAGS_ORIGINAL)
	e = entry{
		found: true, helped: attribute(all, helper) != nil,
		established: len(state) > 0 && state[0] == nl.TCP_CONNTRACK_ESTABLISHED, liberal: len(flags) > 0 && flags[0]&beLiberal != 0,
	}
	if left := attribute(all, nl.CTA_TIMEOUT); len(left) == 4 {
		e.left = time.Duration(binary.BigEndian.Uint32(left)) * time.Second
	}
	return e, nil
}

func attribute(all []byte, kind uint16) []byte {
	attributes, _ := nl.ParseRouteAttr(all)
	for _, a := range attributes {
		if a.Attr.Type&nl.NLA_TYPE_MASK == kind {
			return a.Value
		}
	}
	return nil
}

// ease has it mind no gaps in a connection of TCP, and keep that for so long, unless 0. Being liberal is not enough: from
// segments beyond the window it learns nothing (tcp_in_window in nf_conntrack_proto_tcp.c). So it would wait in vain for what
// acknowledges the last one that it saw, and give up after 5 minutes; and 2 GB later it would take an RST for an old one.
func (c conntrack) ease(k flowKey, keep time.Duration) error {
	r := c.request(nl.IPCTNL_MSG_CT_NEW, k)
	info := nl.NewRtAttr(nl.CTA_PROTOINFO|unix.NLA_F_NESTED, nil)
	tcp := info.AddRtAttr(nl.CTA_PROTOINFO_TCP|unix.NLA_F_NESTED, nil)
	for _, direction := range []int{nl.CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, nl.CTA_PROTOINFO_TCP_FLAGS_REPLY} {
		tcp.AddRtAttr(direction, []byte{beLiberal, beLiberal | unacknowledged | maxAckSet}) // flags, and their mask
	}
	r.AddData(info)
	if keep > 0 {
		r.AddData(nl.NewRtAttr(nl.CTA_TIMEOUT, binary.BigEndian.AppendUint32(nil, uint32(keep/time.Second))))
	}
	_, err := r.Execute(unix.NETLINK_NETFILTER, 0)
	return err
}

func (c conntrack) request(message int, k flowKey) *nl.NetlinkRequest {
	family, src, dst, field := uint8(unix.AF_INET6), k[:16], k[16:32], nl.CTA_IP_V6_SRC
	if [12]byte(src) == [12]byte{10: 0xff, 11: 0xff} {
		family, src, dst, field = unix.AF_INET, src[12:], dst[12:], nl.CTA_IP_V4_SRC
	}
	r := nl.NewNetlinkRequest(unix.NFNL_SUBSYS_CTNETLINK<<8|message, unix.NLM_F_ACK)
	r.Sockets = map[int]*nl.SocketHandle{unix.NETLINK_NETFILTER: c.socket}
	r.AddData(&nl.Nfgenmsg{NfgenFamily: family, Version: nl.NFNETLINK_V0})
	tuple := nl.NewRtAttr(nl.CTA_TUPLE_ORIG|unix.NLA_F_NESTED, nil) // the kernel finds those of answers, too
	ip := tuple.AddRtAttr(nl.CTA_TUPLE_IP|unix.NLA_F_NESTED, nil)
	ip.AddRtAttr(field, src)
	ip.AddRtAttr(field+1, dst)
	proto := tuple.AddRtAttr(nl.CTA_TUPLE_PROTO|unix.NLA_F_NESTED, nil)
	proto.AddRtAttr(nl.CTA_PROTO_NUM, []byte{k.protocol()})
	proto.AddRtAttr(nl.CTA_PROTO_SRC_PORT, k[32:34])
	proto.AddRtAttr(nl.CTA_PROTO_DST_PORT, k[34:36])
	r.AddData(tuple)
	return r
}

// timeouts say how long connections of TCP are kept.
type timeouts struct{ established, reset time.Duration }

func (conntrack) timeouts() (t timeouts, err error) {
	for name, value := range map[string]*time.Duration{"established": &t.established, "close": &t.reset} {
		text, err := os.ReadFile("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_" + name)
		if err != nil {
			return t, err
		}
		seconds, err := strconv.Atoi(strings.TrimSpace(string(text)))
		if err != nil {
			return t, fmt.Errorf("read timeout %s: %w", name, err)
		}
		*value = time.Duration(seconds) * time.Second
	}
	return t, nil
}
