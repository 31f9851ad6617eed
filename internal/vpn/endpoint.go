package vpn

import (
	"net/netip"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// TablePrefix is the start of the name of each endpoint's nftables table. The short ID of the endpoint follows.
const TablePrefix = "isthmus_vpn_"

// ErrNoSandbox means that the container is not running, or that Docker has not created its network namespace yet.
var ErrNoSandbox = sandbox.ErrNone

// Endpoint is the connection of a local container to a network with a VPN gateway.
type Endpoint struct {
	Sandbox    string // empty after the endpoint has left its container
	IPv4, IPv6 netip.Addr
	Gateway    netip.Addr
	Subnets    []netip.Prefix // the IPv4 subnets of the network

	UsesHostDNS bool // Docker resolves the queries of the container from the host
}

func (e Endpoint) isGateway() bool { return e.IPv4 == e.Gateway }

// Status is the result of the last update of an endpoint.
type Status struct {
	Err      error            // why the protection may be incomplete
	Fault    cluster.VPNFault // of a gateway
	DropsDNS bool             // the container has recently sent DNS queries that would have bypassed the VPN

	CannotRewrite bool // the kernel refuses the rules that keep queries from a gateway without a tunnel
}
