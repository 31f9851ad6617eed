// Package bootstrap decides whether a host without a cluster bootstraps a new cluster, asks another host to bootstrap
// one, or joins an existing one. It is a pure state machine ([Machine]) that consumes events and returns effects. It
// uses neither a clock nor the network.
//
// # Rules
//
//   - No cluster is bootstrapped until a command needs one ([Wanted]).
//   - A host with an empty JOIN setting bootstraps its own cluster. Otherwise the first host in JOIN bootstraps the
//     cluster, and the other hosts ask it to do so. FOUND=force allows any host to bootstrap.
//   - The bootstrapping host needs a [Promise] from a majority of the first five entries of JOIN. It asks all reachable
//     entries. Any entry that already has a cluster, or has made a promise to another host, blocks the attempt.
//   - A host that learns of a cluster first waits until the remaining entries of JOIN respond or time out. If it then
//     knows several clusters, it joins the only one that has networks, or the one with the lowest ID if all are empty.
//     If several clusters have networks, it joins none.
//   - Instead of bootstrapping a new cluster, a host joins the cluster of a member that has queried it, or the cluster
//     that it left earlier. A host that has no peers to query waits briefly for such an incoming query. Both hints are
//     ignored if JOIN leads to a cluster, or if a new value of JOIN makes another host responsible for bootstrapping, so
//     that users can move a host to another cluster.
//
// # Promises
//
// A host stores its promise on disk. A newer promise to the same host replaces it. The promise ends when a later query
// shows that the other host is no longer bootstrapping that cluster. The bootstrapping host stores no promise of its
// own and never resumes an attempt after a crash. If two hosts try to bootstrap at the same time, the attempt with the
// higher cluster ID is abandoned.
//
// A first host that has lost its disk therefore finds either the promises or the existing cluster. It bootstraps a
// second cluster only if it reaches a majority of JOIN in which no host knows the first cluster, or if the hosts have
// different JOIN lists. The two clusters then reject each other.
package bootstrap
