package gossip

import (
	"context"
	"fmt"
	"net/netip"
	"time"

	"github.com/hashicorp/memberlist"
	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
)

const (
	// rootEvery is how often an idle host sends its root hash to another one.
	rootEvery = time.Second
	// Every exchangeEvery-th time there is an exchange instead: datagrams may be
	// blocked where streams are not.
	exchangeEvery = 10
	// A host that has had no news for quietAfter does both quietFactor times more rarely. One that has some does not, and whoever
	// gets its root fetches them.
	quietAfter  = time.Minute
	quietFactor = 6
	// minInterval is the least time between two exchanges while there is something
	// to fetch or to pass on.
	minInterval = 200 * time.Millisecond
	// maxWait is how long an exchange may last before the next one begins beside
	// it, so that a peer that just died does not delay the others.
	maxWait         = 500 * time.Millisecond
	parallelCalls   = 4
	parallelAnswers = 16

	dialTimeout     = 3 * time.Second
	exchangeTimeout = 20 * time.Second
)

// keepSynced decides when to exchange streams with whom.
func (c *Cluster) keepSynced(m *membership, g *errgroup.Group) error {
	slots := make(chan struct{}, parallelCalls)
	var last time.Time
	root, news, skipped := c.root(), time.Now(), 0
	for rounds := 1; ; {
		requested := false
		timer := time.NewTimer(c.random.jitter(rootEvery))
		select {
		case <-m.ctx.Done():
		case <-c.syncSoon:
			requested = true
			sleep(m.ctx, minInterval-time.Since(last))
		case <-timer.C:
		}
		timer.Stop()
		if m.ctx.Err() != nil {
			return m.ctx.Err()
		}
		c.renewEpoch()
		c.Review()
		c.mu.Lock()
		c.settle()
		settled := c.settled
		c.mu.Unlock()
		if now := c.root(); now != root || requested || !settled {
			root, news = now, time.Now()
		}
		if skipped = (skipped + 1) % quietFactor; skipped > 0 && time.Since(news) > quietAfter {
			continue
		}
		if !requested {
			rounds++
			if settled && rounds%exchangeEvery != 0 {
				c.sendRoot(m)
				continue
			}
		}
		peer, addr, ok := c.syncPartner()
		if !ok {
			continue
		}
		last = time.Now()
		select {
		case slots <- struct{}{}:
		default:
			continue
		}
		done := make(chan struct{})
		g.Go(func() error {
			defer close(done)
			if err := c.exchange(m.ctx, peer, addr); err != nil && m.ctx.Err() == nil {
				c.log.WithError(err).WithField("host", peer.Short()).Debug("outgoing record exchange failed")
			}
			<-slots
			return nil
		})
		waiting := time.NewTimer(maxWait)
		select {
		case <-done:
		case <-waiting.C:
		}
		waiting.Stop()
	}
}

// sendRoot sends the root hash to one host, which starts an exchange if its own
// differs.
func (c *Cluster) sendRoot(m *membership) {
	c.mu.Lock()
	peer, ok := pick(c.random, c.alivePeers())
	var addr netip.AddrPort
	if ok {
		addr = c.book.hosts[peer].Addresses[0]
	}
	c.mu.Unlock()
	if ok {
		c.sendMessage(m, peer, addr, c.rootMessage())
	}
}

// syncPartner picks the peer of an exchange: one that has something this host
// lacks, else any that is alive.
func (c *Cluster) syncPartner() (cluster.HostID, netip.AddrPort, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for owner, s := range c.outdated {
		if time.Since(s.at) > sightingAge {
			delete(c.outdated, owner)
		}
	}
	var candidates []cluster.HostID
	for id := range c.syncWith {
		if h := c.book.hosts[id]; h != nil && h.refused == nil && len(h.Addresses) > 0 {
			candidates = append(candidates, id)
		}
	}
	clear(c.syncWith)
	for owner := range c.outdated {
		if h := c.book.hosts[owner]; h != nil && h.active() {
			candidates = append(candidates, owner)
		}
	}
	peer, ok := pick(c.random, candidates)
	if !ok {
		peer, ok = pick(c.random, c.alivePeers())
	}
	if !ok {
		return "", netip.AddrPort{}, false
	}
	return peer, c.book.hosts[peer].Addresses[0], true
}

// exchange calls a peer and exchanges streams with it.
func (c *Cluster) exchange(ctx context.Context, peer cluster.HostID, addr netip.AddrPort) error {
	dialing, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	conn, err := c.dialer.dial(dialing, addr, transport.Sync, peer)
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	return c.runExchange(conn, (*session).call)
}

// answerExchanges serves the exchanges that others begin, until ctx ends.
func (c *Cluster) answerExchanges(ctx context.Context) error {
	l := c.net.Listener(transport.Sync)
	defer context.AfterFunc(ctx, func() { _ = l.Close() })()
	var g errgroup.Group
	g.SetLimit(parallelAnswers)
	for {
		conn, err := l.Accept()
		if err != nil {
			_ = g.Wait() // the goroutines return nil
			return fmt.Errorf("accept record exchange: %w", err)
		}
		g.Go(func() error {
			defer conn.Close()
			defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
			peer := conn.(peerConn)
			if c.reject(peer.Peer()) {
				return nil
			}
			if err := c.runExchange(peer, (*session).answer); err != nil && ctx.Err() == nil {
				c.log.WithError(err).WithField("host", peer.Peer().Short()).Debug("incoming record exchange failed")
			}
			return nil
		})
	}
}

// runExchange runs one end of an exchange, and follows up its outcome.
func (c *Cluster) runExchange(conn peerConn, end func(*session) error) error {
	_ = conn.SetDeadline(time.Now().Add(exchangeTimeout)) // only a closed conn fails, and then so does the exchange
	c.mu.Lock()
	s := &session{ReadWriter: conn, replica: c.state, random: c.random, budget: exchangeBudget, complete: c.settled && c.hasPublished}
	c.mu.Unlock()
	err := end(s)
	c.mu.Lock()
	defer c.mu.Unlock()
	if s.invalid != nil && err == nil {
		err = s.invalid
	}
	// What is new here is new for others as well, and what this peer could not
	// give another one can.
	if s.changed > 0 || s.more || len(c.outdated) > 0 {
		notify.Send(c.syncSoon)
	}
	if err == nil && !s.more {
		if c.firstExchange.IsZero() {
			c.firstExchange = time.Now()
		}
		c.peerSettled = c.peerSettled || s.peerComplete
		c.settle()
	}
	return err
}

// renewEpoch begins a new epoch of the own stream when others have a version of
// it that this run did not make.
func (c *Cluster) renewEpoch() {
	c.mu.Lock()
	due := c.table.needsNewEpoch() && time.Since(c.lastRenewal) > time.Second
	epoch := c.table.seenEpoch + 1
	c.mu.Unlock()
	if !due {
		return
	}
	c.log.WithField("epoch", epoch).Warn("other hosts have newer records of this host; either its state was rolled back or another machine runs a clone of it")
	if err := storeEpoch(c.cfg.DB, epoch); err != nil {
		c.log.WithError(err).Error("cannot store the epoch")
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.lastRenewal = time.Now()
	c.table.beginEpoch(epoch)
	notify.Send(c.published)
}

// Datagrams between the hosts, beside memberlist's own. An update contains the
// newest version of a stream, signed, and as many of its newest changes as fit.
const (
	// msgGossip is an update that memberlist spreads: a host that learned
	// something from it broadcasts it again.
	msgGossip byte = 1 + iota
	// msgDirect is an update that its owner sends to each host itself. It is not
	// broadcast again: the owner's gossip reaches the hosts that missed it.
	msgDirect
	// msgRoot is a host's id and root hash. If the receiver's root differs, it
	// starts an exchange.
	msgRoot
)

const (
	// maxDirect is to how many hosts an owner sends a change itself. The usual
	// change is then known everywhere after one network delay, instead of two to
	// four rounds of gossip (gossipEvery). In a larger cluster gossip does the rest.
	maxDirect = 64
	// batchTime collects the changes of a burst. After repeatTime the last one is
	// sent again, so that one lost datagram does not cost a second.
	batchTime  = 20 * time.Millisecond
	repeatTime = 150 * time.Millisecond
	// sightingAge is how long this host looks for a version that it heard of.
	sightingAge = 10 * time.Second
)

// broadcast is an update in memberlist's queue. A newer one of the same owner
// replaces it, so the queue is never longer than the list of hosts.
type broadcast struct {
	owner cluster.HostID
	msg   []byte
}

var _ memberlist.NamedBroadcast = broadcast{}

func (b broadcast) Name() string    { return string(b.owner) }
func (b broadcast) Message() []byte { return b.msg }
func (b broadcast) Finished()       {}
func (b broadcast) Invalidates(other memberlist.Broadcast) bool {
	o, ok := other.(broadcast)
	return ok && o.owner == b.owner
}

// sendUpdates sends changes of the own stream to the others.
func (c *Cluster) sendUpdates(m *membership) error {
	repeat := time.NewTimer(0)
	<-repeat.C // stopped and empty: nothing to repeat yet
	for {
		select {
		case <-m.ctx.Done():
			repeat.Stop()
			return m.ctx.Err()
		case <-c.published:
			c.sendUpdate(m, true)
			repeat.Reset(repeatTime)
			sleep(m.ctx, batchTime)
		case <-repeat.C:
			c.sendUpdate(m, false)
		}
	}
}

// sendUpdate sends the newest version of the own stream, and broadcasts it if it
// is new.
func (c *Cluster) sendUpdate(m *membership, isNew bool) {
	c.mu.Lock()
	u, ok := c.table.newest(c.self, m.maxUpdate-1)
	kind := msgDirect
	if c.stopping { // there will be no gossip of the owner's
		kind = msgGossip
	}
	peers := c.alivePeers()
	c.random.shuffle(len(peers), func(i, j int) { peers[i], peers[j] = peers[j], peers[i] })
	to := make(map[cluster.HostID]netip.AddrPort, maxDirect)
	for _, id := range peers[:min(len(peers), maxDirect)] {
		to[id] = c.book.hosts[id].Addresses[0]
	}
	c.mu.Unlock()
	if !ok {
		return
	}
	if isNew {
		c.queue.QueueBroadcast(broadcast{c.self, appendUpdate([]byte{msgGossip}, u)})
	}
	msg := appendUpdate([]byte{kind}, u)
	for id, a := range to {
		c.sendMessage(m, id, a, msg)
	}
}

// sendMessage sends a datagram, which may be lost.
func (c *Cluster) sendMessage(m *membership, id cluster.HostID, a netip.AddrPort, msg []byte) {
	err := m.list.SendToAddress(memberlist.Address{Addr: a.String(), Name: string(id)}, msg)
	if err != nil {
		c.log.WithError(err).WithField("host", id.Short()).Debug("cannot send gossip datagram")
	}
}

// NotifyMsg passes a copy to receiveMessages. When that is busy the message is
// lost, as any datagram may be.
func (d *delegate) NotifyMsg(b []byte) {
	select {
	case d.messages <- append([]byte(nil), b...):
	default:
	}
}

func (c *Cluster) receiveMessages(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case msg := <-c.messages:
			c.handleMessage(msg)
		}
	}
}

func (c *Cluster) handleMessage(msg []byte) {
	d := decoder{b: msg}
	switch kind := d.byte(); kind {
	case msgRoot:
		peer := d.host()
		root := d.bytes(32)
		if !d.failed && [32]byte(root) != c.root() {
			c.mu.Lock()
			c.requestSync(peer)
			c.mu.Unlock()
		}
	case msgGossip, msgDirect:
		u := d.update()
		if d.failed {
			return
		}
		if c.mergeBroadcast(u) && kind == msgGossip {
			c.queue.QueueBroadcast(broadcast{u.owner(), msg})
		}
	}
}
