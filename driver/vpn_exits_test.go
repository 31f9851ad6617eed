package driver

import (
	"context"
	"errors"
	"net/netip"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// fakeProcesses finds the container c1 in every sandbox.
type fakeProcesses struct{ hasGVisor atomic.Bool }

func (*fakeProcesses) ContainersIn(string) ([]string, error) { return []string{"c1"}, nil }
func (f *fakeProcesses) HasGVisor(string) (bool, error)      { return f.hasGVisor.Load(), nil }

// clientEngine lists the container c1 in the network app, and a stopped container that has an exit.
type clientEngine struct {
	absent
	isOld    bool // the engine is Docker Engine 28
	isMasked atomic.Bool

	sync.Mutex
	others []container.Attachment // the other networks of c1
	err    error
}

func (e *clientEngine) SocketMasked() bool                          { return e.isMasked.Load() }
func (e *clientEngine) IsBefore(context.Context, int) (bool, error) { return e.isOld, nil }

func (e *clientEngine) Name(cluster.PoolKey, netip.Addr) string {
	if e.isOld {
		return ""
	}

	return "torrent"
}

func (e *clientEngine) Attachments(context.Context) ([]container.Attachment, error) {
	e.Lock()
	defer e.Unlock()

	out := []container.Attachment{
		{Container: "c1", Name: "torrent"},
		{Container: "c1", Name: "torrent", Network: "app", NetworkName: "app", Endpoint: "client"},
		{Container: "c2", Name: "stopped", Network: "app", NetworkName: "app"},
		{Container: "c2", Name: "stopped", Network: "bridge", NetworkName: "bridge"},
	}
	for _, a := range e.others {
		a.Container, a.Name = "c1", "torrent"
		out = append(out, a)
	}

	return out, e.err
}

func (e *clientEngine) set(err error, others ...container.Attachment) {
	e.Lock()
	defer e.Unlock()

	e.others, e.err = others, err
}

// startVPNHost returns a running host that has the network app with a VPN gateway.
func startVPNHost(t *testing.T, engine *clientEngine) *host {
	h := newHost(t, t.TempDir())
	h.containers = engine
	h.start(fastIntervals)
	t.Cleanup(func() { h.stop() })
	h.app(withVPN)

	return h
}

var bridgeAttachment = container.Attachment{Network: "b1", NetworkName: "proxy", Endpoint: "other"}

func TestVPNRefusesExits(t *testing.T) {
	for _, engine := range []*clientEngine{{}, {isOld: true}} {
		h := startVPNHost(t, engine)
		h.ok(h.create("closed", []string{"10.2.0.0/16"}, "gateway=none"))
		h.ok(h.create("open", []string{"10.3.0.0/16"}))

		for other, isExit := range map[container.Attachment]bool{
			bridgeAttachment:                           true,
			{Network: "open", NetworkName: "open"}:     true,
			{NetworkName: "unknown"}:                   true,
			{Network: "closed", NetworkName: "closed"}: false,

			{Network: "b2", NetworkName: "inner", IsInternal: true}:  false,
			{Network: "b3", NetworkName: "ingress", IsIngress: true}: false,
		} {
			engine.set(nil, other)

			err := h.createClient("client", "app", "10.1.0.2/16")
			if err == nil {
				_, err = h.callJoin("client")
				h.check(err == nil || engine.isOld, "Join has failed, after which Docker Engine 29 removes the network")
			}

			if isExit {
				h.failsWith(err, "cannot also be in the network "+other.NetworkName)
				h.check(!problem.IsTemporary(err), "the start would be retried")
			} else {
				h.ok(err)
			}

			h.ok(h.DeleteEndpoint(anyContext, &network.DeleteEndpointRequest{NetworkID: "app", EndpointID: "client"}))
		}

		engine.set(nil, bridgeAttachment)
		h.run("gateway", "app", "10.1.0.254/16")
	}
}

func TestVPNRefusesUncheckedClients(t *testing.T) {
	for _, engine := range []*clientEngine{{}, {isOld: true}} {
		h := startVPNHost(t, engine)

		engine.set(errors.New("the engine is booting"))
		h.check(problem.IsTemporary(h.createClient("client", "app", "10.1.0.2/16")), "the start is not refused and retried")

		engine.isMasked.Store(true)
		h.failsWith(h.createClient("client", "app", "10.1.0.2/16"), "requires the Docker socket")
		h.run("gateway", "app", "10.1.0.254/16")
	}
}

func TestVPNRunningClient(t *testing.T) {
	engine := &clientEngine{}

	h := startVPNHost(t, engine)
	h.runClient()
	h.run("gateway", "app", "10.1.0.254/16")
	h.ok(h.create("closed", []string{"10.2.0.0/16"}, "--internal"))
	h.ok(h.create("open", []string{"10.3.0.0/16"}))

	connect := func(id, networkID, ip, sandbox string) error {
		h.ok(h.endpoint(id, networkID, ip))
		_, err := h.Join(anyContext, &network.JoinRequest{EndpointID: id, SandboxKey: sandbox})

		return err
	}

	h.failsWith(connect("e1", "open", "10.3.0.2/16", "/s/client"), "--internal")
	h.ok(connect("e2", "closed", "10.2.0.2/16", "/s/client"))
	h.ok(connect("e3", "open", "10.3.0.3/16", "/s/gateway"))

	// The driver cannot refuse a network of another driver.
	engine.set(nil, bridgeAttachment)
	h.awaitProblem(problem.VPNUnsafe, "also in the network proxy")

	p, _ := problem.Find(h.Status().Problems, problem.VPNUnsafe)
	h.check(len(problem.Baseline{}.Regressions([]problem.Problem{p})) == 0, "the problem would stop an upgrade")

	engine.set(nil)
	h.awaitProblem(problem.VPNUnsafe, "")

	engine.isMasked.Store(true)
	h.awaitProblem(problem.VPNUnsafe, "without the Docker socket")
}

func TestProtectionsRefuseGVisor(t *testing.T) {
	h := startVPNHost(t, &clientEngine{})
	h.processes.hasGVisor.Store(true)

	h.ok(h.createClient("client", "app", "10.1.0.2/16"))
	_, err := h.callJoin("client")
	h.failsWith(err, "cannot enforce "+withVPN+", because gVisor")

	h.ok(h.create("listed", []string{"10.2.0.0/16"}, "allow_from=none"))
	h.ok(h.endpoint("db", "listed", "10.2.0.2/16"))
	_, err = h.callJoin("db")
	h.failsWith(err, "allow_to, because gVisor")

	h.ok(h.create("open", []string{"10.3.0.0/16"}))
	h.run("web", "open", "10.3.0.2/16")
}
