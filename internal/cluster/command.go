package cluster

import (
	"crypto/ed25519"
	"net/netip"
)

// Command is a request to change the cluster state. Exactly one of the pointer fields is set, and package ledger fills
// in Host, Session and Request.
//
// Except for Hello, a command is rejected unless it belongs to the host's latest session. A command that repeats a
// Request number returns the same Result again.
type Command struct {
	Host    HostID `json:"host"`
	Session uint64 `json:"session,omitempty"`
	Request uint64 `json:"request,omitempty"` // increases within each session of a host
	// Version is the log version that introduced this command. 0 means 1. A host that supports only earlier versions
	// stops applying the log at this command.
	Version uint64 `json:"version,omitempty"`

	Bootstrap     *Bootstrap     `json:"found,omitempty"`
	Hello         *Hello         `json:"hello,omitempty"`
	AttachPool    *AttachPool    `json:"attachPool,omitempty"`
	DetachPool    *DetachPool    `json:"detachPool,omitempty"`
	SetGateway    *SetGateway    `json:"setGateway,omitempty"`
	Reserve       *Reserve       `json:"reserve,omitempty"`
	Grant         *Grant         `json:"grant,omitempty"`
	GrantExact    *GrantExact    `json:"grantExact,omitempty"`
	Release       *Release       `json:"release,omitempty"`
	AttachNetwork *AttachNetwork `json:"attachNetwork,omitempty"`
	DetachNetwork *DetachNetwork `json:"detachNetwork,omitempty"`
	Forget        *Forget        `json:"forget,omitempty"`
	Confirm       *Confirm       `json:"confirm,omitempty"`
	Leave         *Leave         `json:"leave,omitempty"`
	Dissolve      *Dissolve      `json:"dissolve,omitempty"`
	Rebuild       *Rebuild       `json:"rebuild,omitempty"`
	Share         *Share         `json:"share,omitempty"`
	Unshare       *Unshare       `json:"unshare,omitempty"`
	Unreserve     *Unreserve     `json:"unreserve,omitempty"`
	UpdateShared  *UpdateShared  `json:"updateShared,omitempty"`
}

// Bootstrap is the first command in the Raft log of a new cluster. It sets the cluster ID.
type Bootstrap struct {
	Cluster ID `json:"cluster"`
}

// Hello registers a host, or a new run of a known host, and opens a new session. The session number is the index at
// which the command is applied.
//
// Hello is rejected with NameTaken if another active host has the same name, with Clone if the identity belongs to
// another machine, and with OtherGen if Gen differs from the generation of the cluster state. The last check ensures
// that a host stops trusting the leases of a lost Raft log before a rebuilt state admits the host.
type Hello struct {
	PublicKey ed25519.PublicKey `json:"publicKey"`
	Nonce     uint64            `json:"nonce"` // random per run; distinguishes a retried Hello from a new one
	Name      string            `json:"name"`
	VTEP      netip.Addr        `json:"vtep"`
	Address   netip.AddrPort    `json:"address"`
	Machine   Machine           `json:"machine"`
	Gen       uint64            `json:"gen,omitempty"` // generation that the host is prepared for; 0 means 1 (never rebuilt)
	// Claims lists the address blocks that the host has in active use. They matter only in the host's first Hello after
	// a Rebuild. Each claim that overlaps no other lease is then leased to the host again under its original lease ID.
	Claims []Claim `json:"claims,omitempty"`
}

// AttachPool attaches the host to a pool, and creates the pool if necessary.
//
// If Prefix is valid, it selects the pool. Otherwise the cluster selects the existing pool of this IP family that is
// called Name. If there is none, it allocates the first prefix of length Bits within From that overlaps neither a pool
// of the address space nor a prefix in Avoid.
//
// A prefix that overlaps a different pool of the address space is rejected with Overlap.
type AttachPool struct {
	Space  string         `json:"space,omitempty"`
	Prefix netip.Prefix   `json:"prefix"`
	Name   string         `json:"name,omitempty"`
	V6     bool           `json:"v6,omitempty"`
	From   []netip.Prefix `json:"from,omitempty"`
	Bits   int            `json:"bits,omitempty"`
	Avoid  []netip.Prefix `json:"avoid,omitempty"`
}

// DetachPool detaches the host from a pool. The pool is deleted once it has no holders, leases or networks.
type DetachPool struct {
	Pool PoolKey `json:"pool"`
}

// SetGateway sets the gateway of a pool to Addr, or to the first usable address if Addr is zero. The first request
// wins, and a request for a different gateway is rejected with Contradiction. An address that another host has leased
// is rejected with Held.
type SetGateway struct {
	Pool PoolKey    `json:"pool"`
	Addr netip.Addr `json:"addr"`
}

// Reserve reserves an auxiliary or service address, so that it is not assigned to an endpoint. It cancels a pending
// Unreserve of the address.
type Reserve struct {
	Pool PoolKey    `json:"pool"`
	Addr netip.Addr `json:"addr"`
}

// Grant leases the next free aligned block of a pool to the host. If Range is valid, the block lies within Range. The
// block has at least one address, at most Want addresses (rounded up to a power of two), and never more than the pool
// size / (2 * holders). If the pool has no free address, the command is rejected with Full.
//
// After a Rebuild, a host that has not sent Hello yet may still use leases from the lost Raft log. Until all hosts have
// sent Hello, grants are therefore rejected with AwaitingHello in networks that cannot fence a host by its VTEP
// address.
type Grant struct {
	Pool  PoolKey      `json:"pool"`
	Range netip.Prefix `json:"range"`
	Want  int          `json:"want"`
}

// GrantExact leases the single address Addr to the host. If another host has leased the address, the command is
// rejected with Held, and the refusal identifies that host. AwaitingHello applies as for Grant.
type GrantExact struct {
	Pool PoolKey    `json:"pool"`
	Addr netip.Addr `json:"addr"`
}

// Release ends a lease or, if Addr is valid, releases only that address from it (see Lease.Without). A lease that is
// left without a usable address ends. Releasing another host's lease is rejected with NotHeld. Releasing a lease that
// does not exist succeeds.
type Release struct {
	Lease uint64     `json:"lease"`
	Addr  netip.Addr `json:"addr,omitzero"`
}

// AttachNetwork attaches the host to the network that has these pools, and creates the network if necessary. The first
// definition wins. A conflicting definition is rejected with Contradiction, and the refusal shows both. A VNI that
// another network uses is also rejected.
type AttachNetwork struct {
	Pools []PoolKey  `json:"pools"`
	Def   Definition `json:"definition"`
}

// DetachNetwork detaches the host from a network. The network is deleted once no host is attached to it and its pools
// have no leases.
type DetachNetwork struct {
	Network uint32 `json:"network"`
}

// Forget permanently removes a host from the cluster. Its identity is rejected with Forgotten from then on, and its
// pools, networks and leases are released.
//
// Leases in networks that cannot drop the host's frames by VTEP address are an exception. They stay in quarantine until
// the removed host sends Confirm, or until an operator sets Dead to declare that the host is off and will not return.
//
// Any host may send Forget, and may repeat it. A host cannot forget itself (Invalid); it uses Leave instead.
type Forget struct {
	Host HostID `json:"host"`
	Dead bool   `json:"dead,omitempty"`
}

// Confirm is the last command of a removed host. It confirms that none of the host's containers still uses an address
// of the cluster. Confirm needs no session. It is rejected with Clone if it comes from a clone, because a clone cannot
// know whether the original is still running.
type Confirm struct {
	Machine Machine `json:"machine"`
}

// Leave removes the sending host and everything that it holds. Unlike Forget, it leaves no tombstone. Leave is rejected
// with InUse while the host still has a network. It succeeds for an unknown host, which has already left.
type Leave struct{}

// Dissolve ends a cluster that has no pools, so that its hosts can join the cluster Into. At lists the addresses of
// members of that cluster. All later commands are rejected with Dissolved. If the cluster has pools, Dissolve is
// rejected with InUse.
type Dissolve struct {
	Into ID               `json:"into"`
	At   []netip.AddrPort `json:"at"`
}

// Rebuild is the first command of a Raft log that replaces a lost log. It carries the recovered cluster state, which
// has a higher Gen and Offset and no sessions. Applying the command changes only Index, according to Offset. Until a
// host has sent Hello to the rebuilt state, the other hosts drop its frames.
type Rebuild struct {
	State *State `json:"registry"`
}

// ShareVersion is the log version that introduced Share and Unshare.
const ShareVersion = 2

// Share makes all hosts create a network that the sending host is attached to. If the network is already shared, it is
// returned unchanged. The command is rejected with NameTaken if another shared network has the same name.
type Share struct {
	Network  uint32   `json:"network"`
	ID       string   `json:"id"` // see Shared.ID
	Template Template `json:"template"`
}

// Unshare makes all hosts remove a shared network. It succeeds if the network is no longer shared.
type Unshare struct {
	ID string `json:"id"`
}

// UnreserveVersion is the log version that introduced Unreserve.
const UnreserveVersion = 3

// Unreserve ends a reservation in two steps, because hosts use existing reservations without a command.
//
// The first command has no Mark, and adds the address to Pool.Unreserving. The sender then verifies that each host has
// stored the mark and does not need the address. The second command ends the reservation, or only removes the mark if
// Cancel is set. It is rejected with Contradiction if the mark has changed.
type Unreserve struct {
	Pool   PoolKey    `json:"pool"`
	Addr   netip.Addr `json:"addr"`
	Mark   uint64     `json:"mark,omitempty"` // Result.Index of the first command
	Cancel bool       `json:"cancel,omitempty"`
}

// Result is the outcome of a Command: the objects that it created or changed, or the reason why it was rejected.
type Result struct {
	Index   uint64   `json:"index"`
	Pool    Pool     `json:"pool,omitzero"`
	Lease   Lease    `json:"lease,omitzero"`
	Network Network  `json:"network,omitzero"`
	Leases  []Lease  `json:"leases,omitempty"` // after Hello, all leases of the host; after Forget, the quarantined leases
	Refused *Refusal `json:"refused,omitempty"`
}

// Code identifies the reason why a command was rejected, for callers that handle specific reasons.
type Code string

const (
	StaleSession  Code = "stale-session"
	UnknownHost   Code = "unknown-host"
	Forgotten     Code = "forgotten"
	NameTaken     Code = "name-taken"
	UnknownPool   Code = "unknown-pool"
	UnknownNet    Code = "unknown-network"
	Overlap       Code = "overlap"
	Contradiction Code = "contradiction"
	Held          Code = "held"
	NotHeld       Code = "not-held"
	Full          Code = "full"
	OutOfRange    Code = "out-of-range"
	Invalid       Code = "invalid"
	Clone         Code = "clone"            // the identity belongs to another machine
	InUse         Code = "in-use"           // the host or cluster still holds networks or pools
	Dissolved     Code = "dissolved"        // the cluster was dissolved
	OtherGen      Code = "other-generation" // the cluster state was rebuilt; see Refusal.Gen
	AwaitingHello Code = "unheard"          // a host has not sent Hello since the state was rebuilt
)
