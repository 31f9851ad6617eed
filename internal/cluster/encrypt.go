package cluster

import (
	"cmp"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"net/netip"
	"slices"
)

// WireGuardKey is a 32-byte WireGuard key: either a public key or the secret from which preshared keys are derived.
type WireGuardKey [32]byte

// String returns the key in base64, as the WireGuard tools print it. Only public keys are ever printed.
func (k WireGuardKey) String() string { return base64.StdEncoding.EncodeToString(k[:]) }

// IsZero reports whether k is the zero value, which means no key.
func (k WireGuardKey) IsZero() bool { return k == WireGuardKey{} }

// MarshalText encodes the key in the same form as String.
func (k WireGuardKey) MarshalText() ([]byte, error) { return []byte(k.String()), nil }

func (k *WireGuardKey) UnmarshalText(b []byte) error {
	raw, err := base64.StdEncoding.DecodeString(string(b))
	if err != nil || len(raw) != len(k) {
		return fmt.Errorf("parse WireGuard key %q: need 32 bytes in base64", b)
	}
	copy(k[:], raw)
	return nil
}

// TunnelEnd holds the parameters that peers need to reach a host's WireGuard device.
type TunnelEnd struct {
	Key  WireGuardKey `json:"key"` // public key
	Port uint16       `json:"port"`
}

// WireGuardNet is the prefix of the hosts' addresses inside the WireGuard tunnels. These addresses never appear outside
// the tunnels.
var WireGuardNet = netip.MustParsePrefix("fd69:7374:686d:7573::/64")

// WireGuardAddr returns the address of host inside the WireGuard tunnels.
func WireGuardAddr(host HostID) netip.Addr {
	sum, a := sha256.Sum256([]byte(host)), WireGuardNet.Addr().As16()
	copy(a[8:], sum[:8])
	return netip.AddrFrom16(a)
}

// A host behind NAT without port forwarding is reached through relays, which are other hosts of the cluster to which it
// keeps connections open. Its private address is meaningless elsewhere, and a host behind a different NAT may have the
// same one. The cluster therefore identifies such a host by a placeholder address that no machine uses.

// relayedNet is the range of placeholder addresses. It is reserved and not routed (RFC 1112, section 4).
var relayedNet = netip.MustParsePrefix("240.0.0.0/4")

// RelayedAddr returns the placeholder address of a host that is reachable only through relays.
func RelayedAddr(host HostID) netip.Addr {
	sum := sha256.Sum256([]byte("relayed " + host))
	return netip.AddrFrom4([4]byte{relayedNet.Addr().As4()[0] | sum[0]&0x0f, sum[1], sum[2], sum[3] & 0xfe}) // never 255.255.255.255
}

// Relayed reports whether a is the placeholder address of a relayed host.
func Relayed(a netip.Addr) bool { return relayedNet.Contains(a.Unmap()) }

// relaysPerHost is the number of relays of a relayed host. With three, one relay can fail while another is unreachable
// from the host.
const relaysPerHost = 3

// Relays returns the members that relay traffic for host, in order of preference. It uses rendezvous hashing, so all
// hosts compute the same list without coordination, the load is spread, and few assignments change when a host joins or
// leaves.
func Relays(host HostID, members []Member) []Member {
	var eligible []Member
	for _, m := range members {
		if m.ID != host && m.State == Alive && m.Info.Relays {
			eligible = append(eligible, m)
		}
	}
	weight := func(m Member) string {
		sum := sha256.Sum256([]byte(host + m.ID))
		return string(sum[:])
	}
	slices.SortFunc(eligible, func(a, b Member) int { return cmp.Compare(weight(a), weight(b)) })
	return eligible[:min(len(eligible), relaysPerHost)]
}

// RelayBetween returns the member that relays container traffic between two relayed hosts.
func RelayBetween(a, b HostID, members []Member) (Member, bool) {
	relays := Relays(min(a, b), members)
	if len(relays) == 0 {
		return Member{}, false
	}
	return relays[0], true
}
