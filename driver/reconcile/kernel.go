package reconcile

import (
	"context"
	"net/netip"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Kernel is the part of kernel.Kernel that the loop uses.
type Kernel interface {
	DumpExcept(ctx context.Context, links map[string]bool) (kernel.State, error)
	Do(ctx context.Context, ops []kernel.Op) error
	Links(ctx context.Context) ([]kernel.Device, error)
	Watch(ctx context.Context, changed chan<- struct{}) error
	WatchLinks(names ...string)
	ChangedLinks() (links map[string]bool, known bool)
	Announce(ctx context.Context, a []kernel.Announcement) error
	CachedNeighbors(ctx context.Context, i kernel.Interface) (map[netip.Addr]cluster.MAC, error)
	WireGuardKey() (key cluster.WireGuardKey, userspace bool)
	InterfaceName(ctx context.Context, i kernel.Interface) (string, error)
	RestoreInterface(ctx context.Context, i kernel.Interface) (bool, error)
	SaveSettings(ctx context.Context, i kernel.Interface) (kernel.Settings, error)
	ScopeLinkLocal(ctx context.Context, i kernel.Interface) (done bool, err error)
	RankTableRoutes(sandboxes ...string) error
	Fence(ctx context.Context, i kernel.Interface) (bool, error)
	Reconnect(ctx context.Context, i kernel.Interface) (bool, error)
}
