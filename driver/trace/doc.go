// Package trace computes the path that packets between two ends take on one host. It lists each hop according to the
// plan and reports where the kernel differs from the plan. The package performs no I/O.
//
// A path starts at the end on this host and leads to another host or to an external network. Return traffic passes the
// same hops in reverse order, so Join can merge the paths from two hosts into one.
package trace
