package ipam

import (
	"net/netip"
	"strings"
	"testing"
)

// TestVPNGatewayIsSkipped fills a subnet from two hosts. Only a request for the gateway's address may get that address.
func TestVPNGatewayIsSkipped(t *testing.T) {
	l := newLab(t, "h1", "h2")
	gateway := addr("10.0.0.3")

	var id string
	for _, h := range l.hosts {
		h.vpnGateway.Store(&gateway)
		id = must[string](t)(h.network("10.0.0.0/28", "", ""))
	}

	for i := range 12 {
		if a := must[netip.Addr](t)(l.hosts[i%2].start(id, "", "")); a == gateway {
			t.Fatalf("container %d got the gateway's address", i)
		}
	}

	for _, h := range l.hosts {
		h.stop(id, must[netip.Addr](t)(h.start(id, gateway.String(), "vpn")))

		if a, err := h.start(id, "", "vpn"); err == nil || !strings.Contains(err.Error(), "is full") {
			t.Fatalf("a container without --ip got %s, %v", a, err)
		}
	}
}

// TestVPNGatewayIsNotReusedByName replaces the gateway with a container of the same name after an unclean shutdown, in
// which Docker has not released the address.
func TestVPNGatewayIsNotReusedByName(t *testing.T) {
	h := newLab(t, "h1").hosts[0]
	gateway := addr("10.0.0.3")

	h.vpnGateway.Store(&gateway)
	id := must[string](t)(h.network("10.0.0.0/28", "", ""))
	must[netip.Addr](t)(h.start(id, gateway.String(), "vpn"))

	h.reboot()
	h.setLive(id, gateway, false)

	if a := must[netip.Addr](t)(h.start(id, "", "vpn")); a == gateway {
		t.Fatal("a container without --ip got the gateway's address")
	}

	must[netip.Addr](t)(h.start(id, gateway.String(), "next"))
}
