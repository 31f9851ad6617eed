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

// Peer is the WireGuard configuration of a remote host.
type Peer struct {
	Key       cluster.WireGuardKey // public key
	Secret    cluster.WireGuardKey // preshared key, which both hosts need in addition to their key pairs
	Endpoint  netip.AddrPort       // configured address, which changes if the peer roams; invalid if the peer must initiate
	KeepAlive bool                 // send keepalives to keep NAT mappings open
	Allowed   []netip.Prefix       // sorted prefixes that are accepted from and routed to the peer
}

// keepAliveEvery is the interval that the WireGuard manual recommends. Few NAT routers expire a mapping sooner.
const keepAliveEvery = 25 * time.Second

// State is the current configuration of a device.
type State struct {
	Key   cluster.WireGuardKey // public key
	Port  uint16               // UDP listen port
	Peers []Peer
}

// Device is a WireGuard device. Its methods are not safe for concurrent use.
type Device interface {
	// NewKeys generates a new key pair and sets the listen port.
	NewKeys(port uint16) error
	Read() (State, error)
	// SetMTU informs the device of its interface's current MTU, which limits the padding of packets.
	SetMTU(mtu int)
	// SetPeer adds or updates a peer. If another peer has one of its allowed prefixes, that peer loses the prefix.
	SetPeer(Peer) error
	RemovePeer(cluster.WireGuardKey) error
	// Save stores the peers for the next process. Call it once after a series of changes: it writes all peers.
	Save() error
	// Close releases the device. It leaves the kernel configuration unchanged.
	Close()
}

// StartHandshake initiates a handshake with a peer that has a new key. The peer may have tried to connect before this
// host knew the key, and would retry only after 5 s (REKEY_TIMEOUT).
//
// WireGuard has no API for this, but it sends a keepalive as soon as keepalives are enabled (set_peer in
// drivers/net/wireguard/netlink.c). The caller must therefore call SetPeer afterward to restore the intended setting.
func StartHandshake(d Device, p Peer) error {
	p.KeepAlive = true
	return d.SetPeer(p)
}

func newKey() (cluster.WireGuardKey, error) {
	key, err := wgtypes.GenerateKey()
	return cluster.WireGuardKey(key), err
}

// kernelDevice is a Device that the kernel implements.
type kernelDevice struct {
	client *timedClient
	name   string
	ns     netns.NsHandle // namespace in which the client opens its sockets
}

// OpenKernel opens a kernel WireGuard device in the calling thread's network namespace.
func OpenKernel(name string) (Device, error) {
	ns, err := netns.Get()
	if err != nil {
		return nil, fmt.Errorf("open network namespace: %w", err)
	}
	d := kernelDevice{name: name, ns: ns, client: &timedClient{open: func() (c client, err error) {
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

func (d kernelDevice) configure(config wgtypes.Config) error {
	_, err := request(d.client, func(c client) (struct{}, error) { return struct{}{}, c.ConfigureDevice(d.name, config) })
	return err
}

func (d kernelDevice) NewKeys(port uint16) error {
	key, err := newKey()
	if err != nil {
		return err
	}
	private, listen := wgtypes.Key(key), int(port)
	return d.configure(wgtypes.Config{PrivateKey: &private, ListenPort: &listen})
}

func (d kernelDevice) Read() (s State, err error) {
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

func (kernelDevice) SetMTU(int) {} // The kernel already knows the MTU.

func (d kernelDevice) SetPeer(p Peer) error {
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

func (d kernelDevice) RemovePeer(key cluster.WireGuardKey) error {
	return d.configure(wgtypes.Config{Peers: []wgtypes.PeerConfig{{PublicKey: wgtypes.Key(key), Remove: true}}})
}

func (kernelDevice) Save() error { return nil } // The kernel keeps the peers.

func (d kernelDevice) Close() {
	d.client.close()
	_ = d.ns.Close()
}

// The functions below generate and parse the text protocol that configures a user-space device. See
// https://www.wireguard.com/xplatform.

func deviceConfig(private cluster.WireGuardKey, port uint16) string {
	return fmt.Sprintf("private_key=%x\nlisten_port=%d\n", private[:], port)
}

func peerConfig(p Peer) string {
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

func removePeerConfig(key cluster.WireGuardKey) string {
	return fmt.Sprintf("public_key=%x\nremove=true\n", key[:])
}

// parse parses the configuration that a user-space device reports.
func parse(text string) (s State, err error) {
	var p *Peer
	for line := range strings.Lines(text) {
		key, value, _ := strings.Cut(strings.TrimSpace(line), "=")
		var parseErr error
		switch {
		case key == "private_key":
			s.Key, parseErr = publicOf(value)
		case key == "listen_port":
			var port uint64
			port, parseErr = strconv.ParseUint(value, 10, 16)
			s.Port = uint16(port)
		case key == "public_key":
			s.Peers = append(s.Peers, Peer{})
			p = &s.Peers[len(s.Peers)-1]
			p.Key, parseErr = parseKey(value)
		case p == nil:
		case key == "preshared_key":
			p.Secret, parseErr = parseKey(value)
		case key == "persistent_keepalive_interval":
			p.KeepAlive = value != "0"
		case key == "endpoint":
			p.Endpoint, parseErr = netip.ParseAddrPort(value)
		case key == "allowed_ip":
			var a netip.Prefix
			a, parseErr = netip.ParsePrefix(value)
			p.Allowed = append(p.Allowed, a)
		}
		if parseErr != nil {
			err = errors.Join(err, fmt.Errorf("parse WireGuard setting %s: %w", key, parseErr))
		}
	}
	for _, p := range s.Peers {
		slices.SortFunc(p.Allowed, netip.Prefix.Compare)
	}
	return s, err
}

func parseKey(text string) (key cluster.WireGuardKey, err error) {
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
	key, err := parseKey(private)
	if err != nil || key.IsZero() {
		return cluster.WireGuardKey{}, err
	}
	k, err := ecdh.X25519().NewPrivateKey(key[:])
	if err != nil {
		return cluster.WireGuardKey{}, err
	}
	return cluster.WireGuardKey(k.PublicKey().Bytes()), nil
}
