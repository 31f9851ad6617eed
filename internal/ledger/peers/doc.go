// Package peers tracks the hosts of a cluster. [Self] holds the state of the local host, and [Availability] records
// whether a leader serves it. [Directory] knows the addresses of the other hosts, which of them are Raft servers, and
// which server is the leader.
package peers
