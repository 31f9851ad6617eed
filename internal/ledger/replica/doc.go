// Package replica runs one server of the Raft group that replicates the cluster state.
//
// Raft trusts every peer that connects, and trusts its own disk. Each connection therefore starts with a handshake
// (transport.go) in which both ends prove their identity and report the positions that they know for both logs. A log
// that was rolled back, because its disk was restored from an older state, is excluded from the group. Such a server
// could vote twice in one term or lack entries that it acknowledged. The servers also exchange their positions as their
// logs grow, and store them on disk ([Positions]).
package replica
