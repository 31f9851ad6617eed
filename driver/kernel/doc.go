// Package kernel represents the network configuration of a host as comparable values: interfaces, addresses, routes,
// neighbor entries and firewall rules. The same types describe both the actual and the desired state.
//
// To reconcile, the driver reads the actual State of the objects that isthmus owns (Kernel.Dump), compares it with the
// desired state (Diff), and applies the difference (Kernel.Do). The same three steps recover from a restart, from a
// failed reconcile, and from an interface that was deleted by hand. Package linux implements Kernel, and
// kerneltest.Fake implements it for tests.
//
// Container interfaces are managed separately, because Docker moves them into the container's network namespace (its
// sandbox) and renames them. See the Kernel methods CreateInterface, RestoreInterface, Fence and SandboxInterfaces.
//
// # How isthmus recognizes its objects
//
//	interfaces  The name starts with "is-" and the link group is 26995. VLAN devices are named
//	            by the user; they have that group and either the alias "isthmus" or a name of
//	            the form PARENT.VID.
//	addresses   All addresses on our interfaces, except link-local ones that we did not add.
//	entries     Permanent FDB and neighbor entries on our interfaces.
//	routes      Protocol 105 and metric 26995, in the routing tables main and 26995.
//	firewall    The nftables tables named "isthmus", and rules with the comment "isthmus LINK"
//	            in Docker's FORWARD chain.
//
// Nothing else is ever changed, except for the sysctls that an Uplink or a Gateway needs.
//
// # Traps
//
//   - Deleting an interface also deletes all interfaces stacked on it, including those in containers. Diff therefore
//     changes interfaces in place whenever it can.
//   - The ipvlan mode and flag are properties of the parent. Creating an ipvlan interface changes them for all other
//     ipvlan interfaces on that parent.
//   - An interface that goes down or changes its MAC address loses its neighbor entries, but keeps its FDB entries.
//     When Diff causes such a change, it adds the neighbor entries again.
//   - A VLAN device goes down and up with its parent. A macvlan interface only loses its carrier, and keeps its
//     addresses and routes.
//   - An interface that moves into or out of a sandbox keeps its alias and link group, but loses its addresses and
//     routes.
//   - When an address is removed, the kernel deletes the IPv4 routes that use it as their source. IPv6 routes remain
//     and only lose the source.
//   - Lowering the MTU of a parent lowers the MTU of its macvlan interfaces, but raising it has no effect on them. An
//     ipvlan interface follows its parent's MTU in both directions.
package kernel
