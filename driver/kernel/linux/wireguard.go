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

// wireGuardState is this process's handle to kernel.WireGuardLink and its cached state. Kernel.mu guards the fields.
type wireGuardState struct {
	*access
	file      string // key file of a user-space device; if empty, keys are not stored
	observer  bool   // see Config
	device    wireguard.Device
	userspace bool // the device runs in this process
	key       cluster.WireGuardKey
	// endpoints holds the configured endpoint of each peer. A dump reports these instead of the current endpoints, so
	// that Diff does not undo the roaming of a peer.
	endpoints map[cluster.WireGuardKey]netip.AddrPort
	keyAt     map[netip.AddrPort]cluster.WireGuardKey // key of the peer that last had each endpoint
}

// open opens the existing WireGuard device l, unless a device is already open.
func (e *wireGuardState) open(l netlink.Link) error {
	if e.device != nil {
		return nil
	}
	_, userspace := l.(*netlink.Tuntap)
	if userspace && e.observer {
		return errors.New("the WireGuard device belongs to another process")
	}
	return sandbox.Enter(int(e.ns), func() (err error) {
		if userspace {
			e.device, err = wireguard.OpenUserspace(kernel.WireGuardLink, e.file, e.log)
		} else {
			e.device, err = wireguard.OpenKernel(kernel.WireGuardLink)
		}
		e.userspace, e.endpoints, e.keyAt = userspace, map[cluster.WireGuardKey]netip.AddrPort{}, map[netip.AddrPort]cluster.WireGuardKey{}
		return err
	})
}

// resumeWireGuard opens the WireGuard device that an earlier process left behind. Packets sent to a user-space device
// are lost until then.
func (k *Kernel) resumeWireGuard() error {
	l, err := k.ownLink(kernel.WireGuardLink)
	if err == nil && l != nil {
		if err := k.wg.open(l); err != nil {
			k.log.WithError(err).Warn("cannot resume the WireGuard device; encrypted traffic is interrupted until the device is recreated")
		}
	}
	return err
}

// close releases the device. If removeKeys is set, it also deletes the stored keys.
func (e *wireGuardState) close(removeKeys bool) error {
	if e.device != nil {
		e.device.Close()
	}
	e.device, e.key = nil, cluster.WireGuardKey{}
	if !removeKeys || e.file == "" {
		return nil
	}
	return wireguard.RemoveKeys(e.file)
}

// setMTU passes a new MTU on to the device if l is the WireGuard interface.
func (e *wireGuardState) setMTU(l kernel.Link) {
	if l.Kind == kernel.WireGuard && e.device != nil {
		e.device.SetMTU(l.MTU)
	}
}

// dumpPeers adds the WireGuard peers to state, and sets the listen port of the WireGuard interface, which only
// WireGuard's own API reports.
func (k *Kernel) dumpPeers(state kernel.State) error {
	l, exists := state[kernel.Link{Name: kernel.WireGuardLink}.Key()].(kernel.Link)
	if !exists {
		return k.wg.close(false) // the interface was deleted
	}
	found, err := k.handle.LinkByName(l.Name)
	if err == nil {
		err = k.wg.open(found)
	}
	if err != nil {
		// The interface stays in state without a port, so Diff recreates it.
		k.log.WithError(err).Warn("cannot open the WireGuard device; recreating it")
		return k.wg.close(true)
	}
	k.wg.setMTU(l)
	has, err := k.wg.device.Read()
	if err != nil {
		return err
	}
	k.wg.key, l.Port = has.Key, has.Port
	state.Put(l)
	for _, p := range has.Peers {
		at, configured := k.wg.endpoints[p.Key]
		if !configured {
			at = p.Endpoint
		}
		k.wg.keyAt[at] = p.Key
		state.Put(kernel.Peer{Public: p.Key, Secret: kernel.Secret(p.Secret), Endpoint: at, KeepAlive: p.KeepAlive, Allowed: joinPrefixes(p.Allowed)})
	}
	return nil
}

// encryptedBlocks maps each address block that the device accepts from another host to that host's VTEP inside
// WireGuard.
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

func joinPrefixes(list []netip.Prefix) string {
	var texts []string
	for _, p := range list {
		texts = append(texts, p.String())
	}
	return strings.Join(texts, ",")
}

// addWireGuardLink creates the WireGuard device for addLink. It falls back to a user-space device if the kernel does
// not support WireGuard.
func (k *Kernel) addWireGuardLink(made netlink.Link) error {
	err := k.handle.LinkAdd(made)
	if supported, failed := k.supports(kernel.WireGuard); err == nil || supported || failed != nil {
		return err
	}
	if err := k.wg.close(true); err != nil { // a new device gets new keys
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

// newWireGuardKeys generates a new key pair for the device. It is called after addLink has created the device, and
// after the cluster key was rotated.
func (k *Kernel) newWireGuardKeys(port uint16) error {
	l, err := k.handle.LinkByName(kernel.WireGuardLink)
	if err == nil {
		err = k.wg.open(l)
	}
	if err == nil {
		err = sandbox.Enter(int(k.ns), func() error { return k.wg.device.NewKeys(port) }) // the sockets must be opened in the host's namespace
	}
	return err
}

// peer performs one operation on a WireGuard peer.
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
		if err := wireguard.StartHandshake(k.wg.device, one); err != nil {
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
func (k *Kernel) WireGuardKey() (key cluster.WireGuardKey, userspace bool) {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.wg.key, k.wg.userspace
}

// canCreate reports whether an interface of the given kind can be created, either by the kernel or, for WireGuard, in
// user space.
func (k *Kernel) canCreate(kind kernel.Kind) (bool, error) {
	supported, err := k.supports(kind)
	if kind == kernel.WireGuard && err == nil && !supported {
		err = wireguard.CheckUserspace()
		return err == nil, err
	}
	return supported, err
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
