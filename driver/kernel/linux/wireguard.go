package linux

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/wireguard"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// encrypted is kernel.WireGuardLink, and what this process knows of it. Its fields are guarded by Kernel.mu.
type encrypted struct {
	*access
	file     string // where a device in this process keeps its keys; empty: nowhere
	onlooker bool   // see Config
	device   wireguard.Device
	inside   bool // it is in this process
	key      cluster.WireGuardKey
	// endpoints are where peers were said to be. They may have moved since, which is no difference to mend.
	endpoints map[cluster.WireGuardKey]netip.AddrPort
	keyAt     map[netip.AddrPort]cluster.WireGuardKey // of the peer that was there last
}

// open takes up the device that exists.
func (e *encrypted) open(l netlink.Link) error {
	if e.device != nil {
		return nil
	}
	_, inside := l.(*netlink.Tuntap)
	if inside && e.onlooker {
		return errors.New("the WireGuard device belongs to another process")
	}
	return sandbox.Enter(int(e.ns), func() (err error) {
		if inside {
			e.device, err = wireguard.InProcess(kernel.WireGuardLink, e.file, e.log)
		} else {
			e.device, err = wireguard.OfKernel(kernel.WireGuardLink)
		}
		e.inside, e.endpoints, e.keyAt = inside, map[cluster.WireGuardKey]netip.AddrPort{}, map[netip.AddrPort]cluster.WireGuardKey{}
		return err
	})
}

// takeUp goes on with the device of an earlier process: what is sent there is lost until then.
func (k *Kernel) takeUp() error {
	l, err := k.ownLink(kernel.WireGuardLink)
	if err == nil && l != nil {
		if err := k.wg.open(l); err != nil {
			k.log.WithError(err).Warn("cannot resume the WireGuard device; encrypted traffic is interrupted until the device is recreated")
		}
	}
	return err
}

// close lets go of the device; forget removes its keys, too.
func (e *encrypted) close(forget bool) error {
	if e.device != nil {
		e.device.Close()
	}
	e.device, e.key = nil, cluster.WireGuardKey{}
	if !forget || e.file == "" {
		return nil
	}
	return wireguard.Forget(e.file)
}

// resized tells the device of the MTU of a link, if that is its own.
func (e *encrypted) resized(l kernel.Link) {
	if l.Kind == kernel.WireGuard && e.device != nil {
		e.device.Resized(l.MTU)
	}
}

// dumpPeers adds to the device's link in state what only WireGuard tells, and its peers.
func (k *Kernel) dumpPeers(state kernel.State) error {
	l, there := state[kernel.Link{Name: kernel.WireGuardLink}.Key()].(kernel.Link)
	if !there {
		return k.wg.close(false) // somebody deleted it
	}
	found, err := k.handle.LinkByName(l.Name)
	if err == nil {
		err = k.wg.open(found)
	}
	if err != nil {
		// A link without a port is made anew.
		k.log.WithError(err).Warn("cannot open the WireGuard device; recreating it")
		return k.wg.close(true)
	}
	k.wg.resized(l)
	has, err := k.wg.device.Read()
	if err != nil {
		return err
	}
	k.wg.key, l.Port = has.Key, has.Port
	state.Put(l)
	for _, p := range has.Peers {
		at, said := k.wg.endpoints[p.Key]
		if !said {
			at = p.Endpoint
		}
		k.wg.keyAt[at] = p.Key
		state.Put(kernel.Peer{Public: p.Key, Secret: kernel.Secret(p.Secret), Endpoint: at, KeepAlive: p.KeepAlive, Allowed: joined(p.Allowed)})
	}
	return nil
}

// encryptedBlocks are the addresses that the device takes from other hosts, with the VTEP of each.
func (k *Kernel) encryptedBlocks() (map[netip.Prefix]netip.Addr, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	out := map[netip.Prefix]netip.Addr{}
	if k.wg.device == nil {
		return out, nil
	}
	has, err := k.wg.device.Read()
	if err != nil {
		return nil, err
	}
	for _, p := range has.Peers {
		at := slices.IndexFunc(p.Allowed, func(a netip.Prefix) bool { return cluster.WireGuardNet.Contains(a.Addr()) })
		for i, block := range p.Allowed {
			if at >= 0 && i != at {
				out[block] = p.Allowed[at].Addr()
			}
		}
	}
	return out, nil
}

func joined(list []netip.Prefix) string {
	var texts []string
	for _, p := range list {
		texts = append(texts, p.String())
	}
	return strings.Join(texts, ",")
}

// addWireGuardLink makes the device for addLink: the kernel's, or one in this process.
func (k *Kernel) addWireGuardLink(made netlink.Link) error {
	err := k.handle.LinkAdd(made)
	if able, failed := k.supports(kernel.WireGuard); err == nil || able || failed != nil {
		return err
	}
	if err := k.wg.close(true); err != nil { // a new device has new keys
		return err
	}
	if err := k.wg.open(&netlink.Tuntap{}); err != nil {
		return err
	}
	l, err := k.handle.LinkByName(kernel.WireGuardLink)
	if err != nil {
		return err
	}
	return k.handle.LinkSetGroup(l, kernel.Group)
}

// newWireGuardKeys gives the device a new key pair: when addLink has made it, and after the cluster's key was replaced.
func (k *Kernel) newWireGuardKeys(port uint16) error {
	l, err := k.handle.LinkByName(kernel.WireGuardLink)
	if err == nil {
		err = k.wg.open(l)
	}
	if err == nil {
		err = sandbox.Enter(int(k.ns), func() error { return k.wg.device.NewKeys(port) }) // where its sockets have to be
	}
	return err
}

// peer does one operation on a peer.
func (k *Kernel) peer(op kernel.Op, p kernel.Peer) error {
	switch {
	case k.wg.device == nil && op.Action == kernel.Remove:
		return nil
	case k.wg.device == nil:
		return errNoLink
	case op.Action == kernel.Remove:
		delete(k.wg.endpoints, p.Public)
		return k.wg.device.RemovePeer(p.Public)
	}
	one := wireguard.Peer{Key: p.Public, Secret: cluster.WireGuardKey(p.Secret), Endpoint: p.Endpoint, KeepAlive: p.KeepAlive}
	for text := range strings.SplitSeq(p.Allowed, ",") {
		a, err := netip.ParsePrefix(text)
		if err != nil {
			return fmt.Errorf("parse allowed IPs: %w", err)
		}
		one.Allowed = append(one.Allowed, a)
	}
	if former, known := k.wg.keyAt[p.Endpoint]; known && former != p.Public && p.Endpoint.IsValid() {
		if err := wireguard.Greet(k.wg.device, one); err != nil {
			return err
		}
	}
	if err := k.wg.device.SetPeer(one); err != nil {
		return err
	}
	k.wg.endpoints[p.Public], k.wg.keyAt[p.Endpoint] = p.Endpoint, p.Public
	return nil
}

// WireGuardKey implements Kernel.
func (k *Kernel) WireGuardKey() (key cluster.WireGuardKey, inside bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.wg.key, k.wg.inside
}

// possible reports whether there can be a device of a kind, if not by the kernel then by this process.
func (k *Kernel) possible(kind kernel.Kind) (bool, error) {
	able, err := k.supports(kind)
	if kind == kernel.WireGuard && err == nil && !able {
		err = wireguard.Possible()
		return err == nil, err
	}
	return able, err
}

// RenewWireGuardKey implements Kernel.
func (k *Kernel) RenewWireGuardKey(context.Context) error {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.wg.device == nil {
		return nil
	}
	has, err := k.wg.device.Read()
	if err == nil {
		err = k.newWireGuardKeys(has.Port)
	}
	if err == nil {
		has, err = k.wg.device.Read()
		k.wg.key = has.Key
	}
	return err
}
