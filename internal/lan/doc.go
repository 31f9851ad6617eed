// Package lan detects whether an IP address is already in use on the LAN of an interface. This matters for macvlan and
// ipvlan containers, which share their subnet with devices that the cluster does not know about.
//
// Before an address is assigned, a Prober sends ARP probes (RFC 5227) or performs IPv6 duplicate address detection (RFC
// 4862). An address for which a device responds is recorded as a Conflict until a later probe gets no response.
//
// # Traps
//
//   - A device may be asleep, so the absence of a response proves little. Probing takes 350 ms instead of several
//     seconds, because a container is waiting to start.
//   - The host does not receive its own responses, or the responses of macvlan and ipvlan interfaces on the same
//     parent, unless a switch reflects them.
//   - Sockets listen for all protocols (ETH_P_ALL), because a macvlan parent diverts frames before protocol-specific
//     sockets see them. Such sockets also receive the frames of VLANs on top of the interface, which the socket filter
//     drops.
//   - Some routers respond for every address (proxy ARP). Linux does not do so if the sender address is 0.0.0.0.
package lan
