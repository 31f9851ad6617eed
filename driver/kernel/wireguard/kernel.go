package wireguard

import (
	"fmt"
	"net"
	"net/netip"
	"slices"
	"time"

	"golang.zx2c4.com/wireguard/wgctrl"
	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// ofKernel is a device of the kernel.
type ofKernel struct {
	*wgctrl.Client
	name string
}

// OfKernel opens a device of the kernel, in the network namespace of the calling thread.
func OfKernel(name string) (Device, error) {
	c, err := wgctrl.New()
	if err != nil {
		return nil, fmt.Errorf("talk to WireGuard: %w", err)
	}
	return ofKernel{c, name}, nil
}

func (d ofKernel) Begin(port uint16) error {
	key, err := newKey()
	if err != nil {
		return err
	}
	private, listen := wgtypes.Key(key), int(port)
	return d.ConfigureDevice(d.name, wgtypes.Config{PrivateKey: &private, ListenPort: &listen})
}

func (d ofKernel) Read() (s State, err error) {
	have, err := d.Device(d.name)
	if err != nil {
		return s, fmt.Errorf("read %s: %w", d.name, err)
	}
	s = State{Key: cluster.TunnelKey(have.PublicKey), Port: uint16(have.ListenPort)}
	for _, p := range have.Peers {
		one := Peer{Key: cluster.TunnelKey(p.PublicKey), Secret: cluster.TunnelKey(p.PresharedKey), Keep: p.PersistentKeepaliveInterval > 0}
		if p.Endpoint != nil {
			at := p.Endpoint.AddrPort()
			one.Endpoint = netip.AddrPortFrom(at.Addr().Unmap(), at.Port())
		}
		for _, n := range p.AllowedIPs {
			a, _ := netip.AddrFromSlice(n.IP)
			bits, _ := n.Mask.Size()
			one.Allowed = append(one.Allowed, netip.PrefixFrom(a.Unmap(), bits))
		}
		slices.SortFunc(one.Allowed, netip.Prefix.Compare)
		s.Peers = append(s.Peers, one)
	}
	return s, nil
}

func (ofKernel) Resized(int) {} // the kernel knows

func (d ofKernel) SetPeer(p Peer) error {
	secret, keep := wgtypes.Key(p.Secret), time.Duration(0)
	if p.Keep {
		keep = keepEvery
	}
	c := wgtypes.PeerConfig{PublicKey: wgtypes.Key(p.Key), PresharedKey: &secret, PersistentKeepaliveInterval: &keep, ReplaceAllowedIPs: true}
	if p.Endpoint.IsValid() {
		c.Endpoint = net.UDPAddrFromAddrPort(p.Endpoint)
	}
	for _, a := range p.Allowed {
		c.AllowedIPs = append(c.AllowedIPs, net.IPNet{IP: a.Addr().AsSlice(), Mask: net.CIDRMask(a.Bits(), a.Addr().BitLen())})
	}
	return d.ConfigureDevice(d.name, wgtypes.Config{Peers: []wgtypes.PeerConfig{c}})
}

func (d ofKernel) RemovePeer(key cluster.TunnelKey) error {
	return d.ConfigureDevice(d.name, wgtypes.Config{Peers: []wgtypes.PeerConfig{{PublicKey: wgtypes.Key(key), Remove: true}}})
}

func (d ofKernel) Close() { _ = d.Client.Close() }
