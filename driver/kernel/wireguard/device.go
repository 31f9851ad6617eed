package wireguard

import (
	"crypto/ecdh"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/vishvananda/netns"
	"golang.zx2c4.com/wireguard/wgctrl"
	"golang.zx2c4.com/wireguard/wgctrl/wgtypes"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// Peer is another host.
type Peer struct {
	Key       cluster.WireGuardKey // public
	Secret    cluster.WireGuardKey // that both hosts must have beside their keys
	Endpoint  netip.AddrPort       // where it was said to be; it may be followed elsewhere. Invalid: it begins itself
	KeepAlive bool                 // the way to it is kept open
	Allowed   []netip.Prefix       // what it may send from, and is sent to, sorted
}

// keepAliveEvery is what WireGuard's manual advises: few routers forget a connection sooner.
const keepAliveEvery = 25 * time.Second

// State is what a device has.
type State struct {
	Key   cluster.WireGuardKey // public
	Port  uint16               // UDP
	Peers []Peer
}

// Device is a WireGuard device. Its methods are not safe for concurrent use.
type Device interface {
	// NewKeys gives it a new key pair and a port.
	NewKeys(port uint16) error
	Read() (State, error)
	// Resized tells it the MTU that its link has now, beyond which it pads no packet.
	Resized(mtu int)
	// SetPeer adds a peer, or changes it. A prefix that another one has is that peer's no more.
	SetPeer(Peer) error
	RemovePeer(cluster.WireGuardKey) error
	// Save stores the peers for the next process. Call it once after a series of changes: it writes all peers.
	Save() error
	// Close lets go of the device. What the kernel has stays as it is.
	Close()
}

// Greet begins a handshake with a peer that has a new key. The peer may have tried before this host knew that key, and would try
// again only after 5 s (REKEY_TIMEOUT). WireGuard has no call for it, but sends a keepalive as soon as these are switched on
// (set_peer in drivers/net/wireguard/netlink.c), so the peer has to be set as it should be afterwards.
func Greet(d Device, p Peer) error {
	p.KeepAlive = true
	return d.SetPeer(p)
}

func newKey() (cluster.WireGuardKey, error) {
	key, err := wgtypes.GenerateKey()
	return cluster.WireGuardKey(key), err
}

// ofKernel is a device of the kernel.
type ofKernel struct {
	client *timedClient
	name   string
	ns     netns.NsHandle // in which the client opens its sockets
}

// OfKernel opens a device of the kernel, in the network namespace of the calling thread.
func OfKernel(name string) (Device, error) {
	ns, err := netns.Get()
	if err != nil {
		return nil, fmt.Errorf("open network namespace: %w", err)
	}
	d := ofKernel{name: name, ns: ns, client: &timedClient{open: func() (c client, err error) {
		err = sandbox.Enter(int(ns), func() error {
			opened, err := wgctrl.New()
			if err == nil {
				c = opened
			}
			return err
		})
		return c, err
	}}}
	if err := d.client.connect(); err != nil {
		d.Close()
		return nil, fmt.Errorf("connect to the kernel's WireGuard: %w", err)
	}
	return d, nil
}

func (d ofKernel) configure(config wgtypes.Config) error {
	_, err := request(d.client, func(c client) (struct{}, error) { return struct{}{}, c.ConfigureDevice(d.name, config) })
	return err
}

func (d ofKernel) NewKeys(port uint16) error {
	key, err := newKey()
	if err != nil {
		return err
	}
	private, listen := wgtypes.Key(key), int(port)
	return d.configure(wgtypes.Config{PrivateKey: &private, ListenPort: &listen})
}

func (d ofKernel) Read() (s State, err error) {
	have, err := request(d.client, func(c client) (*wgtypes.Device, error) { return c.Device(d.name) })
	if err != nil {
		return s, fmt.Errorf("read %s: %w", d.name, err)
	}
	s = State{Key: cluster.WireGuardKey(have.PublicKey), Port: uint16(have.ListenPort)}
	for _, p := range have.Peers {
		one := Peer{Key: cluster.WireGuardKey(p.PublicKey), Secret: cluster.WireGuardKey(p.PresharedKey), KeepAlive: p.PersistentKeepaliveInterval > 0}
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
	if p.KeepAlive {
		keep = keepAliveEvery
	}
	c := wgtypes.PeerConfig{PublicKey: wgtypes.Key(p.Key), PresharedKey: &secret, PersistentKeepaliveInterval: &keep, ReplaceAllowedIPs: true}
	if p.Endpoint.IsValid() {
		c.Endpoint = net.UDPAddrFromAddrPort(p.Endpoint)
	}
	for _, a := range p.Allowed {
		c.AllowedIPs = append(c.AllowedIPs, net.IPNet{IP: a.Addr().AsSlice(), Mask: net.CIDRMask(a.Bits(), a.Addr().BitLen())})
	}
	return d.configure(wgtypes.Config{Peers: []wgtypes.PeerConfig{c}})
}

func (d ofKernel) RemovePeer(key cluster.WireGuardKey) error {
	return d.configure(wgtypes.Config{Peers: []wgtypes.PeerConfig{{PublicKey: wgtypes.Key(key), Remove: true}}})
}

func (ofKernel) Save() error { return nil } // The kernel keeps the peers.

func (d ofKernel) Close() {
	d.client.close()
	_ = d.ns.Close()
}

// The words by which a device in a process is configured: https://www.wireguard.com/xplatform.

func beginText(private cluster.WireGuardKey, port uint16) string {
	return fmt.Sprintf("private_key=%x\nlisten_port=%d\n", private[:], port)
}

func peerText(p Peer) string {
	var b strings.Builder
	fmt.Fprintf(&b, "public_key=%x\npreshared_key=%x\nreplace_allowed_ips=true\n", p.Key[:], p.Secret[:])
	if p.Endpoint.IsValid() {
		fmt.Fprintf(&b, "endpoint=%s\n", p.Endpoint)
	}
	keep := 0
	if p.KeepAlive {
		keep = int(keepAliveEvery.Seconds())
	}
	fmt.Fprintf(&b, "persistent_keepalive_interval=%d\n", keep)
	for _, a := range p.Allowed {
		fmt.Fprintf(&b, "allowed_ip=%s\n", a)
	}
	return b.String()
}

func removeText(key cluster.WireGuardKey) string {
	return fmt.Sprintf("public_key=%x\nremove=true\n", key[:])
}

// parse reads what a device says of itself.
func parse(text string) (s State, err error) {
	var p *Peer
	for line := range strings.Lines(text) {
		key, value, _ := strings.Cut(strings.TrimSpace(line), "=")
		var wrong error
		switch {
		case key == "private_key":
			s.Key, wrong = publicOf(value)
		case key == "listen_port":
			var port uint64
			port, wrong = strconv.ParseUint(value, 10, 16)
			s.Port = uint16(port)
		case key == "public_key":
			s.Peers = append(s.Peers, Peer{})
			p = &s.Peers[len(s.Peers)-1]
			p.Key, wrong = keyIn(value)
		case p == nil:
		case key == "preshared_key":
			p.Secret, wrong = keyIn(value)
		case key == "persistent_keepalive_interval":
			p.KeepAlive = value != "0"
		case key == "endpoint":
			p.Endpoint, wrong = netip.ParseAddrPort(value)
		case key == "allowed_ip":
			var a netip.Prefix
			a, wrong = netip.ParsePrefix(value)
			p.Allowed = append(p.Allowed, a)
		}
		if wrong != nil {
			err = errors.Join(err, fmt.Errorf("parse WireGuard setting %s: %w", key, wrong))
		}
	}
	for _, p := range s.Peers {
		slices.SortFunc(p.Allowed, netip.Prefix.Compare)
	}
	return s, err
}

func keyIn(text string) (key cluster.WireGuardKey, err error) {
	b, err := hex.DecodeString(text)
	if err == nil && len(b) != len(key) {
		err = fmt.Errorf("invalid key length of %d bytes", len(b))
	}
	if err == nil {
		copy(key[:], b)
	}
	return key, err
}

func publicOf(private string) (cluster.WireGuardKey, error) {
	key, err := keyIn(private)
	if err != nil || key.IsZero() {
		return cluster.WireGuardKey{}, err
	}
	k, err := ecdh.X25519().NewPrivateKey(key[:])
	if err != nil {
		return cluster.WireGuardKey{}, err
	}
	return cluster.WireGuardKey(k.PublicKey().Bytes()), nil
}
