package monitor

import (
	"context"
	"net/netip"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// Kernel is the part of kernel.Kernel that the monitors use.
type Kernel interface {
	Dump(ctx context.Context) (kernel.State, error)
	NextHop(ctx context.Context, to netip.Addr) (kernel.NextHop, error)
	OtherRoutes(ctx context.Context) ([]kernel.OtherRoute, error)
	RouteChanges() uint64
	LookupRoute(ctx context.Context, q kernel.RouteQuery) (kernel.UsedRoute, error)
	Ping(ctx context.Context, echoes []kernel.Echo) ([]bool, error)
	ProbePorts(ctx context.Context, probes []kernel.PortProbe) ([]kernel.PortState, error)
}
