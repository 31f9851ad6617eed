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
	// rootInterval is how often an idle host sends its root hash to a random peer.
	rootInterval = time.Second
	// One in exchangeEvery rounds runs a full exchange instead, because a firewall may block datagrams but allow
	// connections.
	exchangeEvery = 10
	// After quietAfter without any change, a host sends its root hash and runs exchanges quietFactor times less often.
	// A host that has changes keeps the normal rate, and the peers that receive its root hash fetch the changes.
	quietAfter  = time.Minute
	quietFactor = 6
	// minInterval is the minimum time between two exchanges while there are updates to fetch or to relay.
	minInterval = 200 * time.Millisecond
	// maxWait is how long to wait for an exchange before starting the next one in parallel, so that a peer that has
	// just failed does not delay exchanges with other peers.
	maxWait              = 500 * time.Millisecond
	maxOutgoingExchanges = 4
	maxIncomingExchanges = 16

	dialTimeout     = 3 * time.Second
	exchangeTimeout = 20 * time.Second
)

// syncLoop schedules exchanges and chooses their peers.
func (c *Cluster) syncLoop(m *membership, g *errgroup.Group) error {
	slots := make(chan struct{}, maxOutgoingExchanges)
	var last time.Time
	root, lastChange, skipped := c.root(), time.Now(), 0
	for rounds := 1; ; {
		requested := false
		timer := time.NewTimer(c.random.jitter(rootInterval))
		select {
		case <-m.ctx.Done():
		case <-c.syncSoon:
			requested = true
			notify.Wait(m.ctx, nil, minInterval-time.Since(last))
		case <-timer.C:
		}
		timer.Stop()
		if m.ctx.Err() != nil {
			return m.ctx.Err()
		}
		c.renewEpoch()
		c.RecheckAdmission()
		c.mu.Lock()
		c.checkConverged()
		converged := c.converged
		c.mu.Unlock()
		if now := c.root(); now != root || requested || !converged {
			root, lastChange = now, time.Now()
		}
		if skipped = (skipped + 1) % quietFactor; skipped > 0 && time.Since(lastChange) > quietAfter {
			continue
		}
		if !requested {
			rounds++
			if converged && rounds%exchangeEvery != 0 {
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

// sendRoot sends the root hash to a random peer, which starts an exchange if its own root hash differs.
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

// syncPartner chooses the peer for an exchange. It prefers a host that has updates that this host lacks, and otherwise
// picks any live host.
func (c *Cluster) syncPartner() (cluster.HostID, netip.AddrPort, bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for owner, s := range c.outdated {
		if time.Since(s.at) > missingVersionTTL {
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

// exchange connects to a peer and exchanges streams with it.
func (c *Cluster) exchange(ctx context.Context, peer cluster.HostID, addr netip.AddrPort) error {
	dialing, cancel := context.WithTimeout(ctx, dialTimeout)
	defer cancel()
	conn, err := c.dialer.dial(dialing, addr, transport.Sync, peer)
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	return c.runExchange(conn, (*session).initiate)
}

// serveExchanges serves the exchanges that other hosts initiate, until ctx is done.
func (c *Cluster) serveExchanges(ctx context.Context) error {
	l := c.net.Listener(transport.Sync)
	defer context.AfterFunc(ctx, func() { _ = l.Close() })()
	var g errgroup.Group
	g.SetLimit(maxIncomingExchanges)
	for {
		conn, err := l.Accept()
		if err != nil {
			_ = g.Wait() // the goroutines always return nil
			return fmt.Errorf("accept record exchange: %w", err)
		}
		g.Go(func() error {
			defer conn.Close()
			defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
			peer := conn.(peerConn)
			if c.reject(peer.Peer()) {
				return nil
			}
			if err := c.runExchange(peer, (*session).respond); err != nil && ctx.Err() == nil {
				c.log.WithError(err).WithField("host", peer.Peer().Short()).Debug("incoming record exchange failed")
			}
			return nil
		})
	}
}

// runExchange runs one side of an exchange and processes its outcome.
func (c *Cluster) runExchange(conn peerConn, end func(*session) error) error {
	_ = conn.SetDeadline(time.Now().Add(exchangeTimeout)) // This fails only if conn is closed, and then the exchange fails as well.
	c.mu.Lock()
	s := &session{ReadWriter: conn, replica: c.state, random: c.random, budget: exchangeBudget, complete: c.converged && c.hasPublished}
	c.mu.Unlock()
	err := end(s)
	c.mu.Lock()
	defer c.mu.Unlock()
	if s.invalid != nil && err == nil {
		err = s.invalid
	}
	// Schedule another exchange. Other hosts probably lack the updates that were just received, and another peer may
	// have the updates that this peer could not provide.
	if s.changed > 0 || s.more || len(c.outdated) > 0 {
		notify.Send(c.syncSoon)
	}
	if err == nil && !s.more {
		if c.firstExchange.IsZero() {
			c.firstExchange = time.Now()
		}
		c.peerConverged = c.peerConverged || s.peerComplete
		c.checkConverged()
	}
	return err
}

// renewEpoch starts a new epoch of this host's stream if other hosts have a version of it that the current run did not
// create.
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

// The types of the datagrams that hosts send in addition to memberlist's own. An update contains the latest signed
// version of a stream and as many of its latest changes as fit.
const (
	// msgGossip is an update that memberlist broadcasts. A host for which the update is new rebroadcasts it.
	msgGossip byte = 1 + iota
	// msgDirect is an update that the owner sends directly to each host. It is not rebroadcast, because the owner's own
	// broadcast reaches the hosts that missed it.
	msgDirect
	// msgRoot contains a host's ID and root hash. The receiver starts an exchange if its own root hash differs.
	msgRoot
)

const (
	// maxDirect is the maximum number of hosts to which an owner sends a change directly. A typical change then reaches
	// all hosts after one network delay instead of two to four gossip rounds (gossipInterval). In a larger cluster,
	// gossip reaches the remaining hosts.
	maxDirect = 64
	// Changes within batchTime are sent together. The last update is sent again after repeatTime, so that a single lost
	// datagram does not delay it by a second.
	batchTime  = 20 * time.Millisecond
	repeatTime = 150 * time.Millisecond
	// missingVersionTTL is how long this host keeps trying to fetch a version that it knows to exist.
	missingVersionTTL = 10 * time.Second
)

// broadcast is an update in memberlist's queue. A newer update from the same owner replaces it, so the queue never has
// more entries than there are hosts.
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

// sendUpdates sends the changes of this host's stream to the other hosts.
func (c *Cluster) sendUpdates(m *membership) error {
	repeat := time.NewTimer(0)
	<-repeat.C // Drain the timer, because there is nothing to repeat yet.
	for {
		select {
		case <-m.ctx.Done():
			repeat.Stop()
			return m.ctx.Err()
		case <-c.published:
			c.sendUpdate(m, true)
			repeat.Reset(repeatTime)
			notify.Wait(m.ctx, nil, batchTime)
		case <-repeat.C:
			c.sendUpdate(m, false)
		}
	}
}

// sendUpdate sends the latest version of this host's stream directly to its peers. If isNew is set, it also queues a
// broadcast.
func (c *Cluster) sendUpdate(m *membership, isNew bool) {
	c.mu.Lock()
	u, ok := c.table.latestUpdate(c.self, m.maxUpdate-1)
	kind := msgDirect
	if c.stopping { // This host will not broadcast again, so the receivers must.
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

// NotifyMsg passes a copy of a message to receiveMessages. If the queue is full, the message is dropped, like any other
// lost datagram.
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
