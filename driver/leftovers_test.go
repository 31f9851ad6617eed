package driver

import (
	"context"
	"errors"
	"os"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/names/guard"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// engineWith is an engine that lists one endpoint, or fails.
type engineWith struct {
	absent
	endpoint string
	err      error
}

func (engineWith) SocketMasked() bool { return false }

func (e engineWith) Attachments(context.Context) ([]container.Attachment, error) {
	return []container.Attachment{{NetworkName: "app", Endpoint: e.endpoint}}, e.err
}

func (h *host) hasTable(sandbox, name string) bool {
	tables, _ := h.kernel.SandboxTables(anyContext)
	return slices.Contains(tables, kernel.SandboxTable{Sandbox: sandbox, Name: name})
}

// awaitSweep waits until all existing tables have been checked.
func (h *host) awaitSweep() {
	h.t.Helper()
	h.kernel.AddSandboxTable("/s/last", vip.TableName)
	h.await("an unused service table is removed", func() bool { return !h.hasTable("/s/last", vip.TableName) })
}

func TestLeftoverTables(t *testing.T) {
	nothing := func(*host) {}
	disconnect := func(h *host) { h.ok(h.kernel.MoveToHost("/s/db", "eth0")) }
	loseState := func(h *host) { h.ok(os.Remove(h.path)) }
	reset := func(h *host) { h.ok(h.Reset(anyContext)) }
	leave := func(h *host) { h.ok(h.Leave(anyContext, &network.LeaveRequest{EndpointID: "db"})) }
	deleteEndpoint := func(h *host) { h.ok(h.DeleteEndpoint(anyContext, &network.DeleteEndpointRequest{EndpointID: "db"})) }
	removeNetwork := func(h *host) {
		leave(h)
		h.awaitSweep()
		h.ok(h.delete("app"))
	}

	for name, c := range map[string]struct {
		engine                   Containers
		whileStopped, afterwards func(*host)
		hasPolicy, hasServices   bool
	}{
		"still connected":                  {engineWith{}, nothing, nothing, true, true},
		"all requests lost":                {engineWith{}, disconnect, nothing, false, false},
		"disconnect in progress":           {engineWith{endpoint: "db"}, nothing, leave, true, false},
		"state lost":                       {engineWith{endpoint: "db"}, loseState, nothing, true, true},
		"state lost, engine unavailable":   {engineWith{err: errors.New("booting")}, loseState, nothing, true, true},
		"reset":                            {engineWith{endpoint: "db"}, nothing, reset, true, false},
		"no socket, reset":                 {absent{}, nothing, reset, true, false},
		"no socket, Leave lost":            {absent{}, disconnect, deleteEndpoint, false, false},
		"no socket, DeleteEndpoint lost":   {absent{}, nothing, removeNetwork, false, false},
		"no socket, unknown endpoint ends": {absent{}, loseState, deleteEndpoint, false, true},
	} {
		t.Run(name, func(t *testing.T) {
			h := startHost(t)
			h.app("allow_to=none", "vip.web=10.1.0.200")
			h.run("db", "app", "10.1.0.2/16")
			h.stop()

			for _, table := range []string{policy.TableName("db"), vip.TableName, guard.TableName, "filter"} {
				h.kernel.AddSandboxTable("/s/db", table)
			}

			c.whileStopped(h)
			h.containers = c.engine
			h.start(fastIntervals)
			h.ok(h.Sync(anyContext, 0))
			c.afterwards(h)
			h.awaitSweep()

			if got := h.hasTable("/s/db", policy.TableName("db")); got != c.hasPolicy {
				t.Errorf("the policy table exists: %t", got)
			}
			if got := h.hasTable("/s/db", vip.TableName); got != c.hasServices {
				t.Errorf("the service table exists: %t", got)
			}
			if got := h.hasTable("/s/db", guard.TableName); got != c.hasServices {
				t.Errorf("the table for names exists: %t", got)
			}
			h.check(h.hasTable("/s/db", "filter"), "the container's own table was removed")
		})
	}
}

func TestLeftoverTableIsReported(t *testing.T) {
	h := startHost(t)
	h.containers = engineWith{}
	h.restart(fastIntervals)

	isReported := func() bool {
		_, found := problem.Find(h.Status().Problems, problem.PolicyStale)
		return found
	}

	h.kernel.Fail(-1, "remove table", errors.New("out of memory"))
	h.kernel.AddSandboxTable("/s/db", policy.TableName("db"))
	h.await("the failure is reported", isReported)

	h.kernel.ClearFaults()
	h.await("the removal is retried", func() bool { return !isReported() && !h.hasTable("/s/db", policy.TableName("db")) })
}

// Without the Docker socket, only the stored endpoint tells the next process that a table is outdated.
func TestPolicyEndsBeforeEndpoint(t *testing.T) {
	h := startHost(t)
	h.app("allow_to=none")
	h.run("db", "app", "10.1.0.2/16")

	var hasEndedFirst atomic.Bool
	h.onReconcile = func([]Repair) {
		if _, isStored := h.store.Intent().Endpoints["db"]; isStored && h.enforcer.Status("db").Table.IsZero() {
			hasEndedFirst.Store(true)
		}
	}
	h.restart(fastIntervals)

	// The driver can delete the endpoint before the loop calls onReconcile, so one attempt may not observe the order.
	for range 20 {
		hasEndedFirst.Store(false)
		h.stopContainer("db")

		if hasEndedFirst.Load() {
			return
		}

		h.run("db", "app", "10.1.0.2/16")
	}

	t.Error("the endpoint was deleted before its policy ended")
}

func TestOutdatedViewRemovesNoTable(t *testing.T) {
	h := startHost(t)
	h.containers, h.mirror = engineWith{endpoint: "db"}, frozenMirror(viewOf(nil))
	h.kernel.AddSandboxTable("/s/db", policy.TableName("db"))
	h.restart(fastIntervals)
	h.awaitSweep()

	h.check(h.hasTable("/s/db", policy.TableName("db")), "the policy of an endpoint that the engine lists was removed")
}
