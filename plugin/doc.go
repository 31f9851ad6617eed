// Package plugin implements the Docker plugin. It serves Docker's driver calls and the API for the isthmus command line
// on a single Unix socket.
//
// The server opens the socket before it does anything else, because dockerd disables a plugin that is not listening
// within ten seconds. Calls then wait for an instance, which bundles all components (transport, ledger, gossip, ipam
// and driver) for one underlay address. The components do not import each other; open.go wires them together. When the
// underlay address changes, the server stops the instance and opens a new one. The kernel state is left in place in the
// meantime.
//
// This package only opens the components, connects them and serves the sockets. Its subpackages make the decisions.
//
//	server.go      the socket and its HTTP handlers
//	docker.go      the table that maps Docker's calls to the methods that handle them
//	api.go         the table of requests from the command line
//	commands.go    the requests that stop the instance
//	status.go      the read-only reports
//	web.go         the HTTP server for metrics and the status page
//	gate.go        the gate at which calls wait for an instance
//	run.go         the sequence of instances
//	instance.go    the components of an instance, and their background tasks
//	open.go        opens and connects the components, together with open_admin.go and underlay.go
//
// # Traps
//
//   - A driver call must never depend on a response from the engine, because that would deadlock at boot.
//   - The engine may retry a request with an empty body.
//   - In a managed plugin, /run/docker/plugins is a separate mount and /proc/sys is read-only.
package plugin
