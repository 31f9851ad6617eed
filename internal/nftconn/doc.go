// Package nftconn sends all requests of isthmus to nftables. Other packages use github.com/google/nftables only to describe
// tables and rules.
//
//	conn.go     connections and transactions, with the workarounds for that library
//	raw.go      changes that the library cannot express
//	support.go  finds the function that the kernel lacks after a transaction has failed
//	buffer.go   explains transactions that exceed the socket buffers
//	query.go    reads that the library cannot perform, or would falsify
//	tables.go   writes a ruleset.Ruleset
//	listing.go  compares a ruleset.Ruleset with the kernel
//	sandbox.go  keeps tables in the network namespace of a container
package nftconn
