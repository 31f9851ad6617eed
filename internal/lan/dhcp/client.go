package dhcp

import (
	"cmp"
	"context"
	crand "crypto/rand"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"strings"
	"sync"
	"time"

	"github.com/insomniacslk/dhcp/dhcpv4"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan"
)

// Errors that callers may need to distinguish, in addition to *NAK.
var (
	ErrNoResponse  = errors.New("no DHCP server responded")
	ErrHostAddress = errors.New("the DHCP server offered this host's own address because it identifies clients by MAC address; configure the host's DHCP client to send a client identifier")
)

// retransmissions lists how long to wait after each transmission of a message, before up to 10% of jitter is
// subtracted. The first delays are shorter than the 4 s of RFC 2131 section 4.1, because a container is waiting to
// start.
var retransmissions = []time.Duration{time.Second, 2 * time.Second, 3 * time.Second, 4 * time.Second, 4 * time.Second, 8 * time.Second, 8 * time.Second}

const (
	// minTransmissions is the number of times that a message is sent even if no server shows any activity.
	minTransmissions = 3
	// busyGap is the longest pause between the replies of a server that is working through a queue. dnsmasq pings each
	// new address for 3 s and serves no other client in the meantime.
	busyGap = 5 * time.Second
	// offerTries is the number of offers to try if requests are answered with a NAK, which happens when two clients
	// were offered the same address.
	offerTries = 3
)

// Client exchanges messages with DHCP servers. The zero value is ready to use and operates in the network namespace of
// the calling thread. Its methods are safe for concurrent use, and return when their context is done or the
// retransmissions are exhausted.
type Client struct {
	// Open opens the interface for one exchange. The default is the Open function of this package.
	Open func(ifname string, mac cluster.MAC) (lan.Wire, error)
	// Random returns a number in [0, 1) for jitter, so that the clients on hosts that booted together do not stay in
	// lockstep. The default is rand.Float64.
	Random func() float64
	// HostNames are the names under which a server may know this host. A client with such a name sends it with a
	// prefix, because the server would otherwise move the name to the client's address in its DNS.
	HostNames []string
	// IsAdditional reports whether an address of this host was leased by this package, as opposed to the host's own DHCP
	// client. It may be nil.
	IsAdditional func(netip.Addr) bool

	lastResponse sync.Map // interface name → time.Time; see LastResponse
}

// LastResponse returns when an exchange on an interface last saw a server reply to any client, including clients on
// other hosts.
func (c *Client) LastResponse(ifname string) time.Time {
	value, _ := c.lastResponse.Load(ifname)
	at, _ := value.(time.Time)
	return at
}

// jitter shortens a duration by a random amount of up to 10%.
func (c *Client) jitter(t time.Duration) time.Duration {
	random := c.Random
	if random == nil {
		random = rand.Float64
	}
	return t - time.Duration(random()*float64(t)/10)
}

// open opens the interface of r. If r has no MAC address, it fills in that of the interface.
func (c *Client) open(r *Request) (lan.Wire, error) {
	if len(r.ClientID) < 2 || len(r.ClientID) > 255 {
		return nil, errors.New("the client identifier must be 2 to 255 bytes long")
	}
	open := c.Open
	if open == nil {
		open = Open
	}
	w, err := open(r.Interface, r.MAC)
	if err != nil {
		return nil, unreachable(err)
	}
	if r.MAC.IsZero() {
		r.MAC = w.MAC()
	}
	return w, nil
}

// unreachable wraps an interface error in ErrNoResponse, because a lease stays valid while its interface is down.
func unreachable(err error) error { return fmt.Errorf("%w: %w", ErrNoResponse, err) }

// Obtain gets a new lease with a DISCOVER, OFFER, REQUEST, ACK exchange. It accepts the first offer unless the request
// is Exact. It retransmits for half a minute, even if no server shows any activity.
func (c *Client) Obtain(ctx context.Context, r Request) (Lease, error) {
	l, err := c.obtain(ctx, r, true)
	if err != nil {
		return Lease{}, fmt.Errorf("obtain an address by DHCP on %s: %w", r.Interface, err)
	}
	return l, nil
}

// Reacquire gets a new lease for the same address after the lease has expired or the server has lost it.
func (c *Client) Reacquire(ctx context.Context, l Lease) (Lease, error) {
	r := l.repeatRequest()
	r.Exact = true
	fresh, err := c.obtain(ctx, r, false)
	if err != nil {
		return Lease{}, fmt.Errorf("reacquire address %s by DHCP on %s: %w", l.Prefix.Addr(), l.Interface, err)
	}
	fresh.Exact = l.Exact
	return fresh, nil
}

// obtain implements the SELECTING and REQUESTING states.
func (c *Client) obtain(ctx context.Context, r Request, persist bool) (l Lease, err error) {
	var only netip.Addr
	if r.Exact {
		only = r.Addr
	}
	w, err := c.open(&r)
	if err != nil {
		return Lease{}, err
	}
	defer w.Close()
	for range offerTries {
		var offer reply
		offer, err = c.exchange(ctx, w, step{clientMessage: discover(r), persist: persist}, Lease{}, func(a reply) verdict {
			switch addr := unicastAddr(a.YourIPAddr); {
			case a.MessageType() != dhcpv4.MessageTypeOffer || !addr.IsValid() || !a.server().IsValid():
				return ignore
			case only.IsValid() && addr != only:
				return fallback // Another server may still offer the right address.
			}
			return accept
		})
		if err != nil {
			return Lease{}, err
		}
		offered := unicastAddr(offer.YourIPAddr)
		// A server that pings an address before offering it never offers the address of a running container. It still
		// grants that address on request if it has no other lease for it, so the REQUEST may differ from the offer.
		addr := cmp.Or(only, offered)
		if c.isPrimary(w, addr) {
			return Lease{}, fmt.Errorf("address %s: %w", addr, ErrHostAddress)
		}
		l, err = c.requestLease(ctx, w, step{clientMessage: request(r, addr, offer), persist: persist && addr == offered}, Lease{})
		_, refused := errors.AsType[*NAK](err)
		isUnanswered := errors.Is(err, ErrNoResponse) && ctx.Err() == nil
		if addr != offered && (refused || isUnanswered) {
			return Lease{}, &NAK{offer.server(), fmt.Sprintf("it offered %s instead", offered)}
		}
		if !refused {
			break
		}
	}
	return l, err
}

// isPrimary reports whether the host has an address that this package does not manage.
func (c *Client) isPrimary(w lan.Wire, a netip.Addr) bool {
	isAdditional := c.IsAdditional != nil && c.IsAdditional(a)
	return w.Has(a) && !isAdditional
}

// sentName returns the host name that a client sends to the server.
func (c *Client) sentName(name string) string {
	for _, own := range c.HostNames {
		label, _, _ := strings.Cut(own, ".")
		if name != "" && (name == own || strings.EqualFold(hostname(name), hostname(label))) {
			return "isthmus-" + label
		}
	}

	return name
}

// Reboot verifies and extends a lease from an earlier run (INIT-REBOOT). Both the request and the reply are broadcast,
// so it does not matter whether the container is running or which server replies. A *NAK error means that the lease is
// no longer valid, and ErrNoResponse means that no server knows the lease.
func (c *Client) Reboot(ctx context.Context, l Lease) (Lease, error) {
	return c.extend(ctx, l, "confirm", step{clientMessage: reboot(l)})
}

// Renew extends a lease with the server that granted it (RENEWING).
func (c *Client) Renew(ctx context.Context, l Lease) (Lease, error) {
	return c.extend(ctx, l, "renew", step{clientMessage: renew(l), toServer: true}, step{clientMessage: reboot(l)})
}

// Rebind extends a lease with any server (REBINDING).
func (c *Client) Rebind(ctx context.Context, l Lease) (Lease, error) {
	return c.extend(ctx, l, "rebind", step{clientMessage: renew(l)}, step{clientMessage: reboot(l)})
}

// step is a message together with the options for sending it.
type step struct {
	clientMessage
	toServer bool // unicast to the server that granted the lease
	persist  bool // send all retransmissions, even if no server shows any activity
}

// extend tries each step in turn until a server replies.
func (c *Client) extend(ctx context.Context, l Lease, verb string, steps ...step) (Lease, error) {
	fail := func(err error) (Lease, error) {
		return Lease{}, fmt.Errorf("%s address %s by DHCP on %s: %w", verb, l.Prefix.Addr(), l.Interface, err)
	}
	w, err := c.open(&l.Request)
	if err != nil {
		return fail(err)
	}
	defer w.Close()
	for _, s := range steps {
		s.MAC = l.MAC
		var fresh Lease
		if fresh, err = c.requestLease(ctx, w, s, l); err == nil {
			return fresh, nil
		}
		if !errors.Is(err, ErrNoResponse) || ctx.Err() != nil {
			break
		}
	}
	return fail(err)
}

// Release returns a lease to the server with a RELEASE message, which is not acknowledged.
func (c *Client) Release(ctx context.Context, l Lease) error {
	if err := c.sendOneWay(ctx, l, release(l), true); err != nil {
		return fmt.Errorf("release address %s by DHCP on %s: %w", l.Prefix.Addr(), l.Interface, err)
	}
	return nil
}

// Decline rejects an unusable lease with a DECLINE message, which is not acknowledged. The server then does not offer
// the address for a while. The why argument is sent for the server's log.
func (c *Client) Decline(ctx context.Context, l Lease, why string) error {
	if err := c.sendOneWay(ctx, l, decline(l, why), false); err != nil {
		return fmt.Errorf("decline address %s by DHCP on %s: %w", l.Prefix.Addr(), l.Interface, err)
	}
	return nil
}

func (c *Client) sendOneWay(ctx context.Context, l Lease, a clientMessage, toServer bool) error {
	if err := ctx.Err(); err != nil {
		return err
	}
	w, err := c.open(&a.Request)
	if err != nil {
		return err
	}
	defer w.Close()
	b, err := a.encode(transaction{id: newXID()})
	if err != nil {
		return err
	}
	return w.Send(encodeFrame(a.path(l, toServer), b))
}

// requestLease sends a REQUEST and returns the lease from the ACK. A NAK is returned as a *NAK error. A NAK from the
// selected server or from the server of l is returned immediately; a NAK from any other server is returned only if no
// ACK arrives.
func (c *Client) requestLease(ctx context.Context, w lan.Wire, s step, l Lease) (Lease, error) {
	asked := time.Now()
	var foreign *NAK
	got, err := c.exchange(ctx, w, s, l, func(got reply) verdict {
		from, kind := got.server(), got.MessageType()
		switch {
		case s.server.IsValid() && from != s.server:
		case kind == dhcpv4.MessageTypeAck, kind == dhcpv4.MessageTypeNak && (from == s.server || from == l.Server):
			return accept
		case kind == dhcpv4.MessageTypeNak:
			foreign = &NAK{from, got.Message()}
		}
		return ignore
	})
	switch {
	case foreign != nil && errors.Is(err, ErrNoResponse):
		return Lease{}, foreign
	case err != nil:
		return Lease{}, err
	case got.MessageType() == dhcpv4.MessageTypeNak:
		return Lease{}, &NAK{got.server(), got.Message()}
	}
	fresh, err := got.lease(s.Request, asked)
	if err != nil {
		return Lease{}, err
	}
	// In the REQUESTING state, the address in the ACK is authoritative. However, an address that is already in use must
	// not change.
	if fresh.Addr != cmp.Or(s.ciaddr, s.Addr) && (l.Prefix.IsValid() || s.Exact) {
		return Lease{}, &NAK{fresh.Server, fmt.Sprintf("it acknowledged %s instead", fresh.Addr)}
	}
	if !fresh.Expires.IsZero() { // RFC 2131 section 4.4.5
		fresh.Rebind = fresh.Renew.Add(c.jitter(fresh.Rebind.Sub(fresh.Renew)))
		fresh.Renew = asked.Add(c.jitter(fresh.Renew.Sub(asked)))
	}
	return fresh, nil
}

// verdict determines how an exchange treats a reply.
type verdict int

const (
	ignore   verdict = iota
	fallback         // returned if no reply is accepted before the next retransmission is due
	accept
)

// exchange retransmits a message until it gets a usable reply. A request for a new lease continues beyond
// minTransmissions while a server is replying to other clients, because the request is then probably waiting in the
// server's queue. A request for an existing lease does not, because a server that has lost the lease never replies.
func (c *Client) exchange(ctx context.Context, w lan.Wire, s step, l Lease, judge func(reply) verdict) (reply, error) {
	s.Hostname = c.sentName(s.Hostname)

	t, start := s.offerTxn, time.Now()
	follows := t != transaction{}
	if !follows {
		t.id = newXID()
	}
	for sent, wait := range retransmissions {
		queued := !l.Prefix.IsValid() && time.Since(c.LastResponse(s.Interface)) <= busyGap
		if sent >= minTransmissions && !s.persist && !queued {
			break
		}
		if !follows {
			t.since = time.Since(start)
		}
		b, err := s.encode(t)
		if err != nil {
			return reply{}, err
		}
		if err := w.Send(encodeFrame(s.path(l, s.toServer), b)); err != nil {
			return reply{}, unreachable(err)
		}
		got, err := c.await(ctx, w, s.clientMessage, t, c.jitter(wait), judge)
		if err != nil || got.DHCPv4 != nil {
			return got, err
		}
	}
	return reply{}, ErrNoResponse
}

// await returns the best reply that arrives within wait, or the zero value if there is none.
func (c *Client) await(ctx context.Context, w lan.Wire, q clientMessage, t transaction, wait time.Duration, judge func(reply) verdict) (best reply, err error) {
	within, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	for {
		frame, err := w.Receive(within)
		switch {
		case errors.Is(ctx.Err(), context.DeadlineExceeded):
			return reply{}, fmt.Errorf("%w (%w)", ErrNoResponse, ctx.Err())
		case ctx.Err() != nil:
			return reply{}, ctx.Err()
		case errors.Is(err, context.DeadlineExceeded):
			return best, nil
		case err != nil:
			return reply{}, unreachable(err)
		}
		got, ok := parseReply(frame)
		if !ok {
			continue
		}
		c.lastResponse.Store(q.Interface, time.Now())
		if got.txn = t; !got.isReplyTo(q, t) {
			continue
		}
		switch judge(got) {
		case accept:
			return got, nil
		case fallback:
			if best.DHCPv4 == nil {
				best = got
			}
		}
	}
}

func newXID() (xid dhcpv4.TransactionID) {
	crand.Read(xid[:])
	return xid
}
