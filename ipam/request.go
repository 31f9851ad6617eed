package ipam

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	docker "github.com/docker/go-plugins-helpers/ipam"

	"github.com/isthmus-net/isthmus/internal/choice"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

// Keys and values that Docker sets in the options of a request.
const (
	requestType  = "RequestAddressType"
	gatewayType  = "com.docker.network.gateway"
	endpointName = "com.docker.network.endpoint.name" // Docker Engine 29 and later
	dockerPrefix = "com.docker."
)

// poolID is the identifier that Docker stores for a pool. Its text form is self-contained and can be parsed without any
// plugin state.
type poolID struct {
	key    cluster.PoolKey
	within netip.Prefix // --ip-range; invalid for the whole pool
	dhcp   bool         // addresses come from DHCP; within is invalid
}

func (id poolID) String() string {
	s := id.key.Space + "|" + id.key.Prefix.String()
	switch {
	case id.dhcp:
		s += "|dhcp"
	case id.within.IsValid():
		s += "|" + id.within.String()
	}
	return s
}

func parsePoolID(s string) (poolID, error) {
	var id poolID
	parts := strings.Split(s, "|")
	if len(parts) != 2 && len(parts) != 3 {
		return id, fmt.Errorf("pool ID %q was not issued by isthmus", s)
	}
	var err error
	id.key.Space = parts[0]
	if id.key.Prefix, err = netip.ParsePrefix(parts[1]); err != nil {
		return id, fmt.Errorf("pool ID %q was not issued by isthmus: %w", s, err)
	}
	if len(parts) == 3 && parts[2] == "dhcp" {
		id.dhcp = true
	} else if len(parts) == 3 {
		if id.within, err = netip.ParsePrefix(parts[2]); err != nil {
			return id, fmt.Errorf("pool ID %q was not issued by isthmus: %w", s, err)
		}
	}
	return id, nil
}

// poolRequest is a validated RequestPool call.
type poolRequest struct {
	space, name  string
	prefix       netip.Prefix // if invalid, the cluster chooses a subnet with prefix length bits
	within       netip.Prefix // --ip-range; invalid for the whole pool
	v6           bool
	bits         int
	explicitBits bool // the user specified the prefix length
	dhcp         bool // addresses come from the DHCP server on the LAN
	wantsDHCP    bool // dhcp=on was set on an IPv6 pool, where it has no effect
}

var nameSyntax = regexp.MustCompile(`^[A-Za-z0-9][A-Za-z0-9_.-]{0,63}$`)

// parsePoolRequest validates the user's options before anything is proposed to the cluster.
func parsePoolRequest(req *docker.RequestPoolRequest) (poolRequest, error) {
	r := poolRequest{v6: req.V6, bits: 24}
	if r.v6 {
		r.bits = 64
	}
	for _, key := range slices.Sorted(maps.Keys(req.Options)) {
		value := strings.TrimSpace(req.Options[key])
		dhcp, isSwitch := choice.Of(value, "off", "on")
		switch {
		case key == "space" && (value == "" || nameSyntax.MatchString(value)):
			r.space = value
		case key == "network" && nameSyntax.MatchString(value):
			r.name = value
		case key == "dhcp" && isSwitch:
			r.dhcp = dhcp == "on" && !r.v6
			r.wantsDHCP = dhcp == "on" && r.v6 // Docker also passes the option for the network's IPv6 subnet.
		case key == "dhcp":
			return r, fmt.Errorf("--ipam-opt dhcp=%s: must be on or off", value)
		case key == "space" || key == "network":
			return r, fmt.Errorf("--ipam-opt %s=%s: must be up to 64 letters, digits, '_', '.' or '-', starting with a letter or digit", key, value)
		case !strings.HasPrefix(key, dockerPrefix):
			return r, fmt.Errorf("--ipam-opt %s: unknown option%s; valid options are dhcp, network and space", key, choice.Suggest(key, "dhcp", "network", "space"))
		}
	}
	if req.Pool == "" {
		if req.SubPool != "" {
			return r, fmt.Errorf("--ip-range %s requires a --subnet that contains it", req.SubPool)
		}
		return r, nil
	}
	prefix, err := parseSubnet("--subnet", req.Pool, req.V6)
	switch {
	case err != nil:
		return r, err
	case prefix.Bits() == 0:
		return r, fmt.Errorf("--subnet %s: the prefix length must not be 0; specify an actual subnet or omit --subnet", prefix)
	case prefix.Addr().IsUnspecified(): // Docker Engine 29 uses this form to request any subnet of this size.
		if req.SubPool != "" {
			return r, fmt.Errorf("--ip-range %s requires an explicit --subnet that contains it, not %s", req.SubPool, prefix)
		}
		r.bits, r.explicitBits = prefix.Bits(), true
		return r, nil
	case prefix.Addr().IsMulticast() || prefix.Addr().IsLoopback() || prefix.Addr().Is4In6():
		return r, fmt.Errorf("--subnet %s: containers cannot use multicast, loopback or IPv4-mapped addresses", prefix)
	}
	r.prefix = prefix
	if req.SubPool != "" {
		if r.within, err = parseSubnet("--ip-range", req.SubPool, req.V6); err != nil {
			return r, err
		}
		if lease.Intersect(prefix, r.within) != r.within {
			return r, fmt.Errorf("--ip-range %s is outside --subnet %s", r.within, prefix)
		}
		if r.within == prefix {
			r.within = netip.Prefix{}
		}
	}
	return r, nil
}

func parseSubnet(flag, text string, v6 bool) (netip.Prefix, error) {
	p, err := netip.ParsePrefix(text)
	switch {
	case err != nil:
		return p, fmt.Errorf("%s %s: must be an address and a prefix length, such as 10.32.0.0/16", flag, text)
	case p.Addr().Is4() == v6:
		return p, fmt.Errorf("%s %s: Docker requested a pool of the other address family", flag, text)
	case p != p.Masked():
		return p, fmt.Errorf("%s %s has host bits set; did you mean %s?", flag, text, p.Masked())
	}
	return p, nil
}

// parseAddress parses an address that Docker sent for a pool. If the address is outside the pool, it returns both the
// address and an error.
func parseAddress(pool netip.Prefix, text string) (netip.Addr, error) {
	a, err := netip.ParseAddr(text)
	if err != nil {
		return a, fmt.Errorf("address %q: not an IP address", text)
	}
	if a = a.Unmap().WithZone(""); !pool.Contains(a) {
		return a, fmt.Errorf("address %s is outside subnet %s", a, pool)
	}
	return a, nil
}

// default4 is the range from which the cluster allocates IPv4 pools if the user specifies no subnet. It is a part of
// 10.0.0.0/8 that overlaps the default pools of neither Docker nor Swarm.
var default4 = netip.MustParsePrefix("10.64.0.0/10")

// default6 returns the IPv6 equivalent of default4, a unique local prefix (RFC 4193) that is derived from the cluster
// ID.
func default6(id cluster.ID) netip.Prefix {
	sum := sha256.Sum256([]byte("isthmus pool " + id))
	b := [16]byte{0xfd}
	copy(b[1:6], sum[:])
	return netip.PrefixFrom(netip.AddrFrom16(b), 48)
}

// RequestPool attaches this host to a pool on behalf of one Docker network. If the host is already attached, no other
// host is contacted.
func (i *IPAM) RequestPool(ctx context.Context, req *docker.RequestPoolRequest) (*docker.RequestPoolResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	want, err := parsePoolRequest(req)
	if err != nil {
		return nil, err
	}
	if want.dhcp {
		if err := i.lan.checkDHCP(want); err != nil {
			return nil, err
		}
	}
	if want.v6 {
		want = i.pairWithIPv4(want)
	}
	var id poolID
	if want.prefix.IsValid() {
		id = poolID{key: cluster.PoolKey{Space: want.space, Prefix: want.prefix}, within: want.within, dhcp: want.dhcp}
		err = i.requestNamed(ctx, id, want.name)
	} else {
		id, err = i.requestAny(ctx, want)
	}
	if err != nil {
		return nil, err
	}
	i.setWantsDHCP(id.key, want.wantsDHCP)
	return &docker.RequestPoolResponse{PoolID: id.String(), Pool: id.key.Prefix.String(), Data: map[string]string{}}, nil
}

func (i *IPAM) requestNamed(ctx context.Context, id poolID, name string) error {
	p := i.get(id.key)
	if ok, err := p.addNetwork(id); ok || err != nil {
		return err
	}
	done, err := i.blocks.lockProposals(ctx, p)
	if err != nil {
		return err
	}
	defer done()
	if ok, err := p.addNetwork(id); ok || err != nil {
		return err
	}
	res, err := i.blocks.attach(ctx, id.key, name)
	if err != nil {
		return err
	}
	return p.recordAttach(id, res, false)
}

// requestAny attaches this host to the pool with the requested name, or to any free pool.
func (i *IPAM) requestAny(ctx context.Context, want poolRequest) (poolID, error) {
	avoid, err := i.usedPrefixes(ctx, want)
	if err != nil {
		return poolID{}, err
	}
	if id, ok, err := i.reuseAny(want, avoid); ok || err != nil {
		return id, err
	}
	from := default4
	if want.v6 {
		id, err := i.blocks.awaitCluster(ctx)
		if err != nil {
			return poolID{}, err
		}
		from = default6(id)
	}
	if want.bits < from.Bits() {
		return poolID{}, fmt.Errorf("a /%d subnet is too large to allocate from %s; request /%d or a longer prefix, or specify the subnet with --subnet", want.bits, from, from.Bits())
	}
	res, err := i.blocks.propose(ctx, cluster.Command{AttachPool: &cluster.AttachPool{
		Space: want.space, Name: want.name, V6: want.v6, From: []netip.Prefix{from}, Bits: want.bits, Avoid: avoid,
	}})
	if err != nil {
		return poolID{}, err
	}
	id := poolID{key: res.Pool.Key}
	p := i.get(id.key)
	done, err := i.blocks.lockProposals(ctx, p)
	if err != nil {
		return poolID{}, err
	}
	defer done()
	return id, p.recordAttach(id, res, want.name == "")
}

// usedPrefixes returns the prefixes that a new pool must not overlap, which are the routes of all hosts and this host's
// pools in other address spaces.
func (i *IPAM) usedPrefixes(ctx context.Context, want poolRequest) ([]netip.Prefix, error) {
	routes, err := i.cfg.Peers.Routes(ctx)
	if err != nil {
		return nil, fmt.Errorf("list the host routes that a new subnet must not overlap: %w", err)
	}
	var out []netip.Prefix
	for _, r := range routes {
		if r.IsValid() && r.Addr().Is6() == want.v6 {
			out = append(out, r.Masked())
		}
	}
	for _, p := range i.all() {
		if _, ok := i.find(p.key); ok && p.key.Space != want.space && p.key.Prefix.Addr().Is6() == want.v6 {
			out = append(out, p.key.Prefix)
		}
	}
	slices.SortFunc(out, func(a, b netip.Prefix) int { return a.Addr().Compare(b.Addr()) })
	return slices.Compact(out), nil
}

// Prepare leases a first block in each pool in which this host has none, so that the first containers of a new network
// can start without contacting other hosts. A full pool is not an error.
func (i *IPAM) Prepare(ctx context.Context, pools []cluster.PoolKey) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	for _, key := range pools {
		p, ok := i.find(key)
		if !ok {
			return fmt.Errorf("prepare pool %s: Docker has not requested the pool from isthmus on this host; create the network with --ipam-driver", key)
		}
		if err := i.prepare(ctx, p); err != nil {
			return err
		}
	}
	return nil
}

func (i *IPAM) prepare(ctx context.Context, p *pool) error {
	defer i.wake()
	if err := p.finishCreation(); err != nil {
		return err
	}
	if len(p.rangesWithoutBlock()) == 0 {
		return nil
	}
	if err := i.blocks.awaitTrusted(ctx); err != nil {
		return err
	}
	done, err := i.blocks.lockProposals(ctx, p)
	if err != nil {
		return err
	}
	defer done()
	for _, within := range p.rangesWithoutBlock() {
		err := i.blocks.leaseOrRecall(ctx, p, within)
		if full := (*poolFullError)(nil); errors.As(err, &full) && !full.noUsableAddress {
			p.setProblem(err)
			i.cfg.Log.WithField("pool", p.key.String()).WithError(err).Warn("no addresses of the network are currently available to this host")
			continue
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// ReleasePool ends one Docker network's use of a pool. Releasing an unknown pool is not an error. After the last
// network is gone, the host retains the pool's definition and blocks for a day, so that the network can be re-created
// while no other host is reachable. Other hosts that need the addresses can recall them earlier.
func (i *IPAM) ReleasePool(ctx context.Context, req *docker.ReleasePoolRequest) error {
	id, err := parsePoolID(req.PoolID)
	if err != nil {
		return nil
	}
	if p, ok := i.find(id.key); ok {
		if err := p.release(id); err != nil {
			return err
		}
		i.wake()
	}
	i.creation.end(func(key cluster.PoolKey) bool { return key == id.key && !i.Holds(key) })
	if id.dhcp && i.cfg.DHCP != nil && !i.Holds(id.key) {
		i.cfg.DHCP.ReleaseIdle(ctx, id.key) // The driver may remove the LAN interface next.
	}
	return nil
}

// PoolOf returns the key of the pool in a RequestPool response.
func PoolOf(resp *docker.RequestPoolResponse) cluster.PoolKey {
	id, _ := parsePoolID(resp.PoolID)
	return id.key
}

// UnneededPools returns the pools that nothing on this host needs. These are the unused pools, and the pools that
// Docker requested for a network that it never created because it crashed.
func (i *IPAM) UnneededPools() []cluster.PoolKey {
	var out []cluster.PoolKey
	for _, p := range i.all() {
		unused, orphan := p.idleState()
		if unused || (orphan && !i.cfg.Driver.UsesPool(p.key)) {
			out = append(out, p.key)
		}
	}
	return out
}

// Forget drops all local uses of a pool as if Docker had released them. The pool is released to the cluster as soon as
// the cluster is reachable. Addresses of live endpoints stay allocated.
func (i *IPAM) Forget(_ context.Context, key cluster.PoolKey) error {
	p, ok := i.find(key)
	if !ok {
		return nil
	}
	if err := p.forgetUses(); err != nil {
		return err
	}
	err := i.blocks.freeIdle(p)
	i.wake()
	return err
}
