// Package cluster defines the plain data types that the components of isthmus exchange: host identities, the replicated
// cluster state and its commands ([State], [Command], [Result]), and the data that hosts publish by gossip ([Member],
// [Stream], [Record]).
//
// The package contains no logic beyond comparing, sorting and formatting these values. The packages driver, ipam,
// gossip and ledger all import it, but never import one another. Package plugin connects them.
package cluster
