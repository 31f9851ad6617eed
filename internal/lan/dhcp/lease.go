package dhcp

import (
	"net/netip"
	"reflect"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Request says for whom an address is wanted, and where.
type Request struct {
	Interface string      `json:"interface"`          // parent, in the host's namespace
	ClientID  []byte      `json:"client_id"`          // option 61 with its type octet; required, see Identity
	MAC       cluster.MAC `json:"mac,omitzero"`       // chaddr; zero: the parent's own
	Hostname  string      `json:"hostname,omitempty"` // for the server's name service; letters that DNS does not know are replaced
	Addr      netip.Addr  `json:"addr,omitzero"`      // wanted, or zero; the server may give another one
	Exact     bool        `json:"exact,omitempty"`    // only Addr is acceptable, as with --ip
	UserMAC   cluster.MAC `json:"user_mac,omitzero"`  // the container's --mac-address; differs from MAC until the server has accepted it
}

// Route is a classless static route (RFC 3442).
type Route struct {
	Dst netip.Prefix `json:"dst"`
	Via netip.Addr   `json:"via,omitzero"` // zero: the destination is on the link
}

// Lease is what a server gave. It is plain data, to be stored and resumed.
type Lease struct {
	Request
	Prefix    netip.Prefix `json:"prefix"`           // Request.Addr and the subnet's length
	Router    netip.Addr   `json:"router,omitzero"`  // default gateway; zero: none
	Routes    []Route      `json:"routes,omitempty"` // without the default route
	DNS       []netip.Addr `json:"dns,omitempty"`
	Domain    string       `json:"domain,omitempty"`
	MTU       int          `json:"mtu,omitempty"`      // 0: not said
	Server    netip.Addr   `json:"server"`             // its identifier, option 54
	ServerMAC cluster.MAC  `json:"server_mac"`         // of the server, or of the relay on the way to it
	Granted   time.Time    `json:"granted"`            // when the newest answer was asked for
	Renew     time.Time    `json:"renew,omitzero"`     // T1: from when on the server is asked
	Rebind    time.Time    `json:"rebind,omitzero"`    // T2: from when on any server is asked
	Expires   time.Time    `json:"expires,omitzero"`   // zero: never, nor Renew and Rebind
	Released  bool         `json:"released,omitempty"` // it was returned to the server, and is only remembered
}

// Expired reports whether the lease has ended.
func (l Lease) Expired(now time.Time) bool {
	return l.Released || !l.Expires.IsZero() && reached(now, l.Expires)
}

// again is the request that would bring the same lease.
func (l Lease) again() Request {
	r := l.Request
	r.Addr = l.Prefix.Addr()
	return r
}

// hostname makes a DNS label of a container's name.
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

// reached compares by the monotonic clock, which stands still while a machine
// is suspended, and by the wall clock, which may be set: whichever is ahead.
func reached(now, at time.Time) bool {
	return !now.Before(at) || !now.Round(0).Before(at.Round(0))
}

// sameTerms reports whether two leases differ only in their times.
func sameTerms(a, b Lease) bool {
	a.Granted, a.Renew, a.Rebind, a.Expires = b.Granted, b.Renew, b.Rebind, b.Expires
	return reflect.DeepEqual(a, b)
}
