// Package linux implements kernel.Kernel for Linux. It makes all changes to interfaces, routes, and the sysctls and firewall
// of the host. The nftables tables inside containers belong to packages enforce, balancer and intercept.
//
// apply.go applies operations, and firewall.go reads and writes our nftables tables. Interfaces, neighbor entries and
// routes each have their own file. interface.go creates container interfaces, and sandbox.go finds them again after a
// restart. accept.go adds rules to Docker's FORWARD chain, which can be in nftables, in iptables-legacy
// (accept_legacy.go, xtables.go), or in both.
//
// # Traps
//
//   - A thread that has entered a sandbox is discarded afterward. The main thread never enters one, because /proc/self
//     reflects the namespaces of that thread.
//   - Kernels before 6.2 reject a request to change an interface that is up if the request includes the interface's
//     name, which the netlink library always does. linux.go builds requests that avoid this.
//   - A VXLAN device is not bound to a lower device. If it were, it would be deleted with that device and limited by
//     its MTU.
//   - GRO and outer UDP checksums stay enabled on VXLAN devices. GRO adds 0.8 µs to the RTT, but may be the only stage
//     that aggregates packets. The checksums have no measurable cost.
//   - With proxy enabled, a VXLAN device drops all ARP packets that it cannot answer, including replies. All hosts in a
//     network must use the same setting.
//   - An IPv6 gateway needs a link-local address, or the kernel sends no neighbor solicitations for forwarded packets.
//     The kernel rejects IPv6 neighbor entries on an interface that has IPv6 disabled or an MTU below 1280.
//   - Forwarding is a setting of the interface on which a packet arrives. isthmus enables it per interface, never
//     globally; see forwarding.go.
//   - udev resets the reverse-path filter (rp_filter) when an interface appears, and arp_ignore if a pattern sets it.
//   - Existing connections keep their NAT mapping when the tables are replaced, so the conntrack entries for published
//     ports whose target changed must be deleted; see conntrack.go.
//   - Third-party rules are parsed only as far as their comment, because the libraries fail on matches that they do not
//     know. The exception is ruleset.go, which rejected.go uses to tell the operator what those rules drop.
//   - Reading an iptables-legacy table creates it, which slows down packet processing. The kernel sends no
//     notifications about changes to these tables.
package linux
