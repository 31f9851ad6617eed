// Package ledger replicates the cluster state, which consists of hosts, pools, address blocks and networks. The state
// is the result of a log of commands that hashicorp/raft replicates. One, three or five hosts are Raft voters. All
// other hosts keep a local copy by following the leader.
//
// # Packages
//
// Each package imports only packages below it in this list, and Ledger constructs the components from the bottom up.
// Information about the local host that several components need is kept in [peers.Self]. Calls therefore also go only
// downward, except for the callbacks passed to replica, recovery and [client.Client.Follow].
//
//	discovery   finds or bootstraps a cluster, and detects other clusters
//	recovery    rebuilds a lost Raft log from the copies and claims of all hosts
//	client      follows the leader and proposes commands; runs on every host
//	server      runs the local Raft server and the leader's services
//	identity    detects a disk that was rolled back or cloned
//	peers       tracks the local host, the addresses of other hosts, and the leader
//	replica     wraps hashicorp/raft, its connections and the FSM
//	storage     stores the local copy and its journal, small values, and the Raft log
//	rpc         defines the messages between hosts
//	rules       applies commands to the cluster state (pure)
//	bootstrap   decides which host bootstraps a cluster (pure)
//	autopilot   decides which hosts are voters (pure)
//
// # Main code paths
//
// Joining: discovery/discovery.go queries other hosts until package bootstrap selects a cluster. The host joins that
// cluster with a Hello command (client/session.go) and starts following the leader. After ten seconds, package
// autopilot may make the host a voter if the cluster has at least three hosts.
//
// Proposing a command: client/client.go numbers the command and sends it to the leader (peers/leader.go) until it gets
// a result. On the leader, server/serve.go commits the command, and replica/fsm.go applies it on each voter. The leader
// streams it to all hosts (server/follow.go), where client/follow.go updates the local copy and storage/cache.go writes
// the copy to disk.
//
// Replacing a voter's log: three kinds of failure are detected in different places. In each case, the leader then adds
// the host again with an empty log (server/leader.go).
//
//	rolled back   replica/positions.go detects it in the handshake, and server/server.go deletes the log
//	damaged       server/server.go moves the log aside once the other voters continue without it
//	missing       server/follow.go sees that the host runs a different server, or none
//
// If the host is the only voter, server/leader.go detects that other hosts have a newer state, and recovery/recovery.go
// builds a new log from their copies.
//
// # Usage
//
// [Ledger.State] returns the local copy. Call [Ledger.Sync] first if a final decision depends on it. [Ledger.Propose]
// changes the cluster state. If Propose returns an error, the command may still be applied later, but never after a
// subsequent command of the same host.
//
// A host stays in its cluster until its stored state is deleted or the cluster is dissolved. After a dissolution, Run
// returns [ErrDissolved], and a new Ledger opened on the same stored state joins the other cluster.
//
// # Traps
//
//   - The local copy can lag. It normally includes the change when Propose succeeds, but take the outcome from the
//     Result.
//   - State.Index is not Raft's last index, because Raft adds entries of its own.
//   - Each log directory gets a new raft.ServerID, which is never a network address. A voter that lost its log must not
//     vote under its old ID.
//   - When the context of Run is canceled, a leader transfers leadership, which requires the transport. Stop the Ledger
//     before the transport.
//
// DESIGN.md explains the reasons for this design.
package ledger
