package fastpath

import (
	"encoding/binary"
	"fmt"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"
	"golang.org/x/sys/unix"
)

// Arguments of the helper bpf_skb_adjust_room.
const (
	adjustRoomMAC = 1       // BPF_ADJ_ROOM_MAC
	decapL4UDP    = 1 << 10 // BPF_F_ADJ_ROOM_DECAP_L4_UDP
	tunnelHeaders = 30      // UDP, VXLAN and the inner Ethernet header
)

// probeDecapGSO returns nil if a program can clear the tunnel flags of a GSO packet when it decapsulates the packet.
func probeDecapGSO() error { return probeAdjustRoom(decapL4UDP) }

// probeAdjustRoom returns nil if bpf_skb_adjust_room accepts the flags for removing a VXLAN header. The verifier does not check
// flags, and distributions backport features, so the probe runs the helper on a test packet.
func probeAdjustRoom(flags int32) error {
	program, err := ebpf.NewProgram(&ebpf.ProgramSpec{Type: ebpf.SchedCLS, License: "Apache-2.0", Instructions: asm.Instructions{
		asm.Mov.Imm(asm.R2, -tunnelHeaders),
		asm.Mov.Imm(asm.R3, adjustRoomMAC),
		asm.Mov.Imm(asm.R4, flags),
		asm.FnSkbAdjustRoom.Call(),
		asm.Return(),
	}})
	if err != nil {
		return fmt.Errorf("load probe: %w", err)
	}
	defer program.Close()
	frame := make([]byte, 128)
	binary.BigEndian.PutUint16(frame[12:], unix.ETH_P_IP)
	result, err := program.Run(&ebpf.RunOptions{Data: frame})
	if err != nil {
		return fmt.Errorf("run probe: %w", err)
	}
	if result != 0 {
		return fmt.Errorf("bpf_skb_adjust_room with flags %#x: %w", flags, unix.Errno(-int32(result)))
	}
	return nil
}
