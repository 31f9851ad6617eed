// Package tap sends test packets from a container's network namespace, and observes them on the container's interface.
//
//	tap.go      opens a tap and waits for packets
//	send.go     sends the test packets
//	observe.go  pure functions that interpret the captured packets
//	packet.go   pure functions that parse a packet, and verify its checksums
//	capture.go  packet sockets
//	filter.go   their filters
//	locate.go   finds the last interface of the host on which a test packet appears
//
// The packets come from ordinary sockets, so they use the container's routes, neighbor discovery, path MTU and checksum
// offloading. A packet socket sees them after the sender's own firewall and before the receiver's. Nothing that a container
// does in its own namespace therefore looks like a loss on the path. The same holds for the SYN-ACK of a handshake.
//
// # Traps
//
//   - A packet socket keeps its network namespace alive, and slows the interface down. Close a tap within seconds.
//   - With ipvlan_mode=l3s, incoming packets never appear on the container's interface.
//   - A bridge floods a frame with an outdated MAC address to the container, whose kernel then discards it.
package tap
