package trace

import (
	"context"
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

type (
	serviceRequest struct {
		Own  driver.TraceEnd `json:"own"`
		Addr netip.Addr      `json:"addr"`
	}
	serviceReply struct {
		Hop     *driver.TraceHop `json:"hop,omitempty"` // nil if the address is not a service address in the container
		Name    string           `json:"name,omitempty"`
		Backend netip.Addr       `json:"backend,omitzero"` // the backend to trace
	}
)

// service asks the host of the source whether the destination is a service address. The option may differ between hosts.
func (t *Tracer) service(ctx context.Context, own driver.TraceEnd, addr netip.Addr) serviceReply {
	for _, pool := range t.Registry().Pools {
		if slices.Contains(pool.Reserved, addr) {
			// The rest of the trace reports a host that does not answer.
			reply, _ := call(ctx, t, own.Host, serviceMethod, serviceRequest{own, addr}, t.localService)
			return reply
		}
	}

	return serviceReply{}
}

func (t *Tracer) localService(_ context.Context, req serviceRequest) (serviceReply, error) {
	service, stale := t.ServiceAt(t.Driver.TraceSandbox(req.Own), req.Addr)
	if service == nil {
		return serviceReply{}, nil
	}

	hop := driver.TraceHop{Host: t.Name, Kind: "service", Text: fmt.Sprintf("%s is the address of service %s", req.Addr, service.Name)}
	reply := serviceReply{Hop: &hop, Name: service.Name}

	var backends []string
	for _, b := range service.Backends {
		addr := b.AddrFor(req.Addr)
		if !addr.IsValid() {
			continue
		}

		backends = append(backends, b.Text(addr))
		if !reply.Backend.IsValid() || reply.Backend == req.Own.Addr {
			reply.Backend = addr
		}
	}

	switch {
	case stale != nil:
		hop = hop.WithProblem(problem.New(problem.ServiceStale, problem.Facts{Seen: stale.Error(), Words: problem.Words{"containers": req.Own.String()}}))
	case len(backends) == 0:
		hop = hop.WithProblem(problem.New(problem.TraceNoBackend, problem.Facts{Subject: service.Name, Address: req.Addr.String()}))
	default:
		hop.Text += fmt.Sprintf("; backends: %s; tracing %s", cluster.FormatList(backends), reply.Backend)
	}

	return reply, nil
}

// backendEnds returns the possible ends for the address of a backend.
func (t *Tracer) backendEnds(addr netip.Addr, from []driver.TraceEnd, known []candidate) []driver.TraceEnd {
	return append(ends(match(known, addr.String()), addr.Is6()), t.unassignedEnd(addr, from))
}
