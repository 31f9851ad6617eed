// Package netif looks up single interfaces and their addresses in the network namespace of the calling thread. The
// equivalent functions of package net dump all interfaces or addresses, so their cost grows with the number of
// containers.
package netif

import (
	"errors"
	"fmt"
	"net"

	"github.com/vishvananda/netlink"
)

// ErrNotFound indicates that an interface does not exist.
var ErrNotFound = errors.New("no such network interface")

// ByName is like net.InterfaceByName.
func ByName(name string) (net.Interface, error) {
	found, err := convert(netlink.LinkByName(name))
	if err == nil && found.Name != name { // The kernel also accepts alternative names.
		return net.Interface{}, ErrNotFound
	}

	return found, err
}

// ByIndex is like net.InterfaceByIndex.
func ByIndex(index int) (net.Interface, error) {
	return convert(netlink.LinkByIndex(index))
}

func convert(link netlink.Link, err error) (net.Interface, error) {
	if errors.As(err, new(netlink.LinkNotFoundError)) {
		return net.Interface{}, ErrNotFound
	}
	if err != nil {
		return net.Interface{}, fmt.Errorf("look up interface: %w", err)
	}

	a := link.Attrs()
	found := net.Interface{Index: a.Index, MTU: a.MTU, Name: a.Name, Flags: a.Flags}

	// An IP tunnel reports its local IP address in place of a hardware address.
	if size := len(a.HardwareAddr); size != net.IPv4len && size != net.IPv6len {
		found.HardwareAddr = a.HardwareAddr
	}

	return found, nil
}
