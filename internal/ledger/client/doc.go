// Package client implements the part of the protocol that every cluster member runs, whether or not it is a voter. It
// finds the leader, keeps the local copy of the cluster state up to date, and proposes commands.
//
// Each run of a host opens a session by sending a Hello command. Within a session, requests are numbered and sent one
// at a time, so that a request whose response was lost can be retried without being applied twice.
package client
