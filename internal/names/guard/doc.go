// Package guard keeps Docker's resolver from giving wrong answers while the plugin does not intercept a container's queries.
//
// An nftables table in the sandbox drops the queries for some names, unless a socket of the plugin receives them. The table is
// always present, because a plugin that is killed cannot prepare anything. It mentions no port, so it also applies after a
// live-restore has moved Docker's resolver.
//
// A set contains the hashes of the names, so that a new container costs a few elements and no rule. nftables cannot find the end of
// a name, so there is one rule for each length that occurs.
//
// # Traps
//
//   - Containers save and load their whole ruleset, so the nft program must be able to parse what it prints for this table.
//   - The plugin's sockets are recognized by IP_TRANSPARENT, which the sockets of release 0.9.0 lack. Its probe therefore suspends
//     the table, which would otherwise drop names forever after a rollback.
package guard
