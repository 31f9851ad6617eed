// Package wireguard manages a host's WireGuard device. It uses the kernel's implementation if available, and otherwise
// encrypts packets in this process.
//
// The user-space implementation uses a persistent TUN device, which keeps its addresses and routes when the process
// exits. Packets sent to the device while no process is running are lost, but never leave the host unencrypted. The
// next process resumes the device with the same keys and peers, which are stored in a file.
package wireguard
