// Package underlay determines how other hosts reach this host. It finds the underlay address and interface, detects
// NAT, maintains connections to relays, and detects other machines that use the same address. It also diagnoses why a
// host does not respond.
package underlay
