package plugin

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/cli"
	"github.com/isthmus-net/isthmus/plugin/page"
	"github.com/isthmus-net/isthmus/plugin/report"
)

func TestOvercome(t *testing.T) {
	now := time.Now()
	at := netip.MustParseAddrPort
	members := []cluster.Member{
		{State: cluster.Alive, Address: at("10.0.0.2:7950"), Since: now},
		{State: cluster.Failed, Address: at("10.0.0.3:7950"), Since: now},
	}
	for _, c := range []struct {
		what string
		r    transport.Refusal
		want bool
	}{
		{"it was reset, and joined", transport.Refusal{Peer: at("10.0.0.2:41234"), Time: now.Add(-time.Second)}, true},
		{"a second one with its address", transport.Refusal{Peer: at("10.0.0.2:41234"), Time: now.Add(time.Second)}, false},
		{"it failed", transport.Refusal{Peer: at("10.0.0.3:7950"), Time: now.Add(-time.Second)}, false},
		{"a stranger", transport.Refusal{Peer: at("10.0.0.4:7950"), Time: now.Add(-time.Second)}, false},
	} {
		if got := overcome(c.r, members); got != c.want {
			t.Errorf("%s: %t", c.what, got)
		}
	}
}

// TestStatusPage: each host shows the containers and the problems of all. Before there is a node, it shows why.
func TestStatusPage(t *testing.T) {
	hosts := newHosts(t, 3, "secret")
	hosts[1].cfg.Warnings = []string{"a setting of host2 is odd"}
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
		var a page.Answer
		h.await("the page shows what all hosts have", func() bool {
			a = page.Answer{}
			h.get("page/status.json", &a)
			return a.Told == 3 && a.Found == 3
		})
		odd := slices.IndexFunc(a.Problems, func(p page.Problem) bool { return p.Cause == hosts[1].cfg.Warnings[0] })
		if odd < 0 || len(a.Problems[odd].On) != 1 || a.Hosts[a.Problems[odd].On[0]].Name != "host2" {
			t.Errorf("the page of %s lacks the problem of host2: %+v", h.cfg.Name, a.Problems)
		}
		if len(a.Networks) != 1 || a.Networks[0].Subnets != "10.32.0.0/16" || a.Networks[0].Hosts != 3 || a.Networks[0].Used != 3 {
			t.Errorf("the page of %s has networks %+v", h.cfg.Name, a.Networks)
		}
	}
}

// said collects what a command prints.
type said struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (s *said) Write(b []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.text.Write(b)
}

func (s *said) has(parts ...string) func() bool {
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

// TestWatch: a member joins, fails and returns, somebody deletes a link, and the plugin restarts, all before the eyes of a user.
func TestWatch(t *testing.T) {
	hosts := newHosts(t, 2, "a secret of the cluster")
	h, other := hosts[0], hosts[1]
	h.start()
	h.awaitUp()
	ctx, interrupt := context.WithCancel(t.Context())
	var screen said
	done := make(chan error, 1)
	go func() { done <- cli.Program{}.Run(ctx, &screen, "--socket", h.cfg.Socket, "watch") }()
	h.await("the start is told", screen.has("isthmus  started\n"))
	h.createNetwork(id64("01"), "10.32.0.0/16")
	h.await("the network is told", screen.has("this host belongs to cluster", "network 10.32.0.0/16 (vxlan) was created on this host\n"))
	poolID := h.call("IpamDriver.RequestPool", map[string]any{"AddressSpace": "isthmus", "Pool": "10.32.0.0/16"})["PoolID"].(string)
	h.startNamed(id64("01"), poolID, id64("e1"), "web")
	h.await("the container is told", screen.has("network 10.32.0.0/16: container web started with 10.32."))

	other.start()
	h.await("a member joins", screen.has("host2 (127.0.1.2) joined the cluster\n"))
	other.awaitUp()
	other.stop()
	h.await("it fails", screen.has("joined the cluster", "host2 (127.0.1.2) does not answer"))
	other.start()
	h.await("it returns", screen.has("does not answer", "host2 (127.0.1.2) answers again, after "))

	var networks []struct{ Device string }
	h.get("networks", &networks)
	h.kernel.Delete(kernel.Link{Name: networks[0].Device}.Key())
	h.await("the repair is told", screen.has("network 10.32.0.0/16: "+networks[0].Device+" (vxlan) was deleted: made again\n"))

	h.stop()
	h.start()
	h.await("the next plugin goes on", screen.has("made again", stopText, "isthmus  started\n"))
	interrupt()
	if err := <-done; err != nil {
		t.Errorf("Ctrl-C: %v", err)
	}
	if strings.Count(screen.text.String(), "host2 (127.0.1.2) joined the cluster") != 1 {
		t.Errorf("told twice:\n%s", screen.text.String())
	}

	t.Log("\n" + screen.text.String())

	for _, wrong := range []string{"since=soon", "newest=ten", "follow=maybe"} {
		resp, err := h.socket.Get("http://plugin" + report.Path + "events?" + wrong)
		if err != nil || resp.StatusCode != http.StatusBadRequest {
			t.Errorf("%s: %v, %v", wrong, resp, err)
		}
	}

	// Programs read lines of JSON.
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

// TestBegan: whoever asks why containers could not start reads that the plugin was off, and how that came.
func TestBegan(t *testing.T) {
	start := func(version string) report.Event { return began(version, nil) }
	stop := report.Event{Kind: "plugin", Text: stopText}
	for _, tt := range []struct {
		log  []report.Event
		want string
	}{
		{nil, "isthmus v2 started"},
		{[]report.Event{start("v2"), stop}, "isthmus v2 started"},
		{[]report.Event{start("v1"), stop}, "isthmus v2 started; before, it was v1"},
		{[]report.Event{start("v2"), stop, start("v2"), {Kind: "member", Text: "host2 left"}}, "isthmus v2 started; before, it was killed or the host went down"},
	} {
		if got := began("v2", tt.log); got.Text != tt.want {
			t.Errorf("%q, want %q", got.Text, tt.want)
		}
	}
}
