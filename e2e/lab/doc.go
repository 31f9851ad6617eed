// Package lab runs several Docker hosts on one Linux machine, for tests, benchmarks and the demo.
//
// A host is a set of namespaces (PID, network, mount, UTS, IPC, cgroup) with its own Docker Engine. Its disk is an
// overlay on the machine's root, or on a Debian tree with another engine version. Everything that the host writes, such
// as /etc and /var/lib/docker, is therefore private and survives a reboot; /run and /tmp are empty after each boot. The
// host's eth0 is connected to the switch, a bridge in a separate namespace that can drop frames and also runs an image
// registry. A [Station] is an external device in the same LAN: a network namespace that uses the machine's files.
//
//	machine ── box (pid 1 of switch) ── br0, docker-registry
//	    ├─ box (pid 1 of host1) ── eth0, dockerd, containers, plugins
//	    ├─ box (pid 1 of host2) ── eth0, dockerd, ...
//	    └─ box (pid 1 of a station) ── eth0, processes started by a test
//
// A lab adds nothing to the machine's own network namespace or mount table. Labs are therefore isolated from each
// other, and killing their init processes removes everything. Unless the lab is detached, the init processes exit when
// the process that created the lab exits for any reason. [Sweep] then removes the remaining files.
//
// With Config.Systemd, a host runs Debian with systemd, which starts the engine and other services. Packages then
// behave as they do on a real machine.
//
// With Config.LXC, lxc-start runs each host as an unprivileged container, with LXC's ID map, seccomp profile, /dev, /proc
// and /sys. Write its files with [Host.WriteFile] or [Host.CopyDir], because the machine's root is not its root.
//
// Hosts are numbered from 1, as are their names (host1) and addresses (10.99.0.1).
//
// # Traps
//
//   - The kernel cleans up network namespaces asynchronously, and any process inside a namespace keeps it alive. Enter
//     a host only with [Host.Command], [Host.ExecIn] or [Host.Capture], whose processes exit with the host.
//   - All hosts share the machine's kernel modules, clock, memory and kernel log.
//   - With offloads, frames on a veth can be much larger than the MTU; see [Config] and [Lab.PathMTU].
package lab
