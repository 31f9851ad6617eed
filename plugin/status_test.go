package plugin

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/cli"
	"github.com/isthmus-net/isthmus/plugin/events"
	"github.com/isthmus-net/isthmus/plugin/page"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// TestStatusAfterLeave checks what the host that left and a remaining host report.
func TestStatusAfterLeave(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 2, "a secret of the cluster")
	for _, h := range hosts {
		h.start()
		h.awaitUp()
	}
	stays, leaves := hosts[0], hosts[1]
	stays.awaitAlive(2)
	stays.createNetwork(id64("01"), "10.32.0.0/16") // The first network bootstraps the cluster.
	for _, h := range hosts {
		h.await("has both hosts in the cluster", func() bool {
			s := h.status()
			return s.Ledger.Fresh && len(s.Members) == 2 && s.Members[0].State == cluster.Alive && s.Members[1].State == cluster.Alive
		})
	}
	if out, err := runCommand(t, "--socket", leaves.cfg.Socket, "leave"); err != nil {
		t.Fatalf("leave: %v\n%s", err, out)
	}
	leaves.awaitProblem(problem.LeftCluster)
	if out, _ := runCommand(t, "--socket", leaves.cfg.Socket, "status"); !strings.Contains(out, "No repair is needed") || strings.Contains(out, "doctor") {
		t.Errorf("the status after leave is:\n%s", out)
	}

	stays.await("lists the other host as left", func() bool {
		for _, m := range stays.status().Members {
			if m.State == cluster.Left {
				return true
			}
		}
		return false
	})
	if _, err := runCommand(t, "--socket", stays.cfg.Socket, "node", "rm", leaves.cfg.Name); err == nil || !strings.Contains(err.Error(), "has already left") {
		t.Errorf("node rm of a host that left: %v", err)
	}
}

// TestStatusPage checks that the page of each host shows the containers and problems of all hosts.
func TestStatusPage(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 3, "secret")
	other, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer other.Close()
	hosts[1].cfg.Metrics = netip.MustParseAddrPort(other.Addr().String())
	for _, h := range hosts {
		h.start()
		h.awaitUp()
	}
	hosts[0].awaitAlive(3)
	for i, h := range hosts {
		pool, err := h.create(id64("a"), "10.32.0.0/16", nil, nil)
		if err != nil {
			t.Fatal(err)
		}
		h.startContainer(id64("a"), pool, id64(fmt.Sprintf("e%d", i)))
	}

	for _, h := range hosts {
		var a page.Overview
		h.await("the page shows what all hosts have", func() bool {
			a = page.Overview{}
			h.get("page/status.json", &a)
			return a.Reporting == 3 && a.Found == 3
		})
		odd := slices.IndexFunc(a.Problems, func(p page.Problem) bool { return p.Code == problem.PagePort })
		if odd < 0 || len(a.Problems[odd].On) != 1 || a.Hosts[a.Problems[odd].On[0]].Name != "host2" || !slices.Equal(a.Problems[odd].RunOn, []string{"host2"}) {
			t.Errorf("the page of %s lacks the problem of host2: %+v", h.cfg.Name, a.Problems)
		}
		if len(a.Networks) != 1 || a.Networks[0].Subnets != "10.32.0.0/16" || a.Networks[0].Hosts != 3 || a.Networks[0].Used != 3 {
			t.Errorf("the page of %s has networks %+v", h.cfg.Name, a.Networks)
		}
	}
}

// TestWatch runs isthmus watch while a member joins, fails and recovers, an interface is deleted, and the plugin
// restarts.
func TestWatch(t *testing.T) {
	t.Parallel()
	hosts := newHosts(t, 2, "a secret of the cluster")
	h, other := hosts[0], hosts[1]
	h.start()
	h.awaitUp()
	ctx, interrupt := context.WithCancel(t.Context())
	var screen outputBuffer
	done := make(chan error, 1)
	go func() { done <- cli.Program{}.Run(ctx, &screen, "--socket", h.cfg.Socket, "watch") }()
	h.await("the start is reported", screen.has("isthmus  started\n"))
	h.createNetwork(id64("01"), "10.32.0.0/16")
	h.await("the network is reported", screen.has("this host is now a member of cluster", "network 10.32.0.0/16 (vxlan) was created on this host\n"))
	poolID := h.call("IpamDriver.RequestPool", map[string]any{"AddressSpace": "isthmus", "Pool": "10.32.0.0/16"})["PoolID"].(string)
	h.startNamed(id64("01"), poolID, id64("e1"), "web")
	h.await("the container is reported", screen.has("network 10.32.0.0/16: container web started with address 10.32."))

	other.start()
	h.await("a member joins", screen.has("host2 (127.0.1.2) joined the cluster\n"))
	other.awaitUp()
	other.stop()
	h.await("it fails", screen.has("joined the cluster", "plugin has been down on host2"))
	other.start()
	h.await("it returns", screen.has("plugin has been down", "host2 (127.0.1.2) is reachable again after "))

	var networks []struct{ Device string }
	h.get("networks", &networks)
	h.kernel.Delete(kernel.Link{Name: networks[0].Device}.Key())
	h.await("the repair is reported", screen.has("network 10.32.0.0/16: "+networks[0].Device+" (vxlan) was deleted; recreated by isthmus\n"))

	h.stop()
	h.start()
	h.await("the stream resumes after the restart", screen.has("recreated by isthmus", events.StopText, "isthmus  started\n"))
	interrupt()
	if err := <-done; err != nil {
		t.Errorf("Ctrl-C: %v", err)
	}
	if strings.Count(screen.text.String(), "host2 (127.0.1.2) joined the cluster") != 1 {
		t.Errorf("reported twice:\n%s", screen.text.String())
	}

	t.Log("\n" + screen.text.String())

	for _, wrong := range []string{"since=soon", "newest=ten", "follow=maybe"} {
		resp, err := h.socket.Get("http://plugin" + report.Path + "events?" + wrong)
		if err != nil || resp.StatusCode != http.StatusBadRequest {
			t.Errorf("%s: %v, %v", wrong, resp, err)
		}
	}

	// The API returns one JSON object per line.
	resp, err := h.socket.Get("http://plugin" + report.Path + "events?newest=1")
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	var newest report.Event
	lines := json.NewDecoder(resp.Body)
	if err := lines.Decode(&newest); err != nil || newest.Kind == "" || newest.Time.IsZero() || lines.More() {
		t.Errorf("%+v, %v", newest, err)
	}
}

// outputBuffer collects the output of a command that runs concurrently.
type outputBuffer struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (s *outputBuffer) Write(b []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.text.Write(b)
}

func (s *outputBuffer) has(parts ...string) func() bool {
	return func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		rest := s.text.String()
		for _, p := range parts {
			_, after, found := strings.Cut(rest, p)
			if !found {
				return false
			}
			rest = after
		}
		return true
	}
}
