package problem

// What is wrong where hosts route for a network.
var (
	Unreached = declare(Kind{
		Code: "unreached", Level: Fault, Of: []Code{HostSilent, HostFiltered},
		Cause:  "containers here do not reach those on {hosts}: {seen}",
		Remedy: "put the hosts into one subnet and let ICMP pass; only if not, create the network with {options}",
		Harm:   "stops the containers of that network",
		More: "Packets with containers' addresses must pass between the hosts; in a cloud, switch off the source/destination check. " +
			"A host behind a router needs [BGP](routing.md#bgp) or a fallback.",
	})
	FallbackFails = declare(Kind{
		Code: "fallback-fails", Level: Fault, Of: []Code{HostSilent, HostAddressless, HostSameAddress, HostOtherFamily, MTUIPv6},
		Cause:  "containers here do not reach those on {hosts}: {seen}",
		Remedy: "type {run} on {hosts}",
		Run:    "isthmus status", On: There,
		More: "There is no direct way to that host, and the tunnel of `-o fallback` cannot stand in.",
	})
	Unrouted = declare(Kind{
		Code: "unrouted", Level: Warning,
		Cause:  "this host routes nothing to the containers on {hosts}: its address {seen}",
		Remedy: "have the router of the LAN lead the blocks there that {run} lists",
		Run:    "isthmus ipam", On: Here,
	})
	GatewayOff = declare(Kind{
		Code: "gateway-off", Level: Warning, Of: []Code{HostSilent, HostFiltered},
		Cause:  "containers leave by {standin} now: no answer from their gateway {hosts}",
		Remedy: "start {hosts}",
		More:   "It takes over again when it answers ([more](routing.md#gateways-of-an-overlay)).",
	})
	GatewayAbsent = declare(Kind{
		Code: "gateway-absent", Level: Warning, Of: []Code{HostOff, PluginOff, HostFiltered, GossipSilent, HostCut},
		Cause:  "containers leave by {standin} now: their gateway {hosts} does not have the network",
		Remedy: "start {hosts}, and create the network there",
		More:   "That is the host of [`gateway=host:NAME`](routing.md#gateways-of-an-overlay).",
	})
	SubnetHidden = declare(Kind{
		Code: "subnet-hidden", Level: Warning,
		Cause:  "its containers do not reach {what}, since the network has the same addresses",
		Remedy: "only if they need to, create the network anew with another --subnet",
		Harm:   "stops the containers of that network",
		More:   "Choose [another subnet](settings.md#subnets). A network with `-o overlap=on` is meant to hide these addresses, and has no such line.",
	})
	SubnetNeeded = declare(Kind{
		Code: "subnet-needed", Level: Fault,
		Cause:  "it is not served here as far as it overlaps {what}, which this host needs",
		Remedy: "take that address back; only if it must stay, create the network anew with another --subnet",
		Harm:   "stops the containers of that network",
		More:   "A host got an address there after the network was created.",
	})
	RouteForeign = declare(Kind{
		Code: "route-foreign", Level: Fault,
		Cause:  "containers in {address} are not reached: somebody else routes {subject} on this host",
		Remedy: "see {run}, and use another subnet for the network or for what that route leads to",
		Run:    "ip route show {address}", On: Here,
	})
	RouteTwice = declare(Kind{
		Code: "route-twice", Level: Fault,
		Cause:  "containers in {address} are not reached: another network of this host routes them elsewhere",
		Remedy: "see {run}, and give one of the two networks another subnet",
		Run:    "isthmus networks", On: Here,
	})
	OwnAddressLost = declare(Kind{
		Code: "own-address-lost", Level: Fault,
		Cause:  "this host and its containers do not reach each other: its address {address} is not its own any more",
		Remedy: "only if its containers here may stop, remove the network here and create it again",
		Harm:   "stops the containers of that network on this host",
	})
	OwnAddressMissing = declare(Kind{
		Code: "own-address-missing", Level: Fault,
		Cause:  "this host and its containers do not reach each other: it has no address in the network",
		Remedy: "only if its containers here may stop, remove the network here and create it again",
		Harm:   "stops the containers of that network on this host",
	})
	RouteToUnknown = declare(Kind{
		Code: "route-to-unknown", Level: Warning,
		Cause:  "route_to leads nowhere: {address} is no subnet of a network of the cluster",
		Remedy: "create that network, or this one without it",
	})
	RouteToUnrouted = declare(Kind{
		Code: "route-to-unrouted", Level: Warning,
		Cause:  "route_to leads nowhere: hosts do not route for the network on {address}",
		Remedy: "create that with -o gateway=distributed, or in mode host-gw or routed",
		More:   "`route_to` needs [a network that hosts route](routing.md#from-one-network-to-another) on both sides.",
	})
	RouteToAbsent = declare(Kind{
		Code: "route-to-absent", Level: Fault,
		Cause:  "containers that leave by this host do not reach the network on {address}: this host does not hold it",
		Remedy: "create that network here, too",
	})
	Forward6Off = declare(Kind{
		Code: "forward6-off", Level: Fault,
		Cause:  "containers here get no answers by IPv6: link {link} does not forward it",
		Remedy: "run {run}, and put that into /etc/sysctl.d",
		Run:    "sysctl -w {settings}", On: Here,
		More: "With [`FORWARD=on`](routing.md#forwarding) isthmus does it, from Linux 6.17 on. Earlier kernels forward IPv6 only for all links at once; " +
			"the command then keeps the routes that routers advertised.",
	})
	SourceStrict = declare(Kind{
		Code: "source-strict", Level: Fault,
		Cause:  "containers here miss packets of others: {link} drops them if the way back is by another link",
		Remedy: "run {run}, and put that into /etc/sysctl.d",
		Run:    "sysctl -w {settings}", On: Here,
		More: "With [`FORWARD=on`](routing.md#forwarding) isthmus sets that of the link itself.",
	})
	BlocksWithoutIPv6 = declare(Kind{
		Code: "blocks-without-ipv6", Level: Fault, Of: []Code{Forward6Off},
		Cause:  "router {subject} gets no IPv6 routes: interface {link} does not forward IPv6 or lacks an address",
		Remedy: "set FORWARD=on; for a multihop router, also give the interface a global IPv6 address",
		More:   "You can enable forwarding with [a sysctl](routing.md#forwarding) instead of the setting.",
	})
	BlocksWithoutIPv4 = declare(Kind{
		Code: "blocks-without-ipv4", Level: Fault,
		Cause:  "router {subject} gets no IPv4 routes: it accepts no IPv6 next hop, and its link has no IPv4 subnet",
		Remedy: "enable extended next hops (RFC 8950) on the router, or give both ends of the link IPv4 addresses",
		More:   "In FRR the option is `neighbor … capability extended-nexthop`. In BIRD it is `extended next hop on` in the `ipv4` channel.",
	})
	BlocksWithoutHop = declare(Kind{
		Code: "blocks-without-hop", Level: Fault,
		Cause:  "routers learn no way to containers here: parent {link} has no {subject} address",
		Remedy: "give it one in a subnet of the routers: ipvlan takes only what arrives there",
	})
	NextHopUnfit = declare(Kind{
		Code: "next-hop-unfit", Level: Fault, Of: []Code{LinkDown},
		Cause:  "containers here lack routes of BGP routers: {seen}",
		Remedy: "have the routers say a next hop in a subnet of this host",
	})
)

// showDrops lists the rules of a firewall that may be at fault. Where iptables is that of nftables, it has these, too.
const showDrops = "nft list ruleset | grep -E 'table|chain|drop|reject'"

// What is wrong on the way between this host and others that live.
var (
	HostSilent = declare(Kind{
		Code: "host-silent", Level: Fault, Event: "path", Of: []Code{HostOff, PluginOff, RouteDead, PortDropped},
		Cause:  "containers here do not reach those on {hosts}: no packet of this host is answered from there",
		Remedy: "see {run} on both ends, and let {pass} pass {between}",
		Run:    showDrops, On: Both,
		More: "The host lives, since a third one hears it. All [ports](routing.md#ports-and-protocols-between-hosts) have to be open.",
	})
	TunnelCut = declare(Kind{
		Code: "tunnel-cut", Level: Fault, Event: "path", Of: []Code{HostSilent, FirewalldDrops},
		Cause:  "containers here do not reach those on {hosts}: {seen}",
		Remedy: "see {run} on both ends, and let {pass} pass {between}",
		Run:    showDrops, On: Both,
		More: "Clouds may drop IPIP and GRE whatever you open: create the network with `-o fallback=vxlan`.",
	})
	Translated = declare(Kind{
		Code: "address-translated", Level: Fault, Event: "path", Of: []Code{HostOff, PluginOff},
		Cause:  "containers here do not reach those on {hosts}: answers come from {address}, and are dropped",
		Remedy: "have no router and no rule of NAT translate addresses {between}",
	})
	Unheard = declare(Kind{
		Code: "records-cut", Level: Fault, Event: "path", Of: []Code{HostSilent},
		Cause:  "new containers here get nothing from {hosts}, where nobody has heard of them",
		Remedy: "see {run} on both ends, and let {pass} pass {between}",
		Run:    showDrops, On: Both,
	})
	PacketsLost = declare(Kind{
		Code: "packets-lost", Level: Warning, Event: "path", Of: []Code{HostSilent},
		Cause:  "connections to containers on {hosts} are slow: some packets get lost on the way",
		Remedy: "run {run} on both ends: errors mean a bad cable or port, drops a full link",
		Run:    "ip -s link show dev {link}", On: Both,
		More: "[How paths are measured](operating.md#paths-between-hosts).",
	})
	Offload = declare(Kind{
		Code: "nic-offload", Level: Fault, Event: "path", Of: []Code{HostSilent},
		Cause:  "connections to containers on {hosts} hang: the NIC damages long packets in tunnels",
		Remedy: "run {run} here, and at each boot",
		Run:    "ethtool -K {link} tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off", On: Here,
		More: "The kernel then does what the NIC does wrong. If that does not help, try `ethtool -K eth0 tx off`.",
	})
)
