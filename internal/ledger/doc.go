// Package ledger is the cluster's registry of hosts, pools, address blocks and networks:
// a log of commands that hashicorp/raft replicates. One, three or five hosts are voters;
// all others follow the leader with a copy.
//
// # Packages
//
// Imports run down this list, and Ledger makes the parts from the bottom up. What several of them
// must know of this host is in one value, [peers.Self]. So calls run down as well, but for the
// functions that replica, recovery and [client.Client.Follow] are given.
//
//	discovery   finds or founds a cluster for a host that has none, and meets others
//	recovery    rebuilds a lost log from the copies and claims of all hosts
//	client      what a host does without a vote: it follows the leader, and proposes to it
//	server      the raft server of this host, and what a leader does for the others
//	identity    whether the disk is current, and no copy of another host's
//	peers       this host among the others: where they are, and who leads
//	replica     raft itself, its connections and its state machine
//	storage     what is on disk: the copy of the registry and its journal, small values, raft's log
//	rpc         what hosts ask each other
//	rules       pure: what each command does
//	bootstrap   pure: who founds a cluster
//	autopilot   pure: who votes
//
// # Paths
//
// A host joins: discovery/discovery.go asks the others until bootstrap knows a cluster, and enters it with a Hello, which
// client/session.go proposes. It follows the leader then. After ten seconds package autopilot may want it to vote, if the cluster has
// three hosts.
//
// A command is proposed: client/client.go numbers it, and sends it to the leader (peers/leader.go) until it is answered.
// server/serve.go commits it there, and replica/fsm.go applies the rules on each voter. The leader streams it to all hosts
// (server/follow.go), where client/follow.go brings the copy up to date, and storage/cache.go writes it down.
//
// The log of a voter is not what it was. Whoever finds out, server/lead.go has the leader add the
// host again, with an empty log:
//
//	set back    replica/positions.go finds out when servers meet, and server/server.go deletes the log
//	damaged     server/server.go keeps it aside once the others go on without it
//	gone        server/follow.go sees that the host has another server, or none
//
// Where nobody else votes, server/lead.go finds that others have seen more, and recovery/recovery.go
// makes a new log from that.
//
// # Use
//
// Read the copy by [Ledger.Registry]; bring it up to date by [Ledger.Sync] first where a
// decision is final. Change the registry by [Ledger.Propose]. After an error the command
// may still be applied later, but never after a later one of this host.
//
// A host stays in its cluster until its state is deleted or the cluster dissolves. Then Run
// returns [ErrDissolved], and a new Ledger over the same state joins the other cluster.
//
// # Traps
//
//   - The copy lags. After a successful Propose it normally includes the change, but
//     take the outcome from the Result.
//   - The registry's Index is not raft's last index: raft has entries of its own.
//   - A raft.ServerID is new with each log directory, and never an address: a voter that
//     lost its log must not vote as its old self.
//   - A leader hands over when Run's context ends, and needs the transport for that. End
//     the ledger first.
//
// DESIGN.md says why.
package ledger
