// Package transport carries all control traffic between the hosts of a cluster on
// one port number: TCP for streams, UDP for membership packets and probes.
//
// Streams are TLS 1.3 with certificates on both ends; ALPN selects the protocol.
// Both ends then exchange a prelude: wire versions, cluster, host. They speak the highest
// version that both know. Hosts without a common one, and those of two clusters, separate
// there, with an error that names both and the remedy. All keys
// derive from the cluster's secret. Each host signs a certificate for its own
// identity key with the derived authority, so [Conn.Peer] is proven. Certificates
// do not expire. Without a secret anybody may join, and membership packets are not
// encrypted.
//
// A host behind a router that forwards nothing to it is reached by way of others, to which it keeps connections
// ([Transport.KeepUplink]). Who dials its address, which no machine has, need not know that.
//
// # Traps
//
//   - Anybody who can connect can try to guess the secret offline. So it must be
//     random, not a word.
//   - TCP segments stay below 1280 bytes, and membership packets leave without DF.
//     So control traffic works where full packets are lost.
//   - A Conn that nobody accepts is closed after five seconds, and a peer that does
//     not answer after about ten, also in the middle of a write.
//   - [Transport.Packets] drops packets when its reader is slow, as UDP does.
//   - Handlers must return when their context ends: Run waits for them.
package transport
