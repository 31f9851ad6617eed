package plugin

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"runtime/debug"
	"slices"
	"syscall"
	"time"

	docker "github.com/docker/go-plugins-helpers/ipam"
	"github.com/docker/go-plugins-helpers/network"
	"github.com/docker/go-plugins-helpers/sdk"
	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/restart"
	"github.com/isthmus-net/isthmus/ipam"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// callTimeout limits the duration of a call from Docker, and instanceWaitTimeout limits how long the call waits for an
// instance. Docker sets no timeout of its own, and it holds locks during the call.
const (
	callTimeout         = 10 * time.Second
	instanceWaitTimeout = 8 * time.Second
	// dhcpExtraTime extends the timeout of a call that may wait for a busy DHCP server. The total stays below the 30 s
	// after which the engine gives up on a plugin that was started by docker plugin enable without --timeout 0.
	dhcpExtraTime = 15 * time.Second
	// responseMargin is the time reserved for sending the response within callTimeout.
	responseMargin = 250 * time.Millisecond
	maxBody        = 4 << 20
)

// callHandler handles one call from Docker and returns the value to encode as the response. body is nil if the request
// had no body.
type callHandler func(ctx context.Context, s *server, body []byte) (any, error)

// route maps a method of the plugin protocol to its handler.
type route struct {
	method  string // for example "NetworkDriver.Join"
	noBody  bool   // the protocol defines no request body
	handler callHandler
}

// withResult returns a handler that decodes the request, waits for an instance, and calls fn on the component that part
// selects.
func withResult[Part, Req, Resp any](part func(*instance) Part, fn func(Part, context.Context, *Req) (Resp, error)) callHandler {
	return func(ctx context.Context, s *server, body []byte) (any, error) {
		req, err := decode[Req](body)
		if err != nil {
			return nil, err
		}

		return s.callInstance(ctx, func(ctx context.Context, n *instance) (any, error) {
			resp, err := fn(part(n), ctx, req)
			return resp, n.networks.WithDriverName(ctx, err)
		})
	}
}

// callInstance waits for an instance and runs a call on it. If the call fails because that instance has stopped, as it
// does in a key rotation, the call is repeated on the next instance.
func (s *server) callInstance(ctx context.Context, call func(context.Context, *instance) (any, error)) (any, error) {
	for {
		n, err := s.gate.Wait(ctx)
		if err != nil {
			return nil, problem.Temporary(err)
		}

		callCtx, cancel := s.gate.WhileCurrent(ctx, n)
		resp, err := call(callCtx, n)
		cancel()

		if current, _ := s.gate.Current(); err == nil || current == n || ctx.Err() != nil {
			return resp, err
		}
	}
}

// withoutResult is like withResult, for methods that return only an error.
func withoutResult[Part, Req any](part func(*instance) Part, fn func(Part, context.Context, *Req) error) callHandler {
	return withResult(part, func(p Part, ctx context.Context, req *Req) (struct{}, error) {
		return struct{}{}, fn(p, ctx, req)
	})
}

// static returns a handler that always responds with v and does not need an instance.
func static(v any) callHandler {
	return func(context.Context, *server, []byte) (any, error) { return v, nil }
}

func decode[Req any](body []byte) (*Req, error) {
	req := new(Req)
	if err := json.Unmarshal(body, req); err != nil {
		return nil, report.BadRequest(fmt.Errorf("decode request: %w", err))
	}

	return req, nil
}

// serveCall handles one HTTP request from Docker.
func (s *server) serveCall(w http.ResponseWriter, r *http.Request, rt route) {
	start := time.Now()
	log := s.log.WithField("call", rt.method)

	resp, err := s.readAndRun(r, rt, log)

	took := time.Since(start)
	s.metrics.ObserveCall(rt.method, took, err)

	log = log.WithField("took", took.Round(time.Millisecond))
	if err != nil {
		log.WithError(err).Warn("Docker API call failed")
		encodeError(w, s.noteFailure(r.Context(), rt.method, err))
		return
	}

	log.Debug("Docker API call succeeded")
	sdk.EncodeResponse(w, resp, false)

	if err := http.NewResponseController(w).Flush(); err != nil {
		log.WithError(err).Warn("Docker stopped waiting for the response to a call")
		s.wakeRestarter()
	}
}

var errEmptyBody = problem.Temporary(report.BadRequest(errors.New(
	"read request: empty body, which Docker sends when it retries a call after losing the connection; repeat the command")))

// readAndRun runs a call with a valid body. The engine may send an empty body when it retries a call.
func (s *server) readAndRun(r *http.Request, rt route, log logrus.FieldLogger) (any, error) {
	body, err := io.ReadAll(io.LimitReader(r.Body, maxBody+1))
	switch {
	case err != nil:
		return nil, report.BadRequest(fmt.Errorf("read request: %w", err))
	case len(body) > maxBody:
		return nil, report.BadRequest(fmt.Errorf("read request: more than %d bytes", maxBody))
	case len(body) == 0 && !rt.noBody:
		return nil, errEmptyBody
	}

	return s.runCall(rt, body, log)
}

// startCalls lists the calls whose failure fails the start of a container.
var startCalls = []string{"IpamDriver.RequestAddress", "NetworkDriver.CreateEndpoint", "NetworkDriver.Join", "NetworkDriver.ProgramExternalConnectivity"}

// noteFailure notifies the restarter if a call has failed the start of a container. It appends restart.Suffix to the
// error of such a call.
func (s *server) noteFailure(ctx context.Context, method string, err error) error {
	if !slices.Contains(startCalls, method) {
		return err
	}
	defer s.wakeRestarter()

	wasInterrupted := problem.IsTimeout(err) || errors.Is(err, context.Canceled)
	isTemporary := problem.IsTemporary(err) || wasInterrupted || errors.Is(err, syscall.ENOSPC)

	return fmt.Errorf("%w%s", err, restart.Suffix(ctx, s.engine, isTemporary))
}

func (s *server) wakeRestarter() {
	if n, _ := s.gate.Current(); n != nil { // A new instance scans for failed starts on its own.
		n.restarter.Wake()
	}
}

// timeoutFor returns the timeout of a call.
func (s *server) timeoutFor(method string, body []byte) time.Duration {
	switch n, _ := s.gate.Current(); method {
	case "IpamDriver.RequestAddress":
		if req, err := decode[docker.RequestAddressRequest](body); err == nil && ipam.WaitsForDHCP(req) {
			return s.callTimeout + dhcpExtraTime
		}
	case "NetworkDriver.CreateEndpoint":
		req, err := decode[network.CreateEndpointRequest](body)
		if mayUseDHCP := err == nil && (n == nil || n.driver.UsesDHCP(req.NetworkID)); mayUseDHCP {
			return s.callTimeout + dhcpExtraTime
		}

		return s.joinTimeout // An endpoint that is stored after its call has failed would conflict with the next attempt.
	case "NetworkDriver.Join", "NetworkDriver.ProgramExternalConnectivity":
		return s.joinTimeout
	}

	return s.callTimeout
}

// runCall runs the handler and returns within the timeout, even if a component ignores its context. The component may
// then finish after the call has failed. That is harmless, because the engine either repeats or undoes a failed call,
// and all calls tolerate both.
func (s *server) runCall(rt route, body []byte, log logrus.FieldLogger) (any, error) {
	// Do not use the request's context. A call that has started should run to completion even if the user presses
	// Ctrl-C.
	timeout := s.timeoutFor(rt.method, body)
	ctx, cancel := context.WithTimeout(context.Background(), timeout-responseMargin)

	type result struct {
		v   any
		err error
	}

	done := make(chan result, 1)
	go func() {
		defer cancel()
		defer func() {
			if p := recover(); p != nil {
				log.WithField("panic", p).WithField("stack", string(debug.Stack())).Error("Docker API call panicked")
				done <- result{err: fmt.Errorf("handle %s: internal error: %v; see the plugin log for details", rt.method, p)}
			}
		}()

		v, err := rt.handler(ctx, s, body)
		done <- result{v, err}
	}()

	select {
	case r := <-done:
		return r.v, r.err
	case <-time.After(timeout):
		return nil, problem.Temporary(fmt.Errorf("handle %s: timed out after %s; check isthmus status, then try again", rt.method, timeout))
	}
}

// encodeError writes an error response with the message in two fields. The engine reads Err for network driver calls,
// and Error for IPAM calls that respond with status 200.
func encodeError(w http.ResponseWriter, err error) {
	status := http.StatusInternalServerError
	if report.IsBadRequest(err) {
		status = http.StatusBadRequest
	}

	encodeStatus(w, status, err.Error())
}

func encodeStatus(w http.ResponseWriter, status int, text string) {
	w.Header().Set("Content-Type", sdk.DefaultContentTypeV1_1)
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(map[string]string{"Err": text, "Error": text})
}

func driverOf(n *instance) *driver.Driver { return n.driver }
func ipamOf(n *instance) *ipam.IPAM       { return n.ipam }
func instanceOf(n *instance) *instance    { return n }

// routes lists the plugin protocol of engines 20.10 to 29 (moby, daemon/libnetwork/drivers/remote and ipams/remote).
// The types in go-plugins-helpers lack GwAllocCheck, the capability that enables it, and RequiresRequestReplay.
var routes = []route{
	{"NetworkDriver.GetCapabilities", true, capabilities},
	{"NetworkDriver.GwAllocCheck", false, gwAllocCheck},
	{"NetworkDriver.CreateNetwork", false, withoutResult(driverOf, (*driver.Driver).CreateNetwork)},
	{"NetworkDriver.DeleteNetwork", false, withoutResult(driverOf, (*driver.Driver).DeleteNetwork)},
	{"NetworkDriver.AllocateNetwork", false, withResult(driverOf, (*driver.Driver).AllocateNetwork)},
	{"NetworkDriver.FreeNetwork", false, withoutResult(driverOf, (*driver.Driver).FreeNetwork)},
	{"NetworkDriver.CreateEndpoint", false, withResult(driverOf, (*driver.Driver).CreateEndpoint)},
	{"NetworkDriver.DeleteEndpoint", false, withoutResult(driverOf, (*driver.Driver).DeleteEndpoint)},
	{"NetworkDriver.EndpointOperInfo", false, withResult(driverOf, (*driver.Driver).EndpointOperInfo)},
	{"NetworkDriver.Join", false, withResult(driverOf, (*driver.Driver).Join)},
	{"NetworkDriver.Leave", false, withoutResult(driverOf, (*driver.Driver).Leave)},
	{"NetworkDriver.ProgramExternalConnectivity", false, withoutResult(driverOf, (*driver.Driver).ProgramExternalConnectivity)},
	{"NetworkDriver.RevokeExternalConnectivity", false, withoutResult(driverOf, (*driver.Driver).RevokeExternalConnectivity)},
	{"NetworkDriver.DiscoverNew", false, withoutResult(driverOf, (*driver.Driver).DiscoverNew)},
	{"NetworkDriver.DiscoverDelete", false, withoutResult(driverOf, (*driver.Driver).DiscoverDelete)},

	// RequiresRequestReplay is false: the plugin persists pools and addresses, so the engine need not request them
	// again at startup.
	{"IpamDriver.GetCapabilities", true, static(ipamCapabilities{})},
	{"IpamDriver.GetDefaultAddressSpaces", true, static(addressSpaces{ipam.AddressSpace, ipam.AddressSpace})},
	{"IpamDriver.RequestPool", false, withResult(instanceOf, (*instance).requestPool)},
	{"IpamDriver.ReleasePool", false, withoutResult(ipamOf, (*ipam.IPAM).ReleasePool)},
	{"IpamDriver.RequestAddress", false, withResult(ipamOf, (*ipam.IPAM).RequestAddress)},
	{"IpamDriver.ReleaseAddress", false, withoutResult(ipamOf, (*ipam.IPAM).ReleaseAddress)},
}

// networkCapabilities extends the capabilities response with the field that engine 28 introduced.
type networkCapabilities struct {
	network.CapabilitiesResponse
	GwAllocChecker bool
}

// capabilities handles NetworkDriver.GetCapabilities. This is the first call that an engine makes, so it also signals
// that the engine has started.
func capabilities(_ context.Context, s *server, _ []byte) (any, error) {
	notify.Send(s.engineStarted)

	if n, _ := s.gate.Current(); n != nil {
		n.names.Resolver.EngineStarted()
	}

	return networkCapabilities{network.CapabilitiesResponse{Scope: network.LocalScope, ConnectivityScope: network.GlobalScope}, true}, nil
}

type ipamCapabilities struct {
	RequiresMACAddress    bool
	RequiresRequestReplay bool
}

type addressSpaces struct {
	LocalDefaultAddressSpace, GlobalDefaultAddressSpace string
}

// gwAllocCheck tells the engine to reserve a gateway address in every network, so that the address is never assigned to
// an endpoint. Engine 28 and later make this call before they request any pool, and only those versions support
// networks without IPv4.
func gwAllocCheck(ctx context.Context, s *server, body []byte) (any, error) {
	req, err := decode[struct{ Options map[string]any }](body)
	if n, _ := s.gate.Current(); n != nil && err == nil && req.Options["com.docker.network.enable_ipv4"] == false {
		n.ipam.AwaitIPv6Only(ctx)
	}

	return struct{ SkipIPv4, SkipIPv6 bool }{}, err
}

// requestPool handles IpamDriver.RequestPool, which is the engine's first call for a new network, whether a user or the
// everywhere loop creates it. If both create the network at the same time, the second request releases its pool, waits
// for the first, and tries again.
func (n *instance) requestPool(ctx context.Context, req *docker.RequestPoolRequest) (*docker.RequestPoolResponse, error) {
	n.everywhere.AwaitRemovals(ctx)

	for {
		resp, err := n.ipam.RequestPool(ctx, req)
		if err != nil {
			return nil, err
		}

		awaitOther := n.everywhere.PoolRequested(ipam.PoolOf(resp))
		if awaitOther == nil {
			return resp, nil
		}
		if err := errors.Join(n.ipam.ReleasePool(ctx, &docker.ReleasePoolRequest{PoolID: resp.PoolID}), awaitOther(ctx)); err != nil {
			return nil, err
		}
	}
}
