package fastpath

import (
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/ringbuf"
	"github.com/sirupsen/logrus"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/sandbox"
)

const (
	validFor        = 600 * time.Millisecond // must equal VALID in the BPF programs
	checkInterval   = 2 * time.Second        // between checks of connections on the fast path
	recheckInterval = time.Minute            // between checks of a connection that has left the fast path
	watchdogTimeout = 5 * checkInterval      // the programs stop forwarding after this long without a check
)

// flowManager keeps connection tracking consistent although fast path packets bypass it. It approves each flow before
// the programs may forward it, and maintains the conntrack entries of TCP connections until they end.
type flowManager struct {
	flows, approved *ebpf.Map
	deadline        *ebpf.Variable
	requests        *ringbuf.Reader
	conntrack       conntrack
	log             logrus.FieldLogger
	warned          sync.Once
	done            chan struct{}

	mu          sync.Mutex
	connections map[flowKey]connection // one entry per direction
}

// connection is the state of an approved TCP connection. Its times are on the clock that now reads.
type connection struct {
	due     time.Duration // time of the next check
	expires time.Duration // expiry of the conntrack entry at the last check; 0 if the fast path was used since
}

// now returns the current time on the monotonic clock that the BPF programs use.
func now() time.Duration {
	var t unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &t) // cannot fail: every kernel has this clock
	return time.Duration(t.Nano())
}

// startFlowManager starts a flowManager in the calling thread's network namespace.
func startFlowManager(c *ebpf.Collection, log logrus.FieldLogger) (*flowManager, error) {
	ns, err := os.Open("/proc/thread-self/ns/net")
	if err != nil {
		return nil, err
	}
	requests, err := ringbuf.NewReader(c.Maps["wishes"])
	if err != nil {
		ns.Close()
		return nil, fmt.Errorf("open ring buffer of the BPF programs: %w", err)
	}
	t := &flowManager{
		flows: c.Maps["flows"], approved: c.Maps["eased"], deadline: c.Variables["tended"], requests: requests,
		log: log, done: make(chan struct{}), connections: map[flowKey]connection{},
	}
	go func() {
		defer close(t.done)
		defer ns.Close()
		if err := sandbox.Enter(int(ns.Fd()), t.run); err != nil {
			log.WithError(err).Warn("the fast path stopped; container traffic takes the kernel path")
		}
	}()
	return t, nil
}

func (t *flowManager) stop() {
	t.requests.Close()
	<-t.done
}

func (t *flowManager) run() error {
	socket, err := nl.Subscribe(unix.NETLINK_NETFILTER)
	if err != nil {
		return fmt.Errorf("open connection tracking: %w", err)
	}
	defer socket.Close()
	// Unlike the sockets that the library opens for a request, this one has no timeout by default.
	if err := errors.Join(socket.SetSendTimeout(&nl.SocketTimeoutTv), socket.SetReceiveTimeout(&nl.SocketTimeoutTv)); err != nil {
		return fmt.Errorf("set netlink timeout: %w", err)
	}
	t.conntrack = conntrack{&nl.SocketHandle{Socket: socket}}
	defer t.releaseAll()
	var request ringbuf.Record
	for {
		if err := t.deadline.Set(uint64(now() + watchdogTimeout)); err != nil {
			return err
		}
		t.warn(t.refreshTimeouts())
		next := time.Now().Add(checkInterval)
		for t.requests.SetDeadline(next); time.Now().Before(next); {
			switch err := t.requests.ReadInto(&request); {
			case errors.Is(err, ringbuf.ErrClosed):
				return nil
			case errors.Is(err, os.ErrDeadlineExceeded):
				next = time.Time{}
			case err != nil:
				return err
			default:
				t.warn(t.allow(flowKey(request.RawSample), binary.NativeEndian.Uint64(request.RawSample[len(flowKey{}):])))
			}
		}
	}
}

// warn logs the first error that it receives. It ignores ENOENT, which means that the connection has ended in the
// meantime.
func (t *flowManager) warn(err error) {
	if err != nil && !errors.Is(err, unix.ENOENT) {
		t.warned.Do(func() {
			t.log.WithError(err).Warn("cannot update connection tracking; the affected connections take the kernel path")
		})
	}
}

// allow approves a flow for the fast path if connection tracking does not need to see its packets. since is the start
// time of the flow, which distinguishes it from earlier flows with the same key.
func (t *flowManager) allow(k flowKey, since uint64) error {
	e, err := t.conntrack.get(k)
	if !e.found || e.hasHelper {
		return err
	}
	if k.protocol() == unix.IPPROTO_TCP {
		if !e.established {
			return nil
		}
		if err := t.conntrack.relax(k, 0); err != nil {
			return err
		}
		t.mu.Lock()
		defer t.mu.Unlock()
		t.connections[k] = connection{}
	}
	return t.approved.Put(k, since)
}

// adopt takes over a flow that an earlier process approved. It also adds the flow to the BPF map, so that the next
// process can adopt it in turn.
func (t *flowManager) adopt(k flowKey) {
	if k.protocol() == unix.IPPROTO_TCP && t.approved.Update(k, uint64(0), ebpf.UpdateNoExist) == nil {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.connections[k] = connection{due: now() + validFor}
	}
}

// releaseAll returns all connections to the kernel path.
func (t *flowManager) releaseAll() {
	t.warn(t.deadline.Set(uint64(0)))
	t.mu.Lock()
	for k := range t.connections {
		_ = t.flows.Delete(k) // the flow may already be gone
	}
	t.mu.Unlock()
	t.warn(t.refreshTimeouts())
}

// refreshTimeouts calls refreshTimeout for each connection that is due for a check and is not using the fast path.
func (t *flowManager) refreshTimeouts() error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.connections) == 0 {
		return nil
	}
	keep, err := t.conntrack.timeouts()
	if err != nil {
		return err
	}
	at := now()
	for k, c := range t.connections {
		if c.due <= at && !t.isActive(k, at) {
			t.warn(t.refreshTimeout(k, c, keep))
		}
	}
	return nil
}

// isActive reports whether a flow may be using the fast path, because one of its packets recently completed the kernel
// path.
func (t *flowManager) isActive(k flowKey, at time.Duration) bool {
	flow, _ := t.flows.LookupBytes(k)
	return flow != nil && at-time.Duration(binary.NativeEndian.Uint64(flow)) < 2*validFor // the programs use a coarser clock
}

// refreshTimeout gives a conntrack entry the full timeout of an established connection, as if conntrack had seen every
// packet. It does so again if a later packet has shortened the timeout. That happens when conntrack last saw a zero
// window or retransmissions, and no netlink request can clear that state.
func (t *flowManager) refreshTimeout(k flowKey, c connection, keep timeouts) error {
	e, err := t.conntrack.get(k)
	if err != nil {
		return err
	}
	if !e.established || !e.liberal { // the connection ended, or a new one has the same key
		delete(t.connections, k)
		return t.approved.Delete(k)
	}
	at := now()
	reset := e.timeout <= keep.reset // an RST that conntrack cannot verify shortens the timeout but keeps the state
	if !reset && (c.expires == 0 || at+e.timeout < c.expires-checkInterval) {
		if err := t.conntrack.relax(k, keep.established); err != nil {
			return err
		}
		e.timeout = keep.established
	}
	t.connections[k] = connection{due: at + recheckInterval, expires: at + e.timeout}
	return nil
}

// From include/uapi/linux/netfilter/nfnetlink_conntrack.h and nf_conntrack_tcp.h.
const (
	ctaHelp        = 5    // CTA_HELP
	beLiberal      = 0x08 // IP_CT_TCP_FLAG_BE_LIBERAL
	unacknowledged = 0x10 // IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED
	maxAckSet      = 0x20 // IP_CT_TCP_FLAG_MAXACK_SET
)

// flowKey mirrors struct key in the BPF programs.
type flowKey [40]byte

func (k flowKey) protocol() byte { return byte(binary.NativeEndian.Uint32(k[36:])) }

// conntrack accesses zone 0 of the connection tracking table in the calling thread's network namespace.
type conntrack struct{ socket *nl.SocketHandle }

// entry is the conntrack state of a connection.
type entry struct {
	found       bool // false if the connection is untracked or in another zone
	hasHelper   bool // a conntrack helper, such as the one for FTP, inspects its packets
	established bool // TCP only, like liberal
	liberal     bool
	timeout     time.Duration
}

func (c conntrack) get(k flowKey) (e entry, err error) {
	replies, err := c.request(nl.IPCTNL_MSG_CT_GET, k).Execute(unix.NETLINK_NETFILTER, 0)
	if errors.Is(err, unix.ENOENT) {
		return entry{}, nil
	}
	if err != nil || len(replies) == 0 {
		return entry{}, err
	}
	all := replies[0][nl.SizeofNfgenmsg:]
	tcp := attribute(attribute(all, nl.CTA_PROTOINFO), nl.CTA_PROTOINFO_TCP)
	state, flags := attribute(tcp, nl.CTA_PROTOINFO_TCP_STATE), attribute(tcp, nl.CTA_PROTOINFO_TCP_FLAGS_ORIGINAL)
	e = entry{
		found: true, hasHelper: attribute(all, ctaHelp) != nil,
		established: len(state) > 0 && state[0] == nl.TCP_CONNTRACK_ESTABLISHED, liberal: len(flags) > 0 && flags[0]&beLiberal != 0,
	}
	if left := attribute(all, nl.CTA_TIMEOUT); len(left) == 4 {
		e.timeout = time.Duration(binary.BigEndian.Uint32(left)) * time.Second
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

// relax makes conntrack tolerate missed packets in a TCP connection. If keep is not zero, it also sets the entry's
// timeout to keep.
//
// Setting the liberal flag is not enough, because conntrack does not update its state from segments outside the window
// (tcp_in_window in nf_conntrack_proto_tcp.c). It would keep waiting for the acknowledgment of the last segment that it
// saw, and expire the entry after 5 minutes. After 2 GB of data it would also mistake a valid RST for an old one. relax
// therefore clears the flags behind these two checks.
func (c conntrack) relax(k flowKey, keep time.Duration) error {
	r := c.request(nl.IPCTNL_MSG_CT_NEW, k)
	info := nl.NewRtAttr(nl.CTA_PROTOINFO|unix.NLA_F_NESTED, nil)
	tcp := info.AddRtAttr(nl.CTA_PROTOINFO_TCP|unix.NLA_F_NESTED, nil)
	for _, direction := range []int{nl.CTA_PROTOINFO_TCP_FLAGS_ORIGINAL, nl.CTA_PROTOINFO_TCP_FLAGS_REPLY} {
		tcp.AddRtAttr(direction, []byte{beLiberal, beLiberal | unacknowledged | maxAckSet}) // flags and mask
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
	tuple := nl.NewRtAttr(nl.CTA_TUPLE_ORIG|unix.NLA_F_NESTED, nil) // the kernel also matches this against reply tuples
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

// timeouts holds the conntrack timeouts for TCP connections.
type timeouts struct{ established, reset time.Duration }

func (conntrack) timeouts() (t timeouts, err error) {
	for name, value := range map[string]*time.Duration{"established": &t.established, "close": &t.reset} {
		text, err := os.ReadFile("/proc/sys/net/netfilter/nf_conntrack_tcp_timeout_" + name)
		if err != nil {
			return t, err
		}
		seconds, err := strconv.Atoi(strings.TrimSpace(string(text)))
		if err != nil {
			return t, fmt.Errorf("read conntrack timeout %s: %w", name, err)
		}
		*value = time.Duration(seconds) * time.Second
	}
	return t, nil
}
