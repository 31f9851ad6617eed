// Package netfilter finds the rules of others that have to see each packet of a flow, in nftables and in iptables-legacy. The
// fast path shows rules one packet now and then, which is enough only for those that treat all packets of a flow alike.
//
// Many flows are followed through the chains at once. Each bit that a rule reads of them is known, or differs from flow to flow,
// or from packet to packet. A rule that may match by the last kind has to see each packet, and so has one that counts, logs or
// changes them. What this package does not know is taken to be of that kind.
//
// The same evaluation, applied to the NAT chains, shows whether any rule masquerades a subnet.
package netfilter
