package linux

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/google/nftables"
	"github.com/mdlayher/netlink"
)

// nftTimeout limits the use of one nftables socket. It is longer than the timeout of other netlink requests because it
// covers a whole transaction or dump, which can have many thousands of messages.
const nftTimeout = 20 * time.Second

// nftDialer opens connections to nftables in the network namespace of the calling thread. The library sets no deadline itself.
type nftDialer struct {
	timeout time.Duration
	options []nftables.SockOption // for tests
}

func (d nftDialer) socketOptions(more ...nftables.SockOption) nftables.ConnOption {
	deadline := func(c *netlink.Conn) error { return c.SetDeadline(time.Now().Add(d.timeout)) }
	return nftables.WithSockOptions(slices.Concat(more, d.options, []nftables.SockOption{deadline})...)
}

// reader opens a connection that uses one socket for all requests. Close it with CloseLasting.
func (d nftDialer) reader() (*nftables.Conn, error) {
	return nftables.New(nftables.AsLasting(), d.socketOptions())
}

// transact sends the changes that add queues as one transaction.
//
// The batch goes to the kernel as one message, which the send buffer must hold, and the kernel queues all replies before the first
// is read. The default buffers are too small for more than about 200 networks.
//
// The library waits for one reply per message. The kernel sends a single error instead if it runs out of memory or rejects the
// whole batch (nfnetlink_rcv_batch in net/netfilter/nfnetlink.c). Only the deadline ends that wait.
func (d nftDialer) transact(add func(*nftables.Conn) error) error {
	const limit = 64 << 20 // bytes; the kernel allocates only what is used
	conn, err := nftables.New(d.socketOptions(
		func(c *netlink.Conn) error { return c.SetWriteBuffer(limit) },
		func(c *netlink.Conn) error { return c.SetReadBuffer(limit) },
	))
	if err == nil {
		err = add(conn)
	}
	if err == nil {
		err = conn.Flush()
	}
	if !errors.Is(err, os.ErrDeadlineExceeded) {
		return err
	}
	// The library reports a timeout for each missing reply. Only the first error indicates the cause.
	return fmt.Errorf("the kernel did not acknowledge the whole transaction within %s: %w", d.timeout, firstCause(err))
}

// firstCause returns the first of the errors that the library joined.
func firstCause(err error) error {
	for {
		var joined interface{ Unwrap() []error }
		if !errors.As(err, &joined) {
			return err
		}
		err = joined.Unwrap()[0]
	}
}
