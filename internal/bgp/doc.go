// Package bgp announces this host's prefixes to routers, and imports the prefixes that the user allows. The protocol
// itself is implemented by gobgp, which the comments call "the library".
//
// A [Speaker] maintains a session with each router in its [Config]. Callers pass the full set of prefixes to
// [Speaker.Announce], and receive the full set of imported prefixes through Config.Imported. Installing routes in the
// kernel is up to the caller. When [Speaker.Run] returns, sessions close without a NOTIFICATION message, so routers
// that support graceful restart keep the routes until the next process takes over. [Speaker.Withdraw] withdraws the
// routes immediately.
//
// By default, nothing is imported. If a router sends more than Config.ReceiveMax routes in one address family, its
// session is closed for a minute, because the library keeps rejected routes in memory. This host never provides
// transit, so it does not re-advertise received routes.
//
// Each router receives next hops that are on its own link (export.go). Imported prefixes keep all of their paths, which
// this package ranks (import.go). A session is reset when its interface loses carrier or its hold timer expires
// (peers.go).
//
// # Traps
//
//   - gobgp couples the restart flags in its OPEN message to its deferral of updates. See restartAnchor.
//   - gobgp logs while holding its own lock, and the log handler acquires the sessions lock. Never call the library
//     while holding the sessions lock.
//   - BFD defeats graceful restart, because it detects the exit of the process within seconds. [Parse] rejects the
//     combination.
//   - A wrong password looks the same as a router that is down, because the kernel drops segments with a wrong
//     signature (RFC 2385).
//   - A router on an interface is discovered through its router advertisements, and discovers this host in the same
//     way. gobgp sends none, so this package does (advertise.go).
//   - gobgp stores some options in global variables. Only tests run two speakers in one process.
package bgp
