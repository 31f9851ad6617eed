// Package policy implements the options allow_from and allow_to as pure functions. Package enforce writes the results
// to the kernel.
//
//	list.go     parses a list
//	members.go  resolves the names in a list to addresses
//	endpoint.go combines an endpoint with the interfaces of its container and its host
//	table.go    decides whether a connection is allowed
//	render.go   translates the same decisions into nftables rules
//	sets.go     renders the sets that the rules use
//	guard.go    renders the rules that restrict packet sockets
//	claims.go   renders the rules that keep a container without lists from using the addresses of other containers
//	dns.go      renders the rules that keep the DNS queries of a container on its host
//
// Each endpoint that has a list gets its own nftables table in the container's network namespace. A packet must pass
// all tables, so a list can never weaken another list of the same container. A list is only as reliable as the
// addresses of its peers, so the other endpoints of its network get tables too.
//
// # Traps
//
//   - Every packet is checked, not only the first packet of a connection. A connection therefore stops when its address
//     loses a name. Deleting its conntrack entry instead would let the other end resume it as a new connection.
//   - A forged packet on the loopback interface would create a conntrack entry whose replies pass the list. The source
//     check and the guard therefore cover that interface.
//   - Docker Engine 28 announces each new address from a packet socket or a raw socket in the container's namespace,
//     and fails the start if the announcement is dropped.
package policy
