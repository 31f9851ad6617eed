// Package plugin implements the Docker plugin. It serves Docker's driver calls and the API for the isthmus command line
// on a single Unix socket.
//
// The server opens the socket before it does anything else, because dockerd disables a plugin that is not listening
// within ten seconds. Calls then wait for an instance, which bundles all components (transport, ledger, gossip, ipam
// and driver) for one underlay address. The components do not import each other; open.go wires them together. When the
// underlay address changes, the server stops the instance and opens a new one. The kernel state is left in place in the
// meantime.
//
// The main files are:
//
//	server.go            the socket and its HTTP handlers
//	docker.go            the table that maps Docker's calls to the methods that handle them
//	api.go               shared code for requests from the command line
//	hosts.go             RPCs between hosts
//	instance.go          the instance life cycle, and the gate at which calls wait for an instance
//	state.go             the on-disk identity, machine ID and cluster key of this host
//	rotate.go            key rotation, together with rotate_pending.go
//	leave.go             the commands leave, reset, node rm and networks forget
//	recover.go           the commands recover and restore
//	status.go            status and the other reports, including the list of problems
//	cluster_problems.go  diagnosis of lost connectivity, based on liveness checks
//	refusals.go          diagnosis of rejected connections
//	events.go            the event log
//	web.go               the HTTP server for metrics and the status page
//
// Each remaining file connects two components. A file that is named after a package, such as underlay.go, implements
// the interfaces that this package needs.
//
// # Traps
//
//   - A driver call must never depend on a response from the engine, because that would deadlock at boot.
//   - The engine may retry a request with an empty body.
//   - In a managed plugin, /run/docker/plugins is a separate mount and /proc/sys is read-only.
package plugin
