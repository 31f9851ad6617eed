package cluster

import (
	"encoding/hex"
	"encoding/json"
	"fmt"
	"net"
	"net/netip"
	"reflect"
	"slices"
	"strings"
)

// MAC is a hardware address that is comparable with ==. The zero value means no address.
type MAC [6]byte

// ParseMAC parses a 48-bit hardware address in the usual colon notation.
func ParseMAC(s string) (MAC, error) {
	hw, err := net.ParseMAC(s)
	if err != nil || len(hw) != 6 {
		return MAC{}, fmt.Errorf("parse MAC address %q: need six hexadecimal pairs", s)
	}

	return MAC(hw), nil
}

func (m MAC) String() string { return net.HardwareAddr(m[:]).String() }

// IsZero reports whether m is the zero value.
func (m MAC) IsZero() bool { return m == MAC{} }

// MarshalText encodes m in colon notation, and the zero value as empty text.
func (m MAC) MarshalText() ([]byte, error) {
	if m.IsZero() {
		return nil, nil
	}
	return []byte(m.String()), nil
}

func (m *MAC) UnmarshalText(b []byte) error {
	if len(b) == 0 {
		*m = MAC{}
		return nil
	}

	v, err := ParseMAC(string(b))
	*m = v

	return err
}

// EndpointID is the first half of a Docker endpoint ID. Docker generates a new endpoint ID every time a container
// starts. A Record with the zero EndpointID only announces that the host has the network.
type EndpointID [16]byte

// EndpointIDOf returns the first half of a Docker endpoint ID of 64 hex digits. IDs in any other format (from tests or
// other engines) are padded or truncated.
func EndpointIDOf(s string) EndpointID {
	var id EndpointID
	if len(s) >= 32 {
		if _, err := hex.Decode(id[:], []byte(s[:32])); err == nil {
			return id
		}
	}

	copy(id[:], s)

	return id
}

func (e EndpointID) String() string               { return hex.EncodeToString(e[:]) }
func (e EndpointID) MarshalText() ([]byte, error) { return []byte(e.String()), nil }
func (e *EndpointID) UnmarshalText(b []byte) error {
	if len(b) != 32 {
		return fmt.Errorf("parse endpoint id %q: need 32 hexadecimal digits", b)
	}

	_, err := hex.Decode(e[:], b)

	return err
}

// Record is one fact that a host publishes about itself by gossip. It describes one of the following:
//
//   - an endpoint;
//   - an address block that the host uses (Claim);
//   - the host's WireGuard device (Tunnel), and the names of its local data (NameClaims);
//   - the host's participation in a network (Endpoint is zero), so that other hosts send it the network's broadcasts.
//
// Records are comparable with ==.
type Record struct {
	Network  uint32     `json:"network"` // Network.ID in the cluster state
	Endpoint EndpointID `json:"endpoint"`
	MAC      MAC        `json:"mac"`
	IPv4     netip.Addr `json:"ipv4"` // zero if the endpoint has no IPv4 address
	IPv6     netip.Addr `json:"ipv6"`
	Lease4   uint64     `json:"lease4"` // ID of the lease that covers IPv4; the higher ID wins a conflict
	Lease6   uint64     `json:"lease6"`
	Name     string     `json:"name,omitempty"`    // container name, if the engine reports it
	Names    Names      `json:"names,omitempty"`   // DNS names within the network; the first is used for reverse lookups
	Waiting  bool       `json:"waiting,omitempty"` // the container is not healthy, or is stopping or paused
	// Draining is set in addition to Waiting if the container has received its stop signal, but is otherwise healthy.
	Draining bool `json:"draining,omitempty"`
	// Restricted is set if the container has the option allow_from, so that other hosts cannot rely on it to answer pings.
	Restricted bool `json:"restricted,omitempty"`
	// Services are the names of the container's Compose or Swarm service that a network policy matches, but that isthmus
	// does not answer in DNS. ServicesPending is set while some of these names may be missing.
	Services        Names `json:"services,omitempty"`
	ServicesPending bool  `json:"servicesPending,omitempty"`
	// LocalData is set if the container can write data that only its host has, and is not a replica.
	LocalData bool `json:"-"`
	// Listing is set only in a network with the option labels.NAME.
	Listing Listing `json:"-"`
	// DefaultLists is the policy.Lists.Digest of the network's default lists on this host, or 0 if it is unknown. It is
	// set only in the host's own record for the network, and only while some host has such a list.
	DefaultLists uint32 `json:"defaultLists,omitempty"`
	// HasLists is set if the network or one of its containers has an allow list on this host. It is set only in the host's
	// own record for the network.
	HasLists bool `json:"-"`
	// ServiceDigest is the vip.Options.Digest of the network on this host. It is set only in the host's own record for the
	// network.
	ServiceDigest string `json:"-"`
	// NetworkNames are the Docker names that the network has on this host, once the host has admitted it. They are set only in
	// the host's own record for the network.
	NetworkNames Names `json:"-"`
	// PathMTU is the lowest path MTU, in bytes, from this host to any other host of an overlay network. It is set only
	// in the host's own record for the network. 0 means that the paths support the interface MTU.
	PathMTU uint16 `json:"pathMTU,omitempty"`
	// Gateway is set only in the host's own record for a network with gateway=host:NAME.
	Gateway GatewayRole `json:"gateway,omitempty"`
	// VPN is set only for the gateway of a network with gateway=vpn:ADDRESS.
	VPN VPNFault `json:"-"`
	// Tunnel is set in the record that describes the host's WireGuard device.
	Tunnel TunnelEnd `json:"tunnel,omitzero"`
	// NameClaims is set in the same record as Tunnel. All other fields of that record are zero.
	NameClaims NameClaims `json:"-"`
	// Claim is set in a record that describes an address block of the host. All other fields of that record are zero.
	// Other hosts check newly granted leases against these claims.
	Claim Claim `json:"claim,omitzero"`
}

// Listing is an encoded labels.Listing.
type Listing string

// String hides the labels from logs and messages, because labels can contain secrets.
func (l Listing) String() string { return fmt.Sprintf("(%d bytes)", len(l)) }

// NameClaims are the encoded claims of a host; see package names/claim.
type NameClaims string

// GatewayRole states whether a host is the single gateway of a network.
type GatewayRole uint8

// The roles of a host. Their values are part of the gossip protocol.
const (
	GatewayUnknown GatewayRole = iota
	GatewayStandby
	GatewayActive
)

// VPNFault says why a VPN gateway does not carry the traffic of its clients. The zero value means that no fault is known.
type VPNFault struct {
	Kind   VPNFaultKind
	Tunnel string // the name of the interface, if there is one
}

// VPNFaultKind is the cause of a VPNFault.
type VPNFaultKind uint8

// The causes of a VPNFault. Their values are part of the gossip protocol.
const (
	NoTunnel       VPNFaultKind = iota + 1
	TunnelFiltered              // the gateway's own firewall drops the packets
	TunnelSilent                // nothing arrives from the tunnel
)

// HasAllNames reports whether the host has learned all names of the container. Docker gives every container at least its
// name and its short ID. A single name comes from a plugin request.
func (r Record) HasAllNames() bool { return len(r.Names.List()) > 1 && !r.ServicesPending }

// RecordKey identifies a record within its owner's stream. The record of the WireGuard device has the zero key.
type RecordKey struct {
	Network  uint32
	Endpoint EndpointID
	Claim    uint64 // lease ID, if the record is a claim
}

// Key returns the key that identifies r within its owner's stream.
func (r Record) Key() RecordKey { return RecordKey{r.Network, r.Endpoint, r.Claim.Lease} }

// Stream is one version of everything that a host publishes about itself. A version with a higher (Epoch, Seq) replaces
// a lower one.
type Stream struct {
	Owner   HostID
	Epoch   uint32
	Seq     uint64
	Info    HostInfo
	Records map[RecordKey]Record // read-only for receivers
}

// Tunnel returns the owner's WireGuard device, or the zero value if the owner has none.
func (s Stream) Tunnel() TunnelEnd { return s.Records[RecordKey{}].Tunnel }

// SharesRecords reports whether two streams have the same map of records. The maps are immutable, so this proves in
// constant time that no record has changed.
func (s Stream) SharesRecords(other Stream) bool {
	return reflect.ValueOf(s.Records).UnsafePointer() == reflect.ValueOf(other.Records).UnsafePointer()
}

// ChangedKeys returns the keys of the records that were added, changed or removed since an earlier version.
func (s Stream) ChangedKeys(before Stream) (keys []RecordKey) {
	if s.SharesRecords(before) {
		return nil
	}

	for key, r := range s.Records {
		if old, existed := before.Records[key]; !existed || old != r {
			keys = append(keys, key)
		}
	}

	for key := range before.Records {
		if _, exists := s.Records[key]; !exists {
			keys = append(keys, key)
		}
	}

	return keys
}

// StreamsOfOthers returns the streams of the hosts other than self. It skips hosts that were removed from the cluster.
func StreamsOfOthers(streams []Stream, r *State, self HostID) []Stream {
	return slices.DeleteFunc(slices.Clone(streams), func(s Stream) bool { return s.Owner == self || r.Hosts[s.Owner].Tombstone })
}

// Names holds the DNS names of an endpoint in a single comparable value.
type Names string

// NamesMax is the maximum total size, in bytes, of the names of one endpoint. It is large because a proxy may have
// names for a thousand domains.
const NamesMax = 64 << 10

// HostNamesMax is the maximum total size, in bytes, of the names that a host publishes for all its endpoints. Gossip
// sends a host's records in one message of at most 4 MiB, and the other half of that is left for labels, addresses and blocks.
const HostNamesMax = 2 << 20

// ServicesMax is the maximum total size, in bytes, of Record.Services.
const ServicesMax = 700

// NetworkNamesMax is the maximum total size, in bytes, of Record.NetworkNames.
const NetworkNamesMax = 800

// nameMax is the maximum length of a DNS name.
const nameMax = 255

// NamesOf packs a list of names into a Names value. It drops invalid names and names that would exceed NamesMax.
func NamesOf(list []string) Names {
	var joined strings.Builder
	for _, name := range list {
		isValid := name != "" && len(name) <= nameMax && !strings.Contains(name, "\x00")
		if !isValid || joined.Len()+1+len(name) > NamesMax {
			continue
		}

		if joined.Len() > 0 {
			joined.WriteByte(0)
		}

		joined.WriteString(name)
	}

	return Names(joined.String())
}

// Cut splits n into the leading names that fit in size bytes and the remaining names. size must be large enough for one
// name.
func (n Names) Cut(size int) (first, rest Names) {
	if len(n) <= size {
		return n, ""
	}

	end := strings.LastIndexByte(string(n[:size+1]), 0)

	return n[:end], n[end+1:]
}

// List returns the names in their original order.
func (n Names) List() []string {
	if n == "" {
		return nil
	}
	return strings.Split(string(n), "\x00")
}

// Overlaps reports whether n and other have a name in common.
func (n Names) Overlaps(other Names) bool {
	if n == "" || n == other {
		return n != ""
	}

	others := other.List()

	return slices.ContainsFunc(n.List(), func(name string) bool { return slices.Contains(others, name) })
}

// MarshalJSON encodes the names as a JSON array.
func (n Names) MarshalJSON() ([]byte, error) { return json.Marshal(n.List()) }

// UnmarshalJSON decodes the output of MarshalJSON.
func (n *Names) UnmarshalJSON(b []byte) error {
	var list []string
	err := json.Unmarshal(b, &list)
	*n = NamesOf(list)
	return err
}

// FormatList joins names for display. A long list is shortened to five names and a count of the rest.
func FormatList(names []string) string {
	const most = 5
	if more := len(names) - most; more > 1 {
		return fmt.Sprintf("%s and %d others", strings.Join(names[:most], ", "), more)
	}

	return strings.Join(names, ", ")
}
