// Package sim is a deterministic fault-injection simulation of the rules that prevent duplicate addresses. It checks
// for duplicates after every step. The package contains only tests.
//
// The simulation runs production code: the rules of the cluster state (ledger/rules), the lease state machine of each
// host (ipam/lease) and the bootstrap rules (ledger/bootstrap). It simulates their environment, including these faults:
//
//   - Hosts crash.
//   - Disks are rolled back or cloned.
//   - The network delays, reorders, duplicates and loses messages.
//   - Local copies of the cluster state and gossiped claims lag behind.
//   - Operators remove hosts that are still alive.
//
// The Raft log is modeled as a single cluster state that receives messages, because Raft makes it behave like one.
//
// # Seeds and traces
//
// Each step executes one event, which is chosen by a seeded random number generator. The same seed and the same code
// produce the same events, cluster state and disks. A run is recorded as a trace, a textual list of its events. A trace
// can be replayed, and it can be shrunk because replay skips events that are no longer possible. A failure is reported
// with its seed, the shortest trace found that still fails, and the final state.
//
// # Assumptions
//
// No rule can protect against the following three situations, so the simulation excludes them:
//
//   - Unless STRICT_BOOT is on, a host whose disk was rolled back to before the end of a lease does not start while no
//     host that saw the lease end is reachable, or while the message that ends the lease is still in flight.
//   - A cluster state that lost its latest entries is rebuilt only with networks that fence hosts by VTEP. In other
//     networks, a lease holder that has not responded since the rebuild cannot be isolated.
//   - A log that loses committed entries never loses the registration or removal (Forget) of a host, and loses them
//     only after all claims have reached every host.
//
// # Mutations
//
// A safety rule is necessary only if something fails without it. Each rule, or each pair of rules that back each other
// up, can therefore be disabled from outside the production code by modifying a message, the order of operations, a
// disk or the cluster state between two steps. With the rule disabled, a trace in testdata must end in a duplicate
// address, and a random search must find another such trace.
package sim
