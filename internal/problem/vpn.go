package problem

import (
	"fmt"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// VPNDown is the problem of a network with the option gateway=vpn:ADDRESS. The functions below create its forms.
var VPNDown = declare(Kind{
	Code: "vpn-down", Level: Fault,
	Cause:  "Traffic through the VPN gateway {address} fails: {seen}.",
	Remedy: "To restore it, {step}.",
	More:   "The traffic does not use another path in the meantime. See [the causes of an outage](vpn.md#outages).",
})

// VPNUnsafe is the problem of a running client that isthmus would refuse to start.
var VPNUnsafe = declare(Kind{
	Code: "vpn-unsafe", Level: Warning,
	Cause:  "Container {container} could lose the protection of the VPN gateway {address}, and will not start again: {seen}.",
	Remedy: "Before the container restarts, {step}.",
	More:   "While the container runs, its traffic uses the VPN. See [the other networks of a client](vpn.md#other-networks-of-a-client).",
})

func vpnDown(f Facts, subject, seen, step string) Problem {
	f.Subject = subject
	f.Seen = seen
	f.Words = Words{"step": step}

	return New(VPNDown, f)
}

// VPNMissing reports that a network lacks its gateway.
func VPNMissing(f Facts) Problem {
	return vpnDown(f, "gateway", "no container has that address", "start the VPN container with --ip "+f.Address+" (in Compose, ipv4_address)")
}

// VPNFaulty reports the fault of a gateway. gateway names the container and its host.
func VPNFaulty(f Facts, gateway string, fault cluster.VPNFault) Problem {
	const readLog = "read that container's log, and "

	tunnel := Quote(fault.Tunnel)

	switch fault.Kind {
	case cluster.TunnelFiltered:
		const lines = "add `iptables -A FORWARD -o %[1]s -j ACCEPT` and `iptables -A FORWARD -i %[1]s -j ACCEPT` to that container's rules " +
			"(for gluetun, to the file /iptables/post-rules.txt), and create the container again"

		return vpnDown(f, "firewall", "the firewall in container "+gateway+" drops the packets", fmt.Sprintf(lines, tunnel))
	case cluster.TunnelSilent:
		return vpnDown(f, "provider", "nothing returns from the tunnel "+tunnel+" of container "+gateway, readLog+"check its credentials and its connection to the provider")
	}

	return vpnDown(f, "tunnel", "container "+gateway+" has no tunnel for external addresses", readLog+"make sure that it routes 0.0.0.0/0 into a tunnel")
}

// VPNDropsDNS reports a client whose DNS server is outside the VPN.
func VPNDropsDNS(f Facts) Problem {
	return vpnDown(f, "dns", "container "+f.Container+" sends DNS queries to a server in another of its networks, and isthmus drops them",
		"give the container only the resolver of the VPN provider or of the gateway with --dns")
}

// VPNAsksHost reports a gateway whose resolver depends on that of the host.
func VPNAsksHost(f Facts) Problem {
	return vpnDown(f, "dns", "container "+f.Container+" passes DNS queries to the resolver of its host, and isthmus drops them",
		"give that container a resolver that it reaches through its tunnel with --dns")
}

// VPNStale reports a container whose rules cannot be updated.
func VPNStale(f Facts, err error) Problem {
	return vpnDown(f, "rules", fmt.Sprintf("the rules in container %s may be missing (%v)", f.Container, err), "correct that error, and wait 15 seconds for isthmus to retry")
}

// VPNWithoutIPv6 explains in a trace why a client has no route to an IPv6 address.
func VPNWithoutIPv6(f Facts) Problem {
	return vpnDown(f, "ipv6", "the gateway carries only IPv4, and external IPv6 addresses are unreachable", "connect to an IPv4 address of the destination")
}
