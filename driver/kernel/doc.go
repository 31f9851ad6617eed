// Package kernel describes what the network stack of a host holds, or should hold, as
// comparable values: links, addresses, routes, neighbours and rules of the firewall.
//
// A pass of the driver reads the State of our objects (Kernel.Dump), compares it with the
// wanted one (Diff), and applies the difference (Kernel.Do). A restart, a failed pass and a device
// that somebody deleted are repaired in the same way.
// Package linux implements Kernel, and kerneltest.Fake does so for tests.
//
// Interfaces of containers are apart from this, since Docker moves and renames them.
// MakeInterface, RestoreInterface, CutOff and SandboxInterfaces are for them.
//
// # How our objects are recognised
//
//	links       the name begins with "is-", and the link group is 26995; a VLAN device, which
//	            the user named, has the group and the alias "isthmus" or a name PARENT.VID
//	addresses   all on our links; link-local ones only if we made them
//	entries     permanent FDB and neighbour entries on our links
//	routes      protocol 105 and metric 26995, in the tables main and 26995
//	firewall    tables "isthmus" of nftables, and rules with the comment "isthmus LINK" in
//	            Docker's FORWARD chain
//
// Whatever else is there is never changed, except for what the user allows of an Uplink.
//
// # Traps
//
//   - Removing a link removes all links above it, in containers too. So Diff changes in place
//     what it can.
//   - The mode and flag of ipvlan belong to the parent: a new link changes those of all others.
//   - A link that goes down, or gets another MAC, loses its neighbours, but not its FDB. Diff
//     adds them again after changes of its own.
//   - A VLAN device goes down and up with its parent. macvlan links only lose their carrier, and
//     keep addresses and routes.
//   - When a link moves into a sandbox or back, it keeps its alias and link group, and loses its
//     addresses and routes.
//   - The kernel deletes IPv4 routes when their source address goes; IPv6 routes only lose the source.
//   - Lowering the MTU of a link lowers that of the macvlan links above it; raising it does not.
//     An ipvlan link follows its parent both ways.
package kernel
