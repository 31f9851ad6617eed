package ipam

import (
	"context"
	"fmt"
	"net/netip"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestGatewayIsTheSameOnAllHosts(t *testing.T) {
	l := newLab(t, "h1", "h2", "h3")
	for n, h := range l.hosts {
		id := must[string](t)(h.network("10.0.0.0/24", "10.0.0.128/25", ""))
		if g := must[netip.Addr](t)(h.requestAddress(id, "", forGateway)); g != addr("10.0.0.1") {
			t.Errorf("gateway on host %d is %s", n, g)
		}
		if g := must[netip.Addr](t)(h.requestAddress(id, "10.0.0.1", forGateway)); g != addr("10.0.0.1") {
			t.Errorf("asked gateway on host %d is %s", n, g)
		}
		_, err := h.requestAddress(id, "10.0.0.254", forGateway)
		wantErr(t, err, "--gateway 10.0.0.254: subnet 10.0.0.0/24 already has the gateway 10.0.0.1 on all hosts (a network on this host still uses the subnet); use that gateway or omit --gateway")
	}
}

func TestKnownGatewayNeedsNoCluster(t *testing.T) {
	h := newLab(t, "h1").hosts[0]
	id := must[string](t)(h.network("10.0.0.0/24", "", "10.0.0.254"))
	h.SetReachable(false)
	h.reboot()
	for _, asked := range []string{"", "10.0.0.254"} {
		if g := must[netip.Addr](t)(h.requestAddress(id, asked, forGateway)); g != addr("10.0.0.254") {
			t.Errorf("gateway %q is %s", asked, g)
		}
	}
}

func TestGatewayStaysReservedAfterRelease(t *testing.T) {
	l := newLab(t, "h1", "h2")
	for _, h := range l.hosts {
		must[string](t)(h.network("10.0.0.0/29", "", ""))
	}
	h := l.hosts[0]
	id := must[string](t)(h.network("10.0.0.0/29", "", ""))
	h.free(id, addr("10.0.0.1"))
	seen := map[netip.Addr]bool{}
	for {
		a, err := h.start(id, "", "")
		if err != nil {
			break
		}
		seen[a] = true
	}
	if seen[addr("10.0.0.1")] || len(seen) == 0 {
		t.Errorf("endpoints got %v", seen)
	}
}

func TestGatewayRefusals(t *testing.T) {
	h := newLab(t, "h1").hosts[0]
	id, _, err := h.requestPool("10.0.0.0/24", "", nil)
	if err != nil {
		t.Fatal(err)
	}
	if err := h.Prepare(t.Context(), []cluster.PoolKey{keyOf(id)}); err != nil {
		t.Fatal(err)
	}
	a := must[netip.Addr](t)(h.start(id, "", "web"))
	for asked, want := range map[string]string{
		"10.0.1.1":   "address 10.0.1.1 is outside subnet 10.0.0.0/24",
		"10.0.0.0":   "--gateway 10.0.0.0 is the network or broadcast address of subnet 10.0.0.0/24; choose another address",
		"10.0.0.255": "--gateway 10.0.0.255 is the network or broadcast address of subnet 10.0.0.0/24; choose another address",
		a.String():   "--gateway " + a.String() + " is in use by web on this host; choose another address or release this one first",
		"gw":         `address "gw": not an IP address`,
	} {
		_, err := h.requestAddress(id, asked, forGateway)
		wantErr(t, err, want)
	}
	// The first address of the pool is in use on this host, so the gateway is the next address.
	if g := must[netip.Addr](t)(h.requestAddress(id, "", forGateway)); g != a.Next() {
		t.Errorf("gateway %s, endpoint %s", g, a)
	}
}

func TestGatewayOfAPoolLeasedByOthers(t *testing.T) {
	l := newLab(t, "h1", "h2")
	id := ""
	for _, h := range l.hosts {
		var err error
		if id, _, err = h.requestPool("10.0.0.0/24", "", nil); err != nil {
			t.Fatal(err)
		}
	}
	if err := l.hosts[0].Prepare(t.Context(), []cluster.PoolKey{keyOf(id)}); err != nil {
		t.Fatal(err)
	}
	if g := must[netip.Addr](t)(l.hosts[1].requestAddress(id, "", forGateway)); g != addr("10.0.0.8") {
		t.Errorf("gateway %s", g)
	}
	_, err := l.hosts[1].requestAddress(id, "10.0.0.1", forGateway)
	if err == nil {
		t.Error("a second gateway was accepted")
	}
}

func TestUnusedPoolAcceptsNewGateway(t *testing.T) {
	l := newLab(t, "h1", "h2")
	h1, h2 := l.hosts[0], l.hosts[1]
	for _, h := range l.hosts {
		h.remove(must[string](t)(h.network("10.0.0.0/24", "", "10.0.0.1")))
	}
	id := must[string](t)(h1.network("10.0.0.0/24", "", "10.0.0.254"))
	if g := must[netip.Addr](t)(h1.requestAddress(id, "", forGateway)); g != addr("10.0.0.254") {
		t.Errorf("gateway %s", g)
	}
	h1.reboot()
	if !h1.Holds(keyOf(id)) {
		t.Error("pool is not held after the change")
	}
	must[netip.Addr](t)(h1.start(id, "", ""))
	must[string](t)(h2.network("10.0.0.0/24", "", "10.0.0.254"))
	_, err := h2.network("10.0.0.0/24", "", "10.0.0.7")
	wantErr(t, err, "--gateway 10.0.0.7: subnet 10.0.0.0/24 already has the gateway 10.0.0.254 on all hosts (release pool 10.0.0.0/24: in use by a network on this host); use that gateway or omit --gateway")
}

func TestAuxiliaryAddresses(t *testing.T) {
	l := newLab(t, "h1", "h2")
	h1, h2 := l.hosts[0], l.hosts[1]
	// Reserve addresses inside and outside the --ip-range, and the broadcast address.
	id := must[string](t)(h1.network("10.0.0.0/27", "10.0.0.0/28", "", "10.0.0.5", "10.0.0.20", "10.0.0.31"))
	got := map[netip.Addr]bool{}
	for range 12 { // 16 addresses in the range, minus network, gateway and reserved addresses
		got[must[netip.Addr](t)(h1.start(id, "", ""))] = true
	}
	if got[addr("10.0.0.5")] || got[addr("10.0.0.20")] {
		t.Errorf("endpoints got %v", got)
	}
	h1.SetReachable(false)
	must[string](t)(h1.network("10.0.0.0/27", "10.0.0.0/28", "", "10.0.0.5", "10.0.0.20"))
	h1.free(id, addr("10.0.0.5"))
	_, err := h1.start(id, "10.0.0.5", "")
	wantErr(t, err, "address 10.0.0.5 is reserved by --aux-address or vip.NAME in subnet 10.0.0.0/27; choose another address, or run `isthmus ipam release 10.0.0.5` if no network has that option any longer")

	_, err = h2.network("10.0.0.0/27", "", "", "10.0.0.1")
	wantErr(t, err, "--aux-address 10.0.0.1 is the gateway of subnet 10.0.0.0/27; choose another address")
	_, err = h2.network("10.0.0.0/27", "", "", "10.0.0.6")
	wantErr(t, err, "address 10.0.0.6 of pool 10.0.0.0/27 is in the block 10.0.0.0/29 of host h1, which may be using it: choose another address, or free it there")
	id2 := must[string](t)(h2.network("10.0.0.0/27", "", "", "10.0.0.5"))
	a := must[netip.Addr](t)(h2.start(id2, "", "db"))
	_, err = h2.network("10.0.0.0/27", "", "", a.String())
	wantErr(t, err, "--aux-address "+a.String()+" is in use by db on this host; choose another address or release this one first")
}

// TestHostAddress checks that each host gets a unique address inside the --ip-range, and keeps it as long as the driver
// reports it as live. A restart does not need other hosts.
func TestHostAddress(t *testing.T) {
	l := newLab(t, "h1", "h2")
	seen := map[netip.Addr]bool{}
	for _, h := range l.hosts {
		id := must[string](t)(h.network("10.0.0.0/24", "10.0.0.128/25", "10.0.0.1"))
		a := must[netip.Addr](t)(h.HostAddress(t.Context(), keyOf(id)))
		if seen[a] || !netip.MustParsePrefix("10.0.0.128/25").Contains(a) {
			t.Errorf("%s got %s", h.name, a)
		}
		seen[a] = true
		h.setLive(id, a, true)
		for range 3 {
			b := must[netip.Addr](t)(h.start(id, "", ""))
			if seen[b] {
				t.Errorf("%s got %s again", h.name, b)
			}
			seen[b] = true
		}
		h.reboot()
		h.setLive(id, a, true)
		l.advance(2 * time.Hour)
		h.runBackground()
		if _, err := h.start(id, a.String(), "web"); err == nil {
			t.Errorf("a container on %s got %s, which is the host's", h.name, a)
		}
		h.setLive(id, a, false)
		if err := h.ReleaseHostAddress(t.Context(), keyOf(id), a); err != nil {
			t.Error(err)
		}
		if err := h.ReleaseHostAddress(t.Context(), keyOf(id), a); err != nil {
			t.Errorf("given back again: %v", err)
		}
		if b := must[netip.Addr](t)(h.start(id, a.String(), "web")); b != a {
			t.Errorf("%s got %s, wants %s", h.name, b, a)
		}
	}
	_, err := l.hosts[0].HostAddress(t.Context(), cluster.PoolKey{Prefix: netip.MustParsePrefix("10.9.0.0/24")})
	wantErr(t, err, "pool 10.9.0.0/24 is not used by any network on this host")
}

// TestHostAddressOnLAN checks that a host address, like a container address, avoids external devices and comes from the
// DHCP server if the network uses DHCP.
func TestHostAddressOnLAN(t *testing.T) {
	_, h := newFakeLAN(t, "10.0.0.2")
	id := must[string](t)(h.network("10.0.0.0/24", "", "10.0.0.1"))
	if a := must[netip.Addr](t)(h.HostAddress(t.Context(), keyOf(id))); a == addr("10.0.0.2") {
		t.Errorf("got %s, which something else has", a)
	}

	_, hosts, id := newDHCPLab(t, "10.0.0.70", "10.0.0.71")
	first := must[netip.Addr](t)(hosts[0].HostAddress(t.Context(), keyOf(id)))
	other := must[netip.Addr](t)(hosts[0].start(id, "", "web"))
	if first == other || !first.IsValid() {
		t.Errorf("the host has %s, and web %s", first, other)
	}
}

// No host address is leaked by a crash between its allocation and its use, or by a network whose creation failed.
func TestHostAddressIsNotLeaked(t *testing.T) {
	l := newLab(t, "h1")
	h := l.hosts[0]
	id := must[string](t)(h.network("10.0.0.0/29", "", "10.0.0.1"))
	first := must[netip.Addr](t)(h.HostAddress(t.Context(), keyOf(id)))
	h.reboot()
	if again := must[netip.Addr](t)(h.HostAddress(t.Context(), keyOf(id))); again != first {
		t.Errorf("got %s after a crash, had %s", again, first)
	}
	l.advance(endpointGracePeriod)
	for range 2 {
		h.sweep()
		l.advance(idleTimeout)
	}
	if used := h.Used(keyOf(id)); len(used) > 0 {
		t.Errorf("used by nobody, and kept: %v", used)
	}
	// ReleaseHostAddress does not release the address of a container.
	web := must[netip.Addr](t)(h.start(id, "", "web"))
	if err := h.ReleaseHostAddress(t.Context(), keyOf(id), web); err != nil || len(h.Used(keyOf(id))) != 1 {
		t.Errorf("%v, %v", err, h.Used(keyOf(id)))
	}
	h.remove(id)
	if _, err := h.HostAddress(t.Context(), keyOf(id)); err == nil {
		t.Error("got a host address from an unused pool")
	}
}

// If the DHCP server provides the router, Docker gets a gateway address that no device can use. An explicit --gateway
// takes precedence.
func TestGatewayByDHCP(t *testing.T) {
	l := newLab(t, "h1", "h2")
	o := &fakeDHCPServer{given: map[string]netip.Addr{}, steps: make(chan string, 100), free: []netip.Addr{addr("10.0.0.1")}}
	for _, h := range l.hosts {
		o.newClient(h)
	}
	id := must[string](t)(l.hosts[0].dhcpNetwork(""))
	if g := l.hosts[0].Status()[0].Gateway; g.IsValid() {
		t.Errorf("the gateway is %s for all hosts", g)
	}
	if g := must[netip.Addr](t)(l.hosts[0].requestAddress(id, "", forGateway)); g != addr("10.0.0.0") {
		t.Errorf("the gateway is %s", g)
	}
	if a := must[netip.Addr](t)(l.hosts[0].start(id, "", "web")); a != addr("10.0.0.1") {
		t.Errorf("web got %s", a)
	}
	l.hosts[0].free(id, addr("10.0.0.0"))
	must[string](t)(l.hosts[1].dhcpNetwork("10.0.0.9"))
	if g := must[netip.Addr](t)(l.hosts[0].requestAddress(id, "", forGateway)); g != addr("10.0.0.9") {
		t.Errorf("the gateway is %s, and was said to be 10.0.0.9", g)
	}
}

func TestUsesDHCP(t *testing.T) {
	l := newLab(t, "h1")
	h := l.hosts[0]
	(&fakeDHCPServer{given: map[string]netip.Addr{}}).newClient(h)
	for _, c := range []struct {
		subnet, value string
		want          bool
	}{{"10.0.0.0/24", "on", true}, {"10.1.0.0/24", "off", false}, {"fd00:1::/64", "on", true}, {"fd00:1::/64", "off", false}} {
		id, _, err := h.requestPool(c.subnet, "", options{"dhcp": c.value})
		if err != nil || h.UsesDHCP(keyOf(id)) != c.want {
			t.Errorf("%s with dhcp=%s: %v, %v", c.subnet, c.value, h.UsesDHCP(keyOf(id)), err)
		}
	}
}

// TestHostAddressIsHighest checks that the low addresses that users put into Compose files stay free, regardless of
// which host creates the network first.
func TestHostAddressIsHighest(t *testing.T) {
	for _, c := range []struct {
		subnet, within, gateway string
		want                    [2]string
	}{
		{"10.48.0.0/24", "", "", [2]string{"10.48.0.254", "10.48.0.253"}},
		{"10.48.0.0/24", "", "10.48.0.254", [2]string{"10.48.0.253", "10.48.0.252"}},
		{"10.48.0.0/16", "10.48.5.0/25", "", [2]string{"10.48.5.127", "10.48.5.126"}},
		{"fd48::/64", "", "", [2]string{"fd48::ffff:ffff:ffff:ff7f", "fd48::ffff:ffff:ffff:ff7e"}},
		{"fd48::/120", "", "", [2]string{"fd48::ff", "fd48::fe"}},
	} {
		l := newLab(t, "h1", "h2")
		var id string
		for i, h := range l.hosts {
			id = must[string](t)(h.network(c.subnet, c.within, c.gateway))
			a := must[netip.Addr](t)(h.HostAddress(t.Context(), keyOf(id)))
			if h.setLive(id, a, true); a != addr(c.want[i]) {
				t.Errorf("%s has %s in %s, want %s", h.name, a, c.subnet, c.want[i])
			}
		}
		fixed := keyOf(id).Prefix.Addr().Next()
		for range 20 {
			fixed = fixed.Next()
			must[netip.Addr](t)(l.hosts[0].start(id, fixed.String(), "web-"+fixed.String()))
		}
		_, err := l.hosts[0].start(id, c.want[1], "db")
		wantErr(t, err, "address "+c.want[1]+" of subnet "+c.subnet+" is the address of host h2 in the network; choose another address")
	}
}

// TestConcurrentHostAddresses checks that hosts all get distinct addresses near the top of the range, even if their
// local copies of the cluster state do not show each other's leases.
func TestConcurrentHostAddresses(t *testing.T) {
	var names []string
	for i := range 20 {
		names = append(names, fmt.Sprint("h", i))
	}
	l := newLab(t, names...)
	var id string
	for _, h := range l.hosts {
		id = must[string](t)(h.network("10.48.0.0/16", "", ""))
	}
	before, seen := l.log.State(), map[netip.Addr]bool{}
	for _, h := range l.hosts {
		granted := l.log.State().Leases.Len()
		h.seen, h.lag = before, func() bool { return l.log.State().Leases.Len() == granted }
		a := must[netip.Addr](t)(h.HostAddress(t.Context(), keyOf(id)))
		if seen[a] || !netip.MustParsePrefix("10.48.224.0/19").Contains(a) {
			t.Errorf("%s has %s", h.name, a)
		}
		seen[a] = true
	}
}

// TestHostAddressWithoutCluster checks that a host that cannot reach the cluster gets its previous address, or else an
// address from its own blocks.
func TestHostAddressWithoutCluster(t *testing.T) {
	l := newLab(t, "h1", "h2")
	had, never := l.hosts[0], l.hosts[1]
	id := must[string](t)(had.network("10.48.0.0/24", "", ""))
	must[string](t)(never.network("10.48.0.0/24", "", ""))
	first := must[netip.Addr](t)(had.HostAddress(t.Context(), keyOf(id)))
	if err := had.ReleaseHostAddress(t.Context(), keyOf(id), first); err != nil {
		t.Fatal(err)
	}
	for h, want := range map[*host]netip.Addr{had: first, never: addr("10.48.0.15")} {
		h.refuse = func(context.Context) error { return errDown }
		if a := must[netip.Addr](t)(h.HostAddress(t.Context(), keyOf(id))); a != want {
			t.Errorf("%s has %s, want %s", h.name, a, want)
		}
	}
}
