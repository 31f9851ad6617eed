// Package rpc defines the RPCs that hosts use to replicate the cluster state. Each [Method] has a request type and a
// reply type. Method names and JSON field names must never change, because hosts of different releases run in one
// cluster.
package rpc
