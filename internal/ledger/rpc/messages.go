package rpc

import (
	"fmt"
	"net/netip"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/bootstrap"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
)

const (
	// Propose asks the leader to commit a command.
	Propose Method[ProposeRequest, ProposeReply] = "ledger.propose"
	// Follow asks the leader for the registry, and for each command after it.
	Follow StreamMethod[FollowRequest, Update] = "ledger.follow"
	// ReadIndex asks the leader for the index of the newest registry.
	ReadIndex Method[ReadIndexRequest, ReadIndexReply] = "ledger.latest"
	// CreateServer comes from the leader: the host makes an empty log, to become a
	// server.
	CreateServer Method[CreateServerRequest, CreateServerReply] = "ledger.enlist"
	// Leaving tells the leader that a host leaves, so that another one becomes a
	// voter in its place.
	Leaving Method[LeavingRequest, LeavingReply] = "ledger.leaving"
)

type ProposeRequest struct {
	Cluster cluster.ID      `json:"cluster"`
	Command cluster.Command `json:"command"`
	Version uint64          `json:"log,omitempty"` // of the log that the host understands; 0 is 1
}

type ProposeReply struct {
	Result *cluster.Result `json:"result,omitempty"`
	Leader netip.AddrPort  `json:"other,omitzero"` // set when another host leads
}

// FollowRequest says how far the follower's copy is, and which server it runs.
type FollowRequest struct {
	Cluster cluster.ID `json:"cluster"`
	Gen     uint64     `json:"gen"`
	Index   uint64     `json:"index"`
	Server  string     `json:"server,omitempty"`
	Version uint64     `json:"log,omitempty"` // of the log that the follower understands; 0 is 1
	// Releases up to commit 8a99f6a know none of these, and begin with a whole copy in one message.
	Pieces bool `json:"pieces,omitempty"` // a whole copy may come in pieces
	GoesOn bool `json:"goesOn,omitempty"` // the entries behind the follower's copy will do
	// Do not use the key "tree": it makes a leader of release ab21344 stop sending entries and name another host to fetch them from.
}

// Update is one message to a follower. Entries come after a whole copy, which is Registry or ends with Piece; else after
// those sent before; or, with Sum, after the follower's own copy. Servers is the configuration when the leader had committed Committed.
type Update struct {
	Servers   []Server          `json:"voters,omitempty"`
	Committed Position          `json:"committed"`
	End       uint64            `json:"end"` // of the leader's log, as the registry counts
	Registry  *cluster.Registry `json:"registry,omitempty"`
	Entries   []rules.Entry     `json:"entries,omitempty"`
	Piece     *Piece            `json:"piece,omitempty"`
	Sum       *uint64           `json:"sum,omitempty"` // rules.Sum of the leader's registry after Entries
}

type ReadIndexRequest struct {
	Cluster cluster.ID `json:"cluster"`
}

type ReadIndexReply struct {
	Index uint64 `json:"index"`
}

type CreateServerRequest struct {
	Cluster cluster.ID `json:"cluster"`
	Gen     uint64     `json:"gen"`
	Term    uint64     `json:"term"`
	Servers []Server   `json:"servers"` // the configuration
}

type CreateServerReply struct {
	Server string `json:"server"`
}

type LeavingRequest struct {
	Cluster cluster.ID `json:"cluster"`
}

type LeavingReply struct {
	Leader netip.AddrPort `json:"other,omitzero"` // set when another host leads
}

const (
	// Info asks any host for its cluster, and who leads it.
	Info Method[InfoRequest, HostInfo] = "ledger.where"
	// AwaitLeader asks a server the same, and to answer again whenever that changes.
	AwaitLeader StreamMethod[InfoRequest, HostInfo] = "ledger.await"
	// Bootstrap asks a host without a cluster to found one.
	Bootstrap Method[BootstrapRequest, HostInfo] = "ledger.found"
	// RecordPromise asks a host without a cluster to agree that another founds one.
	RecordPromise Method[RecordPromiseRequest, RecordPromiseReply] = "ledger.record"
)

// InfoRequest says who asks, so that both sides learn of each other's cluster.
type InfoRequest struct {
	Cluster cluster.ID     `json:"cluster,omitempty"`
	Empty   bool           `json:"empty,omitempty"` // that cluster has no pools
	Name    string         `json:"name"`
	Address netip.AddrPort `json:"at"`
}

type HostInfo struct {
	bootstrap.Answer
	Nonce    uint64         `json:"run"`             // of this run of the host
	Gen      uint64         `json:"gen,omitempty"`   // of the host's copy
	Index    uint64         `json:"index,omitempty"` // of the host's copy
	Servers  []Server       `json:"voters,omitempty"`
	IsLeader bool           `json:"leads,omitempty"`   // and serves others
	Leader   cluster.HostID `json:"leader,omitempty"`  // as the host's own server knows
	Term     uint64         `json:"term,omitempty"`    // of the host's own server
	Error    string         `json:"trouble,omitempty"` // why the only voter does not lead
	Version  uint64         `json:"log,omitempty"`     // of the log that the host understands; 0 is 1
	// Dissolved is the cluster that took the place of the one that asks.
	Dissolved cluster.ID `json:"dissolved,omitempty"`
}

type BootstrapRequest struct{}

type RecordPromiseRequest struct {
	Promise bootstrap.Promise `json:"promise"`
	Force   bool              `json:"force,omitempty"`
}

type RecordPromiseReply struct {
	OK   bool     `json:"ok"`
	Host HostInfo `json:"host"`
}

// ExchangePosition tells another server how far a log is, and asks for the same.
const ExchangePosition Method[Handshake, Handshake] = "ledger.position"

// Position is a place in a raft log.
type Position struct {
	Term  uint64 `json:"term"`
	Index uint64 `json:"index"`
}

// LogState is what a server says of its own log. Now holds the newest term that
// the server has seen and the last index that it knows to be committed. Both only
// rise, so a log that was opened below its own Now was rolled back.
type LogState struct {
	Server string   `json:"server"`
	Run    uint64   `json:"boot"`  // drawn when the log was opened
	Start  Position `json:"start"` // term and last index when the log was opened
	Now    Position `json:"now"`
}

// RolledBack reports whether the log has been rolled back since it was seen in
// this state. A log that grows again afterwards stays rolled back.
func (seen LogState) RolledBack(now LogState) bool {
	return seen.Server == now.Server && seen.Run != now.Run && (now.Start.Term < seen.Now.Term || now.Start.Index < seen.Now.Index)
}

// Handshake is what both ends of a raft connection say first, and what servers
// tell each other while their logs grow.
type Handshake struct {
	To      string    `json:"to"`             // the server that is meant
	Own     LogState  `json:"here"`           // of the server that speaks
	Seen    *LogState `json:"seen,omitempty"` // what it last heard of the other log
	Refused string    `json:"refused,omitempty"`
	Version uint64    `json:"log,omitempty"`   // of the log that the host understands; 0 is 1
	Terse   bool      `json:"terse,omitempty"` // it leaves out repetitions on this connection, if the other end says so too
}

const (
	// LookupHost asks any host what its copy says of another one.
	LookupHost Method[LookupHostRequest, HostRecord] = "ledger.witness"
	// TakeInventory asks a member for all that it knows of the log.
	TakeInventory Method[InventoryRequest, Inventory] = "ledger.census"
	// TakeWhole asks for the Inventory in pieces, where the first answer was brief.
	TakeWhole StreamMethod[InventoryRequest, Piece] = "ledger.census.whole"
	// LogRebuilt tells a member that the log was rebuilt.
	LogRebuilt Method[LogRebuiltRequest, struct{}] = "ledger.rebuilt"
	// LogRolledBack tells the leader that its log was rolled back.
	LogRolledBack Method[LogRolledBackRequest, struct{}] = "ledger.disowned"
)

type LookupHostRequest struct {
	Host cluster.HostID `json:"host"`
}

// HostRecord is what a host knows of another, and who it is itself.
type HostRecord struct {
	cluster.Witness
	From  cluster.HostID `json:"by"`
	Nonce uint64         `json:"run"` // of this run of From
}

type InventoryRequest struct {
	Cluster cluster.ID `json:"cluster"`
	Brief   bool       `json:"brief,omitempty"` // the answer may be
}

// Inventory is all that one host knows of the log.
type Inventory struct {
	Host cluster.Host `json:"host"`
	// Registry is the newest copy: all in it was committed.
	Registry *cluster.Registry `json:"registry"`
	// Tail is what follows in the log of a voter. It may have been committed
	// without this voter knowing. Term is that of its last entry.
	Tail   []rules.Entry   `json:"tail,omitempty"`
	Term   uint64          `json:"term,omitempty"`
	Claims []cluster.Claim `json:"claims,omitempty"`
	Leader Server          `json:"leader,omitzero"` // that the host follows now
	// Brief says that the registry is large, and that Registry has only its numbers and the host that asks.
	Brief bool `json:"brief,omitempty"`
}

type LogRebuiltRequest struct {
	Cluster cluster.ID `json:"cluster"`
	Gen     uint64     `json:"gen"`
	Servers []Server   `json:"voters"` // the host that tells it
}

type LogRolledBackRequest struct {
	Cluster cluster.ID `json:"cluster"`
	Gen     uint64     `json:"gen"`
	Why     string     `json:"why"`
}

// Suffrage says whether a server has a vote.
type Suffrage string

const (
	Voting    Suffrage = "voter"
	Nonvoting Suffrage = "nonvoter" // its log is being filled
)

// Server is a member of the raft configuration.
type Server struct {
	ID       string         `json:"id"` // new with each log
	Host     cluster.HostID `json:"host"`
	Name     string         `json:"name"`
	Address  netip.AddrPort `json:"address"`
	Leader   bool           `json:"leader"`
	Healthy  bool           `json:"healthy"` // as the leader last said
	Suffrage Suffrage       `json:"suffrage"`
}

func (s Server) String() string {
	if s.Name == "" {
		return s.Address.String()
	}
	return fmt.Sprintf("%s (%s)", s.Name, s.Address)
}
