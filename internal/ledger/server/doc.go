// Package server runs the local Raft server while this host has a Raft log. It also implements the leader's services:
// committing the commands of other hosts, streaming the cluster state to them, and managing the voters (with package
// autopilot).
//
// A host can become a server and stop being one without a restart. A leader serves other hosts only as long as no
// reachable host is known to have a newer state than its log; see [Server.StopServing].
package server
