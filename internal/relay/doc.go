// Package relay determines the recipient of the WireGuard packets that two hosts behind NAT exchange through this host.
// It uses only the unencrypted fields of WireGuard messages, and can neither decrypt nor forge packets.
//
// A host behind NAT sends its registration from the UDP port of its WireGuard device, which reveals the external
// address at which that device is reachable. Its peers behind other NATs use the relay host as their WireGuard
// endpoint.
//
// # Traps
//
//   - A handshake message identifies its recipient, but a data packet carries only an index that the recipient chose
//     during the handshake. After a restart, the relay has seen no handshakes. Until the next handshake, it forwards
//     such packets to every registered host that could be the recipient, and the wrong hosts drop them. The relay
//     cannot tell which host accepted a packet, so only a handshake ends the flooding.
//   - An attacker who copies a registration and delivers it before the original receives that host's packets until the
//     next registration. The attacker cannot decrypt them.
package relay
