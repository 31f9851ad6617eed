// Package storage persists the data that a host needs in order to start while no other host is reachable: the local
// copy of the cluster state ([Cache]), small values ([DB]) and, on a Raft server, the Raft log ([LogStore]). The log
// directory is created, replaced and deleted atomically.
package storage
