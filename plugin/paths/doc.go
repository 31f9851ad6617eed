// Package paths finds out whether containers of this host and of others reach each other, and how well.
//
//	paths.go     visits each host, and keeps what is known of the path there
//	measure.go   looks for lost packets and damaged segments
//	problems.go  says what that comes to: the fault of each path, or that this host is alone
//	turns.go     pure: whose turn it is, and what lost packets mean
//	probe/       the packets themselves
package paths
