// Package ipam implements Docker's IpamDriver API. It allocates pools, gateways and container addresses.
//
// The cluster leases blocks of a pool to hosts through the Raft log. A host allocates addresses from its own blocks
// without contacting other hosts, and writes each allocation to disk before it replies to Docker. A container can
// therefore start while all other hosts are unreachable, as long as the local blocks contain a free address.
//
// The allocation decisions are made by package lease, which is a pure state machine. This package adds locking, the
// database, Raft proposals and Docker's protocol. DESIGN.md describes the safety rules, which comments refer to as H1
// to H7.
//
// # Components
//
//	IPAM          handles Docker's calls and runs the background tasks
//	lan           probes the LAN for address conflicts and uses its DHCP server
//	blockManager  leases blocks from the cluster and recalls addresses from other hosts
//	holdings      contains this host's pools, blocks and addresses, in memory and on disk
//
// Each component uses the components listed below it. The files are organized by topic, not by component.
//
// # Traps
//
//   - Docker does not indicate whether a requested address is an auxiliary address or an endpoint's --ip. Auxiliary
//     addresses are requested between RequestPool and Prepare. Since Docker Engine 29, requests for endpoints are also
//     the only ones that contain a name.
//   - Docker stores a PoolID indefinitely, so a PoolID must be parseable without any plugin state.
//   - The response to a proposal can be lost even though the command was applied. The reconcile method must handle this
//     case for every command.
//   - A recall may arrive at a host that is itself waiting for a recall. HandleRecall must therefore not take the
//     proposal lock of a pool that is in use.
package ipam
