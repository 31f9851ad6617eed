// Package ipconv converts the addresses of package net, which the libraries use, to those of package netip.
package ipconv

import (
	"net"
	"net/netip"
)

// Addr returns the address in a slice, with IPv4 addresses in their four-byte form. It returns the zero address for a slice
// of any other length.
func Addr(ip net.IP) netip.Addr {
	a, _ := netip.AddrFromSlice(ip)
	return a.Unmap()
}

// Prefix returns the address and prefix length of n, or the zero prefix if n is nil.
func Prefix(n *net.IPNet) netip.Prefix {
	if n == nil {
		return netip.Prefix{}
	}

	bits, _ := n.Mask.Size()

	return netip.PrefixFrom(Addr(n.IP), bits)
}
