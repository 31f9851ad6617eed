// Package dhcp is a DHCPv4 client (RFC 2131) that gets addresses for containers from the server of their LAN.
//
// A Client runs one exchange with a server. A Keeper stores leases, gets them for starting containers (obtain.go) and renews
// them (maintain.go). Identities decides which client a container is.
//
// The client uses the parent interface in the host's namespace, with the container's MAC as source and chaddr; for ipvlan
// that is the parent's. It sees the answer to a renewal pass on its way to the container. If the server cannot reach the
// container, the client asks as after a reboot (INIT-REBOOT), and the answer is a broadcast. Clients that share a MAC
// differ in their client identifier (option 61).
//
// If no server answers, a returning container continues with its lease until that ends. A lease therefore outlives its
// container for a while, and survives a reboot. Its end is measured by the monotonic clock, except across a reboot.
//
// Deviations from RFC 2131:
//   - A running container keeps its address when the lease has ended, because Docker cannot change it. The Keeper keeps
//     requesting the same address.
//   - To regain an address, the client requests it even if the server offers another one.
//   - Retransmissions begin after 1 s, and there is no pause after a DECLINE.
//
// Traps:
//   - A server on this host does not get the messages: the kernel does not pass them back up.
//   - dnsmasq gives a client the lease of another one with its MAC and no identifier. With the parent's MAC that is the
//     lease of the host itself, so the client refuses it (ErrOwn).
//   - UDP checksums are not verified: with checksum offload, a server on the same machine does not fill them in.
package dhcp
