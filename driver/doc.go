// Package driver implements Docker's NetworkDriver API. It stores what Docker has requested (the intent) and keeps the
// kernel, this host's gossip records and the cluster state in sync with it.
//
// These files handle Docker's calls. Each call edits the stored intent. A call that needs the edit in the kernel, such as
// CreateNetwork or Join, also waits for a reconcile.
//
//	network.go           creates networks
//	network_request.go   parses the request for a network
//	network_remove.go    deletes and forgets networks
//	naming.go            keeps two projects with the same subnets apart
//	register.go          registers a new network in the cluster state
//	restrictions.go      the options of Docker's bridge, and their defaults in daemon.json
//	daemon.go            the settings of dockerd
//	route_to.go          checks the networks that route_to connects
//	services.go          reserves service addresses
//	endpoint.go          creates and deletes endpoints
//	endpoint_mac.go      the MAC address of a container in a LAN network
//	endpoint_options.go  the options of a container
//	lan.go               LAN networks and DHCP
//	join.go              creates the interface of a container
//	ports.go             the published ports that the driver reserves
//	egress.go            the default routes of containers, and the ports that Docker reserves
//	local_gateway.go     makes the host the gateway of default overlays
//
// These files keep the state of the driver, and supply the loop:
//
//	driver.go            the dependencies, and the construction of the components
//	store.go             persistence of the intent
//	input.go             assembles the plan input; tracks whether this host is fenced
//	inventory.go         interfaces found on this host and in its sandboxes
//	addresses.go         addresses that containers and the host may use
//	underlay.go          local VTEP address and MTU, path MTUs, external VTEPs
//	routers.go           routes announced and imported via BGP
//	gossip_filter.go     omits gossip on which the plan cannot depend
//	fast.go              updates the fast path from each plan
//	network_names.go     stores the names of networks, which Docker does not pass to drivers
//
// These files keep networks in the cluster state:
//
//	registrar.go         keeps this host's networks in the cluster state up to date
//	shared.go            keeps a holder for each shared network
//	protection.go        keeps networks that an older cluster state or a repeated command would weaken
//	plaintext.go         encrypts networks by default, and keeps plaintext off public addresses
//	update*.go           the type Updates, which drafts, checks and adopts new options
//
// These files implement the rules that protect a container:
//
//	sandbox_rules.go     the interface protection, and the steps that all protections share
//	vpn*.go              the option gateway=vpn:ADDRESS
//	policy.go            the options allow_from and allow_to
//	policy_domains.go    reports external domains in allow lists
//	saved_lists.go       the type savedLists, which keeps the allow lists that Docker can lose
//	mirror.go            follows the view of the engine for saved lists, VPN clients and the names of networks
//	leftovers.go         removes the tables of networks that containers have left
//	owners.go            records since when an endpoint has had its address
//
// These files report on the driver:
//
//	status.go            networks, endpoints and problems
//	inspector.go         the type Inspector, whose methods only read state for diagnosis
//	firewall.go          problems that the host's firewall causes
//	losses.go            how lost packets travel, which decides what can explain their loss
//	tunnel_use.go        the tunnels that a network needs
//	trace.go             this host's part of isthmus trace
//	traffic.go           the containers between which traffic is tested
//
// Package plan computes the desired state from the intent and the plan input, package reconcile applies it, and package
// monitor probes how other hosts are reachable.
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
