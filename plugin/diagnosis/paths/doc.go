// Package paths monitors the underlay and the tunnels to other hosts, and measures the quality of each path. It finds the
// causes of the losses that package traffic detects, and also works while no container runs.
//
//	paths.go     probes each host and stores the state of the path to it
//	measure.go   measures packet loss and detects broken TCP segmentation offload
//	problems.go  derives the fault of each path, and whether this host is isolated
//	cuts.go      decides which tunnels new connections should avoid
//	schedule.go  pure functions that schedule probes and evaluate packet loss
//	probe/       sends and answers the probe packets
package paths
