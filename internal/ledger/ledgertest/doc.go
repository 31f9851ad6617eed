// Package ledgertest provides an in-memory fake of package ledger. Several hosts in one process share one cluster
// state, which is changed by the real state machine (package rules).
//
//	c := ledgertest.New(t)
//	a, b := c.Host("host1"), c.Host("host2")
//	a.Propose(ctx, cluster.Command{AttachPool: ...})
//
// A Host has the methods that ipam and driver require from a ledger: Propose, State, Fresh, Boot and Subscribe. Every
// command is encoded to JSON and decoded again, as on the wire, and all invariants of the state are checked after each
// command.
//
// Tests inject faults by calling methods. They can partition a host (SetReachable), drop responses (LoseAnswers),
// restart a host (Restart, Hello), clone it (Clone), mark its disk as suspect (SetBoot), and lose and rebuild the
// cluster state (Cluster.Rebuild).
package ledgertest
