// Package boot implements the init process of a lab host. The process sets up the host's cgroups, disk, /proc, /sys,
// /run and host name, reports that it is ready, and then only reaps orphans.
//
// The lab starts it with [Start] in new PID, mount, network, UTS and IPC namespaces. Everything that later runs on the
// host is in that PID namespace. Killing the init process therefore acts like a power cut: the processes, namespaces,
// mounts and interfaces disappear, and the disk is preserved.
//
// Booting takes two stages, because a cgroup namespace is rooted at the cgroups of its creator and applies to one
// thread. The first stage joins the cgroups, unshares the namespace, and executes the second stage from the same
// thread.
//
// The init process reads one Config from its standard input, which then stays open. End of file means that the owner
// has exited, and the host stops unless Config.Detached is set.
package boot
