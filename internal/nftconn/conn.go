package nftconn

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"time"

	"github.com/google/nftables"
	"github.com/mdlayher/netlink"
)

// Dialer opens connections to nftables in the network namespace of the calling thread.
type Dialer struct {
	// Timeout limits each transaction, and the reads between two transactions. The library waits for one reply per
	// message, and sets no deadline. The kernel sends a single error instead if it runs out of memory or rejects a whole
	// batch (nfnetlink_rcv_batch in net/netfilter/nfnetlink.c).
	Timeout time.Duration
	Options []nftables.SockOption // for tests
}

// bufferSize is the size of the socket buffers, of which the kernel allocates only what is used. A batch is one message,
// and the kernel queues all replies before the first is read. The default is too small for about 200 networks.
const bufferSize = 64 << 20

// Conn is a connection with one socket. After a failed transaction, the socket may have unread replies, so the caller must
// close or reopen the connection.
type Conn struct {
	*nftables.Conn

	dialer  Dialer
	socket  *netlink.Conn
	queued  queued
	commits uint32 // successful transactions, each of which has incremented the generation
}

// Dial opens a connection.
func (d Dialer) Dial() (*Conn, error) {
	c := &Conn{dialer: d}
	if err := c.open(); err != nil {
		return nil, err
	}

	return c, nil
}

// Transact sends the changes that queue adds as one transaction, on a new connection.
func (d Dialer) Transact(queue func(*Conn) error) error {
	c, err := d.Dial()
	if err != nil {
		return err
	}
	defer c.Close()

	if err := queue(c); err != nil {
		return err
	}

	return c.Flush()
}

func (c *Conn) open() (err error) {
	prepare := func(socket *netlink.Conn) error {
		c.socket = socket
		return errors.Join(socket.SetWriteBuffer(bufferSize), socket.SetReadBuffer(bufferSize), c.renewDeadline())
	}
	options := append([]nftables.SockOption{prepare}, c.dialer.Options...)

	c.Conn, err = nftables.New(nftables.AsLasting(), nftables.WithSockOptions(options...))
	if err != nil {
		return fmt.Errorf("connect to nftables: %w", explainNoTables(err))
	}

	return nil
}

func (c *Conn) renewDeadline() error { return c.socket.SetDeadline(time.Now().Add(c.dialer.Timeout)) }

// Close closes the socket. After a transaction, the kernel blocks the call for some milliseconds, until it has freed the
// old rules.
func (c *Conn) Close() error { return c.socket.Close() }

// Reopen replaces the socket. The calling thread must still be in the same network namespace.
func (c *Conn) Reopen() error {
	go c.socket.Close()

	return c.open()
}

// Flush sends the queued changes, of which there must be at least one, as a transaction.
func (c *Conn) Flush() error {
	sent := c.queued
	c.queued = queued{}

	err := errors.Join(c.renewDeadline(), c.Conn.Flush())
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return fmt.Errorf("the kernel did not acknowledge the whole transaction within %s: %w", c.dialer.Timeout, firstCause(err))
	}
	if err != nil {
		return c.dialer.explain(explainBuffers(firstCause(err)), sent)
	}

	c.commits++

	return nil
}

// firstCause returns the first of the errors that the library joined. The others are its consequences.
func firstCause(err error) error {
	for {
		var joined interface{ Unwrap() []error }
		if !errors.As(err, &joined) {
			return err
		}
		err = joined.Unwrap()[0]
	}
}

// RemoveTable queues the deletion of a table that may not exist.
func (c *Conn) RemoveTable(t *nftables.Table) { c.DelTable(c.AddTable(t)) }

// setIDs serializes the creation of sets, for which the library increments a global variable without a lock.
var setIDs sync.Mutex

// AddSet queues a named set with any number of elements, and assigns its ID.
func (c *Conn) AddSet(s *nftables.Set, elements []nftables.SetElement) error {
	setIDs.Lock()
	defer setIDs.Unlock()

	if err := c.Conn.AddSet(s, nil); err != nil {
		return err
	}

	return c.SetAddElements(s, elements)
}

// SetAddElements queues the addition of any number of elements.
func (c *Conn) SetAddElements(s *nftables.Set, elements []nftables.SetElement) error {
	return inChunks(c.Conn.SetAddElements, s, elements)
}

// SetDeleteElements queues the deletion of any number of elements.
func (c *Conn) SetDeleteElements(s *nftables.Set, elements []nftables.SetElement) error {
	return inChunks(c.Conn.SetDeleteElements, s, elements)
}

// inChunks passes elements to change in portions that fit the 16-bit length of a netlink attribute.
func inChunks(change func(*nftables.Set, []nftables.SetElement) error, set *nftables.Set, elements []nftables.SetElement) error {
	for chunk := range slices.Chunk(elements, 400) {
		if err := change(set, chunk); err != nil {
			return err
		}
	}

	return nil
}
