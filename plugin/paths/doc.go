// Package paths monitors whether local containers can reach the containers on other hosts, and measures the quality of
// each path.
//
//	paths.go     probes each host and stores the state of the path to it
//	measure.go   measures packet loss and detects broken TCP segmentation offload
//	problems.go  derives the fault of each path, and whether this host is isolated
//	schedule.go  pure functions that schedule probes and evaluate packet loss
//	probe/       sends and answers the probe packets
package paths
