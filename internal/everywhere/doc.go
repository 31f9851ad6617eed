// Package everywhere has all hosts make and remove the networks that users created with everywhere=on.
//
// The registry says which networks these are (cluster.Shared), and a host remembers which of its Docker networks is which
// of them. From both, and from what the engine has, [decide] says what is to be done, and [Loop] does it:
//
//   - a new Docker network is shared, and a shared one that this host does not have is created;
//   - one that the user removed here is not shared any more, and one that is not shared any more is removed here.
//
// Docker does not ask a driver whether a network may go, so the cluster decides afterwards: a network that containers of any
// host use stays, and is made again where it was removed. All hosts know of containers that run. Those that are stopped are
// known to their own host, which shares the network anew when the others gave it up. Networks without everywhere=on are never touched.
//
// Where the user and the loop create a network at the same moment, the user's stays (race.go).
package everywhere
