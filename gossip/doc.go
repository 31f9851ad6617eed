// Package gossip says which hosts are in the cluster, where they are, and what
// each of them publishes about itself: its [cluster.HostInfo] and its records.
//
// Membership is memberlist's. Records are replicated beside it: each host owns
// one stream of entries that only it writes, with a version (epoch, seq) and a
// signature over the whole content. A newer version replaces an older one, so
// there are no conflicts and no tombstones, and any host may pass any stream on.
// Hosts compare digests of their streams every second, more rarely without news, and fetch what they
// lack (anti-entropy). Broadcasts only make that faster.
//
// memberlist does not heal a partition by itself. So this package keeps an
// address book on disk and dials hosts that do not answer, for ever. The records
// of a host that failed stay, since its containers may well run.
//
// Cluster (cluster.go) runs the loops: join.go and sync.go. They share
// the state in state.go, which builds on the pure table.go. members.go decides who is alive,
// failed, gone or refused; memberlist.go fits the library to the transport.
//
// # Traps
//
//   - memberlist calls its delegates with its own lock held. Call no method of
//     memberlist while state.mu is held.
//   - memberlist never sends a broadcast that is larger than its packet, and
//     never drops it from its queue either: see membership.maxUpdate.
//   - memberlist loses and reorders messages. Merging must not depend on either.
//   - A host that was declared dead is alive here only after it has refuted that
//     with a higher incarnation, at the latest with the next join.
//   - A stream is at most 4 MiB on the wire, about 50,000 records.
//   - Hosts of all releases refuse a message with an entry of more than 4 KiB. What is
//     longer needs several, such as the names of a proxy (wire.go).
package gossip
