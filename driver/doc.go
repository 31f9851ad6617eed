// Package driver implements Docker's NetworkDriver API. It stores what Docker has requested (the intent) and keeps the
// kernel, this host's gossip records and the cluster state in sync with it.
//
//	network.go, endpoint.go,  handlers for Docker's calls; each edits the stored intent
//	join.go, ports.go         and waits for a reconcile that includes the edit
//	register.go               registers a new network in the cluster state
//	registrar.go              keeps this host's networks in the cluster state up to date
//	protection.go             keeps networks that an older cluster state would weaken
//	restrictions.go           the options of Docker's bridge, and their defaults in daemon.json
//	addresses.go              addresses that containers and the host may use
//	store.go                  persistence of the intent
//	inventory.go              interfaces found on this host and in its sandboxes
//	input.go                  assembles the plan input; tracks whether this host is fenced
//	underlay.go               local VTEP address and MTU, path MTUs, external VTEPs
//	routers.go                routes announced and imported via BGP
//	lan.go                    LAN networks and DHCP
//	policy.go                 the options allow_from and allow_to
//	leftovers.go              removes the tables of networks that containers have left
//	plan                      pure function from intent and plan input to desired state
//	reconcile                 control loop that applies plans
//	monitor                   probes that determine how other hosts are reachable
//
// Join is the only call that modifies the kernel directly: it creates the interface that Docker then moves into the
// container. No call waits for another host if the necessary data is available locally.
//
// # Traps
//
//   - IPAM calls the driver, and the driver calls IPAM. Neither may hold a lock during such a call if the other side's
//     callbacks need that lock.
//   - The stored state can be older than the running containers if the disk was rolled back. Containers that are
//     missing from the state are discovered in their sandboxes and treated as endpoints for as long as they exist.
//     Nothing is removed until the sandboxes have been scanned once, and even then Docker may be in the middle of
//     starting a container.
//   - The cluster's definition of a network is stored with the intent, so that containers can start while the cluster
//     state is unavailable.
package driver
