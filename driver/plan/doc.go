// Package plan computes what this host should hold: links, forwarding entries,
// routes and firewall rules, records for the other hosts, and problems for
// people. It is pure. Make takes what Docker asked for (intent) and what is
// known of the host and the cluster (World), and returns a Plan.
//
// A Planner returns the same from one pass to the next, without planning networks again of which there is no news.
//
// To learn it, read plan.go, segment.go and vxlan.go. Each kind of network has a file, and each mode a line in the table of plan.go:
//
//	overlay  vxlan.go   hosts carry frames in tunnels, and may be gateways
//	LAN      lan.go     macvlan and ipvlan; parent.go has the links below them
//	routed   routed.go  how the blocks of other hosts are reached, and what routers are told
//
// Networks whose gateways are hosts of the cluster also need the firewall (firewall.go).
//
// # Traps
//
//   - A host's own endpoints are never neighbours or forwarding entries on its
//     own device: duplicate address detection would fail.
//   - A record of another host counts for an address only if that host leases
//     the address (remote.go). So no two hosts are reached there.
//   - A parent may be deleted and made again between two looks. Only its new
//     index shows that the interfaces on it are gone.
package plan
