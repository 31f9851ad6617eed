// Package dhcp is a DHCPv4 client (RFC 2131) that obtains addresses for containers from the DHCP server on their LAN.
//
// A Client runs individual exchanges with a server. A Keeper stores leases, obtains them for starting containers
// (obtain.go) and renews them (maintain.go). Identities determines which DHCP client identity a container uses.
//
// The client sends on the parent interface in the host's network namespace. It uses the container's MAC address as the
// source address and as chaddr; with ipvlan, this is the MAC address of the parent. The reply to a renewal is addressed
// to the container, and the client captures it on the parent interface. If the server cannot reach the container, the
// client falls back to an INIT-REBOOT request, whose reply is broadcast. Clients that share a MAC address are
// distinguished by their client identifier (option 61).
//
// If no server responds, a restarted container keeps using its lease until the lease expires. A lease therefore
// outlives its container for a while, and survives a reboot. Expiry is measured with the monotonic clock, except across
// a reboot.
//
// # Deviations from RFC 2131
//
//   - A running container keeps its address after the lease has ended, because Docker cannot change the address. The
//     Keeper keeps requesting the same address.
//   - To reacquire an address, the client requests it even if the server offers a different one.
//   - Retransmissions start after 1 s, and there is no pause after a DECLINE.
//
// # Traps
//
//   - A server on this host does not receive the messages, because the kernel does not loop them back.
//   - dnsmasq gives a client the lease of another client that has the same MAC address and no client identifier. With
//     the parent's MAC address, that is the host's own lease, so the client rejects it (ErrHostAddress).
//   - UDP checksums are not verified, because a server on the same machine does not fill them in when checksum offload
//     is enabled.
package dhcp
