package driver

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/policy"
)

func (h *host) protectedOf(endpoint string) string {
	return fmt.Sprint(h.enforcer.Status(endpoint).Table.Protected.Sources)
}

func (h *host) awaitProtected(endpoint, want string) {
	h.t.Helper()
	h.await(endpoint+" must not claim "+want, func() bool { return h.protectedOf(endpoint) == want })
}

func (h *host) reconcileNow() {
	h.t.Helper()
	h.ok(h.loop.Sync(anyContext, 0))
}

func TestGuardFollowsLists(t *testing.T) {
	const subnet = "[10.32.0.0/16]"

	h := startHost(t)
	h.ok(h.create("app", []string{"10.32.0.0/16"}))
	h.run("web", "app", "10.32.0.2/16")
	h.check(h.enforcer.count() == 0, "a network without lists has tables")

	id := h.store.Intent().Networks["app"].Cluster
	oldRelease := remote(id, "db", "10.32.1.2", "02:00:00:00:01:02")
	oldRelease.Restricted = true

	for _, r := range []cluster.Record{{Network: id, HasLists: true}, oldRelease} {
		h.gossip.announce("host2", r)
		h.awaitProtected("web", subnet)

		h.stop()
		h.gossip.change(func() { h.gossip.converged = false; clear(h.gossip.streams) })
		h.start(fastIntervals)
		h.reconcileNow()
		h.reconcileNow()
		h.check(h.protectedOf("web") == subnet, "the guard has ended before gossip has converged")

		h.gossip.change(func() { h.gossip.converged = true })
		h.await("the tables have ended", func() bool { return h.enforcer.count() == 0 })
	}
}

// TestGuardOutlastsRestartOfList also checks that a list with only allow_to is published, and that a container needs its guard.
func TestGuardOutlastsRestartOfList(t *testing.T) {
	h := startHost(t)
	holding := fastIntervals
	holding.guardHold = time.Hour
	h.restart(holding)

	h.ok(h.create("app", []string{"10.32.0.0/16"}))
	h.run("web", "app", "10.32.0.2/16")
	h.ok(h.restrictedEndpoint("db", "10.32.0.3/16", map[string]any{"allow_to": "none"}))
	_, err := h.callJoin("db")
	h.ok(err)

	isPublished := func() (found bool) {
		h.gossip.change(func() {
			found = slices.ContainsFunc(h.gossip.published, func(r cluster.Record) bool { return r.HasLists })
		})
		return found
	}
	h.await("the list is published", isPublished)

	h.stopContainer("db")
	h.reconcileNow()
	h.await("the list is no longer published", func() bool { return !isPublished() })
	h.check(h.protectedOf("web") == "[10.32.0.0/16]", "the guard has ended at once")

	h.ok(h.endpoint("late", "app", "10.32.0.4/16"))
	h.enforcer.fail(errors.New("no memory"), nil)
	_, err = h.callJoin("late")
	h.check(strings.Contains(errorText(err), "addresses of other containers: no memory"), "Join returned: "+errorText(err))

	h.enforcer.fail(policy.ErrNoSandbox, nil) // as with Docker Engine 27
	_, err = h.callJoin("late")
	h.ok(err)
}

func TestGuardOfConnectedNetworks(t *testing.T) {
	h := startHost(t)
	h.ok(h.create("back", []string{"10.2.0.0/24"}, "mode=routed"))
	h.ok(h.create("front", []string{"10.4.0.0/24"}, "mode=routed", "route_to=10.2.0.0/24"))
	h.ok(h.create("admin", []string{"10.6.0.0/24"}, "mode=routed", "route_to=10.2.0.0/24"))
	h.ok(h.create("other", []string{"10.8.0.0/24"}, "mode=routed"))
	h.run("web", "front", "10.4.0.2/24")
	h.run("stranger", "other", "10.8.0.2/24")

	h.gossip.announce("host2", cluster.Record{Network: h.store.Intent().Networks["back"].Cluster, HasLists: true})
	h.awaitProtected("web", "[10.2.0.0/24 10.4.0.0/24 10.6.0.0/24]")
	h.check(h.enforcer.count() == 1, "an unrelated network has tables")
}

func TestLocalDNS(t *testing.T) {
	h := startHost(t)
	h.ok(h.create("app", []string{"10.32.0.0/16"}))

	for i, c := range []struct {
		options map[string]any
		want    bool
	}{
		{map[string]any{"allow_to": "none"}, true},
		{map[string]any{"allow_to": "db:5432 10.32.7.0/24"}, true},
		{map[string]any{"allow_to": "db 192.168.1.5:443"}, false},
		{map[string]any{"allow_to": "10.0.0.0/8"}, false},
		{map[string]any{"allow_to": "internet:443"}, false},
		{map[string]any{"allow_to": "any:80"}, false},
		{map[string]any{"allow_from": "none"}, false},
		{map[string]any{"allow_to": "dns:53/udp", dnsKey: []any{"10.32.0.53"}}, false},
	} {
		id := fmt.Sprint("client", i)
		h.ok(h.restrictedEndpoint(id, fmt.Sprintf("10.32.0.%d/16", i+2), c.options))
		_, err := h.callJoin(id)
		h.ok(err)

		if got := h.enforcer.Status(id).Table.LocalDNS; got != c.want {
			t.Errorf("%v: LocalDNS is %t", c.options, got)
		}
	}
}
