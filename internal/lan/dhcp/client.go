package dhcp

import (
	"cmp"
	"context"
	crand "crypto/rand"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"sync"
	"time"

	"github.com/insomniacslk/dhcp/dhcpv4"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan"
)

// What a caller may want to tell apart, besides *NAK.
var (
	ErrSilent = errors.New("no DHCP server responded")
	ErrOwn    = errors.New("the DHCP server offered this host's own address because it identifies clients by MAC address; configure the host's DHCP client to send a client identifier")
)

// retransmissions are the waits after each copy of a message, less up to a tenth. They begin below the 4 s of RFC 2131
// section 4.1, because a container is waiting.
var retransmissions = []time.Duration{time.Second, 2 * time.Second, 3 * time.Second, 4 * time.Second, 4 * time.Second, 8 * time.Second, 8 * time.Second}

const (
	// minCopies is how many copies are sent although no server shows any activity.
	minCopies = 3
	// busyGap is the longest pause of a server that is working through a queue. dnsmasq pings each new address for 3 s,
	// and serves no other client meanwhile.
	busyGap = 5 * time.Second
	// offerTries is how many offers may be followed by a NAK, as when two clients were offered one address.
	offerTries = 3
)

// Client exchanges messages with DHCP servers. The zero
// value is ready for use in the namespace of the calling thread. Its methods
// are safe for concurrent use, and bounded by their ctx and by the retransmissions.
type Client struct {
	// Open opens the interface for one exchange; nil: the package's Open.
	Open func(ifname string, mac cluster.MAC) (lan.Wire, error)
	// Random draws from [0, 1), so that the clients of hosts that booted together
	// do not speak at the same time for ever; nil: rand.Float64.
	Random func() float64

	heard sync.Map // interface name → time.Time, see LastHeard
}

// LastHeard returns when an exchange on an interface last saw a server answer any client, including those of other hosts.
func (c *Client) LastHeard(ifname string) time.Time {
	value, _ := c.heard.Load(ifname)
	at, _ := value.(time.Time)
	return at
}

// sooner takes up to a tenth off a time.
func (c *Client) sooner(t time.Duration) time.Duration {
	random := c.Random
	if random == nil {
		random = rand.Float64
	}
	return t - time.Duration(random()*float64(t)/10)
}

// open opens the interface of r, and completes r.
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

// unreachable marks an error of the interface as silence: a lease stays valid while its interface is down.
func unreachable(err error) error { return fmt.Errorf("%w: %w", ErrSilent, err) }

// Obtain gets an address for a client that has none: DISCOVER, OFFER, REQUEST, ACK. It takes the first offer, unless the
// request is Exact. It keeps retransmitting for half a minute, also on a silent LAN.
func (c *Client) Obtain(ctx context.Context, r Request) (Lease, error) {
	l, err := c.obtain(ctx, r, true)
	if err != nil {
		return Lease{}, fmt.Errorf("obtain an address by DHCP on %s: %w", r.Interface, err)
	}
	return l, nil
}

// Regain gets a new lease of the same address, after the lease has expired or the server has forgotten it.
func (c *Client) Regain(ctx context.Context, l Lease) (Lease, error) {
	r := l.again()
	r.Exact = true
	fresh, err := c.obtain(ctx, r, false)
	if err != nil {
		return Lease{}, fmt.Errorf("reacquire address %s by DHCP on %s: %w", l.Prefix.Addr(), l.Interface, err)
	}
	fresh.Exact = l.Exact
	return fresh, nil
}

// obtain runs the states SELECTING and REQUESTING.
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
		var offer answer
		offer, err = c.exchange(ctx, w, step{ask: discover(r), persist: persist}, Lease{}, func(a answer) verdict {
			switch addr := addrOf(a.YourIPAddr); {
			case a.MessageType() != dhcpv4.MessageTypeOffer || !addr.IsValid() || !a.server().IsValid():
				return ignore
			case only.IsValid() && addr != only:
				return secondBest // Another server may still offer the right address.
			}
			return accept
		})
		if err != nil {
			return Lease{}, err
		}
		offered := addrOf(offer.YourIPAddr)
		// A server that pings before it offers never offers the address of a running container. It does grant that
		// address on request if it has no other lease for it, so the REQUEST may differ from the offer.
		addr := cmp.Or(only, offered)
		if w.Has(addr) {
			return Lease{}, fmt.Errorf("address %s: %w", addr, ErrOwn)
		}
		l, err = c.grant(ctx, w, step{ask: request(r, addr, offer), persist: persist && addr == offered}, Lease{})
		_, refused := errors.AsType[*NAK](err)
		if addr != offered && (refused || errors.Is(err, ErrSilent) && ctx.Err() == nil) {
			return Lease{}, &NAK{offer.server(), fmt.Sprintf("it offered %s instead", offered)}
		}
		if !refused {
			break
		}
	}
	return l, err
}

// Reboot asks whether a lease from an earlier run still holds, and extends it:
// INIT-REBOOT. The question and its answer are broadcast, so that it matters
// neither whether the container is up nor which server answers. *NAK: it does
// not hold; ErrSilent: no server knows it.
func (c *Client) Reboot(ctx context.Context, l Lease) (Lease, error) {
	return c.extend(ctx, l, "confirm", step{ask: reboot(l)})
}

// Renew extends a lease at the server that gave it: RENEWING.
func (c *Client) Renew(ctx context.Context, l Lease) (Lease, error) {
	return c.extend(ctx, l, "renew", step{ask: renew(l), toServer: true}, step{ask: reboot(l)})
}

// Rebind extends a lease at any server: REBINDING.
func (c *Client) Rebind(ctx context.Context, l Lease) (Lease, error) {
	return c.extend(ctx, l, "rebind", step{ask: renew(l)}, step{ask: reboot(l)})
}

// step is a message and how it is sent.
type step struct {
	ask
	toServer bool // unicast to the server of the lease
	persist  bool // all retransmissions are sent, even if no server shows activity
}

// extend tries one question after the other until one is answered.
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
		if fresh, err = c.grant(ctx, w, s, l); err == nil {
			return fresh, nil
		}
		if !errors.Is(err, ErrSilent) || ctx.Err() != nil {
			break
		}
	}
	return fail(err)
}

// Release gives a lease back: RELEASE, which nobody answers.
func (c *Client) Release(ctx context.Context, l Lease) error {
	if err := c.tell(ctx, l, release(l), true); err != nil {
		return fmt.Errorf("release address %s by DHCP on %s: %w", l.Prefix.Addr(), l.Interface, err)
	}
	return nil
}

// Decline gives a lease back that cannot be used, so that the server does not
// offer the address for a while: DECLINE, which nobody answers. why is for its
// log.
func (c *Client) Decline(ctx context.Context, l Lease, why string) error {
	if err := c.tell(ctx, l, decline(l, why), false); err != nil {
		return fmt.Errorf("decline address %s by DHCP on %s: %w", l.Prefix.Addr(), l.Interface, err)
	}
	return nil
}

func (c *Client) tell(ctx context.Context, l Lease, a ask, toServer bool) error {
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
	return w.Send(wrap(a.path(l, toServer), b))
}

// grant sends a REQUEST and returns the lease in the ACK. A NAK is returned as *NAK: at once if it comes from the selected
// server or from the server of l, and from any other server only if no ACK arrives.
func (c *Client) grant(ctx context.Context, w lan.Wire, s step, l Lease) (Lease, error) {
	asked := time.Now()
	var foreign *NAK
	got, err := c.exchange(ctx, w, s, l, func(got answer) verdict {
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
	case foreign != nil && errors.Is(err, ErrSilent):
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
	// In the state REQUESTING the ACK decides. An address that is in use cannot change.
	if fresh.Addr != cmp.Or(s.ciaddr, s.Addr) && (l.Prefix.IsValid() || s.Exact) {
		return Lease{}, &NAK{fresh.Server, fmt.Sprintf("it acknowledged %s instead", fresh.Addr)}
	}
	if !fresh.Expires.IsZero() { // RFC 2131 section 4.4.5
		fresh.Rebind = fresh.Renew.Add(c.sooner(fresh.Rebind.Sub(fresh.Renew)))
		fresh.Renew = asked.Add(c.sooner(fresh.Renew.Sub(asked)))
	}
	return fresh, nil
}

// verdict says what an exchange does with a reply.
type verdict int

const (
	ignore     verdict = iota
	secondBest         // returned if nothing is accepted before the next retransmission is due
	accept
)

// exchange retransmits a message until it gets a usable reply. A request for a new lease continues beyond minCopies while
// a server is answering other clients, because it is then probably waiting in the server's queue. A request for an existing
// lease does not, because a server that has forgotten the lease stays silent.
func (c *Client) exchange(ctx context.Context, w lan.Wire, s step, l Lease, judge func(answer) verdict) (answer, error) {
	t, start := s.goesOn, time.Now()
	follows := t != transaction{}
	if !follows {
		t.id = newXID()
	}
	for copies, wait := range retransmissions {
		queued := !l.Prefix.IsValid() && time.Since(c.LastHeard(s.Interface)) <= busyGap
		if copies >= minCopies && !s.persist && !queued {
			break
		}
		if !follows {
			t.since = time.Since(start)
		}
		b, err := s.encode(t)
		if err != nil {
			return answer{}, err
		}
		if err := w.Send(wrap(s.path(l, s.toServer), b)); err != nil {
			return answer{}, unreachable(err)
		}
		got, err := c.await(ctx, w, s.ask, t, c.sooner(wait), judge)
		if err != nil || got.DHCPv4 != nil {
			return got, err
		}
	}
	return answer{}, ErrSilent
}

// await returns the best reply that arrives within wait, or the zero answer.
func (c *Client) await(ctx context.Context, w lan.Wire, q ask, t transaction, wait time.Duration, judge func(answer) verdict) (best answer, err error) {
	within, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	for {
		frame, err := w.Receive(within)
		switch {
		case errors.Is(ctx.Err(), context.DeadlineExceeded):
			return answer{}, fmt.Errorf("%w (%w)", ErrSilent, ctx.Err())
		case ctx.Err() != nil:
			return answer{}, ctx.Err()
		case errors.Is(err, context.DeadlineExceeded):
			return best, nil
		case err != nil:
			return answer{}, unreachable(err)
		}
		got, ok := parseAnswer(frame)
		if !ok {
			continue
		}
		c.heard.Store(q.Interface, time.Now())
		if got.of = t; !got.answers(q, t) {
			continue
		}
		switch judge(got) {
		case accept:
			return got, nil
		case secondBest:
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
