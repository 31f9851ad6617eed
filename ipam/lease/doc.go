// Package lease decides how one host uses its address blocks. It is a pure state machine without I/O, clocks or locks.
// Package ipam drives it in production, and package sim drives it with an unreliable simulated network and disk.
//
// A method of [Keeper] that makes a decision returns a [Step]. The caller executes the step in this order:
//
//  1. Obtain the step, for example with s, err := k.Drain(...).
//  2. Write s.Writes to disk atomically, in the order in which the steps were obtained.
//  3. Call k.Done(s, err), which applies the writes to the state or discards them.
//     Until then, other steps do not touch the blocks and addresses that s changes.
//  4. Only then send s.Send and reply to the original request.
//
// The host may crash between any two of these stages. [Load] then restores the state from the [Disk]. The rules that
// the steps enforce (H1 to H7) are described in ipam/DESIGN.md.
package lease
