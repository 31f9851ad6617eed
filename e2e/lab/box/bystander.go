package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"github.com/cilium/ebpf/link"
)

// bystander is another tool with programs at links, before and behind those that are there. They pass every packet on. It
// prints how many it attached, none where the kernel has no tcx, and takes them away when its input ends.
func bystander(_ context.Context, links []string) error {
	const next = -1 // TCX_NEXT
	attached := 0
	for _, anchor := range []link.Anchor{link.Head(), link.Tail()} {
		program, err := ebpf.NewProgram(&ebpf.ProgramSpec{
			Name: "bystander", Type: ebpf.SchedCLS, Instructions: asm.Instructions{asm.Mov.Imm(asm.R0, next), asm.Return()},
		})
		if err != nil {
			return err
		}
		defer program.Close()
		for _, name := range links {
			l, err := net.InterfaceByName(name)
			if err != nil {
				return fmt.Errorf("find %s: %w", name, err)
			}
			for _, at := range []ebpf.AttachType{ebpf.AttachTCXIngress, ebpf.AttachTCXEgress} {
				held, err := link.AttachTCX(link.TCXOptions{Interface: l.Index, Program: program, Attach: at, Anchor: anchor})
				if errors.Is(err, ebpf.ErrNotSupported) {
					continue
				}
				if err != nil {
					return fmt.Errorf("attach to %s: %w", name, err)
				}
				defer held.Close()
				attached++
			}
		}
	}
	report(attached)
	_, err := io.Copy(io.Discard, os.Stdin)
	return err
}
