// Package membership changes which hosts belong to the cluster.
//
//   - Departure implements isthmus leave and isthmus reset.
//   - Recovery implements node rm, recover and restore, which treat other hosts as permanently lost.
//   - Adopter implements isthmus adopt. The file identity.go also stores the identity of this host.
//   - Fencer disconnects the local containers while other hosts may be using their addresses.
package membership
