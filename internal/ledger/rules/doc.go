// Package rules implements the Raft state machine (FSM) as one pure function:
//
//	state, result = Apply(state, command, index)
//
// Each Raft server applies every committed command. All other hosts apply the same commands to their local copies and
// must get byte-identical results. Therefore Apply
//
//   - uses no clock, randomness or I/O, and no result or message depends on map order;
//   - rejects invalid commands and never panics;
//   - copies the data that it modifies, because readers share a state without locks;
//   - applies a retried command (same host, session and request number) only once, and returns the earlier result.
//
// Changing a rule changes the meaning of existing log entries, and hosts of two releases replay the same log. Add
// fields and commands, and increase [Version] when you do. Never change the effect of existing commands.
//
// This also applies to the text of refusals that draft.dispatch returns. They are stored in State.Requests, so their
// text is part of the checksum ([Sum]) that hosts of different releases compare. Refusals from [Validate], from the
// session checks and from commands that need no session are not stored, and may be reworded. To change how a stored
// refusal is displayed, edit cluster.Refusal.Error.
//
// # Leases
//
// A lease does not expire. It ends when its holder releases it (Release, Leave, Confirm), or when another host removes
// the holder (Forget). Package ipam decides how a host uses its blocks.
//
// A lease covers its block, except for addresses that the holder has released individually (Lease.Without). Those
// addresses can be leased again, alone or as part of a larger free block, so one block may lie inside another. A lease
// ends automatically when it has no usable address left.
//
// A block is never larger than the host's share of the pool, so in a small pool hosts get single addresses. When a pool
// is exhausted, the refusal lists the lease holders, each of which can release its unused addresses.
//
// # Removed hosts
//
// A removed host remains in the state as a tombstone without a session, pools or networks, and is never admitted again.
// Its name is released immediately. So are its leases in networks where the other hosts can drop frames from its VTEP.
// In other networks, its leases remain until the host sends Confirm or an operator declares it dead (Forget.Dead).
//
// A reinstalled host is recognized by its address. It takes over the name, and the old identity keeps its leases under
// a different name (Host.Replaced).
//
// # Recovery from a lost Raft log
//
// [Renew] builds a state from the newest surviving copy and the hosts' claims. Rebuild, the first command of the new
// log, installs that state, in which no host has a session. A host's Hello must declare that the host is prepared for
// the new generation (Hello.Gen). The first such Hello in each generation restores the leases that the host claims,
// unless another host holds them.
//
// In networks that cannot drop frames by VTEP, no new leases are granted until all hosts have sent Hello. Hosts whose
// removal was in the lost tail of the log must be removed again.
//
// All numbers (State.Index, sessions, lease IDs and Result.Index) are the Raft index plus State.Offset, so they keep
// increasing across generations. Callers of Apply pass the raw Raft index. The position in the current log is Index -
// Offset.
package rules
