// Package recovery rebuilds a lost Raft log from the data of all reachable hosts: their copies of the cluster state,
// the tails of the voters' logs, and the address blocks that the hosts use.
//
// The rebuilt state has the next generation number. It supersedes all logs and copies of earlier generations, and
// admits only hosts that have prepared for the new generation.
package recovery
