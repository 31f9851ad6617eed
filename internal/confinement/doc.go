// Package confinement deals with the restrictions that the host places on this process: the limit on locked memory, a
// user namespace, and policies that forbid eBPF. The kernel reports most of them with the same error, EPERM, so the
// package determines which one applies.
package confinement
