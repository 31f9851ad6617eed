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

// lan gets addresses in networks that are shared with machines that know nothing of the
// cluster. It asks them before an endpoint gets an address. One that is in use there is
// pinned, so that no endpoint gets it, until LAN.Conflicts does not list it any more.
type lan struct {
	cfg    *Config
	held   *holdings
	blocks *blocks

	leasing sync.RWMutex // for reading while an address is requested from the LAN's DHCP server

	mu    sync.Mutex
	taken map[cluster.PoolKey]map[netip.Addr]string // by whom, as LAN.Probe names them
}

// Conflict is an address of a pool that a machine outside of the cluster uses.
type Conflict struct {
	Addr   netip.Addr `json:"addr"`
	Holder string     `json:"holder"` // as LAN.Probe names it
}

// probeTries is how many addresses in a row may be in use on the LAN.
const probeTries = 8

// probed hands out an address by take, and asks the LAN for it. If it is in
// use there, it calls take again, unless the user asked for that address. Without a LAN, it only calls take.
func (l *lan) probed(ctx context.Context, p *pool, asked netip.Addr, take func() (netip.Prefix, error)) (netip.Prefix, error) {
	if asked.IsValid() {
		l.clear(p.key, asked) // it may be free now, and is probed again below
	}
	for try := 1; ; try++ {
		answer, err := take()
		if err != nil {
			return answer, err
		}
		a := answer.Addr()
		key := l.held.poolOf(p.key, a)
		holder, taken := l.cfg.LAN.Probe(ctx, key, a)
		if !taken {
			return answer, nil
		}
		l.add(key, a, holder)
		l.cfg.Log.WithFields(map[string]any{"pool": key.String(), "address": a.String(), "holder": holder}).Warn("skipping an address that is in use on the LAN")
		if err := l.held.Free(ctx, key, a); err != nil {
			return netip.Prefix{}, err
		}
		switch {
		case asked.IsValid():
			return netip.Prefix{}, fmt.Errorf("address %s of subnet %s is in use on the LAN by %s; choose another address or remove this one from that device", a, key, holder)
		case try == probeTries:
			return netip.Prefix{}, fmt.Errorf("%d consecutive addresses of subnet %s are in use on the LAN (the last, %s, by %s); use --ip-range or --aux-address to exclude the addresses of external devices, or disable proxy ARP if one device responds for all addresses",
				try, key, a, holder)
		}
	}
}

// add pins an address that is in use on the LAN.
func (l *lan) add(key cluster.PoolKey, a netip.Addr, holder string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.taken[key] == nil {
		l.taken[key] = map[netip.Addr]string{}
	}
	l.taken[key][a] = holder
	l.held.get(key).setPinned(a, true)
}

// clear unpins an address that was in use on the LAN.
func (l *lan) clear(key cluster.PoolKey, a netip.Addr) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if _, ok := l.taken[key][a]; ok {
		delete(l.taken[key], a)
		l.held.get(key).setPinned(a, false)
	}
}

// clearOldConflicts unpins what is not in use on the LAN any more.
func (l *lan) clearOldConflicts() {
	l.mu.Lock()
	pools := slices.Collect(maps.Keys(l.taken))
	l.mu.Unlock()
	for _, key := range pools {
		if known := l.conflictsIn(key); len(known) > 0 {
			still := l.cfg.LAN.Conflicts(key)
			for _, c := range known {
				if !slices.Contains(still, c.Addr) {
					l.clear(key, c.Addr)
				}
			}
		}
	}
}

// conflictsIn lists the conflicts in a pool, sorted.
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
	p.held.mu.Lock()
	defer p.held.mu.Unlock()
	if pinned {
		p.Pinned[a] = true
	} else {
		delete(p.Pinned, a)
	}
}

// With --ipam-opt dhcp=on the DHCP server of the LAN chooses the addresses. Each
// is then leased from the cluster as well, as if the user had asked for it with
// --ip. So no two hosts use one address even if the server forgets its leases.

// Endpoint says for whom an address is requested from the LAN's DHCP server.
type Endpoint struct {
	Name string     // of the container, if known: the same name gets the same address again
	MAC  string     // if known
	Want netip.Addr // the address that the container had last, or that of --ip; zero: none
}

// DHCP gets addresses from the DHCP server of the LAN.
type DHCP interface {
	// Obtain gets an address for an endpoint of a network on the pool, and keeps
	// it over restarts, until Release or Decline.
	Obtain(ctx context.Context, pool cluster.PoolKey, e Endpoint) (netip.Addr, error)
	// Expect announces an endpoint with --ip. Its lease is requested when Docker creates the endpoint, because Docker
	// reveals the MAC only then.
	Expect(pool cluster.PoolKey, e Endpoint)
	// Held lists the addresses that are kept.
	Held() map[cluster.PoolKey][]netip.Addr
	// Release says that nobody uses an address. It goes back to the server soon, unless
	// Obtain asks for the same endpoint first. One that is not kept is no error.
	Release(ctx context.Context, pool cluster.PoolKey, a netip.Addr) error
	// ReleaseIdle gives back at once what nobody uses in a pool.
	ReleaseIdle(ctx context.Context, pool cluster.PoolKey)
	// Decline gives an address back so that the server chooses another one.
	Decline(ctx context.Context, pool cluster.PoolKey, a netip.Addr, why string) error
}

// endpointMAC is the key of the options that names an endpoint's MAC.
const endpointMAC = "com.docker.network.endpoint.macaddress"

// dhcpTries is how many addresses the server may offer that the cluster refuses.
const dhcpTries = 3

// checkDHCP refuses a request for a pool with dhcp=on that cannot work.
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

// obtain hands out the address that the LAN's DHCP server offers, by take. e.Want is what the user asked for.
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
	// For a moment the new address has no user: returnUnused must wait.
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
		if locked(p, func(s *poolState) bool { _, used := s.Used[a]; return used }) { // by the endpoint that had it before
			return netip.Prefix{}, err
		}
		// Without a quorum nothing is known against the address, and the next attempt needs the lease.
		if problem.IsTemporary(err) || try == dhcpTries || !p.key.Prefix.Contains(a) {
			return netip.Prefix{}, errors.Join(err, l.release(ctx, p.key, a))
		}
		if derr := l.cfg.DHCP.Decline(ctx, p.key, a, "not free in the cluster"); derr != nil {
			return netip.Prefix{}, derr
		}
		l.cfg.Log.WithFields(map[string]any{"pool": p.key.String(), "address": a.String()}).WithError(err).Warn("declined an address from the DHCP server")
	}
}

// release reports that no endpoint uses an address of the DHCP server.
func (l *lan) release(ctx context.Context, key cluster.PoolKey, a netip.Addr) error {
	if l.cfg.DHCP == nil || l.held.isUsed(key, a) {
		return nil
	}
	return l.cfg.DHCP.Release(ctx, key, a)
}

// lastAddressOf returns the address that a container of that name had last, or none.
func (p *poolState) lastAddressOf(name string) (last netip.Addr) {
	if name == "" {
		return last
	}
	for a, f := range p.Freed {
		if f.Name == name && (!last.IsValid() || f.At.After(p.Freed[last].At) || f.At.Equal(p.Freed[last].At) && a.Less(last)) {
			last = a
		}
	}
	return last
}

// returnUnused releases addresses of the DHCP server that no endpoint uses:
// after an address was freed, or after a crash between its lease and its use.
// After an error it tries again next time.
func (l *lan) returnUnused(ctx context.Context) {
	if l.cfg.DHCP == nil || !l.leasing.TryLock() {
		return
	}
	defer l.leasing.Unlock()
	ctx, cancel := context.WithTimeout(ctx, taskTime)
	defer cancel()
	for key, addrs := range l.cfg.DHCP.Held() {
		for _, a := range addrs {
			if err := l.release(ctx, key, a); err != nil {
				l.cfg.Log.WithFields(map[string]any{"pool": key.String(), "address": a.String()}).WithError(err).Warn("cannot release an address to the DHCP server")
			}
		}
	}
}

// isUsed reports whether an address of this host is in use, or about to be.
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
