package driver

import (
	"fmt"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// In a LAN network, the MAC address of a container is derived from its IP address, so that the next container with that IP
// address gets the same one. Devices in the LAN would learn a new MAC address from the wire, but containers on the same parent
// interface would not.
//
// Watchtower and Portainer pass such a MAC address to the successor of a container, which may get another IP address. The
// driver therefore remembers the MAC addresses that containers have requested, and does not derive them again. Otherwise,
// whichever container starts second would be refused.

// maxRequestedMACs limits intent.Network.RequestedMACs. A successor requests the same address as its predecessor.
const maxRequestedMACs = 1024

// lanMAC returns the MAC address for an endpoint that has requested none.
func (d *Driver) lanMAC(in *intent.Intent, n intent.Network, e intent.Endpoint) cluster.MAC {
	addr := e.IPs()[0]

	isTaken := func(mac cluster.MAC) bool {
		for _, other := range in.Endpoints {
			if other.MAC == mac && !slices.Contains(other.IPs(), addr) { // admitEndpoint handles an endpoint with the same address.
				return true
			}
		}

		return in.Any(func(other intent.Network) bool { return slices.Contains(other.RequestedMACs, mac) })
	}

	device := "container " + n.Pools[0].String() + " " + addr.String()
	mac := intent.DeriveMAC(d.cfg.Host, device)

	for attempt := 2; isTaken(mac); attempt++ {
		mac = intent.DeriveMAC(d.cfg.Host, fmt.Sprint(device, " ", attempt))
	}

	return mac
}

// noteRequestedMAC keeps lanMAC from returning a MAC address, even while the container that has requested it is stopped.
func noteRequestedMAC(in *intent.Intent, n intent.Network, mac cluster.MAC) {
	if n.Kind() != intent.LAN || mac.IsZero() || slices.Contains(n.RequestedMACs, mac) {
		return
	}

	newest := n.RequestedMACs[max(0, len(n.RequestedMACs)+1-maxRequestedMACs):]
	n.RequestedMACs = append(slices.Clone(newest), mac)
	in.Networks[n.ID] = n
}
