//go:build !kernel

package bgp

// isolate does nothing without the kernel tag, because these tests use only loopback addresses.
func isolate() {}
