package rules

import (
	"crypto/ed25519"
	"net/netip"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// countOperations returns the number of operation fields that are set in c.
func countOperations(c cluster.Command) (set int) {
	for _, present := range []bool{
		c.Bootstrap != nil, c.Hello != nil, c.AttachPool != nil, c.DetachPool != nil, c.SetGateway != nil, c.Reserve != nil,
		c.Grant != nil, c.GrantExact != nil, c.Release != nil, c.AttachNetwork != nil, c.DetachNetwork != nil,
		c.Forget != nil, c.Confirm != nil, c.Leave != nil, c.Dissolve != nil, c.Rebuild != nil, c.Share != nil, c.Unshare != nil,
		c.Unreserve != nil, c.UpdateShared != nil,
	} {
		if present {
			set++
		}
	}
	return set
}

// Validate performs all checks on a command that do not depend on the cluster state. Apply also calls it, but a
// proposer that calls it first saves a round trip to the leader.
func Validate(c cluster.Command) *cluster.Refusal {
	if set := countOperations(c); set != 1 {
		return cluster.Refuse(cluster.Invalid, "the command contains %d operations that this version knows, instead of one; run the same version of isthmus on all hosts", set)
	}
	switch {
	case c.Bootstrap != nil:
		if c.Bootstrap.Cluster == "" {
			return cluster.Refuse(cluster.Invalid, "a cluster cannot be bootstrapped without an ID")
		}
		return nil
	case c.Hello != nil:
		return validHello(c.Host, *c.Hello)
	case c.Rebuild != nil:
		if c.Rebuild.State == nil {
			return cluster.Refuse(cluster.Invalid, "a cluster cannot be rebuilt without a cluster state")
		}
		return nil
	case c.Confirm != nil:
		if c.Host == "" {
			return cluster.Refuse(cluster.Invalid, "the command has no host ID")
		}
		return nil
	case c.Host == "" || c.Request == 0:
		return cluster.Refuse(cluster.Invalid, "the command has no host ID or no request number")
	case c.AttachPool != nil:
		return validAttach(*c.AttachPool)
	case c.DetachPool != nil:
		return validKey(c.DetachPool.Pool)
	case c.SetGateway != nil:
		return validKey(c.SetGateway.Pool)
	case c.Reserve != nil:
		return validAddr(c.Reserve.Pool, c.Reserve.Addr)
	case c.Unreserve != nil:
		return validAddr(c.Unreserve.Pool, c.Unreserve.Addr)
	case c.Grant != nil:
		return validKey(c.Grant.Pool)
	case c.GrantExact != nil:
		return validAddr(c.GrantExact.Pool, c.GrantExact.Addr)
	case c.AttachNetwork != nil:
		return validNetwork(*c.AttachNetwork)
	case c.Forget != nil && c.Forget.Host == "":
		return cluster.Refuse(cluster.Invalid, "the request does not specify the host to remove")
	case c.Dissolve != nil && c.Dissolve.Into == "":
		return cluster.Refuse(cluster.Invalid, "the request does not specify the cluster to dissolve into")
	case c.Share != nil:
		return validShare(*c.Share)
	case c.Unshare != nil && c.Unshare.ID == "":
		return cluster.Refuse(cluster.Invalid, "the request does not specify a shared network")
	}
	return nil
}

func validHello(id cluster.HostID, c cluster.Hello) *cluster.Refusal {
	switch {
	case len(c.PublicKey) != ed25519.PublicKeySize:
		return cluster.Refuse(cluster.Invalid, "host %s sent a public key of %d bytes, not %d", id.Short(), len(c.PublicKey), ed25519.PublicKeySize)
	case cluster.HostIDOf(c.PublicKey) != id:
		return cluster.Refuse(cluster.Invalid, "host ID %s does not match the ID derived from its public key (%s)", id.Short(), cluster.HostIDOf(c.PublicKey).Short())
	case strings.TrimSpace(c.Name) == "" || len(c.Name) > 255:
		return cluster.Refuse(cluster.Invalid, "the host name %q is empty or longer than 255 bytes; set NODE_NAME", c.Name)
	}
	return nil
}

func validAttach(c cluster.AttachPool) *cluster.Refusal {
	if why := validSpace(c.Space); why != nil {
		return why
	}
	if c.Prefix.IsValid() {
		return validPrefix(c.Prefix)
	}
	width := 32
	if c.V6 {
		width = 128
	}
	for _, p := range c.From {
		if !p.IsValid() || p.Addr().BitLen() != width || c.Bits < p.Bits() || c.Bits > width {
			return cluster.Refuse(cluster.Invalid, "pools of length /%d cannot be allocated from %s", c.Bits, p)
		}
		if why := validPrefix(p); why != nil {
			return why
		}
	}
	return nil
}

func validSpace(s string) *cluster.Refusal {
	ok := len(s) <= 64
	for _, c := range s {
		ok = ok && isSpaceNameChar(c)
	}
	if !ok {
		return cluster.Refuse(cluster.Invalid, "the address space name %q must consist of at most 64 of the characters a-z, A-Z, 0-9, '.', '_' and '-'", s)
	}
	return nil
}

// isSpaceNameChar reports whether the name of an address space may contain c.
func isSpaceNameChar(c rune) bool {
	isDigit := '0' <= c && c <= '9'
	isLower := 'a' <= c && c <= 'z'
	isUpper := 'A' <= c && c <= 'Z'

	return isDigit || isLower || isUpper || c == '.' || c == '_' || c == '-'
}

// notForContainers lists the ranges that containers cannot use: "this network", loopback, multicast, IPv6 link-local
// addresses and IPv6 addresses with an embedded IPv4 address.
var notForContainers = []netip.Prefix{
	netip.MustParsePrefix("0.0.0.0/8"), netip.MustParsePrefix("127.0.0.0/8"), netip.MustParsePrefix("224.0.0.0/4"),
	netip.MustParsePrefix("::/8"), netip.MustParsePrefix("fe80::/10"), netip.MustParsePrefix("ff00::/8"),
}

func validPrefix(p netip.Prefix) *cluster.Refusal {
	if !p.IsValid() || p.Addr().Is4In6() {
		return cluster.Refuse(cluster.Invalid, "%s is not a subnet", p)
	}
	for _, no := range notForContainers {
		if p.Overlaps(no) {
			return cluster.Refuse(cluster.Invalid, "containers cannot use %s because it overlaps %s; choose another --subnet", p, no)
		}
	}
	return nil
}

func validKey(k cluster.PoolKey) *cluster.Refusal {
	if why := validSpace(k.Space); why != nil {
		return why
	}
	return validPrefix(k.Prefix)
}

func validAddr(k cluster.PoolKey, a netip.Addr) *cluster.Refusal {
	if why := validKey(k); why != nil {
		return why
	}
	if !a.IsValid() {
		return cluster.Refuse(cluster.Invalid, "the request does not specify an address of pool %s", k)
	}
	return nil
}

func validNetwork(c cluster.AttachNetwork) *cluster.Refusal {
	if len(c.Pools) == 0 {
		return cluster.Refuse(cluster.Invalid, "a network needs at least one pool")
	}
	for _, k := range c.Pools {
		if why := validKey(k); why != nil {
			return why
		}
		if k.Space != c.Pools[0].Space {
			return cluster.Refuse(cluster.Invalid, "the pools %s and %s of one network are in different address spaces; give all of them the same --ipam-opt space=NAME", c.Pools[0], k)
		}
	}
	if c.Def.VNI > MaxVNI {
		return cluster.Refuse(cluster.Invalid, "VNI %d is out of range; choose one from 1 to %d", c.Def.VNI, MaxVNI)
	}
	return nil
}
