package dhcp

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Container is what Docker has revealed about a container that needs an address. Any field may be unknown.
type Container struct {
	Name   string
	MAC    cluster.MAC
	Origin Origin     // of MAC
	Addr   netip.Addr // from --ip
}

// Origin says where the MAC of a container comes from.
type Origin int

const (
	// Unknown means that Docker has not revealed whether the user chose a MAC.
	Unknown Origin = iota
	// Chosen means that MAC is the container's --mac-address. If MAC is zero, the container has none.
	Chosen
	// ChosenOrRandom means that Docker sets MAC, and has generated it unless the user chose it.
	ChosenOrRandom
)

// Identities decides which DHCP client a container is. Docker gives a container a new endpoint at each start, so the
// container has to be recognized by its address, MAC or name.
type Identities struct {
	Host, Group string
	Leases      []Status // of the group, without the lease of the host itself
	// InUse reports whether a running container has an address.
	InUse func(netip.Addr) bool
}

// Request returns the request for a container, without the interface.
func (ids Identities) Request(c Container) (Request, error) {
	r := Request{MAC: c.MAC, Hostname: c.Name, Addr: c.Addr, Exact: c.Addr.IsValid()}
	if c.Origin == Chosen {
		r.UserMAC = c.MAC
	}
	var free []Status
	for _, s := range newestFirst(ids.Leases) {
		// The endpoint of a container with --ip may already count as running.
		if s.Key.Addr == c.Addr || !ids.InUse(s.Key.Addr) {
			free = append(free, s)
		} else if !s.Idle && s.Lease.hasMAC(c.MAC) {
			return r, fmt.Errorf("MAC address %s is in use by another container on this host; choose another --mac-address", c.MAC)
		}
	}
	for _, matches := range []func(Container, Status) bool{byAddr, byMAC, byName, ids.anonymous} {
		if i := slices.IndexFunc(free, func(s Status) bool { return matches(c, s) }); i >= 0 {
			l := free[i].Lease
			r.ClientID = l.ClientID
			switch {
			case l.hasMAC(c.MAC):
				r.UserMAC = cmp.Or(r.UserMAC, l.UserMAC)
			case c.Origin == Unknown && byName(c, free[i]):
				r.MAC, r.UserMAC = cmp.Or(l.UserMAC, l.MAC), l.UserMAC
			}
			r.MAC = cmp.Or(r.MAC, MACOf(r.ClientID))
			return r, nil
		}
	}
	r.ClientID = ids.unusedID(c)
	r.MAC = cmp.Or(r.MAC, MACOf(r.ClientID))
	return r, nil
}

func (l Lease) hasMAC(mac cluster.MAC) bool {
	return !mac.IsZero() && (l.MAC == mac || l.UserMAC == mac)
}

// HidesUserMAC reports whether the MAC of a running container is a --mac-address that its lease does not record. Releases up
// to 0.4.0 did not store UserMAC. They used no identifiers of type 1, and derived all other MACs from the identifier.
func (l Lease) HidesUserMAC(mac cluster.MAC) bool {
	return l.UserMAC.IsZero() && !mac.IsZero() && bytes.HasPrefix(l.ClientID, []byte{0}) && mac != MACOf(l.ClientID)
}

func byAddr(c Container, s Status) bool { return s.Key.Addr == c.Addr }

func byMAC(c Container, s Status) bool { return s.Lease.hasMAC(c.MAC) }

// byName matches the lease of a container with the same name, unless the --mac-address has changed.
func byName(c Container, s Status) bool {
	if c.Name == "" || c.Name != s.Lease.Hostname {
		return false
	}
	return c.Origin == Unknown || s.Lease.UserMAC.IsZero() && (c.MAC.IsZero() || c.Origin == ChosenOrRandom)
}

// anonymous matches the lease of a stopped container that may be this one. A container that restarts alone then keeps
// its address, and containers that start together at boot have leases while the server is down.
func (ids Identities) anonymous(c Container, s Status) bool {
	l := s.Lease
	switch {
	case !s.Idle || c.Addr.IsValid() || c.Origin == Chosen && !c.MAC.IsZero():
		return false
	case l.Exact || bytes.Equal(l.ClientID, Identity(ids.Host, ids.Group, nameAt(s.Key.Addr))): // Earlier releases did not store Exact.
		return false
	case c.Name != "":
		return l.Hostname == "" && l.UserMAC.IsZero() && !s.Lost
	case c.Origin == ChosenOrRandom: // A new MAC keeps its own identifier where it can, since some servers reserve by identifier.
		return l.UserMAC.IsZero() && !s.Lost
	}
	return !bytes.Equal(l.ClientID, MACIdentity(l.UserMAC)) // That identifier follows its MAC to other hosts.
}

// unusedID returns a client identifier that no lease has. It is the same for each attempt to start the container.
func (ids Identities) unusedID(c Container) []byte {
	who := cmp.Or(c.Name, "no name")
	if c.Name == "" && c.Addr.IsValid() {
		who = nameAt(c.Addr)
	}
	id := Identity(ids.Host, ids.Group, who)
	if !c.MAC.IsZero() {
		id = MACIdentity(c.MAC)
	}
	// After docker rename, the renamed container still has the identifier of its former name.
	for n := 2; slices.ContainsFunc(ids.Leases, func(s Status) bool { return bytes.Equal(s.Lease.ClientID, id) }); n++ {
		id = Identity(ids.Host, ids.Group, who, strconv.Itoa(n))
	}
	return id
}

// nameAt replaces the name of a container with --ip. Real names contain no space.
func nameAt(a netip.Addr) string { return "at " + a.String() }

// Identity makes a client identifier out of words that name a container: the
// same for the same words, different for all others.
func Identity(words ...string) []byte {
	sum := sha256.Sum256([]byte(strings.Join(words, "\x00")))
	return append([]byte{0}, sum[:16]...) // type 0: no hardware address (RFC 2132 section 9.14)
}

// MACIdentity is the client identifier that a machine with this MAC has by
// default, so that reservations by MAC apply to a container that was given one.
func MACIdentity(mac cluster.MAC) []byte { return append([]byte{1}, mac[:]...) }

// MACOf makes a locally administered MAC out of a client identifier, for
// containers that get the MAC of their lease.
func MACOf(clientID []byte) cluster.MAC {
	sum := sha256.Sum256(slices.Concat([]byte("mac"), clientID))
	mac := cluster.MAC(sum[:6])
	mac[0] = mac[0]&^1 | 2
	return mac
}
