package plugin

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/lan/dhcp"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/restart"
	"github.com/isthmus-net/isthmus/ipam"
)

const (
	// parentWaitTimeout is how long to wait for the parent interface of a network that has no leases yet. The VLAN
	// interface of a new network may not have been created yet.
	parentWaitTimeout  = 2 * time.Second
	parentPollInterval = 20 * time.Millisecond
	// releaseTimeout limits the time for releasing all DHCP leases of this host.
	releaseTimeout = 3 * time.Second
	// replaceInterval is the time between attempts to replace a host address that the server refuses.
	replaceInterval = time.Minute
)

// dhcpLeases connects ipam and driver to the DHCP client. Its main job is to find out which container is starting.
type dhcpLeases struct {
	*dhcp.Keeper
	host      cluster.HostID
	name      string // host name
	driver    *lateDriver
	ipam      *ipam.IPAM
	engine    *engine.Client
	restarter *restart.Restarter
	log       logrus.FieldLogger

	mu       sync.Mutex
	expected map[dhcp.Key]ipam.Endpoint // containers with --ip, between RequestAddress and CreateEndpoint
}

// groupOf returns the group name that identifies a pool in the dhcp.Keeper.
func groupOf(pool cluster.PoolKey) string {
	text, _ := pool.MarshalText() // never fails
	return string(text)
}

// poolOf is the inverse of groupOf.
func poolOf(group string) (pool cluster.PoolKey) {
	_ = pool.UnmarshalText([]byte(group)) // No network has the zero pool.
	return pool
}

func keyOf(pool cluster.PoolKey, a netip.Addr) dhcp.Key {
	return dhcp.Key{Group: groupOf(pool), Addr: a}
}

// hostClientID returns the DHCP client identifier for the host's own address in a pool, which host_access=on requires.
func (l *dhcpLeases) hostClientID(pool cluster.PoolKey) []byte {
	return dhcp.Identity(string(l.host), groupOf(pool), ipam.HostEndpointName)
}

// identities returns the leases of the containers in a pool.
func (l *dhcpLeases) identities(pool cluster.PoolKey) dhcp.Identities {
	ids := dhcp.Identities{Host: string(l.host), Group: groupOf(pool), InUse: func(a netip.Addr) bool { return l.driver.AddressInUse(pool, a) }}
	host := l.hostClientID(pool)
	ids.Leases = slices.DeleteFunc(l.Status(), func(s dhcp.Status) bool {
		return s.Key.Group != ids.Group || bytes.Equal(s.Lease.ClientID, host)
	})
	return ids
}

// Obtain implements ipam.DHCP.
func (l *dhcpLeases) Obtain(ctx context.Context, pool cluster.PoolKey, e ipam.Endpoint) (netip.Addr, error) {
	at, err := l.parent(ctx, pool)
	if err != nil {
		return netip.Addr{}, err
	}
	r := dhcp.Request{ClientID: l.hostClientID(pool), MAC: dhcp.MACOf(l.hostClientID(pool)), Hostname: l.name}
	if e.Name != ipam.HostEndpointName {
		c, err := l.identify(ctx, pool, e, at)
		if err != nil {
			return netip.Addr{}, err
		}
		if r, err = l.identities(pool).Request(c); err != nil {
			return netip.Addr{}, err
		}
	}
	r.Addr = e.Want
	lease, err := l.obtain(ctx, pool, r, at)
	l.takeExpected(keyOf(pool, lease.Prefix.Addr()))
	return lease.Prefix.Addr(), err
}

func (l *dhcpLeases) obtain(ctx context.Context, pool cluster.PoolKey, r dhcp.Request, at driver.LAN) (dhcp.Lease, error) {
	if r.Interface = at.Link; at.Shared {
		r.MAC, r.UserMAC = cluster.MAC{}, cluster.MAC{}
	}
	lease, err := l.Keeper.Obtain(ctx, groupOf(pool), r)
	if errors.Is(err, dhcp.ErrNoResponse) {
		err = problem.Temporary(err)
	}
	return lease, err
}

// parent returns the interface that connects a pool to its LAN. The interface may be down, because a valid lease is
// usable regardless.
func (l *dhcpLeases) parent(ctx context.Context, pool cluster.PoolKey) (driver.LAN, error) {
	ctx, cancel := context.WithTimeout(ctx, parentWaitTimeout)
	defer cancel()
	for {
		at, ok := l.driver.LAN(pool)
		switch {
		case !ok:
			return at, errors.New("cannot reach a DHCP server, because no isthmus network on this host connects the subnet to a LAN; use mode macvlan or ipvlan")
		case !at.Missing:
			return at, nil
		case len(l.identities(pool).Leases) > 0 || !notify.Wait(ctx, nil, parentPollInterval):
			return at, problem.Temporary(fmt.Errorf("cannot reach a DHCP server, because parent interface %s does not exist; see isthmus status", at.Link))
		}
	}
}

// errUnidentified postpones a container start until the restarter retries it. At that point isthmus knows which
// container is starting.
var errUnidentified = problem.Temporary(errors.New("engine versions earlier than 29 do not report which container is starting, and a container with --mac-address must get its previous address; " +
	"isthmus will start the containers of this network one at a time as soon as Docker has finished starting; a network with --ipam-driver " + dhcpDriver + " avoids this delay"))

// identify finds out as much as possible about the container for which Docker requests an address.
func (l *dhcpLeases) identify(ctx context.Context, pool cluster.PoolKey, e ipam.Endpoint, at driver.LAN) (c dhcp.Container, err error) {
	c.Name = e.Name
	switch {
	case e.MAC != "": // The network uses dhcpDriver.
		c.Origin = dhcp.ChosenOrRandom
		c.MAC, err = cluster.ParseMAC(e.MAC)
	case e.Name == "":
		c.Name = l.restarter.ClaimName(l.usesPool(pool))
		mustKeep := func(s dhcp.Status) bool {
			return s.Idle && !s.Lease.UserMAC.IsZero() && s.Lease.Hostname != "" && !s.Lease.Exact
		}
		if c.Name == "" && slices.ContainsFunc(l.identities(pool).Leases, mustKeep) && l.engine.Booting(ctx) {
			err = errUnidentified
		}
	case !at.Shared && l.engine.HasSocket() && !l.engine.Booting(ctx):
		mac, known, lookup := l.engine.FirstMAC(ctx, e.Name, l.usesPool(pool))
		if lookup != nil {
			l.log.WithError(lookup).WithField("container", e.Name).Warn("cannot ask Docker whether the container has a --mac-address")
		}
		if known {
			c.Origin = dhcp.Chosen
			c.MAC, _ = cluster.ParseMAC(mac) // zero if there is none
		}
	}
	return c, err
}

// usesPool returns a function that reports whether a Docker network uses a pool.
func (l *dhcpLeases) usesPool(pool cluster.PoolKey) func(networkID string) bool {
	return func(id string) bool { return l.driver.NetworkUsesPool(id, pool) }
}

// Expect implements ipam.DHCP.
func (l *dhcpLeases) Expect(pool cluster.PoolKey, e ipam.Endpoint) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.expected[keyOf(pool, e.Want)] = e
}

func (l *dhcpLeases) takeExpected(key dhcp.Key) (ipam.Endpoint, bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	e, ok := l.expected[key]
	delete(l.expected, key)
	return e, ok
}

// Attach implements driver.DHCP.
func (l *dhcpLeases) Attach(ctx context.Context, pool cluster.PoolKey, a netip.Addr, mac cluster.MAC, chosen bool) (driver.DHCPOptions, error) {
	key := keyOf(pool, a)
	if e, ok := l.takeExpected(key); ok {
		c := dhcp.Container{Name: e.Name, MAC: mac, Origin: dhcp.Chosen, Addr: a}
		if !chosen && !mac.IsZero() {
			c.Origin = dhcp.ChosenOrRandom
		}
		if err := l.obtainExact(ctx, pool, c); err != nil {
			return driver.DHCPOptions{}, fmt.Errorf("address %s: %w", a, err)
		}
	}
	lease, ok := l.Keeper.Lease(key)
	if !ok {
		return driver.DHCPOptions{}, nil
	}
	if at, _ := l.driver.LAN(pool); !at.Shared {
		// Docker's own restart of another container may have used the name that the restarter announced.
		if l.restarter.IsStartingIn(l.usesPool(pool)) && l.misassigned(pool, lease, mac) {
			return driver.DHCPOptions{}, errUnidentified
		}
		mac = cmp.Or(mac, dhcp.MACOf(lease.ClientID))
		if err := l.SetMAC(key, mac, chosen); err != nil {
			return driver.DHCPOptions{}, err
		}
	}
	terms := driver.DHCPOptions{Router: lease.Router, MTU: lease.MTU, MAC: mac}
	for _, r := range lease.Routes {
		terms.Routes = append(terms.Routes, kernel.SandboxRoute(r))
	}
	return terms, nil
}

// misassigned reports whether the lease belongs to a container with another --mac-address, or the MAC to another lease.
func (l *dhcpLeases) misassigned(pool cluster.PoolKey, lease dhcp.Lease, mac cluster.MAC) bool {
	if !lease.UserMAC.IsZero() || mac.IsZero() {
		return lease.UserMAC != mac
	}
	return slices.ContainsFunc(l.identities(pool).Leases, func(s dhcp.Status) bool { return s.Lease.UserMAC == mac && s.Lease.Hostname != "" })
}

// obtainExact gets the lease of a container with --ip.
func (l *dhcpLeases) obtainExact(ctx context.Context, pool cluster.PoolKey, c dhcp.Container) error {
	at, err := l.parent(ctx, pool)
	if err != nil {
		return err
	}
	r, err := l.identities(pool).Request(c)
	if err != nil {
		return err
	}

	_, err = l.obtain(ctx, pool, r, at)
	if earlier, exists := l.identities(pool).Fallback(r); err != nil && exists {
		if _, again := l.obtain(ctx, pool, earlier, at); again == nil {
			return nil
		}
	}

	if _, refused := errors.AsType[*dhcp.NAK](err); refused {
		return fmt.Errorf("%w; give the container a --mac-address and reserve %s for that MAC address on the DHCP server, or omit --ip", err, c.Addr)
	}
	return err
}

// syncNames copies the names of running containers to their DHCP leases. Engines before 29 reveal a name only after the
// container has started, and a container can be renamed at any time.
func (l *dhcpLeases) syncNames(ctx context.Context, containers *engine.Containers) error {
	for changed := containers.Subscribe(); ; {
		if leases := l.Status(); len(leases) > 0 && containers.Err() == nil {
			l.updateNames(leases, containers.Endpoints())
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return nil
		}
	}
}

func (l *dhcpLeases) updateNames(leases []dhcp.Status, endpoints map[string]engine.Endpoint) {
	names := map[cluster.EndpointID]string{}
	for id, e := range endpoints {
		names[cluster.EndpointIDOf(id)] = e.Name
	}
	byAddr := map[netip.Addr][]driver.JoinedEndpoint{}
	for _, j := range l.driver.JoinedEndpoints() {
		byAddr[j.Addr] = append(byAddr[j.Addr], j)
	}
	for _, s := range leases {
		var pool cluster.PoolKey
		if s.Idle || pool.UnmarshalText([]byte(s.Key.Group)) != nil {
			continue
		}
		for _, j := range byAddr[s.Key.Addr] {
			name := names[j.Endpoint]
			if name == "" || !l.driver.NetworkUsesPool(j.Docker, pool) {
				continue
			}
			var err error
			if name != s.Lease.Hostname {
				err = l.SetName(s.Key, name)
			}
			if s.Lease.HidesUserMAC(j.MAC) {
				err = errors.Join(err, l.SetMAC(s.Key, j.MAC, true))
			}
			if err != nil {
				l.log.WithError(err).WithField("container", name).Warn("cannot update the DHCP lease of the container")
			}
		}
	}
}

// replaceRefusedHostAddrs gives the host another additional address when the server refuses the current one. Unlike the
// address of a container, that address can change at any time.
func (l *dhcpLeases) replaceRefusedHostAddrs(ctx context.Context) error {
	for changed := l.Subscribe(); ctx.Err() == nil; notify.Wait(ctx, changed, replaceInterval) {
		for _, s := range l.Status() {
			pool := poolOf(s.Key.Group)
			if !s.Refused || !bytes.Equal(s.Lease.ClientID, l.hostClientID(pool)) {
				continue
			}

			if err := l.driver.ReplaceHostAddr(ctx, pool, s.Key.Addr); err != nil {
				l.log.WithError(err).WithField("address", s.Key.Addr.String()).Warn("cannot replace a host address that the DHCP server refuses")
				notify.Wait(ctx, nil, replaceInterval) // The attempt itself may have changed the leases.
			}
		}
	}

	return nil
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
	l.takeExpected(keyOf(pool, a))
	l.MarkIdle(keyOf(pool, a))
	return nil
}

// ReleaseIdle implements ipam.DHCP.
func (l *dhcpLeases) ReleaseIdle(ctx context.Context, pool cluster.PoolKey) {
	l.release(ctx, func(s dhcp.Status) bool { return s.Idle && s.Key.Group == groupOf(pool) })
}

// Decline implements ipam.DHCP.
func (l *dhcpLeases) Decline(ctx context.Context, pool cluster.PoolKey, a netip.Addr, why string) error {
	return l.Keeper.Decline(ctx, keyOf(pool, a), why)
}

// Serves implements driver.DHCP.
func (l *dhcpLeases) Serves(pool cluster.PoolKey) bool { return l.ipam.UsesDHCP(pool) }

// releaseAll releases all DHCP leases of this host.
func (l *dhcpLeases) releaseAll(ctx context.Context) {
	l.release(ctx, func(dhcp.Status) bool { return true })
}

func (l *dhcpLeases) release(ctx context.Context, which func(dhcp.Status) bool) {
	ctx, cancel := context.WithTimeout(ctx, releaseTimeout)
	defer cancel()
	for _, s := range l.Status() {
		if !which(s) {
			continue
		}
		if err := l.Keeper.Release(ctx, s.Key); err != nil {
			l.log.WithField("address", s.Key.Addr.String()).WithError(err).Warn("cannot release the DHCP lease")
		}
	}
}
