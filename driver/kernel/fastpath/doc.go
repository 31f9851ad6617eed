// Package fastpath carries packets between containers and the wire past the host's stack, by programs at tc (bpf/fastpath.c
// says how, and bpf/encrypted.h for WireGuard). They learn each flow from what the stack did with its packets, so that nothing has
// to be told to them but their links, and what WireGuard takes from which host. What they do not carry takes the plain path, which
// serves without them, too.
//
// What has to see each packet, they cannot find out. Connection tracking is asked about each flow (conntrack.go), and who attaches
// them looks first for what others have at the links (attach.go) and in the firewall. So they stay on their links when the process
// ends, but soon carry nothing.
//
// scripts/bpf compiles them. The result is in the repository, for all machines with little-endian words.
package fastpath
