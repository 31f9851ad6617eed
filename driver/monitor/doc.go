// Package monitor probes other hosts once per second to learn what the kernel's tables cannot show: whether packets
// reach a host's containers without a tunnel (Paths), whether the gateway host of a network is still alive (Gateways),
// and whether a host forwards packets while its plugin is stopped (Hosts). Package plan uses the results to select
// routes and gateways.
//
// A monitor probes only the targets that the latest plan passes to Watch. It notifies the driver when a result would
// change the plan.
package monitor
