// Package gossip tracks which hosts are in the cluster, at which addresses they can be reached, and what each host
// publishes about itself: its [cluster.HostInfo] and its records.
//
// Membership and failure detection are provided by hashicorp/memberlist. Records are replicated by a separate protocol.
// Each host owns one stream, which is a set of key-value entries that only that host writes. A stream has a version
// (epoch, seq) and a signature over its entire content. A newer version replaces an older one, so there are no
// conflicts and no tombstones, and any host can relay any stream. Hosts compare digests of their streams every second
// (less often when nothing changes) and fetch what they are missing. This anti-entropy mechanism is sufficient for
// convergence; broadcasts only speed it up.
//
// memberlist does not recover from a partition on its own. This package therefore keeps an address book on disk and
// redials unresponsive hosts indefinitely. The records of a failed host are retained, also on disk, because its
// containers may still be running.
//
// Cluster (cluster.go) runs the loops in join.go and sync.go. The loops share the state in state.go, which is built on
// the pure data structure in table.go. The file members.go determines whether a host is alive, has failed, has left or
// is not admitted, and memberlist.go adapts memberlist to the transport.
//
// # Traps
//
//   - memberlist calls its delegates while holding its own lock. Never call a memberlist method while holding state.mu.
//   - memberlist never sends a broadcast that is larger than its packet size, but also never removes such a broadcast
//     from its queue. See membership.maxUpdate.
//   - memberlist can lose and reorder messages. Merging must tolerate both.
//   - A host that was declared dead counts as alive again only after it has refuted the declaration with a higher
//     incarnation number. This happens at the next join at the latest.
//   - An encoded stream is limited to 4 MiB, which is about 50,000 records.
//   - All releases reject a message that contains an entry larger than 4 KiB. Longer values, such as the DNS names of a
//     proxy and the labels of a container, must be split across several entries (wire.go).
package gossip
