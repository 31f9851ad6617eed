package plugin

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan"
	"github.com/isthmus-net/isthmus/internal/lan/dhcp"
	"github.com/isthmus-net/isthmus/ipam"
)

// lanProbeBound is how long a container may wait for answers. Without one the address is free.
const lanProbeBound = time.Second

// lanProbe asks by ARP and neighbour discovery who else on the LANs of this host's networks has an address.
type lanProbe struct {
	prober *lan.Prober
	driver *lateDriver
	log    logrus.FieldLogger

	mu    sync.Mutex
	asked map[cluster.PoolKey]string // links by which pools were asked for
}

// Probe implements ipam.LAN.
func (p *lanProbe) Probe(ctx context.Context, pool cluster.PoolKey, a netip.Addr) (holder string, taken bool) {
	at, ok := p.driver.LAN(pool)
	if !ok || p.driver.Live(pool, a) {
		return "", false
	}
	p.mu.Lock()
	p.asked[pool] = at.Link
	p.mu.Unlock()
	mac, taken := p.ask(ctx, at.Link, a)
	switch host := p.driver.WhoHolds(pool, a); {
	case !taken:
		return "", false
	case mac == at.MAC:
		return "this host itself", true
	case host != "":
		return fmt.Sprintf("a container on %s (%s)", host, mac), true
	}
	return mac.String(), true
}

// holder is the Probe of the DHCP leases: who answers on a link for an address.
func (p *lanProbe) holder(ctx context.Context, link string, a netip.Addr) string {
	if mac, taken := p.ask(ctx, link, a); taken {
		return mac.String()
	}
	return ""
}

func (p *lanProbe) ask(ctx context.Context, link string, a netip.Addr) (cluster.MAC, bool) {
	ctx, cancel := context.WithTimeout(ctx, lanProbeBound)
	defer cancel()
	held, err := p.prober.Probe(ctx, link, a)
	if err != nil {
		p.log.WithFields(logrus.Fields{"interface": link, "address": a.String()}).WithError(err).Warn("nobody could be asked whether an address is free")
	}
	mac, taken := held[a]
	return mac, taken
}

// Conflicts implements ipam.LAN.
func (p *lanProbe) Conflicts(pool cluster.PoolKey) []netip.Addr {
	at, ok := p.driver.LAN(pool)
	if !ok {
		p.forget(pool)
		return nil
	}
	var out []netip.Addr
	for _, c := range p.prober.Conflicts(at.Link) {
		if pool.Prefix.Contains(c.Addr) {
			out = append(out, c.Addr)
		}
	}
	return out
}

// forget ends the probes on a link that no pool has any more.
func (p *lanProbe) forget(pool cluster.PoolKey) {
	p.mu.Lock()
	defer p.mu.Unlock()
	link, ok := p.asked[pool]
	if !ok {
		return
	}
	delete(p.asked, pool)
	for _, other := range p.asked {
		if other == link {
			return
		}
	}
	p.prober.Forget(link)
}

const (
	// linkBound is how long to wait for the link to a LAN: a new network may still lack its VLAN device.
	linkBound = 2 * time.Second
	linkEvery = 20 * time.Millisecond
	// releaseBound is how long it may take to release all addresses of this host.
	releaseBound = 3 * time.Second
)

// dhcpLeases gets addresses from the DHCP servers of LANs, for ipam and driver.
type dhcpLeases struct {
	*dhcp.Keeper
	host   cluster.HostID
	name   string // of the host
	driver *lateDriver
	ipam   *ipam.IPAM
	idle   *idleIdentities
	log    logrus.FieldLogger
}

// idleIdentities has the client identifiers of stopped containers whose names the engine did not tell. The next container
// takes the newest one: a container that restarts gets its address again, unless another one started or stopped meanwhile.
type idleIdentities struct {
	mu     sync.Mutex
	byPool map[cluster.PoolKey][]dhcp.Request // the newest last
}

const idleMost = 64 // of a pool

func (i *idleIdentities) put(pool cluster.PoolKey, r dhcp.Request) {
	i.mu.Lock()
	defer i.mu.Unlock()
	same := func(x dhcp.Request) bool { return bytes.Equal(x.ClientID, r.ClientID) }
	list := append(slices.DeleteFunc(i.byPool[pool], same), r)
	i.byPool[pool] = list[max(0, len(list)-idleMost):]
}

func (i *idleIdentities) take(pool cluster.PoolKey) (r dhcp.Request, ok bool) {
	i.mu.Lock()
	defer i.mu.Unlock()
	if list := i.byPool[pool]; len(list) > 0 {
		r, ok = list[len(list)-1], true
		i.byPool[pool] = list[:len(list)-1]
	}
	return r, ok
}

// groupOf names a pool to the Keeper.
func groupOf(pool cluster.PoolKey) string {
	text, _ := pool.MarshalText() // never fails
	return string(text)
}

// Obtain implements ipam.DHCP. The client identifier is made of host, pool and container name, so that a container gets
// its address again. If the engine tells no name, the address of --ip replaces it, else an idle or new identifier is
// used. If the engine tells a MAC, the identifier is the one that a machine with this MAC has.
func (l *dhcpLeases) Obtain(ctx context.Context, pool cluster.PoolKey, e ipam.Endpoint) (netip.Addr, error) {
	at, err := l.await(ctx, pool)
	if err != nil {
		return netip.Addr{}, err
	}
	r, err := l.request(pool, e, at)
	if err != nil {
		return netip.Addr{}, err
	}
	lease, err := l.Keeper.Obtain(ctx, groupOf(pool), r)
	if err != nil {
		return netip.Addr{}, err
	}
	return lease.Prefix.Addr(), nil
}

func (l *dhcpLeases) request(pool cluster.PoolKey, e ipam.Endpoint, at driver.LAN) (dhcp.Request, error) {
	who := e.Name
	switch {
	case who != "":
	case e.Want.IsValid():
		who = nameOf(e.Want)
	default:
		who = "once " + rand.Text()
	}
	r := dhcp.Request{Interface: at.Link, ClientID: l.identity(pool, who), Hostname: e.Name, Addr: e.Want}
	if e.Name == "" && !e.Want.IsValid() && e.MAC == "" {
		if last, ok := l.idle.take(pool); ok {
			r.ClientID, r.Addr = last.ClientID, last.Addr
		}
	}
	if e.Name == ipam.HostName {
		r.Hostname = l.name
	}
	r.MAC = dhcp.MACOf(r.ClientID)
	if e.MAC != "" {
		mac, err := cluster.ParseMAC(e.MAC)
		if err != nil {
			return r, err
		}
		r.MAC, r.ClientID = mac, dhcp.MACIdentity(mac)
	}
	if at.Shared {
		r.MAC = cluster.MAC{}
	}
	return r, nil
}

func (l *dhcpLeases) identity(pool cluster.PoolKey, who string) []byte {
	return dhcp.Identity(string(l.host), groupOf(pool), who)
}

// nameOf stands for the name of a container with --ip. No real name has a space.
func nameOf(a netip.Addr) string { return "at " + a.String() }

// await waits for the link to a pool's LAN.
func (l *dhcpLeases) await(ctx context.Context, pool cluster.PoolKey) (driver.LAN, error) {
	ctx, cancel := context.WithTimeout(ctx, linkBound)
	defer cancel()
	tick := time.NewTicker(linkEvery)
	defer tick.Stop()
	for {
		if at, ok := l.driver.LAN(pool); ok {
			return at, nil
		}
		select {
		case <-ctx.Done():
			return driver.LAN{}, errors.New("the parent of its network leads to no LAN now, so no DHCP server can be asked: see isthmus status")
		case <-tick.C:
		}
	}
}

// Held implements ipam.DHCP.
func (l *dhcpLeases) Held() map[cluster.PoolKey][]netip.Addr {
	out := map[cluster.PoolKey][]netip.Addr{}
	for _, s := range l.Status() {
		var pool cluster.PoolKey
		if !s.Idle && pool.UnmarshalText([]byte(s.Key.Group)) == nil {
			out[pool] = append(out[pool], s.Key.Addr)
		}
	}
	return out
}

// Release implements ipam.DHCP.
func (l *dhcpLeases) Release(_ context.Context, pool cluster.PoolKey, a netip.Addr) error {
	key := dhcp.Key{Group: groupOf(pool), Addr: a}
	lease, ok := l.Keeper.Lease(key)
	l.Leave(key)
	if ok && lease.Hostname == "" && !bytes.Equal(lease.ClientID, l.identity(pool, nameOf(a))) {
		r := lease.Request
		r.Addr = a
		l.idle.put(pool, r)
	}
	return nil
}

// ReleaseIdle implements ipam.DHCP.
func (l *dhcpLeases) ReleaseIdle(ctx context.Context, pool cluster.PoolKey) {
	l.release(ctx, func(s dhcp.Status) bool { return s.Idle && s.Key.Group == groupOf(pool) })
}

// Decline implements ipam.DHCP.
func (l *dhcpLeases) Decline(ctx context.Context, pool cluster.PoolKey, a netip.Addr, why string) error {
	return l.Keeper.Decline(ctx, dhcp.Key{Group: groupOf(pool), Addr: a}, why)
}

// Serves implements driver.DHCP.
func (l *dhcpLeases) Serves(pool cluster.PoolKey) bool { return l.ipam.ByDHCP(pool) }

// Terms implements driver.DHCP.
func (l *dhcpLeases) Terms(pool cluster.PoolKey, a netip.Addr) (driver.Terms, bool) {
	lease, ok := l.Keeper.Lease(dhcp.Key{Group: groupOf(pool), Addr: a})
	return driver.Terms{Router: lease.Router, MTU: lease.MTU, MAC: lease.MAC}, ok
}

// Bears implements driver.DHCP.
func (l *dhcpLeases) Bears(pool cluster.PoolKey, a netip.Addr, mac cluster.MAC) {
	l.Keeper.UseMAC(dhcp.Key{Group: groupOf(pool), Addr: a}, mac)
}

// releaseAll gives all addresses back.
func (l *dhcpLeases) releaseAll(ctx context.Context) {
	l.release(ctx, func(dhcp.Status) bool { return true })
}

func (l *dhcpLeases) release(ctx context.Context, which func(dhcp.Status) bool) {
	ctx, cancel := context.WithTimeout(ctx, releaseBound)
	defer cancel()
	for _, s := range l.Status() {
		if !which(s) {
			continue
		}
		if err := l.Keeper.Release(ctx, s.Key); err != nil {
			l.log.WithField("address", s.Key.Addr.String()).WithError(err).Warn("address is not given back to the DHCP server")
		}
	}
}
