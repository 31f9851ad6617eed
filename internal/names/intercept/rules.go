package intercept

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/expr"
	"github.com/mdlayher/netlink"
	"golang.org/x/sys/unix"
)

// rules do the same as a program, where the kernel has none: a table in one sandbox rewrites the address, behind Docker's NAT.
type rules struct {
	conn  *nftables.Conn
	wire  *netlink.Conn // the socket of conn
	ports Ports
	// stop ends what keeps the rules alive, where the kernel cannot tell that we died.
	stop    chan struct{}
	renewal sync.WaitGroup
}

var table = &nftables.Table{Name: "isthmus", Family: nftables.TableFamilyIPv4}

// takeTable is replaced to test what older kernels need.
var takeTable = makeOwned

// openRules makes the table in the namespace of the calling thread.
func openRules(docker Ports) (*rules, error) {
	var wire *netlink.Conn
	conn, err := nftables.New(nftables.AsLasting(), nftables.WithSockOptions(func(c *netlink.Conn) error { wire = c; return nil }))
	if err != nil {
		return nil, err
	}
	r := &rules{conn: conn, wire: wire, ports: docker}
	var alive []expr.Any
	_ = wire.SetDeadline(time.Now().Add(replyTimeout)) // fails only on a closed socket
	if err = takeTable(wire); errors.Is(err, unix.EINVAL) || errors.Is(err, unix.EOPNOTSUPP) {
		r.stop = make(chan struct{})
		alive, err = r.makeExpiring()
	}
	if err == nil {
		r.add(alive)
		err = r.flush()
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("create nftables table: %w", err), r.Close())
	}
	if r.stop != nil {
		r.renewal.Go(r.keepAlive)
	}
	return r, nil
}

// replyTimeout ends the wait for replies that never come: without memory, the kernel answers a whole batch with one error.
const replyTimeout = 5 * time.Second

// flush sends the queued changes.
func (r *rules) flush() error {
	return errors.Join(r.wire.SetDeadline(time.Now().Add(replyTimeout)), r.conn.Flush())
}

// Close deletes the table at once. The kernel would do so a moment after the socket is closed.
func (r *rules) Close() error {
	if r.stop != nil {
		close(r.stop)
		r.renewal.Wait()
	}
	r.conn.DelTable(table)
	err := r.flush()
	if errors.Is(err, unix.ENOENT) {
		err = nil
	}
	return errors.Join(err, r.conn.CloseLasting())
}

// add adds the chains. What comes in is rewritten after all rules of the container have seen it, and answers of TCP are
// written back before any of them does; those of UDP have the right source by themselves. alive matches a port in register
// 1 while we live.
func (r *rules) add(alive []expr.Any) {
	chain := func(name string, hook *nftables.ChainHook, priority nftables.ChainPriority) *nftables.Chain {
		return r.conn.AddChain(&nftables.Chain{Name: name, Table: table, Type: nftables.ChainTypeFilter, Hooknum: hook, Priority: &priority})
	}
	const (
		source, destination = 12, 16 // in the IP header
		from, to            = 0, 2   // in those of UDP and TCP
	)
	queries, answers := chain("queries", nftables.ChainHookInput, 300), chain("answers", nftables.ChainHookOutput, -350)
	for _, p := range []struct {
		protocol byte
		port     uint16
	}{{unix.IPPROTO_UDP, r.ports.UDP}, {unix.IPPROTO_TCP, r.ports.TCP}} {
		r.conn.AddRule(&nftables.Rule{Table: table, Chain: queries, Exprs: slices.Concat(
			ip(source), []expr.Any{&expr.Cmp{Op: expr.CmpOpNeq, Register: 1, Data: own[:]}},
			ip(destination), equals(dockerIP[:]), port(p.protocol, to, p.port), alive, rewrite(destination, own),
		)})
	}
	r.conn.AddRule(&nftables.Rule{Table: table, Chain: answers, Exprs: slices.Concat(
		ip(source), equals(own[:]), port(unix.IPPROTO_TCP, from, r.ports.TCP), rewrite(source, dockerIP),
	)})
}

// ip loads an address of the IP header into register 1.
func ip(offset uint32) []expr.Any {
	return []expr.Any{&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseNetworkHeader, Offset: offset, Len: 4}}
}

func equals(data []byte) []expr.Any {
	return []expr.Any{&expr.Cmp{Op: expr.CmpOpEq, Register: 1, Data: data}}
}

// port matches a port of a protocol, and leaves it in register 1.
func port(protocol byte, offset uint32, port uint16) []expr.Any {
	return slices.Concat(
		[]expr.Any{&expr.Meta{Key: expr.MetaKeyL4PROTO, Register: 1}}, equals([]byte{protocol}),
		[]expr.Any{&expr.Payload{DestRegister: 1, Base: expr.PayloadBaseTransportHeader, Offset: offset, Len: 2}},
		equals(binary.BigEndian.AppendUint16(nil, port)),
	)
}

// rewrite writes an address into the IP header, whose checksum and those of UDP and TCP cover it.
func rewrite(offset uint32, address [4]byte) []expr.Any {
	const checksum, ofPayload = 10, 1 // NFT_PAYLOAD_L4CSUM_PSEUDOHDR
	return []expr.Any{
		&expr.Immediate{Register: 1, Data: address[:]},
		&expr.Payload{OperationType: expr.PayloadWrite, SourceRegister: 1, Base: expr.PayloadBaseNetworkHeader, Offset: offset, Len: 4,
			CsumType: expr.CsumTypeInet, CsumOffset: checksum, CsumFlags: ofPayload},
	}
}

// makeOwned makes a table that the kernel deletes when the socket is closed, from Linux 5.12 on (NFT_TABLE_F_OWNER). The
// library does not write flags.
func makeOwned(wire *netlink.Conn) error {
	const owner = 2
	attrs, err := netlink.MarshalAttributes([]netlink.Attribute{
		{Type: unix.NFTA_TABLE_NAME, Data: []byte(table.Name + "\x00")},
		{Type: unix.NFTA_TABLE_FLAGS, Data: binary.BigEndian.AppendUint32(nil, owner)},
	})
	if err != nil {
		return err
	}
	border := []byte{unix.AF_UNSPEC, unix.NFNETLINK_V0, 0, unix.NFNL_SUBSYS_NFTABLES}
	_, err = wire.SendMessages([]netlink.Message{
		{Header: netlink.Header{Type: unix.NFNL_MSG_BATCH_BEGIN, Flags: netlink.Request}, Data: border},
		{
			Header: netlink.Header{Type: unix.NFNL_SUBSYS_NFTABLES<<8 | unix.NFT_MSG_NEWTABLE, Flags: netlink.Request | netlink.Acknowledge | netlink.Create | netlink.Excl},
			Data:   append([]byte{byte(table.Family), unix.NFNETLINK_V0, 0, 0}, attrs...),
		},
		{Header: netlink.Header{Type: unix.NFNL_MSG_BATCH_END, Flags: netlink.Request}, Data: border},
	})
	if err == nil {
		_, err = wire.Receive()
	}
	return err
}

// On kernels before 5.12, what we died of may leave the table behind. Docker's ports are in a set there, for a few seconds at
// a time.
const (
	lifetime   = 3 * time.Second
	renewEvery = time.Second
)

// makeExpiring makes the table, in place of one that was left, and returns what matches a port of the set.
func (r *rules) makeExpiring() ([]expr.Any, error) {
	r.conn.AddTable(table)
	r.conn.DelTable(table)
	r.conn.AddTable(table)
	set := expiring()
	if err := r.conn.AddSet(set, r.alive()); err != nil {
		return nil, err
	}
	return []expr.Any{&expr.Lookup{SourceRegister: 1, SetName: set.Name, SetID: set.ID}}, nil
}

func expiring() *nftables.Set {
	return &nftables.Set{Table: table, Name: "alive", KeyType: nftables.TypeInetService, HasTimeout: true}
}

func (r *rules) alive() (out []nftables.SetElement) {
	ports := []uint16{r.ports.UDP, r.ports.TCP}
	slices.Sort(ports)
	for _, p := range slices.Compact(ports) {
		out = append(out, nftables.SetElement{Key: binary.BigEndian.AppendUint16(nil, p), Timeout: lifetime})
	}
	return out
}

// keepAlive renews the element until the rules are closed. An element that is there keeps its time, so it is made anew.
func (r *rules) keepAlive() {
	tick := time.NewTicker(renewEvery)
	defer tick.Stop()
	for {
		select {
		case <-r.stop:
			return
		case <-tick.C:
		}
		r.conn.FlushSet(expiring())
		_ = r.conn.SetAddElements(expiring(), r.alive()) // fails for elements of another type only
		_ = r.flush()                                    // tried again
	}
}
