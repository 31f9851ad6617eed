package kerneltest

import (
	"context"
	"fmt"
	"net/netip"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Counted implements kernel.Kernel.
func (f *Fake) Counted(ctx context.Context, flows []kernel.Flows) (map[kernel.Flows]string, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	found := map[kernel.Flows]string{}
	for _, flow := range flows {
		if chain := f.counted[flow.Src]; chain != "" {
			found[flow] = chain
		}
	}
	return found, f.fails(ctx, "counted")
}

// SetCounted says which chains have to see each packet, by its source.
func (f *Fake) SetCounted(chains map[netip.Prefix]string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.counted = chains
}

// SetFastLinks implements kernel.Kernel.
func (f *Fake) SetFastLinks(ctx context.Context, links []kernel.FastLink) ([]kernel.FastLink, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if err := f.fails(ctx, "fast"); err != nil {
		return nil, err
	}
	f.fast = links
	return links, nil
}

// FastPackets implements kernel.Kernel.
func (f *Fake) FastPackets() (out, in uint64) { return 0, 0 }

// FastLinks are those that were set last.
func (f *Fake) FastLinks() []kernel.FastLink {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.fast
}

// Sent implements kernel.Kernel.
func (f *Fake) Sent() map[netip.Addr]time.Time { return nil }

// TunnelKey implements kernel.Kernel: one that no other device has had, once there is one.
func (f *Fake) TunnelKey() (key cluster.TunnelKey, inside bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if _, there := f.state[kernel.Link{Name: kernel.TunnelLink}.Key()]; there {
		copy(key[:], fmt.Sprintf("%p %d", f, f.index(kernel.TunnelLink)))
	}
	return key, false
}

// RenewTunnelKey implements kernel.Kernel.
func (f *Fake) RenewTunnelKey(context.Context) error { return nil }
