// Package vpn sends the external traffic of a network's containers through one of them, the gateway, which has a tunnel to
// a VPN provider. All other containers are clients. A tunnel is any interface that is not an Ethernet interface.
//
// All objects are inside the network namespaces of the containers, so they stay in force while the plugin is stopped. No
// single object is needed to keep the packets of clients from the host:
//
//   - In a client, a routing rule and a route each make external addresses unreachable, except through the gateway.
//   - In the gateway, the nftables table and routing rules each keep the packets of clients from Ethernet interfaces.
//
// Only the tables keep a resolver from passing DNS queries on outside the VPN.
package vpn
