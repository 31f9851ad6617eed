package dhcp_test

import (
	"bytes"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan/dhcp"
)

func TestIdentities(t *testing.T) {
	id := func(words ...string) []byte { return dhcp.Identity(append([]string{"host", "lab"}, words...)...) }
	// stopped returns a lease whose container stopped n seconds ago.
	stopped := func(n byte, r dhcp.Request) dhcp.Status {
		if r.MAC.IsZero() {
			r.MAC = dhcp.MACOf(r.ClientID)
		}
		return dhcp.Status{Key: dhcp.Key{Addr: netip.AddrFrom4([4]byte{192, 0, 2, n})}, Lease: dhcp.Lease{Request: r}, Idle: true, Left: time.Unix(100-int64(n), 0)}
	}
	var (
		web     = stopped(1, dhcp.Request{ClientID: id("web"), Hostname: "web"})
		printer = stopped(2, dhcp.Request{ClientID: dhcp.MACIdentity(mac(2)), Hostname: "printer", MAC: mac(2), UserMAC: mac(2)})
		unnamed = stopped(3, dhcp.Request{ClientID: id("once")})
		static  = stopped(4, dhcp.Request{ClientID: id("at 192.0.2.4")}) // how release 0.4.0 stored a lease for --ip
		refused = stopped(5, dhcp.Request{ClientID: id("nas"), Hostname: "nas", UserMAC: mac(5)})
	)
	running := func(s dhcp.Status) dhcp.Status { s.Idle = false; return s }
	ended := func(s dhcp.Status) dhcp.Status { s.Lost = true; return s }
	type leases = []dhcp.Status
	for _, c := range []struct {
		name   string
		leases leases
		is     dhcp.Container
		id     []byte
		mac    cluster.MAC // if zero, derived from the identifier
	}{
		{"a new name has the identifier of release 0.4.0", nil, dhcp.Container{Name: "web"}, id("web"), cluster.MAC{}},
		{"a name returns", leases{unnamed, ended(web)}, dhcp.Container{Name: "web"}, id("web"), cluster.MAC{}},
		{"a name returns with its MAC", leases{printer}, dhcp.Container{Name: "printer"}, printer.Lease.ClientID, mac(2)},
		{"a refused MAC is tried at the next start", leases{refused}, dhcp.Container{Name: "nas"}, id("nas"), mac(5)},
		{"the MAC was removed", leases{printer}, dhcp.Container{Name: "printer", Origin: dhcp.Chosen}, id("printer"), cluster.MAC{}},
		{"a MAC was added", leases{web}, dhcp.Container{Name: "web", MAC: mac(9), Origin: dhcp.Chosen}, dhcp.MACIdentity(mac(9)), mac(9)},
		{"the name of a renamed container", leases{running(web)}, dhcp.Container{Name: "web"}, id("web", "2"), cluster.MAC{}},
		{"a name takes no other named lease", leases{web, printer}, dhcp.Container{Name: "db"}, id("db"), cluster.MAC{}},
		{"a name takes a lease from an older engine", leases{unnamed}, dhcp.Container{Name: "db"}, id("once"), cluster.MAC{}},
		{"a MAC returns", leases{web, printer}, dhcp.Container{MAC: mac(2), Origin: dhcp.ChosenOrRandom}, printer.Lease.ClientID, mac(2)},
		{"a name returns with a random MAC", leases{web}, dhcp.Container{Name: "web", MAC: mac(9), Origin: dhcp.ChosenOrRandom}, id("web"), mac(9)},
		{"a random MAC takes no chosen MAC's lease", leases{printer, unnamed}, dhcp.Container{MAC: mac(9), Origin: dhcp.ChosenOrRandom}, id("once"), mac(9)},
		{"a new MAC takes no ended lease", leases{ended(unnamed)}, dhcp.Container{MAC: mac(9), Origin: dhcp.ChosenOrRandom}, dhcp.MACIdentity(mac(9)), mac(9)},
		{"an unknown container takes the newest lease", leases{unnamed, web}, dhcp.Container{}, id("web"), cluster.MAC{}},
		{"an unknown container prefers a valid lease", leases{unnamed, ended(web)}, dhcp.Container{}, id("once"), cluster.MAC{}},
		{"an unknown container takes no fixed lease", leases{static, printer, running(web)}, dhcp.Container{}, id("no name"), cluster.MAC{}},
		{"--ip returns", leases{web, static}, dhcp.Container{Name: "web", Addr: static.Key.Addr, Origin: dhcp.Chosen}, static.Lease.ClientID, cluster.MAC{}},
		{"--ip with a MAC", leases{unnamed}, dhcp.Container{Addr: addr("192.0.2.9"), MAC: mac(9), Origin: dhcp.Chosen}, dhcp.MACIdentity(mac(9)), mac(9)},
		{"a MAC is in use", leases{running(printer)}, dhcp.Container{MAC: mac(2), Origin: dhcp.Chosen}, nil, cluster.MAC{}},
	} {
		ids := dhcp.Identities{Host: "host", Group: "lab", Leases: c.leases, InUse: func(a netip.Addr) bool {
			for _, s := range c.leases {
				if s.Key.Addr == a {
					return !s.Idle
				}
			}
			return false
		}}
		r, err := ids.Request(c.is)
		if c.mac.IsZero() {
			c.mac = dhcp.MACOf(c.id)
		}
		switch {
		case c.id == nil:
			if err == nil || !strings.Contains(err.Error(), "choose another --mac-address") {
				t.Errorf("%s: %v", c.name, err)
			}
		case err != nil || !bytes.Equal(r.ClientID, c.id) || r.MAC != c.mac || r.Hostname != c.is.Name || r.Exact != c.is.Addr.IsValid():
			t.Errorf("%s: %+v, %v; want identifier %v and MAC %s", c.name, r, err, c.id, c.mac)
		}
	}
}
