// Package plugin is the Docker plugin. It serves Docker's calls, and the API of its own command line, on one socket.
//
// The server opens the socket before all else, since dockerd disables a plugin that does not listen within ten seconds.
// Calls wait for an instance: that has all parts (transport, ledger, gossip, ipam, driver) for one underlay address. The parts
// do not import each other; open.go connects them. When the address changes, one instance ends and another begins. The
// kernel keeps its state meanwhile.
//
//	server.go    the socket, and what is served there
//	docker.go    the table of Docker's calls, which names the method that answers each
//	api.go       what the requests of the command line share; hosts.go has what hosts ask each other
//	instance.go  runs the parts, and one instance after the other; calls wait at its gate until there is one
//	state.go     what this host is, on disk: its identity, its machine, its key; rotate.go and rotate_pending.go replace the key
//	leave.go     leave, reset, forget; rescue.go has recover and restore
//	status.go    status and the other reports, and the list of all that is wrong
//	cluster_problems.go  what keeps this host from others, by their signs of life; refusals.go who is turned away
//	events.go    what happened; web.go has metrics and the page
//
// The other files connect two parts each. One that is named as a package, such as underlay.go, gives that package what it needs.
//
// Traps: no driver call depends on an answer of the engine, which would deadlock at boot. The engine may retry a request with
// an empty body. In a managed plugin /run/docker/plugins is a mount of its own, and /proc/sys is read-only.
package plugin
