// Package events maintains the event log of this host. It derives events by comparing successive snapshots of the
// host's state.
package events
