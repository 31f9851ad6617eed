package wireguard

import (
	"net/netip"
	"time"

	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Peer is another host.
type Peer struct {
	Key      cluster.TunnelKey // public
	Secret   cluster.TunnelKey // that both hosts must have beside their keys
	Endpoint netip.AddrPort    // where it was said to be; it may be followed elsewhere. Invalid: it begins itself
	Keep     bool              // the way to it is kept open
	Allowed  []netip.Prefix    // what it may send from, and is sent to, sorted
}

// keepEvery is what WireGuard's manual advises: few routers forget a connection sooner.
const keepEvery = 25 * time.Second

// State is what a device has.
type State struct {
	Key   cluster.TunnelKey // public
	Port  uint16            // UDP
	Peers []Peer
}

// Device is a WireGuard device. Its methods are not safe for concurrent use.
type Device interface {
	// Begin gives it a new key pair and a port.
	Begin(port uint16) error
	Read() (State, error)
	// Resized tells it the MTU that its link has now, beyond which it pads no packet.
	Resized(mtu int)
	// SetPeer adds a peer, or changes it. A prefix that another one has is that peer's no more.
	SetPeer(Peer) error
	RemovePeer(cluster.TunnelKey) error
	// Close lets go of the device. What the kernel has stays as it is.
	Close()
}

func newKey() (cluster.TunnelKey, error) {
	key, err := wgtypes.GenerateKey()
	return cluster.TunnelKey(key), err
}
