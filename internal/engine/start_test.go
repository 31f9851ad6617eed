package engine

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"slices"
	"testing"

	"github.com/isthmus-net/isthmus/internal/engine/enginetest"
)

// clientOfBootingEngine returns a client for a socket that accepts connections but does not answer, and a function that
// starts serving the given responses by path.
func clientOfBootingEngine(t *testing.T, answers map[string]string) (*Client, func()) {
	socket := filepath.Join(t.TempDir(), "s")
	l, err := net.Listen("unix", socket)
	if err != nil {
		t.Fatal(err)
	}
	srv := &http.Server{Handler: enginetest.Versioned(func(w http.ResponseWriter, r *http.Request) { fmt.Fprint(w, answers[r.URL.Path]) })}
	c := newClient(socket, func() (string, error) { return "1", nil }, func(ctx context.Context) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", socket)
	})
	t.Cleanup(func() { c.Close(); srv.Close(); l.Close() })
	return c, func() { go srv.Serve(l) }
}

func TestBooting(t *testing.T) {
	c, serve := clientOfBootingEngine(t, nil)
	if !c.Booting(t.Context()) {
		t.Fatal("an engine that does not answer is not booting")
	}
	done := c.ping.done
	serve()
	if <-done; c.Booting(t.Context()) {
		t.Error("an engine that answers is booting")
	}
}

func TestFailedContainers(t *testing.T) {
	answers := map[string]string{"/containers/json": `[
		{"Id": "late", "NetworkSettings": {"Networks": {"lan": {"NetworkID": "ours"}}}},
		{"Id": "connected", "NetworkSettings": {"Networks": {"lan": {}}}},
		{"Id": "new", "NetworkSettings": {"Networks": {"lan": {"NetworkID": "ours"}}}},
		{"Id": "once", "NetworkSettings": {"Networks": {"lan": {"NetworkID": "ours"}}}},
		{"Id": "stopped", "NetworkSettings": {"Networks": {"lan": {"NetworkID": "ours"}}}},
		{"Id": "foreign", "NetworkSettings": {"Networks": {"bridge": {"NetworkID": "theirs"}}}},
		{"Id": "sidecar", "HostConfig": {"NetworkMode": "container:late"}}]`}
	answers["/networks"] = `[{"Id": "ours", "Name": "lan"}]`
	const ran, never = "2026-01-01T00:00:00Z", "0001-01-01T00:00:00Z"
	for id, c := range map[string][3]string{
		"late": {"failed", ran, "always"}, "new": {"failed", never, "always"}, "once": {"failed", ran, "no"}, "connected": {"failed", ran, "always"},
		"stopped": {"", ran, "unless-stopped"}, "foreign": {"failed", ran, "always"}, "sidecar": {"failed", ran, "unless-stopped"},
	} {
		answers["/containers/"+id+"/json"] = fmt.Sprintf(`{"Name": "/%s", "State": {"Error": %q, "StartedAt": %q}, "HostConfig": {"RestartPolicy": {"Name": %q}}}`, id, c[0], c[1], c[2])
	}
	c, serve := clientOfBootingEngine(t, answers)
	serve()

	ids, err := c.Stopped(t.Context())
	if err != nil {
		t.Fatal(err)
	}

	var names []string
	for _, id := range ids {
		if failed, err := c.Failure(t.Context(), id); err != nil {
			t.Error(err)
		} else if failed != nil {
			names = append(names, failed.Name)
		}
	}

	if want := []string{"late", "connected", "foreign", "sidecar"}; !slices.Equal(names, want) {
		t.Errorf("got %v, want %v", names, want)
	}
}

func TestDisconnectedByFailedStart(t *testing.T) {
	for _, tt := range []struct {
		version, call string
		want          bool
	}{
		{"20.10.24+dfsg1", "Join", false},
		{"28.5.2", "Join", false},
		{"29.1.0", "CreateEndpoint", false},
		{"29.1.0", "Join", true},
		{"29.1.0", "ProgramExternalConnectivity", true},
		{"dev", "Join", true},
	} {
		c, serve := clientOfBootingEngine(t, map[string]string{
			"/info":     fmt.Sprintf(`{"ServerVersion": %q}`, tt.version),
			"/networks": `[{"Id": "ours", "Name": "lan"}]`,
			"/containers/web/json": fmt.Sprintf(`{"State": {"Error": "NetworkDriver.%s: EOF", "StartedAt": "2026-01-01T00:00:00Z"},
				"HostConfig": {"RestartPolicy": {"Name": "always"}}, "NetworkSettings": {"Networks": {"lan": {}}}}`, tt.call),
		})
		serve()

		got, err := c.Failure(t.Context(), "web")
		if err != nil || got.Disconnected != tt.want || !slices.Equal(got.Networks, []string{"ours"}) {
			t.Errorf("%+v: got %+v, %v", tt, got, err)
		}
	}
}
