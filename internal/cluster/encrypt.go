package cluster

import (
	"cmp"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"net/netip"
	"slices"
)

// WireGuardKey is 32 bytes for WireGuard: a public key, or the secret from which preshared keys derive.
type WireGuardKey [32]byte

// String is how WireGuard's own tools write a public key. No other one is ever written.
func (k WireGuardKey) String() string { return base64.StdEncoding.EncodeToString(k[:]) }

// IsZero reports whether there is none.
func (k WireGuardKey) IsZero() bool { return k == WireGuardKey{} }

// MarshalText and UnmarshalText make JSON carry the same.
func (k WireGuardKey) MarshalText() ([]byte, error) { return []byte(k.String()), nil }

func (k *WireGuardKey) UnmarshalText(b []byte) error {
	raw, err := base64.StdEncoding.DecodeString(string(b))
	if err != nil || len(raw) != len(k) {
		return fmt.Errorf("parse WireGuard key %q: need 32 bytes in base64", b)
	}
	copy(k[:], raw)
	return nil
}

// TunnelEnd is what others need to know of a host's WireGuard device.
type TunnelEnd struct {
	Key  WireGuardKey `json:"key"` // public
	Port uint16       `json:"port"`
}

// WireGuardNet has the address of each host inside of WireGuard. These addresses are never seen outside of it.
var WireGuardNet = netip.MustParsePrefix("fd69:7374:686d:7573::/64")

// WireGuardAddr is the address of a host inside of WireGuard.
func WireGuardAddr(host HostID) netip.Addr {
	sum, a := sha256.Sum256([]byte(host)), WireGuardNet.Addr().As16()
	copy(a[8:], sum[:8])
	return netip.AddrFrom16(a)
}

// A host behind a router that forwards nothing to it is reached by way of other hosts of the cluster, its relays, to which it
// keeps connections. Its own address means nothing elsewhere, and another host may have the same one behind another router.
// So others know it by an address that no machine has.

// relayedNet is reserved, and no router leads there (RFC 1112, section 4).
var relayedNet = netip.MustParsePrefix("240.0.0.0/4")

// RelayedAddr is the address by which a host is known that is reached by relays alone.
func RelayedAddr(host HostID) netip.Addr {
	sum := sha256.Sum256([]byte("relayed " + host))
	return netip.AddrFrom4([4]byte{relayedNet.Addr().As4()[0] | sum[0]&0x0f, sum[1], sum[2], sum[3] & 0xfe}) // never 255.255.255.255
}

// Relayed reports whether an address is one of these.
func Relayed(a netip.Addr) bool { return relayedNet.Contains(a.Unmap()) }

// relaysOfHost is how many relays a host has: one may fail, and another be out of its reach.
const relaysOfHost = 3

// Relays are the hosts that pass on what is for a relayed one, the first one first. All hosts come to the same, so that
// nobody has to tell: the load spreads, and changes little when a host comes or goes.
func Relays(host HostID, members []Member) []Member {
	var able []Member
	for _, m := range members {
		if m.ID != host && m.State == Alive && m.Info.Relays {
			able = append(able, m)
		}
	}
	weight := func(m Member) string {
		sum := sha256.Sum256([]byte(host + m.ID))
		return string(sum[:])
	}
	slices.SortFunc(able, func(a, b Member) int { return cmp.Compare(weight(a), weight(b)) })
	return able[:min(len(able), relaysOfHost)]
}

// RelayBetween is the host by which two relayed ones send each other packets of containers.
func RelayBetween(a, b HostID, members []Member) (Member, bool) {
	relays := Relays(min(a, b), members)
	if len(relays) == 0 {
		return Member{}, false
	}
	return relays[0], true
}
