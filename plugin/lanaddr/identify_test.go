package lanaddr

import (
	"context"
	"errors"
	"net/netip"
	"testing"

	"github.com/sirupsen/logrus/hooks/test"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan/dhcp"
	"github.com/isthmus-net/isthmus/ipam"
)

// fakeHost is the driver, the engine, the restarter and the stored leases of a host.
type fakeHost struct {
	Driver
	Restarter
	dhcp.Store

	booting    bool
	running    bool   // the containers of all leases are running
	mac        string // the --mac-address of the container, according to the engine
	restarting string // the container that the restarter is starting
	leases     map[dhcp.Key]dhcp.Lease
}

func (fakeHost) HasSocket() bool                          { return true }
func (h fakeHost) Booting(context.Context) bool           { return h.booting }
func (h fakeHost) ClaimName(func(string) bool) string     { return h.restarting }
func (h fakeHost) Load() (map[dhcp.Key]dhcp.Lease, error) { return h.leases, nil }

func (h fakeHost) AddressInUse(cluster.PoolKey, netip.Addr) bool { return h.running }

func (h fakeHost) FirstMAC(context.Context, string, func(string) bool) (string, bool, error) {
	return h.mac, true, nil
}

func TestIdentify(t *testing.T) {
	pool := cluster.PoolKey{Prefix: netip.MustParsePrefix("192.0.2.0/24")}
	mac := cluster.MAC{2, 0, 0, 0, 0, 1}
	web := ipam.Endpoint{Name: "web"}
	stoppedWithMAC := map[dhcp.Key]dhcp.Lease{
		keyOf(pool, netip.MustParseAddr("192.0.2.10")): {Request: dhcp.Request{Hostname: "web", UserMAC: mac}, Released: true},
	}
	unreleased := map[dhcp.Key]dhcp.Lease{
		keyOf(pool, netip.MustParseAddr("192.0.2.10")): {Request: dhcp.Request{Hostname: "web", UserMAC: mac}},
	}

	for name, c := range map[string]struct {
		host      fakeHost
		endpoint  ipam.Endpoint
		lan       driver.LAN
		want      dhcp.Container
		wantError error
	}{
		"Docker sends the MAC address": {
			endpoint: ipam.Endpoint{MAC: mac.String()},
			want:     dhcp.Container{MAC: mac, Origin: dhcp.ChosenOrRandom},
		},
		"the engine knows the MAC address": {
			host:     fakeHost{mac: mac.String()},
			endpoint: web,
			want:     dhcp.Container{Name: "web", MAC: mac, Origin: dhcp.Chosen},
		},
		"a starting engine is not asked": {
			host:     fakeHost{mac: mac.String(), booting: true},
			endpoint: web,
			want:     dhcp.Container{Name: "web"},
		},
		"ipvlan has no use for the MAC address": {
			host:     fakeHost{mac: mac.String()},
			endpoint: web,
			lan:      driver.LAN{Shared: true},
			want:     dhcp.Container{Name: "web"},
		},
		"an unnamed container may take any lease": {
			host: fakeHost{booting: true},
		},
		"an unnamed container could take a reserved lease": {
			host:      fakeHost{booting: true, leases: stoppedWithMAC},
			wantError: errUnidentified,
		},
		"Docker has not released the reserved lease": {
			host:      fakeHost{booting: true, leases: unreleased},
			wantError: errUnidentified,
		},
		"the container of the reserved lease is running": {
			host: fakeHost{booting: true, leases: unreleased, running: true},
		},
		"the restarter knows the name": {
			host: fakeHost{booting: true, leases: stoppedWithMAC, restarting: "web"},
			want: dhcp.Container{Name: "web"},
		},
	} {
		log, _ := test.NewNullLogger()
		keeper, err := dhcp.NewKeeper(dhcp.Config{Store: c.host, Log: log})
		if err != nil {
			t.Fatal(err)
		}

		d := DHCP{Keeper: keeper, Driver: c.host, Engine: c.host, Restarter: c.host, Log: log}

		got, err := d.identify(t.Context(), pool, c.endpoint, c.lan)
		if got != c.want || !errors.Is(err, c.wantError) {
			t.Errorf("%s: got %+v and %v, want %+v and %v", name, got, err, c.want, c.wantError)
		}
	}
}
