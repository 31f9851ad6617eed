// Package discovery finds or bootstraps a cluster for a host that has none. Package bootstrap makes the decisions, and
// this package queries the other hosts and carries the decisions out.
//
// A host that belongs to a cluster may discover another cluster. Clusters never merge their state. A cluster without
// pools dissolves into the other one. Two clusters that both have networks keep running, reject each other and report
// the conflict.
package discovery
