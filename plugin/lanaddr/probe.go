package lanaddr

import (
	"context"
	"fmt"
	"net/netip"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan"
)

// lanProbeTimeout is how long a starting container waits for replies to an address probe. Without a reply, the address
// is considered free.
const lanProbeTimeout = time.Second

// Probe uses ARP and neighbor discovery to check whether an address is already in use on the LAN of a network.
type Probe struct {
	Prober *lan.Prober
	Driver Driver
	Log    logrus.FieldLogger

	mu    sync.Mutex
	links map[cluster.PoolKey]string // the interface on which each pool was probed

	round      int // number of calls of CheckContainers
	duplicates map[driver.LANAddress]cluster.MAC
}

// Probe implements ipam.LAN.
func (p *Probe) Probe(ctx context.Context, pool cluster.PoolKey, a netip.Addr) (holder string, taken bool) {
	at, ok := p.Driver.LAN(pool)
	if !ok || !at.Up || p.Driver.AddressInUse(pool, a) {
		return "", false
	}

	p.remember(pool, at.Link)

	mac, taken := p.probe(ctx, at.Link, a)
	switch host := p.Driver.AddressOwner(pool, a); {
	case !taken:
		return "", false
	case mac == at.MAC:
		return "this host itself", true
	case host != "":
		return fmt.Sprintf("a container on %s (%s)", host, mac), true
	}

	return mac.String(), true
}

// Holder returns the MAC address that answers for a on the given interface, or "" if none does. The DHCP client uses it
// as its address probe.
func (p *Probe) Holder(ctx context.Context, link string, a netip.Addr) string {
	if mac, taken := p.probe(ctx, link, a); taken {
		return mac.String()
	}
	return ""
}

func (p *Probe) probe(ctx context.Context, link string, a netip.Addr) (cluster.MAC, bool) {
	ctx, cancel := context.WithTimeout(ctx, lanProbeTimeout)
	defer cancel()

	held, err := p.Prober.Probe(ctx, link, a)
	if err != nil {
		p.Log.WithFields(logrus.Fields{"interface": link, "address": a.String()}).WithError(err).Warn("cannot probe the LAN to check whether the address is free")
	}

	mac, taken := held[a]

	return mac, taken
}

// Conflicts implements ipam.LAN.
func (p *Probe) Conflicts(pool cluster.PoolKey) []netip.Addr {
	at, ok := p.Driver.LAN(pool)
	if !ok || !at.Up {
		p.forget(pool)
		return nil
	}

	var out []netip.Addr
	for _, c := range p.Prober.Conflicts(at.Link) {
		if pool.Prefix.Contains(c.Addr) {
			out = append(out, c.Addr)
		}
	}

	return out
}

// remember records the interface on which a pool is probed.
func (p *Probe) remember(pool cluster.PoolKey, link string) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.links == nil {
		p.links = map[cluster.PoolKey]string{}
	}

	p.links[pool] = link
}

// forget drops the entry for a pool, and stops probing on its interface if no other pool uses that interface.
func (p *Probe) forget(pool cluster.PoolKey) {
	p.mu.Lock()
	defer p.mu.Unlock()

	link, ok := p.links[pool]
	if !ok {
		return
	}

	delete(p.links, pool)

	for _, other := range p.links {
		if other == link {
			return
		}
	}

	p.Prober.Forget(link)
}
