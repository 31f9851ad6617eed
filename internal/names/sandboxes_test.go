//go:build kernel

package names

import (
	"context"
	"io"
	"net/netip"
	"testing"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// TestManySandboxes starts the service with ten times as many sandboxes as it enters concurrently.
func TestManySandboxes(t *testing.T) {
	log := logrus.New()
	log.SetOutput(io.Discard)
	host := local{called: "web"}
	var sandboxes []*dockerSandbox
	for range 10 * maxConcurrentOpens {
		d := newDockerSandbox(t)
		d.start(t)
		sandboxes = append(sandboxes, d)
		host.sandboxes = append(host.sandboxes, Sandbox{Path: d.path, Networks: []Network{{ID: 1, Name: "app"}}})
	}
	p := &Publisher{Local: host, Gossip: emptyGossip{}}
	p.Publish([]cluster.Record{{Network: 1, Endpoint: cluster.EndpointID{1}, IPv4: netip.MustParseAddr("10.0.0.2")}})
	s := NewService(Config{Local: host, Gossip: emptyGossip{}, Publisher: p, Dir: t.TempDir(), Log: log})
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	ended := make(chan error, 1)
	go func() { ended <- s.Run(ctx) }()
	for _, d := range sandboxes {
		d.finds(t, "web.", "NOERROR 10.0.0.2")
	}
	stop()
	if err := <-ended; err != nil {
		t.Error(err)
	}
}
