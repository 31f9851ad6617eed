// Package nft translates the firewall objects of package kernel into the rulesets of the host's nftables tables (Render), and
// reconstructs the objects from existing tables (Read). Package nftconn writes and compares them like the tables of containers.
// testdata/tables.nft shows the tables of a typical host.
//
// A restarted plugin keeps some objects until it has current information, so every object can be read back. Interfaces, VTEPs,
// sources and ports are set elements. Each other object has a record (see kernel.ParseRecord) in a comment of the chain
// "records". The comments of all other rules are checksums. If the tables differ in any way from what their objects would
// generate, they are rewritten completely in one transaction.
//
// A new guard needs a function that generates its rules, and either a set (linkSets, peerSets) or the fields of its record.
//
// # Costs
//
// Each chain that a packet enters and each set lookup adds to the cost of every packet on the host. The RTT increases
// by 0.5 to 0.7 µs, or by 1.2 µs on a bridge. Each hook therefore has one chain, which exists only if one of its
// rules can match. Rules compare the prefix of an interface name before they look it up in a set, and compare a
// tunnel's address and port directly. The size of a set does not affect the cost.
//
// Tunnel packets bypass connection tracking, because each would add a conntrack entry that never sees a reply. Traffic
// between an overlay and a network joined with it is also untracked, because hosts reply directly through the overlay
// and no host sees both directions.
//
// # Traps
//
//   - A VXLAN device receives packets on all addresses of the host. Packets from unknown VTEPs are therefore dropped by
//     port and source address, as are packets to any address other than the local VTEP. This happens in chain input,
//     after fragments have been reassembled.
//   - Linux 5.10 and 5.15 accept a route lookup that yields an interface only in prerouting.
//   - With br_netfilter, the chains also see frames that are only bridged.
//   - A masqueraded flow must not get a tunnel's port as its source port, or its replies would be mistaken for tunnel
//     packets.
//   - An accept does not override a drop in another table. That is why package linux adds rules to Docker's FORWARD
//     chain.
//   - An interval set needs an explicit end for each interval, even if the next interval starts there, and does not
//     accept nested intervals.
//   - The byte order of a set's keys affects only how nft prints them. The kernel compares raw bytes.
package nft
