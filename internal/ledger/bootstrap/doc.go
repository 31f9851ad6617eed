// Package bootstrap decides how a host without a cluster gets one: whether it founds
// one, asks another host to, or joins one. It is a pure state machine: events in,
// effects out, no clock, no network.
//
// # Rules
//
//   - Nothing is founded before a command needs a cluster ([Wanted]).
//   - A host with an empty JOIN founds its own. With a JOIN list the first entry
//     founds, and the others ask it to. FOUND=force lets any host.
//   - A founder needs the promise of a majority of the list (of its first five
//     entries) that it founds this cluster ([Promise]). All in reach are asked. One that
//     has a cluster, or promised another founder, prevents it.
//   - A host that learns of a cluster first waits for the entries of JOIN that have not
//     answered, until their questions time out. If it then knows of several clusters, it joins
//     the only one that has networks, or the one with the lowest id if all are empty. If
//     several have networks, it joins none.
//   - A host that would found a cluster joins that of a member that asked for its own, and
//     that which it left. One that knows nobody to ask waits a moment for such a call. Both
//     mean nothing to a host that others found for, or once its JOIN names a cluster: users
//     move hosts to another cluster so.
//
// # Promises
//
// A host stores its promise. A newer one of the same founder replaces it, and it ends
// when the founder, asked later, says that it founds no such cluster. A founder stores
// none of its own, and never resumes an attempt after a crash. Of two founders at once
// the one with the higher id gives up.
//
// So a founder that lost its disk finds the promises, or the cluster. It founds a second
// one only if it reaches a majority of the list without any host that knows the first,
// or if the lists differ. The two clusters then refuse each other.
package bootstrap
