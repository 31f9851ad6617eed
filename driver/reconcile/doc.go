// Package reconcile makes the kernel as the plan says, again and again. The Loop is
// woken by calls of Docker, by news of other hosts and by the kernel itself. Each
// pass gathers what is known, plans, compares with what the kernel has, and applies
// the difference. A restart, a crash between any two steps, a device deleted by hand
// and a new endpoint of another host all take the same path.
//
// A pass leaves out the entries of networks of which there is no news, neither in the world (plan.Planner) nor from the kernel. An
// audit compares all: every ten seconds, or as rarely as its cost demands.
//
// What a comparison cannot see follows: interfaces inside of sandboxes that died with
// the device below them (restorer), interfaces to cut off there (cutter), and
// containers that still know the old MAC of an address (announcements).
//
// The order of a pass matters:
//   - It holds the kernel lock from planning to its end. Whoever makes an interface for
//     Docker holds it too, since a pass that began before the endpoint was stored would
//     remove that interface.
//   - Links lose their neighbours when they change, permanent ones too, so a pass that
//     changed a link compares once more.
//   - Records are published after interfaces were restored: not those of containers that
//     are gone.
//   - An interface that Docker took is absent from the host's namespace. Engines up to 27
//     call Join before the sandbox exists, so "no sandbox" may mean "not yet".
package reconcile
