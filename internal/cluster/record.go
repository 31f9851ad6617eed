package cluster

import (
	"encoding/hex"
	"encoding/json"
	"fmt"
	"iter"
	"net"
	"net/netip"
	"strings"
)

// MAC is a hardware address as a comparable value. The zero value means none.
type MAC [6]byte

// ParseMAC reads the usual colon notation of a 48-bit address.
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

// MarshalText and UnmarshalText make JSON carry the colon notation.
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

// EndpointID is the first half of Docker's endpoint id. Docker makes a new one at
// every start of a container. The zero value marks a Record that only says that
// the host has the network.
type EndpointID [16]byte

// EndpointIDOf takes the first half of Docker's 64 hex digits. Other strings
// (tests, other engines) are padded or cut.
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

// Record is one fact that a host publishes about itself: an endpoint, a block
// that it has (Claim), its end of encrypted tunnels (Tunnel), or, with a zero Endpoint, that it has the network at all,
// so that others send it broadcasts. Records are comparable values.
type Record struct {
	Network  uint32     `json:"network"` // Network.ID in the Registry
	Endpoint EndpointID `json:"endpoint"`
	MAC      MAC        `json:"mac"`
	IPv4     netip.Addr `json:"ipv4"` // zero when the endpoint has none
	IPv6     netip.Addr `json:"ipv6"`
	Lease4   uint64     `json:"lease4"` // lease that covers IPv4; the higher one wins a conflict
	Lease6   uint64     `json:"lease6"`
	Name     string     `json:"name,omitempty"`    // container name, where the engine tells it
	Names    Names      `json:"names,omitempty"`   // by which containers of the network find it; the first is that of its address
	Waiting  bool       `json:"waiting,omitempty"` // its health check has not passed
	// PathMTU, in the record of the host itself, is what its narrowest path to another host of an overlay carries, in bytes;
	// 0: as much as the links.
	PathMTU uint16 `json:"pathMTU,omitempty"`
	// Tunnel makes the record one about the host's WireGuard device; all other fields are zero then.
	Tunnel TunnelEnd `json:"tunnel,omitzero"`
	// Claim makes the record one about a block that the host keeps; all other
	// fields are zero then. Others hold new grants against it.
	Claim Claim `json:"claim,omitzero"`
}

// RecordKey identifies a record within its owner's stream. That of the WireGuard device is zero.
type RecordKey struct {
	Network  uint32
	Endpoint EndpointID
	Claim    uint64 // lease number of a claim
}

// Key returns the identity of r within its owner's stream.
func (r Record) Key() RecordKey { return RecordKey{r.Network, r.Endpoint, r.Claim.Lease} }

// Stream is all that one host publishes about itself, at one version. Of two
// versions the one with the higher (Epoch, Seq) replaces the other.
type Stream struct {
	Owner   HostID
	Epoch   uint32
	Seq     uint64
	Info    HostInfo
	Records map[RecordKey]Record // not to be changed by receivers
}

// Tunnel is the WireGuard device of the owner; zero if it has none. Its record is the one without a key.
func (s Stream) Tunnel() TunnelEnd { return s.Records[RecordKey{}].Tunnel }

// ClaimsOfOthers yields the blocks that other hosts publish, except for hosts that were removed from the cluster.
func ClaimsOfOthers(streams []Stream, r *Registry, self HostID) iter.Seq2[HostID, Claim] {
	return func(yield func(HostID, Claim) bool) {
		for _, s := range streams {
			if s.Owner == self || r.Hosts[s.Owner].Tombstone {
				continue
			}
			for _, record := range s.Records {
				if record.Claim.Lease != 0 && !yield(s.Owner, record.Claim) {
					return
				}
			}
		}
	}
}

// Names are the DNS names of an endpoint as one comparable value.
type Names string

// NamesMax is how many bytes hosts take of the names of one endpoint. A proxy may have those of a thousand domains.
const NamesMax = 64 << 10

// HostNamesMax is how many bytes of names one host publishes for all its endpoints. Gossip sends the records of a host in one
// message of at most 4 MiB, and the other half is for addresses and blocks.
const HostNamesMax = 2 << 20

// nameMax is how long a name can be in DNS.
const nameMax = 255

// NamesOf joins names. It leaves out what cannot be a name, and what is more than NamesMax.
func NamesOf(list []string) Names {
	var joined strings.Builder
	for _, name := range list {
		if name == "" || len(name) > nameMax || strings.Contains(name, "\x00") || joined.Len()+1+len(name) > NamesMax {
			continue
		}
		if joined.Len() > 0 {
			joined.WriteByte(0)
		}
		joined.WriteString(name)
	}
	return Names(joined.String())
}

// Cut splits off as many names as go into a number of bytes, which is enough for one.
func (n Names) Cut(size int) (first, rest Names) {
	if len(n) <= size {
		return n, ""
	}
	end := strings.LastIndexByte(string(n[:size+1]), 0)
	return n[:end], n[end+1:]
}

// List returns the names, in their order.
func (n Names) List() []string {
	if n == "" {
		return nil
	}
	return strings.Split(string(n), "\x00")
}

// MarshalJSON writes the list.
func (n Names) MarshalJSON() ([]byte, error) { return json.Marshal(n.List()) }

// UnmarshalJSON reads what MarshalJSON writes.
func (n *Names) UnmarshalJSON(b []byte) error {
	var list []string
	err := json.Unmarshal(b, &list)
	*n = NamesOf(list)
	return err
}

// Listed names things for people: five of them, and how many more there are.
func Listed(names []string) string {
	const most = 5
	if more := len(names) - most; more > 1 {
		return fmt.Sprintf("%s and %d others", strings.Join(names[:most], ", "), more)
	}
	return strings.Join(names, ", ")
}
