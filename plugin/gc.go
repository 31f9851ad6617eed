package plugin

import (
	"context"
	"os"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
)

const (
	// gcHeadroom is how much the plugin may allocate between two garbage collections. With a fixed percentage, a small
	// heap would be collected several times for each container start.
	gcHeadroom = 16 << 20

	// minGCPercent applies to large heaps. It is half of Go's default, because the containers need the memory.
	minGCPercent = 50

	// maxGCPercent applies to tiny heaps. The runtime also scales its minimum heap size of 4 MB by the percentage.
	maxGCPercent = 100 * gcHeadroom / (4 << 20)
)

// tuneGC adapts the garbage collector's percentage to the heap after each collection, until ctx is canceled. It does
// nothing if the user has set GOGC.
func tuneGC(ctx context.Context) {
	if ctx.Err() != nil || os.Getenv("GOGC") != "" {
		return
	}

	debug.SetGCPercent(gcPercent(liveBytes()))

	// The next collection frees this object. It is a pointer, because tiny objects without pointers share an allocation.
	runtime.AddCleanup(new(*byte), tuneGC, ctx)
}

func gcPercent(live uint64) int {
	percent := 100 * gcHeadroom / max(live, 1)

	return int(min(max(percent, minGCPercent), maxGCPercent))
}

// liveBytes returns the size to which the runtime applies the percentage.
func liveBytes() (total uint64) {
	samples := []metrics.Sample{{Name: "/gc/heap/live:bytes"}, {Name: "/gc/scan/stack:bytes"}, {Name: "/gc/scan/globals:bytes"}}
	metrics.Read(samples)

	for _, s := range samples {
		total += s.Value.Uint64()
	}

	return total
}
