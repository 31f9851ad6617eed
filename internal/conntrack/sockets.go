//lint:file-ignore SA1019 The alternative to the lists in /proc, sock_diag, needs a kernel module that some hosts lack.

package conntrack

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/netip"
	"slices"

	"github.com/prometheus/procfs"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/ipconv"
)

const (
	establishedSeconds = 5 * 24 * 60 * 60 // the default of nf_conntrack_tcp_timeout_established
	beLiberal          = 0x08             // IP_CT_TCP_FLAG_BE_LIBERAL; the window scale of the connection is unknown
)

var dockerResolver = netip.MustParseAddr("127.0.0.11")

// connections is a set of TCP connections.
type connections map[connection]bool

type connection struct{ client, server netip.AddrPort }

// TrackSockets creates entries for the existing TCP connections. Call it before the first rule that enables connection
// tracking, because the kernel would otherwise treat the next sender as the client. It omits IPv4 if Docker's resolver has
// already enabled tracking, as it does in every container that is not only in the default bridge network.
//
// Call finish after the rule is written. It corrects the connections that were opened in between, and returns all errors.
func TrackSockets() (finish func() error) {
	before, listErr := openConnections()
	trackErr := before.track()
	beforeErr := cmp.Or(listErr, trackErr)

	return func() error {
		opened, listErr := openConnections()
		maps.DeleteFunc(opened, func(c connection, _ bool) bool { return before[c] })

		// Each step runs even if an earlier step has failed.
		deleteErr := opened.deleteReversed()
		trackErr := opened.track()

		return cmp.Or(beforeErr, listErr, deleteErr, trackErr)
	}
}

// openConnections treats a connection as incoming if its local port is listening.
func openConnections() (connections, error) {
	sockets, err := untrackedSockets()
	if err != nil {
		return nil, fmt.Errorf("list TCP sockets: %w", err)
	}

	listens := map[uint64]bool{}
	for _, s := range sockets {
		if s.St == unix.BPF_TCP_LISTEN {
			listens[s.LocalPort] = true
		}
	}

	out := connections{}
	for _, s := range sockets {
		local := netip.AddrPortFrom(ipconv.Addr(s.LocalAddr), uint16(s.LocalPort))
		remote := netip.AddrPortFrom(ipconv.Addr(s.RemAddr), uint16(s.RemPort))

		switch {
		case !carriesData(s.St), remote.Addr().IsLoopback():
		case listens[s.LocalPort]:
			out[connection{client: remote, server: local}] = true
		default:
			out[connection{client: local, server: remote}] = true
		}
	}

	return out, nil
}

// deleteReversed deletes the entries that have the server of a connection as their source.
func (set connections) deleteReversed() error {
	if len(set) == 0 {
		return nil
	}

	return Delete(unix.AF_UNSPEC, func(f Flow) bool {
		return f.Protocol == unix.IPPROTO_TCP && set[connection{client: f.Dest, server: netip.AddrPortFrom(f.Source, f.SourcePort)}]
	})
}

func (set connections) track() error {
	for c := range set {
		if err := track(c.client, c.server); err != nil && !errors.Is(err, unix.EEXIST) { // EEXIST means that an entry with NAT exists.
			return fmt.Errorf("create conntrack entry: %w", err)
		}
	}

	return nil
}

func carriesData(state uint64) bool {
	switch state {
	case unix.BPF_TCP_ESTABLISHED, unix.BPF_TCP_FIN_WAIT1, unix.BPF_TCP_FIN_WAIT2, unix.BPF_TCP_CLOSE_WAIT, unix.BPF_TCP_LAST_ACK:
		return true
	}

	return false
}

// untrackedSockets lists the TCP sockets whose connections may have no entries. Each list costs a scan of all sockets of the
// machine, so the function first checks the counts. A container that is starting has at most the sockets of Docker's resolver.
func untrackedSockets() (sockets procfs.NetTCP, err error) {
	proc, err := procfs.NewFS("/proc/thread-self")
	if err != nil {
		return nil, err
	}

	has4, err4 := hasSockets(proc.NetSockstat, "TCP")
	has6, err6 := hasSockets(proc.NetSockstat6, "TCP6")
	if err := cmp.Or(err4, err6); err != nil || (!has4 && !has6) {
		return nil, err
	}

	if has6 {
		if sockets, err = proc.NetTCP6(); err != nil {
			return nil, err
		}
	}

	datagrams, err := proc.NetUDP()
	if err != nil {
		return nil, err
	}

	for _, s := range datagrams {
		if ipconv.Addr(s.LocalAddr) == dockerResolver {
			return withoutIPv4(sockets), nil
		}
	}

	sockets4, err := proc.NetTCP()

	return append(sockets, sockets4...), err
}

func hasSockets(read func() (*procfs.NetSockstat, error), protocol string) (bool, error) {
	counts, err := read()
	if errors.Is(err, fs.ErrNotExist) { // The file is missing if IPv6 is disabled.
		return false, nil
	}
	if err != nil {
		return false, err
	}

	return slices.ContainsFunc(counts.Protocols, func(p procfs.NetSockstatProtocol) bool { return p.Protocol == protocol && p.InUse > 0 }), nil
}

// withoutIPv4 omits the IPv6 sockets that are connected to an IPv4 address.
func withoutIPv4(sockets procfs.NetTCP) (out procfs.NetTCP) {
	for _, s := range sockets {
		if !ipconv.Addr(s.RemAddr).Is4() {
			out = append(out, s)
		}
	}

	return out
}

// track creates the entry of an established connection. An existing entry keeps its direction, but no longer checks the
// sequence numbers, which are outdated if tracking was interrupted.
func track(client, server netip.AddrPort) error {
	info := nl.NewRtAttr(unix.NLA_F_NESTED|nl.CTA_PROTOINFO, nil)
	tcp := info.AddRtAttr(unix.NLA_F_NESTED|nl.CTA_PROTOINFO_TCP, nil)
	tcp.AddRtAttr(nl.CTA_PROTOINFO_TCP_STATE, []byte{nl.TCP_CONNTRACK_ESTABLISHED})
	tcp.AddRtAttr(nl.CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, []byte{beLiberal, beLiberal}) // value and mask
	tcp.AddRtAttr(nl.CTA_PROTOINFO_TCP_FLAGS_REPLY, []byte{beLiberal, beLiberal})

	family := uint8(nl.GetIPFamily(client.Addr().AsSlice()))

	r := request(nl.IPCTNL_MSG_CT_NEW, unix.NLM_F_CREATE|unix.NLM_F_ACK, family)
	r.AddData(tuple(nl.CTA_TUPLE_ORIG, unix.IPPROTO_TCP, client, server))
	r.AddData(tuple(nl.CTA_TUPLE_REPLY, unix.IPPROTO_TCP, server, client))
	r.AddData(nl.NewRtAttr(nl.CTA_TIMEOUT, nl.BEUint32Attr(establishedSeconds)))
	r.AddData(info)

	_, err := r.Execute(unix.NETLINK_NETFILTER, 0)

	return err
}
