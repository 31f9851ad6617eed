package cluster

import (
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/hex"
	"net/netip"
	"time"
)

// ID names a cluster: 16 hex digits, drawn at random by its founder and the
// same for its whole life. The zero value means "no cluster yet".
type ID string

// HostID names a host for as long as its state lives: 32 hex digits, the first
// half of the SHA-256 of its Ed25519 public key. A host whose state is deleted
// is a new host.
type HostID string

// HostIDOf returns the id of the host with a public key.
func HostIDOf(key ed25519.PublicKey) HostID {
	sum := sha256.Sum256(key)
	return HostID(hex.EncodeToString(sum[:16]))
}

// Short returns the first eight digits, for people.
func (h HostID) Short() string {
	if len(h) <= 8 {
		return string(h)
	}
	return string(h[:8])
}

// Machine identifies the machine below a host, to tell a host from its clone.
// Fields that cannot be read are empty.
type Machine struct {
	ID   string `json:"id,omitempty"`   // /etc/machine-id
	UUID string `json:"uuid,omitempty"` // DMI product UUID
	MAC  string `json:"mac,omitempty"`  // hardware address of the underlay link
}

// Host is one host in the registry.
type Host struct {
	ID        HostID            `json:"id"`
	Name      string            `json:"name"`
	PublicKey ed25519.PublicKey `json:"publicKey"`
	Session   uint64            `json:"session"` // log index of its newest Hello; commands of older sessions are refused; 0: no Hello since Gen
	Gen       uint64            `json:"gen"`     // of the Registry at its newest Hello
	Nonce     uint64            `json:"nonce"`   // of that Hello
	VTEP      netip.Addr        `json:"vtep"`
	Address   netip.AddrPort    `json:"address"` // where its gossip, records, raft and RPC are served
	Machine   Machine           `json:"machine"`
	Tombstone bool              `json:"tombstone,omitempty"`
	// Unheard marks a forgotten host that did not answer since the registry was
	// rebuilt, and of which nobody said that it is off: its containers may use
	// what the lost log leased to it.
	Unheard bool `json:"unheard,omitempty"`
	// Replaced names the identity that took over name and address, when the
	// host was installed anew without its state. This one has no session, is
	// named NAME-SHORTID, and keeps its leases until it is forgotten.
	Replaced HostID `json:"replaced,omitempty"`
}

// HostInfo is what a host publishes about itself by gossip.
type HostInfo struct {
	Name    string     `json:"name"`
	VTEP    netip.Addr `json:"vtep"`
	MTU     int        `json:"mtu"` // MTU in bytes of the underlay link towards the cluster
	Version string     `json:"version"`
	// Near6 and Far6 are the addresses of the underlay link by which others lead IPv6 to
	// this host: its neighbours by the link-local one, who is behind a router by the global
	// one. Invalid where there is none, or what arrives there is not forwarded.
	Near6 netip.Addr `json:"near6,omitzero"`
	Far6  netip.Addr `json:"far6,omitzero"`
	// Relays says that the host passes on what is for relayed ones. Router and Inside are those of a relayed host: the address
	// of the router before it, and its own, by which those behind the same router reach it. Its VTEP is RelayedAddr.
	Relays bool       `json:"relays,omitempty"`
	Router netip.Addr `json:"router,omitzero"`
	Inside netip.Addr `json:"inside,omitzero"`
	// Stopped says that the plugin ended in good order, as for an upgrade. The containers that it told of go on running.
	Stopped bool `json:"stopped,omitempty"`
}

// MemberState says whether a host is in contact with the others.
type MemberState string

const (
	Alive  MemberState = "alive"
	Failed MemberState = "failed" // not answering; its records are suspended, not dropped
	Left   MemberState = "left"   // left the cluster by itself

	// Waiting does not come from gossip: the host answers, and there is no
	// cluster yet that either could be a member of.
	Waiting MemberState = "waiting"
)

// Member is one host as gossip knows it.
type Member struct {
	ID      HostID         `json:"id"`
	Address netip.AddrPort `json:"address"`
	State   MemberState    `json:"state"`
	Since   time.Time      `json:"since"` // of State
	Info    HostInfo       `json:"info"`
}

// Witness is what one host knows of another whose disk may have been set back:
// the state of its copy of the registry, and what that says about the other host.
type Witness struct {
	Cluster ID      `json:"cluster,omitempty"`
	Gen     uint64  `json:"gen"`
	Index   uint64  `json:"index"`
	Host    Host    `json:"host"`             // as registered in that copy, zero when unknown
	Leases  []Lease `json:"leases,omitempty"` // of that host, by number
	// Claims are the blocks that the witness itself keeps. Its copy may lag
	// behind them.
	Claims []Claim `json:"claims,omitempty"`
}

// Boot says what a host may believe of its own disk after a start.
type Boot struct {
	Settled bool    // those in reach have answered, or nobody did in time; or the cluster has confirmed this run
	Suspect string  // why stored blocks must not be used before the cluster confirms them; "" for no reason
	Refused bool    // the cluster refuses this host, and Suspect says what to do
	Witness Witness // the newest one; zero when there is none
}
