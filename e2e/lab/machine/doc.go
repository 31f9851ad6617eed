// Package machine runs tests in a qemu virtual machine, with the stock kernel and the engine of a Debian release. The
// kernel of the test machine itself may lack ipvlan, 802.1Q, dummy and other features. A [Spec] can also select the kernel
// of another release, an ARM architecture, or boot options.
//
// The virtual machine has no network. It boots from a cached disk, and its writes are discarded. A second disk, the
// payload, contains self-contained programs and the list of jobs. The machine runs the jobs and powers off.
//
//	cache: vmlinuz, initrd, disk ──┐
//	                           qemu ── port ── output and exit status of the jobs
//	payload: tests, plugin, tool ──┘  └─ console ── kernel output
//
// Labs work inside the virtual machine as they do anywhere else, with namespaces as hosts. A test is therefore the same
// on either kernel; see [Test].
//
// # Traps
//
//   - Emulated CPUs are about ten times slower than real ones, but the clock runs at normal speed.
//   - The virtual machine stops when the process that started it exits.
package machine
