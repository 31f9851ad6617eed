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
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/nftconn"
)

// rules is the fallback for kernels without sk_lookup. It is an nftables table in one sandbox that rewrites the
// destination address after Docker's NAT.
type rules struct {
	conn  *nftconn.Conn
	ports Ports
	// stop stops keepAlive. It is set only on kernels that cannot delete the table when this process dies.
	stop    chan struct{}
	renewal sync.WaitGroup
}

var table = &nftables.Table{Name: "isthmus", Family: nftables.TableFamilyIPv4}

// createTable is a variable so that tests can simulate older kernels.
var createTable = (*nftconn.Conn).CreateOwnedTable

// openRules creates the table in the network namespace of the calling thread.
func openRules(docker Ports) (*rules, error) {
	conn, err := nftconn.Dialer{Timeout: replyTimeout}.Dial()
	if err != nil {
		return nil, err
	}

	r := &rules{conn: conn, ports: docker}
	if err := r.create(); err != nil {
		return nil, errors.Join(fmt.Errorf("create nftables table: %w", err), r.Close())
	}

	if r.stop != nil {
		r.renewal.Go(r.keepAlive)
	}

	return r, nil
}

// replyTimeout limits the wait for nftables.
const replyTimeout = 5 * time.Second

func (r *rules) create() error {
	var alive []expr.Any

	err := createTable(r.conn, table)
	if errors.Is(err, unix.EINVAL) || errors.Is(err, unix.EOPNOTSUPP) {
		r.stop = make(chan struct{})
		alive, err = r.createExpiring()
	}
	if err != nil {
		return err
	}

	r.add(alive)

	return r.conn.Flush()
}

// Close deletes the table immediately. The kernel would otherwise delete it shortly after the socket is closed.
func (r *rules) Close() error {
	if r.stop != nil {
		close(r.stop)
		r.renewal.Wait()
	}

	r.conn.DelTable(table)

	err := r.conn.Flush()
	if errors.Is(err, unix.ENOENT) {
		err = nil
	}

	return errors.Join(err, r.conn.Close())
}

// add adds the chains. Queries are rewritten after all of the container's rules have seen them, and TCP replies are
// rewritten back before any of those rules see them. UDP replies already have the correct source address. alive
// contains the expressions that match the port in register 1 only while this process is running.
func (r *rules) add(alive []expr.Any) {
	chain := func(name string, hook *nftables.ChainHook, priority nftables.ChainPriority) *nftables.Chain {
		return r.conn.AddChain(&nftables.Chain{
			Name:     name,
			Table:    table,
			Type:     nftables.ChainTypeFilter,
			Hooknum:  hook,
			Priority: &priority,
		})
	}

	const (
		source, destination = 12, 16 // offsets in the IP header
		from, to            = 0, 2   // offsets of the ports in the UDP and TCP headers
	)

	queries := chain("queries", nftables.ChainHookInput, 300)
	answers := chain("answers", nftables.ChainHookOutput, -350)

	for _, p := range []struct {
		protocol byte
		port     uint16
	}{{unix.IPPROTO_UDP, r.ports.UDP}, {unix.IPPROTO_TCP, r.ports.TCP}} {
		r.conn.AddRule(&nftables.Rule{
			Table: table,
			Chain: queries,
			Exprs: slices.Concat(
				ip(source), []expr.Any{&expr.Cmp{Op: expr.CmpOpNeq, Register: 1, Data: pluginIP[:]}},
				ip(destination), equals(dockerIP[:]), port(p.protocol, to, p.port), alive, rewrite(destination, pluginIP),
			),
		})
	}

	r.conn.AddRule(&nftables.Rule{
		Table: table,
		Chain: answers,
		Exprs: slices.Concat(
			ip(source), equals(pluginIP[:]), port(unix.IPPROTO_TCP, from, r.ports.TCP), rewrite(source, dockerIP),
		),
	})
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

// rewrite writes an address into the IP header, and updates the IP checksum and the UDP or TCP checksum.
func rewrite(offset uint32, address [4]byte) []expr.Any {
	const checksum, ofPayload = 10, 1 // NFT_PAYLOAD_L4CSUM_PSEUDOHDR

	return []expr.Any{
		&expr.Immediate{Register: 1, Data: address[:]},
		&expr.Payload{
			OperationType:  expr.PayloadWrite,
			SourceRegister: 1,
			Base:           expr.PayloadBaseNetworkHeader,
			Offset:         offset,
			Len:            4,
			CsumType:       expr.CsumTypeInet,
			CsumOffset:     checksum,
			CsumFlags:      ofPayload,
		},
	}
}

// On kernels before 5.12, the table remains if this process crashes. The rules there match Docker's ports through a set
// whose elements expire after a few seconds unless they are renewed.
const (
	lifetime   = 3 * time.Second
	renewEvery = time.Second
)

// createExpiring creates the table, replacing any leftover one, and returns the expressions that match a port in the
// expiring set.
func (r *rules) createExpiring() ([]expr.Any, error) {
	r.conn.RecreateTable(table)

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

// keepAlive renews the set's elements until the rules are closed. Adding an existing element does not reset its
// timeout, so the set is flushed first.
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
		_ = r.conn.SetAddElements(expiring(), r.alive()) // fails only for elements of the wrong type
		_ = r.conn.Flush()                               // retried at the next tick
	}
}
