package plan

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"net/netip"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// VXLANDevice names this host's device of an overlay.
func VXLANDevice(vni uint32) string { return fmt.Sprintf("is-v%d", vni) }

func announcerDevice(vni uint32) string { return fmt.Sprintf("is-a%d", vni) }

func bridgeDevice(vni uint32) string { return fmt.Sprintf("%s%d", kernel.OverlayBridge, vni) }

// routedBridge names the bridge of host-gw and routed. In mode routed it only has this host's
// own addresses.
func routedBridge(pools []cluster.PoolKey) string { return lanDevice("is-g", pools) }

// LoneDevice names the link that replaces a missing parent; end is its other end, if it is
// a veth.
func LoneDevice(pools []cluster.PoolKey) (name, end string) {
	return lanDevice("is-d", pools), lanDevice("is-o", pools)
}

// HostLink names the link by which this host is in the LAN of its containers.
func HostLink(pools []cluster.PoolKey) string { return lanDevice(hostLinkPrefix, pools) }

const hostLinkPrefix = "is-h"

// lanDevice names a link after the network's pools, so that it is the same after every restart,
// and when the cluster numbers its networks anew.
func lanDevice(begin string, pools []cluster.PoolKey) string {
	sum := sha256.Sum256([]byte("isthmus network\x00" + intent.PoolText(pools)))
	return begin + hex.EncodeToString(sum[:4])
}

// TunnelDevice is named after the address of the tunnel's end. The kernel allows one tunnel
// between two addresses, and a host may have the address of another one that died.
func TunnelDevice(kind string, vtep netip.Addr) string {
	sum := sha256.Sum256([]byte("isthmus tunnel\x00" + vtep.String()))
	return "is-" + map[string]string{"ipip": "i", "gre": "t"}[kind] + hex.EncodeToString(sum[:4])
}

// fallbackMAC is the MAC of a host on the VXLAN device that is the fallback of a network. All
// hosts derive it.
func fallbackMAC(host cluster.HostID, vni uint32) cluster.MAC {
	return intent.DeriveMAC(host, fmt.Sprintf("fallback %d", vni))
}
