// Package plan computes the desired network state of this host: interfaces, forwarding entries, routes and firewall
// rules. It also computes the records to publish to other hosts and the problems to report to users.
//
// Planning is a pure function. [Make] takes what Docker requested (the intent) and what is known about the host and the
// cluster (an [Input]), and returns a [Plan]. A [Planner] computes the same plan incrementally: between reconciles, it
// skips the networks whose inputs have not changed.
//
// Start reading with plan.go, segment.go and vxlan.go. Each mode is an entry in the modes table in plan.go, and each
// kind of network has its own file:
//
//	overlay  vxlan.go   hosts tunnel Ethernet frames, and can act as gateways
//	LAN      lan.go     macvlan and ipvlan; parent.go handles their parent interfaces
//	routed   routed.go  routes to the address blocks of other hosts, and BGP announcements
//
// Networks that use cluster hosts as their gateways also need firewall rules, which firewall.go plans.
//
// # Traps
//
//   - Never add neighbor or forwarding entries for local endpoints to the local device. They would make duplicate
//     address detection fail.
//   - An address in a record from another host is accepted only if that host holds the lease on the address
//     (remote.go). This ensures that no address leads to two hosts.
//   - The plan of one network may read only the hostFacts of its hosts, and their liveness through
//     Segment.useLiveness. Other changes of a host keep the cached plan, unless the network has a single gateway.
//   - A change of gossip causes a reconcile only if [GossipScope] includes it.
//   - A parent interface can be deleted and recreated between two reconciles. Its new interface index is the only sign
//     that its child interfaces are gone.
package plan
