package intercept

import (
	"fmt"
	"sync"
	"time"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/asm"

	"github.com/isthmus-net/isthmus/internal/notify"
)

// stallLimit is how long queries are redirected to a stalled process. It is shorter than the 5 s after which glibc
// repeats a query.
const stallLimit = 4 * time.Second

// watchdog returns the map that the programs of all sandboxes use to detect that this process has stalled. Its single value
// is the time of the first query since the process last cleared the value. Like the map, the goroutine that clears it
// lasts as long as the process.
var watchdog = sync.OnceValues(func() (*ebpf.Map, error) {
	m, err := ebpf.NewMap(&ebpf.MapSpec{Type: ebpf.Array, KeySize: 4, ValueSize: 8, MaxEntries: 1})
	if err != nil {
		return nil, fmt.Errorf("create watchdog map: %w", err)
	}

	go func() {
		for {
			<-notify.Tick(time.Second)
			_ = m.Put(uint32(0), uint64(0)) // An update of an existing array element cannot fail.
		}
	}()

	return m, nil
})

// passIfStalled returns the BPF equivalent of this C code, which starts at the label "ours":
//
//	if (*first == 0)
//		*first = now;
//	else if (now > *first + stallLimit)
//		goto pass;
//	goto assign;
func passIfStalled(watchdog int) asm.Instructions {
	const key = -8 // stack offset

	return asm.Instructions{
		asm.FnKtimeGetNs.Call().WithSymbol("ours"),
		asm.Mov.Reg(asm.R7, asm.R0),
		asm.StoreImm(asm.R10, key, 0, asm.Word),
		asm.LoadMapPtr(asm.R1, watchdog),
		asm.Mov.Reg(asm.R2, asm.R10),
		asm.Add.Imm(asm.R2, key),
		asm.FnMapLookupElem.Call(),
		asm.JEq.Imm(asm.R0, 0, "pass"),
		asm.LoadMem(asm.R1, asm.R0, 0, asm.DWord),
		asm.JNE.Imm(asm.R1, 0, "compare"),
		asm.StoreMem(asm.R0, 0, asm.R7, asm.DWord),
		asm.Ja.Label("assign"),
		asm.LoadImm(asm.R2, int64(stallLimit), asm.DWord).WithSymbol("compare"),
		asm.Add.Reg(asm.R1, asm.R2),
		asm.JGT.Reg(asm.R7, asm.R1, "pass"),
	}
}
