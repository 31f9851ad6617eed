package dhcp

import (
	"net/netip"
	"reflect"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Request describes the client that needs an address and the interface to request it on.
type Request struct {
	Interface string      `json:"interface"`          // parent interface, in the host's network namespace
	ClientID  []byte      `json:"client_id"`          // option 61, including the type octet; required (see Identity)
	MAC       cluster.MAC `json:"mac,omitzero"`       // chaddr; if zero, the MAC address of the parent
	Hostname  string      `json:"hostname,omitempty"` // for the server's DNS; characters that are invalid in DNS are replaced
	Addr      netip.Addr  `json:"addr,omitzero"`      // preferred address, or zero; the server may assign another
	Exact     bool        `json:"exact,omitempty"`    // only Addr is acceptable, as with --ip
	UserMAC   cluster.MAC `json:"user_mac,omitzero"`  // the container's --mac-address; differs from MAC until the server has accepted it
}

// Route is a classless static route (RFC 3442).
type Route struct {
	Dst netip.Prefix `json:"dst"`
	Via netip.Addr   `json:"via,omitzero"` // zero if the destination is on-link
}

// Lease is a DHCP lease. It is plain data that can be stored and resumed later.
type Lease struct {
	Request
	Prefix    netip.Prefix `json:"prefix"`           // Request.Addr with the prefix length of the subnet
	Router    netip.Addr   `json:"router,omitzero"`  // default gateway, or zero
	Routes    []Route      `json:"routes,omitempty"` // excluding the default route
	DNS       []netip.Addr `json:"dns,omitempty"`
	Domain    string       `json:"domain,omitempty"`
	MTU       int          `json:"mtu,omitempty"`      // 0 if the server sent none
	Server    netip.Addr   `json:"server"`             // server identifier (option 54)
	ServerMAC cluster.MAC  `json:"server_mac"`         // of the server, or of the relay agent that leads to it
	Granted   time.Time    `json:"granted"`            // when the most recently acknowledged request was sent
	Renew     time.Time    `json:"renew,omitzero"`     // T1, when to start renewing with the same server
	Rebind    time.Time    `json:"rebind,omitzero"`    // T2, when to start rebinding with any server
	Expires   time.Time    `json:"expires,omitzero"`   // zero for an infinite lease, like Renew and Rebind
	Released  bool         `json:"released,omitempty"` // returned to the server, and kept only to remember the address
}

// Expired reports whether the lease has expired or was released.
func (l Lease) Expired(now time.Time) bool {
	return l.Released || (!l.Expires.IsZero() && reached(now, l.Expires))
}

// repeatRequest returns the request that asks for the same lease again.
func (l Lease) repeatRequest() Request {
	r := l.Request
	r.Addr = l.Prefix.Addr()
	return r
}

// hostname converts a container name to a DNS label.
func hostname(name string) string {
	label := strings.Map(func(r rune) rune {
		switch {
		case r >= 'a' && r <= 'z', r >= 'A' && r <= 'Z', r >= '0' && r <= '9':
			return r
		}
		return '-'
	}, name)
	label = strings.Trim(label[:min(len(label), 63)], "-")
	return label
}

// reached reports whether now is at or after at according to either the monotonic clock or the wall clock. Both are
// checked because the monotonic clock stops while the machine is suspended, and the wall clock can be set back.
func reached(now, at time.Time) bool {
	return !now.Before(at) || !now.Round(0).Before(at.Round(0))
}

// sameTerms reports whether two leases are equal apart from their timestamps.
func sameTerms(a, b Lease) bool {
	a.Granted, a.Renew, a.Rebind, a.Expires = b.Granted, b.Renew, b.Rebind, b.Expires
	return reflect.DeepEqual(a, b)
}
