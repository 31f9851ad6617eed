// Package nft says which tables of nftables the objects of package kernel make (Render,
// Replace), and reads the objects back from tables (Read). It is pure: package linux talks to
// the kernel. testdata/tables.nft holds the tables of a typical host.
//
// Links, VTEPs, sources and ports are read from sets, and tunnels, pools and passages from the
// comments of rules. Tables that differ in anything from what their objects make are written
// again, as a whole and in one transaction.
//
// # Costs
//
// Every packet of the host pays for each chain that it enters and each set that is looked up:
// 0.5 to 0.7 µs for a round trip, 1.2 µs on a bridge. So a hook has one chain, and only if a rule
// there can match. Rules compare the beginning of a link's name before they look into a set of
// links, and compare a tunnel's address and port directly. The size of a set makes no difference.
//
// Tunnel packets are not tracked: each would add an entry to the connection table, and nothing
// answers them. Traffic between an overlay and a network that it is joined with is not tracked
// either, because hosts answer straight into the overlay and none sees both directions.
//
// # Traps
//
//   - A VXLAN device receives at all addresses of the host. So packets of unknown VTEPs are
//     dropped by port and source, in chain input, where fragments are whole again, and so are those
//     to other addresses than the VTEP.
//   - With br_netfilter, the chains see frames that are only bridged.
//   - A masqueraded flow must not get the source port of a tunnel: its answers would be taken
//     for packets of the tunnel.
//   - An accept does not override a drop in another table. Package linux adds rules to Docker's
//     chain for that.
//   - A set of intervals needs the end of each, even where the next begins, and takes no interval
//     inside another.
//   - The byte order of a set's keys only changes what nft prints; the kernel compares bytes.
package nft
