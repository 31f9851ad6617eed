// Package fastpath uses eBPF programs attached at tc to forward packets between containers and the physical network,
// bypassing the host's network stack. bpf/fastpath.c explains the design, and bpf/encrypted.h extends it to WireGuard.
//
// The programs learn each flow by observing how the stack handled its packets. They therefore need no configuration
// other than the interfaces to attach to and the addresses that WireGuard accepts from each host. Packets that they do
// not forward take the normal kernel path, which also works without the programs.
//
// The programs cannot detect features that must see every packet, so user space does that. This package checks each
// flow with connection tracking (conntrack.go). Before attaching the programs, the caller checks for third-party
// qdiscs, filters and programs on the interfaces (attach.go), for per-packet firewall rules and for IPsec policies. When the
// process exits, the programs remain attached but soon stop forwarding.
//
// scripts/bpf compiles the programs. The object file is checked in and works on all little-endian architectures.
package fastpath
