// Package everywhere creates and removes networks with the option everywhere=on on all hosts.
//
// The cluster state lists these shared networks (cluster.Shared), and each host stores which of its Docker networks
// corresponds to which shared network. [decide] compares both with the engine's networks to determine the necessary
// actions, and [Loop] performs them:
//
//   - A new local Docker network is shared with the cluster, and a shared network that is missing locally is created.
//   - A network that the user removed locally is unshared, and a network that is no longer shared is removed locally.
//     A prune does not count as such a removal.
//
// Docker does not ask a driver for permission to remove a network, so the cluster decides afterwards. If containers on
// any host still use the network, it stays shared and is recreated on the host where it was removed. Running containers
// are known to all hosts. Stopped containers are known only to their own host, which shares the network again if the
// other hosts have removed it. Networks without everywhere=on are never touched.
//
// If the user and the loop create the same network concurrently, the user's network wins (see race.go). Each host
// remembers the options of removed networks (see history.go).
package everywhere
