// Package linux implements kernel.Kernel for the machine. It is the only package that changes
// links, routes, sysctls, sandboxes and the firewall.
//
// apply.go applies operations, firewall.go reads and writes our tables of nftables. Links, neighbours and routes have a file each.
// interface.go makes interfaces of containers, sandbox.go finds them again after a restart. accept.go adds rules to Docker's FORWARD
// chain, which may be in nftables, in iptables-legacy (accept_legacy.go, xtables.go), or in both.
//
// # Traps
//
//   - A thread that entered a sandbox is thrown away. The process's first thread never enters
//     one, since /proc/self shows its view.
//   - The nftables library waits forever for replies that the kernel may never send. Open its
//     connections only through nftconn.go, which sets a deadline.
//   - Kernels before 6.2 refuse a change that repeats the name of a link that is up, which the
//     netlink library does. linux.go has the requests that avoid this.
//   - A VXLAN device is not bound to a lower device: it would be deleted with it, and its MTU
//     limited.
//   - GRO and outer UDP checksums stay on for VXLAN devices. GRO costs 0.8 µs for a round trip, but
//     may be the only place that aggregates packets; the checksums cost nothing measurable.
//   - With proxy on, a VXLAN device drops all ARP packets that it cannot answer, replies too. All
//     hosts of a network must agree about it.
//   - A gateway for IPv6 needs a link-local address, else the kernel solicits no neighbours for
//     what it forwards. The kernel takes no IPv6 neighbours where IPv6 is off or the MTU below 1280.
//   - Forwarding is a setting of the link that a packet arrives on. It is switched on for single
//     links, never for all: see forwarding.go.
//   - udev sets source checks (rp_filter) again when a link appears.
//   - Connections keep their translation when tables are replaced, so flows to ports with a new
//     target are deleted: see conntrack.go.
//   - Rules of others are read no further than their comment, since libraries fail on matches that
//     they do not know. ruleset.go is the exception: by it, rejected.go tells the operator what they drop.
//   - Reading a table of iptables-legacy creates it, which slows packets down, and nobody is told of
//     changes there.
package linux
