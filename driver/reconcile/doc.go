// Package reconcile keeps the kernel's network state in sync with the plan. The Loop is triggered by Docker API calls,
// by updates from other hosts, and by kernel notifications. Each reconcile gathers the plan input, computes the desired
// state, compares it with the kernel's actual state, and applies the difference. The same code therefore handles a
// restart, a crash between any two steps, a manually deleted device, and a new endpoint on another host.
//
// A normal reconcile skips the entries of networks for which neither the plan input (see plan.Planner) nor the kernel
// reports a change. The kernel reports each change of an entry, but not of all other objects, so a reconcile runs at
// least every ten seconds. Unless that is expensive, it is a full resync, which compares everything. See schedule.
//
// After applying the difference, the loop handles three things that the comparison cannot detect: interfaces inside
// sandboxes that were deleted together with their underlying device (restorer), interfaces inside sandboxes that must
// be fenced (fencer), and containers that have cached the old MAC address of an IP address (announcements).
//
// The order of the steps matters:
//   - A reconcile holds the kernel lock from planning until it finishes. Code that creates an interface for Docker must
//     take the same lock, because a reconcile that started before the endpoint was stored would remove that interface.
//   - The settings of macvlan interfaces in sandboxes are read before their parent is deleted, and the restorer applies them.
//   - When an interface changes, the kernel flushes its neighbor entries, including permanent ones. A reconcile that
//     changed an interface therefore compares a second time.
//   - Records are published after interfaces have been restored, so that containers that turn out to be gone are not
//     announced.
//   - An interface that Docker has moved into a sandbox is absent from the host's namespace. Docker Engine 27 and
//     earlier call Join before the sandbox exists, so a missing sandbox may not have been created yet.
package reconcile
