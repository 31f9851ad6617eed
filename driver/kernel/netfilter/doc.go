// Package netfilter finds third-party rules in nftables and iptables-legacy that must see every packet of a flow. The
// fast path sends only an occasional packet through the firewall, which is sufficient only for rules that treat all
// packets of a flow alike.
//
// The package evaluates the chains symbolically, for a whole set of flows at once. Each bit that a rule reads is either
// known, varies between flows, or varies between the packets of one flow. A rule must see every packet if its match can
// depend on a bit of the last kind, or if it counts, logs or modifies packets. Matches and actions that this package
// does not know are assumed to need every packet.
//
// The same evaluation, applied to the NAT chains, shows whether any rule masquerades a subnet.
//
// FindObstacles compares the verdicts for two gateways. It treats each match that the known bits do not decide as an
// independent condition, and tries the conditions of each rule that only one gateway reaches. It does not look into
// ipsets, named sets of addresses, or concatenations.
package netfilter
