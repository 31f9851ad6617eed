package problem

// Problems with networks that the hosts route.
var (
	Unreached = declare(Kind{
		Code: "unreached", Level: Fault, CausedBy: []Code{HostSilent, HostFiltered},
		Cause:  "Local containers cannot reach containers on {hosts}: {seen}.",
		Remedy: "Put the hosts in the same subnet and allow ICMP between them. Only if that is impossible, recreate the network with {options}.",
		Update: "Put the hosts in the same subnet and allow ICMP between them. Only if that is impossible, run {update}.",
		Harm:   "The containers on that network must be stopped.",
		More: "The network between the hosts must deliver packets that have container addresses. In a cloud, disable the source/destination check. " +
			"A host that is reached through a router needs [BGP](bgp.md) or a fallback tunnel.",
	})
	FallbackFails = declare(Kind{
		Code: "fallback-fails", Level: Fault, CausedBy: []Code{HostSilent, HostAddressless, HostSameAddress, HostOtherFamily, MTUIPv6},
		Cause:  "Local containers cannot reach containers on {hosts}: {seen}.",
		Remedy: "Run {run} on {hosts}.",
		Run:    "isthmus status", On: There,
		More: "There is no direct route to that host, and the tunnel selected with `-o fallback` cannot be used either.",
	})
	Unrouted = declare(Kind{
		Code: "unrouted", Level: Warning,
		Cause:  "This host has no routes to containers on {hosts}: that host's address {seen}.",
		Remedy: "List that host's address blocks with {run}, and add routes for them on the LAN's router.",
		Run:    "isthmus ipam", On: Here,
	})
	GatewayOff = declare(Kind{
		Code: "gateway-off", Level: Warning, CausedBy: []Code{HostSilent, HostFiltered},
		Cause:  "Gateway host {hosts} is not responding, and {standin} has taken over the network's outbound traffic.",
		Remedy: "Start {hosts}.",
		More:   "The configured gateway takes over again as soon as its plugin responds. See [overlay gateways](gateways.md#gateways-of-an-overlay).",
	})
	GatewayAbsent = declare(Kind{
		Code: "gateway-absent", Level: Warning, CausedBy: []Code{HostOff, PluginOff, HostFiltered, GossipSilent, HostCut},
		Cause:  "Gateway host {hosts} does not have this network, and {standin} has taken over the network's outbound traffic.",
		Remedy: "Start {hosts}, and create the network on it.",
		More:   "The gateway host is the one named in [`gateway=host:NAME`](gateways.md#gateways-of-an-overlay).",
	})
	SubnetHidden = declare(Kind{
		Code: "subnet-hidden", Level: Warning,
		Cause:  "Containers on this network cannot reach {what}, because the network's subnet overlaps it.",
		Remedy: "Only if the containers need to reach it, recreate the network with a different --subnet.",
		Harm:   "The containers on that network must be stopped.",
		More: "See [choosing a subnet](settings.md#subnets). " +
			"This warning is not shown for networks with `-o overlap=on`, where the overlap is intended.",
	})
	SubnetTaken = declare(Kind{
		Code: "subnet-taken", Level: Fault,
		Cause:  "Containers cannot start in this network, because docker_gwbridge has the overlapping subnet {address}.",
		Remedy: "Only if the containers on that bridge can stop, stop them and run {run}. Otherwise, create the network with another subnet.",
		Run:    "docker network rm docker_gwbridge", On: Here,
		Harm: "The containers of all default overlays on this host must stop.",
		More: "Docker creates the bridge again with a free subnet when the next container starts.",
	})
	GatewayOverlap = declare(Kind{
		Code: "gateway-overlap", Level: Warning,
		Cause:  "The containers use docker_gwbridge, where the host's rules for their subnet do not apply, because {seen}.",
		Remedy: "Remove the overlapping network or route, or create the network again with another subnet or with -o gateway=docker.",
	})
	SubnetNeeded = declare(Kind{
		Code: "subnet-needed", Level: Fault,
		Cause:  "Part of this network does not work on this host: it overlaps {what}, which the host itself needs.",
		Remedy: "Remove the conflicting address. Only if that address must stay, recreate the network with a different --subnet.",
		Harm:   "The containers on that network must be stopped.",
		More:   "A host was given an address in the network's subnet after the network was created.",
	})
	RouteForeign = declare(Kind{
		Code: "route-foreign", Level: Fault,
		Cause:  "Containers in {address} are unreachable: this host has a conflicting route that isthmus did not create ({subject}).",
		Remedy: "Check {run}. Use a different subnet for either the network or the destination of that route.",
		Run:    "ip route show table all match {address}", On: Here,
		More: "A route in another table conflicts even if it is less specific, provided that `ip rule` lists its table before the main table.",
	})
	RouteTwice = declare(Kind{
		Code: "route-twice", Level: Fault,
		Cause:  "Containers in {address} are unreachable: another network on this host routes the same addresses elsewhere.",
		Remedy: "Check {run}, and give one of the two networks a different subnet.",
		Run:    "isthmus networks", On: Here,
	})
	OwnAddressLost = declare(Kind{
		Code: "own-address-lost", Level: Fault,
		Cause:  "This host and its containers cannot reach each other: the host has lost the lease for {address}, its address in this network.",
		Remedy: "Only if the local containers can be stopped, remove the network from this host and create it again.",
		Harm:   "The network's containers on this host must be stopped.",
	})
	OwnAddressMissing = declare(Kind{
		Code: "own-address-missing", Level: Fault,
		Cause:  "This host and its containers cannot reach each other: the host has no address in this network.",
		Remedy: "Only if the local containers can be stopped, remove the network from this host and create it again.",
		Harm:   "The network's containers on this host must be stopped.",
	})
	RouteToUnknown = declare(Kind{
		Code: "route-to-unknown", Level: Warning,
		Cause:  "The route_to option has no effect: no network in the cluster has the subnet {address}.",
		Remedy: "Create a network with that subnet, or recreate this network without the subnet in route_to.",
		Update: "Create a network with that subnet, or run {update}.",
	})
	RouteToUnrouted = declare(Kind{
		Code: "route-to-unrouted", Level: Warning,
		Cause:  "The route_to option has no effect: the network with subnet {address} is not routed by the hosts.",
		Remedy: "Unless that network has a VPN gateway, recreate it with -o gateway=distributed, or in mode host-gw or routed.",
		More:   "`route_to` requires that both networks are [routed by the hosts](routing.md#routing-between-networks).",
	})
	RouteToAbsent = declare(Kind{
		Code: "route-to-absent", Level: Fault,
		Cause:  "Containers that use this host as their gateway cannot reach {address}: this host does not have the network with that subnet.",
		Remedy: "Create that network on this host.",
	})
	RouteToBlocked = declare(Kind{
		Code: "route-to-blocked", Level: Fault,
		Cause:  "Containers cannot reach the encrypted network {address} on other hosts, although route_to connects the networks: {seen}.",
		Remedy: "Only if its containers can be stopped, recreate this network on all hosts with -o encrypt=wireguard and, if it is an overlay, with -o gateway=distributed.",
		Update: "Run {update}. Traffic between hosts pauses for a few seconds.",
		Harm:   "The containers on that network must be stopped.",
		More: "If this network is not encrypted, the packets that the encrypted network sends to it also travel in plaintext. " +
			"If it overlaps another network, remove that network from this host instead, or choose other subnets. " +
			"See [connected networks](encryption.md#connected-networks).",
	})
	RouteToPlaintext = declare(Kind{
		Code: "route-to-plaintext", Level: Warning,
		Cause:  "Packets from the encrypted network {address} travel between hosts in plaintext: route_to connects it to this network, which is not encrypted.",
		Remedy: "Only if its containers can be stopped, recreate this network on all hosts with -o encrypt=wireguard.",
		Update: "Run {update}. Traffic between hosts pauses for a few seconds.",
		Harm:   "The containers on that network must be stopped.",
		More:   "See [connected networks](encryption.md#connected-networks).",
	})
	Forward6Off = declare(Kind{
		Code: "forward6-off", Level: Fault,
		Cause:  "Local containers get no replies over IPv6: IPv6 forwarding is disabled on interface {link}.",
		Remedy: "Run {run}, and add the same values to /etc/sysctl.d to make them permanent.",
		Run:    "sysctl -w {settings}", On: Here,
		More: "isthmus [enables forwarding](routing.md#ip-forwarding) itself, so this problem means that it cannot write the sysctl. " +
			"Before Linux 6.17, the command enables forwarding for all interfaces, and preserves the routes learned from router advertisements.",
	})
	SourceStrict = declare(Kind{
		Code: "source-strict", Level: Fault,
		Cause:  "Some packets do not reach local containers: the reverse-path filter on {link} drops packets whose return route uses a different interface.",
		Remedy: "Run {run}, and add the same values to /etc/sysctl.d to make them permanent.",
		Run:    "sysctl -w {settings}", On: Here,
		More: "If you set [`FORWARD=on`](routing.md#reverse-path-filter), isthmus configures the interface's reverse-path filter itself.",
	})
	BlocksWithoutIPv6 = declare(Kind{
		Code: "blocks-without-ipv6", Level: Fault, CausedBy: []Code{Forward6Off},
		Cause:  "No IPv6 routes are announced to router {subject}: the interface {link} does not forward IPv6 or has no suitable address.",
		Remedy: "Give the interface an IPv6 address. A multihop router needs a global address.",
		More:   "isthmus [enables forwarding](routing.md#ip-forwarding) itself, and reports `forward6-off` if it cannot.",
	})
	BlocksWithoutIPv4 = declare(Kind{
		Code: "blocks-without-ipv4", Level: Fault,
		Cause:  "No IPv4 routes are announced to router {subject}: it does not accept IPv6 next hops, and the link to it has no IPv4 subnet.",
		Remedy: "Enable extended next hops (RFC 8950) on the router, or assign IPv4 addresses to both ends of the link.",
		More:   "In FRR, the option is `neighbor … capability extended-nexthop`. In BIRD, it is `extended next hop on` in the `ipv4` channel.",
	})
	BlocksWithoutHop = declare(Kind{
		Code: "blocks-without-hop", Level: Fault,
		Cause:  "Routers receive no routes to local containers: parent interface {link} has no {subject} address to use as the next hop.",
		Remedy: "Give the interface an address in the routers' subnet. With ipvlan, containers receive only packets that arrive on the parent interface.",
	})
	NextHopUnfit = declare(Kind{
		Code: "next-hop-unfit", Level: Fault, CausedBy: []Code{LinkDown},
		Cause:  "Some routes received over BGP cannot be installed for local containers: {seen}.",
		Remedy: "Configure the routers to announce a next hop that is in one of this host's subnets.",
	})
)

// listFirewallDrops is a command that lists the firewall rules that may be dropping packets. Its output includes
// iptables rules if iptables uses the nftables backend.
const listFirewallDrops = "nft list ruleset | grep -E 'table|chain|drop|reject'"

// Problems on the path between this host and other hosts that are alive.
var (
	HostSilent = declare(Kind{
		Code: "host-silent", Level: Fault, Event: "path", CausedBy: []Code{HostOff, PluginOff, RouteDead, PortDropped},
		Cause:  "Local containers cannot reach containers on {hosts}: no packet from this host gets a reply.",
		Remedy: "Check the firewall on both ends with {run}, and allow {pass} {between}.",
		Run:    listFirewallDrops, On: Both,
		More: "The other host is running, because a third host can reach it. " +
			"All [required ports](firewall.md#ports-and-protocols) must be open. If they are, check whether the other host reports `conntrack-full`.",
	})
	TunnelCut = declare(Kind{
		Code: "tunnel-cut", Level: Fault, Event: "path", CausedBy: []Code{HostSilent, FirewalldDrops, IPv6Missing},
		Cause:  "Local containers cannot reach containers on {hosts}: {seen}.",
		Remedy: "Check the firewall on both ends with {run}, and allow {pass} {between}.",
		Update: "Check the firewall on both ends with {run}, and allow {pass} {between}. Only if that is impossible, run {update}.",
		Run:    listFirewallDrops, On: Both,
		More: "Cloud networks may drop IPIP and GRE regardless of your firewall rules. In that case, the network needs `-o fallback=vxlan`.",
	})
	Translated = declare(Kind{
		Code: "address-translated", Level: Fault, Event: "path", CausedBy: []Code{HostOff, PluginOff},
		Cause:  "Local containers cannot reach containers on {hosts}: replies arrive from the unexpected address {address} and are dropped.",
		Remedy: "Make sure that no router or NAT rule translates addresses {between}.",
	})
	RecordsCut = declare(Kind{
		Code: "records-cut", Level: Fault, Event: "path", CausedBy: []Code{HostSilent},
		Cause:  "New local containers receive no traffic from {hosts}: updates about new containers do not arrive there.",
		Remedy: "Check the firewall on both ends with {run}, and allow {pass} {between}.",
		Run:    listFirewallDrops, On: Both,
	})
	PacketsLost = declare(Kind{
		Code: "packets-lost", Level: Warning, Event: "path", CausedBy: []Code{HostSilent},
		Cause:  "Connections to containers on {hosts} are slow because of packet loss.",
		Remedy: "Run {run} on both ends. Errors indicate a bad cable or port, and drops indicate a saturated link.",
		Run:    "ip -s link show dev {link}", On: Both,
		More: "See [how paths are measured](underlay.md#path-monitoring).",
	})
	Offload = declare(Kind{
		Code: "nic-offload", Level: Fault, Event: "path", CausedBy: []Code{HostSilent},
		Cause:  "Connections to containers on {hosts} hang: the NIC's offloading corrupts large tunnel packets.",
		Remedy: "Run {run} on this host, and again at every boot.",
		Run:    "ethtool -K {link} tx-udp_tnl-segmentation off tx-udp_tnl-csum-segmentation off", On: Here,
		More: "The command makes the kernel segment tunnel packets instead of the NIC. If that does not help, try `ethtool -K eth0 tx off`.",
	})
)
