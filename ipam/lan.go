package ipam

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"sync"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// lan allocates addresses in subnets that are shared with external devices. It probes the LAN before an address is
// assigned to an endpoint. An address that is in use on the LAN is pinned, which excludes it from allocation, until
// LAN.Conflicts no longer lists it.
type lan struct {
	cfg      *Config
	holdings *holdings
	blocks   *blockManager

	leasing sync.RWMutex // read-locked while an address is being requested by DHCP

	mu    sync.Mutex
	taken map[cluster.PoolKey]map[netip.Addr]string // conflicting addresses and their users, from LAN.Probe
}

// Conflict is an address of a pool that an external device uses.
type Conflict struct {
	Addr   netip.Addr `json:"addr"`
	Holder string     `json:"holder"` // the device, as reported by LAN.Probe
}

// probeTries is the number of consecutive LAN conflicts after which an allocation fails.
const probeTries = 8

// allocateProbed calls take to allocate an address and probes the LAN for that address. If the address is in use, it
// calls take again, unless the user requested that specific address. For a pool that is not on a LAN, it is equivalent
// to calling take.
func (l *lan) allocateProbed(ctx context.Context, p *pool, requested netip.Addr, take func() (netip.Prefix, error)) (netip.Prefix, error) {
	if requested.IsValid() {
		l.clearConflict(p.key, requested) // The address may be free by now; it is probed again below.
	}
	for try := 1; ; try++ {
		result, err := take()
		if err != nil {
			return result, err
		}
		a := result.Addr()
		key := l.holdings.poolOf(p.key, a)
		holder, taken := l.cfg.LAN.Probe(ctx, key, a)
		if !taken {
			return result, nil
		}
		l.addConflict(key, a, holder)
		l.cfg.Log.WithFields(map[string]any{"pool": key.String(), "address": a.String(), "holder": holder}).Warn("skipping an address that is in use on the LAN")
		if err := l.holdings.Free(ctx, key, a); err != nil {
			return netip.Prefix{}, err
		}
		switch {
		case requested.IsValid():
			return netip.Prefix{}, fmt.Errorf("address %s of subnet %s is in use on the LAN by %s; choose another address, or reconfigure the device with that MAC address", a, key, holder)
		case try == probeTries:
			return netip.Prefix{}, fmt.Errorf("%d consecutive addresses of subnet %s are in use on the LAN (the last, %s, by %s); use --ip-range or --aux-address to exclude the addresses of external devices, or disable proxy ARP if one device responds for all addresses",
				try, key, a, holder)
		}
	}
}

// addConflict pins an address that is in use on the LAN.
func (l *lan) addConflict(key cluster.PoolKey, a netip.Addr, holder string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.taken[key] == nil {
		l.taken[key] = map[netip.Addr]string{}
	}
	l.taken[key][a] = holder
	l.holdings.get(key).setPinned(a, true)
}

// clearConflict unpins an address that addConflict pinned.
func (l *lan) clearConflict(key cluster.PoolKey, a netip.Addr) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if _, ok := l.taken[key][a]; ok {
		delete(l.taken[key], a)
		l.holdings.get(key).setPinned(a, false)
	}
}

// clearOldConflicts makes addresses available again that no external device on the LAN uses anymore.
func (l *lan) clearOldConflicts() {
	l.mu.Lock()
	pools := slices.Collect(maps.Keys(l.taken))
	l.mu.Unlock()
	for _, key := range pools {
		if known := l.conflictsIn(key); len(known) > 0 {
			still := l.cfg.LAN.Conflicts(key)
			for _, c := range known {
				if !slices.Contains(still, c.Addr) {
					l.clearConflict(key, c.Addr)
				}
			}
		}
	}
}

// conflictsIn returns the conflicts in a pool, sorted by address.
func (l *lan) conflictsIn(key cluster.PoolKey) []Conflict {
	l.mu.Lock()
	defer l.mu.Unlock()
	var out []Conflict
	for _, a := range slices.SortedFunc(maps.Keys(l.taken[key]), netip.Addr.Compare) {
		out = append(out, Conflict{a, l.taken[key][a]})
	}
	return out
}

func (p *pool) setPinned(a netip.Addr, pinned bool) {
	p.holdings.mu.Lock()
	defer p.holdings.mu.Unlock()
	if pinned {
		p.Pinned[a] = true
	} else {
		delete(p.Pinned, a)
	}
}

// With --ipam-opt dhcp=on, the DHCP server on the LAN chooses the addresses. Each address is then also leased from the
// cluster, as if the user had requested it with --ip. Two hosts therefore never use the same address, even if the
// server loses its leases.

// Endpoint identifies the endpoint for which an address is requested by DHCP.
type Endpoint struct {
	Name string     // container name, if known; the same name gets the same address again
	MAC  string     // empty if unknown
	Want netip.Addr // the container's previous address or its --ip; zero for no preference
}

// DHCP obtains addresses from the DHCP server on the LAN.
type DHCP interface {
	// Obtain gets an address for an endpoint in the pool. The DHCP lease is maintained, even across restarts, until
	// Release or Decline is called.
	Obtain(ctx context.Context, pool cluster.PoolKey, e Endpoint) (netip.Addr, error)
	// Expect announces an endpoint with --ip. Its DHCP lease is requested when Docker creates the endpoint, because
	// Docker does not reveal the MAC address earlier.
	Expect(pool cluster.PoolKey, e Endpoint)
	// Held returns the addresses whose DHCP leases are being maintained.
	Held() map[cluster.PoolKey][]netip.Addr
	// Release marks an address as unused. The address is returned to the server after a short delay, unless Obtain is
	// called for the same endpoint first. Releasing an unknown address is not an error.
	Release(ctx context.Context, pool cluster.PoolKey, a netip.Addr) error
	// ReleaseIdle immediately returns all unused addresses of a pool to the server.
	ReleaseIdle(ctx context.Context, pool cluster.PoolKey)
	// Decline rejects an address so that the server chooses a different one.
	Decline(ctx context.Context, pool cluster.PoolKey, a netip.Addr, why string) error
}

// endpointMAC is the request option that contains the MAC address of an endpoint.
const endpointMAC = "com.docker.network.endpoint.macaddress"

// dhcpTries is the number of addresses to request from the server if the cluster rejects them.
const dhcpTries = 3

// checkDHCP validates a request for a pool with dhcp=on.
func (l *lan) checkDHCP(r poolRequest) error {
	switch {
	case l.cfg.DHCP == nil:
		return fmt.Errorf("--ipam-opt dhcp=on: DHCP is not available on this host")
	case !r.prefix.IsValid():
		return fmt.Errorf("--ipam-opt dhcp=on requires --subnet; set it to the subnet of the LAN")
	case r.within.IsValid():
		return fmt.Errorf("--ip-range %s cannot be combined with --ipam-opt dhcp=on; configure the range on the DHCP server instead", r.within)
	}
	return nil
}

// obtain gets an address from the DHCP server and allocates it by calling take. If e.Want is set, it is the address
// that the user requested, and the server is contacted later.
func (l *lan) obtain(ctx context.Context, p *pool, e Endpoint, take func(context.Context, *pool, netip.Addr, string) error) (netip.Prefix, error) {
	if l.cfg.DHCP == nil {
		return netip.Prefix{}, fmt.Errorf("subnet %s: DHCP is not available on this host", p.key)
	}
	if err := l.blocks.awaitTrusted(ctx); err != nil {
		return netip.Prefix{}, err
	}
	if e.Want.IsValid() {
		if err := take(ctx, p, e.Want, e.Name); err != nil {
			return netip.Prefix{}, err
		}
		l.cfg.DHCP.Expect(p.key, e)
		return netip.PrefixFrom(e.Want, p.key.Prefix.Bits()), nil
	}
	// The new address is briefly not allocated to any endpoint, so releaseUnused must not run.
	l.leasing.RLock()
	defer l.leasing.RUnlock()
	e.Want = locked(p, func(s *poolState) netip.Addr { return s.lastAddressOf(e.Name) })
	for try := 1; ; try++ {
		a, err := l.cfg.DHCP.Obtain(ctx, p.key, e)
		if err != nil {
			return netip.Prefix{}, fmt.Errorf("subnet %s: %w", p.key, err)
		}
		if !p.key.Prefix.Contains(a) {
			err = fmt.Errorf("the DHCP server assigned %s, which is outside --subnet %s; create the network with the subnet of the LAN", a, p.key.Prefix)
		} else if err = take(ctx, p, a, e.Name); err == nil {
			return netip.PrefixFrom(a, p.key.Prefix.Bits()), nil
		}
		if locked(p, func(s *poolState) bool { _, used := s.Used[a]; return used }) { // still allocated to its previous endpoint
			return netip.Prefix{}, err
		}
		// A temporary error, such as a lost quorum, does not mean that the address is unusable. Do not decline the
		// address, because the next attempt needs the DHCP lease. A host that does not respond may be using the address.
		mayBeUsable := problem.IsTemporary(err) && !errors.Is(err, errNotResponding)
		if mayBeUsable || try == dhcpTries || !p.key.Prefix.Contains(a) {
			return netip.Prefix{}, errors.Join(err, l.release(ctx, p.key, a))
		}
		if derr := l.cfg.DHCP.Decline(ctx, p.key, a, "not free in the cluster"); derr != nil {
			return netip.Prefix{}, derr
		}
		l.cfg.Log.WithFields(map[string]any{"pool": p.key.String(), "address": a.String()}).WithError(err).Warn("declined an address from the DHCP server")
	}
}

// release tells the DHCP client that an address is unused, unless the address is still allocated.
func (l *lan) release(ctx context.Context, key cluster.PoolKey, a netip.Addr) error {
	if l.cfg.DHCP == nil || l.holdings.isUsed(key, a) {
		return nil
	}
	return l.cfg.DHCP.Release(ctx, key, a)
}

// lastAddressOf returns the most recent address of the container with the given name, or the zero address.
func (p *poolState) lastAddressOf(name string) (last netip.Addr) {
	if name == "" {
		return last
	}
	for a, f := range p.Freed {
		if f.Name != name {
			continue
		}

		lastFreed := p.Freed[last].At
		winsTie := f.At.Equal(lastFreed) && a.Less(last)
		if !last.IsValid() || f.At.After(lastFreed) || winsTie {
			last = a
		}
	}
	return last
}

// releaseUnused releases the DHCP addresses that no endpoint uses. They remain after an address is freed, or after a
// crash between obtaining and allocating an address. Failures are retried on the next call.
func (l *lan) releaseUnused(ctx context.Context) {
	if l.cfg.DHCP == nil || !l.leasing.TryLock() {
		return
	}
	defer l.leasing.Unlock()
	ctx, cancel := context.WithTimeout(ctx, taskTimeout)
	defer cancel()
	for key, addrs := range l.cfg.DHCP.Held() {
		for _, a := range addrs {
			if err := l.release(ctx, key, a); err != nil {
				l.cfg.Log.WithFields(map[string]any{"pool": key.String(), "address": a.String()}).WithError(err).Warn("cannot release an address to the DHCP server")
			}
		}
	}
}

// isUsed reports whether an address is allocated on this host, or is about to be.
func (h *holdings) isUsed(key cluster.PoolKey, a netip.Addr) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	p, ok := h.pools[key]
	if !ok {
		return false
	}
	_, used := p.Used[a]
	return used || p.Busy(a)
}
