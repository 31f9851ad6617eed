// Package transport carries all control traffic between the hosts of a cluster on a single port number. It uses TCP for
// streams, and UDP for membership packets and probes.
//
// Streams use TLS 1.3 with mutual authentication, and ALPN selects the protocol. After the TLS handshake, both ends
// exchange a prelude with their wire versions, cluster ID and host ID, and use the highest version that both support.
// If the hosts have no common version or belong to different clusters, the connection fails with an error that names
// both sides and the remedy.
//
// All keys are derived from the cluster secret. Each host uses the derived certificate authority to sign a certificate
// for its own identity key, so [Conn.Peer] is authenticated. Certificates do not expire. Without a secret, only known
// members can connect, and membership packets are not encrypted.
//
// A host behind NAT without port forwarding is reached through relays, to which it keeps connections open
// ([Transport.KeepUplink]). Such a host has a virtual address, and callers dial that address like any other.
//
// # Traps
//
//   - Anyone who can connect can try to guess the secret offline. The secret must therefore be random, and not a
//     password.
//   - TCP packets are limited to 1280 bytes, and membership packets are sent without DF. This keeps control traffic
//     working on paths that drop full-size packets.
//   - A Conn that is not accepted is closed after five seconds. A connection to an unresponsive peer is closed after
//     about ten seconds, even in the middle of a write.
//   - [Transport.Packets] drops packets if its reader is slow, as UDP does.
//   - Handlers must return when their context is canceled, because Run waits for them.
package transport
