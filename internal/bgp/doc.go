// Package bgp announces prefixes of this host to the routers of its network, and imports the prefixes that the user
// lets in. The library gobgp has the protocol.
//
// A [Speaker] has a session with each router of its [Config]. Callers give it the full set of prefixes
// ([Speaker.Announce]), and get the full set of imported ones (Config.Imported); the routes of the kernel are theirs.
// When [Speaker.Run] ends, sessions close without a notification: routers with graceful restart keep the routes until
// the next process takes over. [Speaker.Withdraw] takes the routes back at once.
//
// By default nothing is imported. A router that sends more than Config.ReceiveMax routes of a family is cut off for a
// minute, since the library keeps rejected routes in memory. This host is no transit: it passes no routes on.
//
// Each router gets next hops on its own link (export.go). Imported prefixes keep all of their paths, ranked by this
// package (import.go). A session is reset when its interface loses carrier or its hold timer expires (peers.go).
//
// Traps:
//   - gobgp couples the restart flags of its OPEN message to its deferral of updates. See restartAnchor.
//   - gobgp logs while it holds its own lock, and the log handler takes the lock of the sessions. Never call the library
//     with that lock held.
//   - BFD defeats graceful restart: it reports the end of a process within seconds. [Parse] refuses both together.
//   - A wrong password looks like a router that is off: the kernel drops what is signed otherwise (RFC 2385).
//   - A router is found on an interface by its router advertisements. This host sends none: the router needs its
//     link-local address, or a listen range.
//   - gobgp keeps some options in variables of the process. Only tests have two speakers in one.
package bgp
