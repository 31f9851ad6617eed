package plugin

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/docker/go-plugins-helpers/sdk"
	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/restart"
	"github.com/isthmus-net/isthmus/plugin/cli"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/diagnosis"
	"github.com/isthmus-net/isthmus/plugin/keys"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// TestListen checks that a stale socket left by a killed process is replaced, and that an active socket is not.
func TestListen(t *testing.T) {
	path := filepath.Join(t.TempDir(), "plugins", "isthmus.sock")
	l, err := listen(path)
	if err != nil {
		t.Fatal(err)
	}
	if info, err := os.Stat(path); err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("mode %v, %v; want 0600", info.Mode(), err)
	}
	if _, err := listen(path); err == nil || !strings.Contains(err.Error(), "another process is listening") {
		t.Errorf("a second one on an active socket: %v", err)
	}
	l.(*net.UnixListener).SetUnlinkOnClose(false)
	l.Close()
	l, err = listen(path)
	if err != nil {
		t.Fatalf("after a crash: %v", err)
	}
	l.Close()

	if err := os.WriteFile(path, nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := listen(path); err == nil || !strings.Contains(err.Error(), "not a socket") {
		t.Errorf("on a regular file: %v", err)
	}
}

func TestServeStops(t *testing.T) {
	path := filepath.Join(t.TempDir(), "isthmus.sock")
	l, err := listen(path)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	s := newServer(config.Config{State: t.TempDir()}, nil, quiet())
	done := make(chan error)
	go func() { done <- s.Serve(ctx, l) }()
	if _, err := cli.Connect(ctx, path); err != nil {
		t.Error(err)
	}
	cancel()
	if err := <-done; err != nil {
		t.Errorf("stop: %v", err)
	}
	if _, err := os.Stat(path); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("the socket file stays: %v", err)
	}
	if _, err := cli.Connect(context.Background(), path); !errors.Is(err, cli.ErrNoPlugin) {
		t.Errorf("connect to nobody: %v", err)
	}
}

// TestCommandsWithoutInstance checks that status explains why there is no instance, and that no command reports
// success.
func TestCommandsWithoutInstance(t *testing.T) {
	path := filepath.Join(t.TempDir(), "isthmus.sock")
	l, err := listen(path)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(context.Background())
	s := newServer(config.Config{Name: "host1", Secret: config.Secret("0123456789abcdef"), State: t.TempDir()}, nil, quiet())
	s.callTimeout = time.Second
	s.gate.Block(config.Invalid(diagnosis.SettingsProblem(errors.New("read SCOPE"))))
	done := make(chan error)
	go func() { done <- s.Serve(ctx, l) }()
	t.Cleanup(func() { cancel(); <-done })

	if out, err := runCommand(t, "--socket", path, "status"); !errors.Is(err, cli.ErrUnhealthy) || !strings.Contains(out, "the isthmus settings are invalid: read SCOPE") {
		t.Errorf("status: %v\n%s", err, out)
	}
	for _, command := range []string{"members", "networks", "endpoints", "ipam", "networks forget x", "reset"} {
		if _, err := runCommand(t, append([]string{"--socket", path}, strings.Fields(command)...)...); err == nil || !strings.Contains(err.Error(), "settings are invalid") {
			t.Errorf("%s: %v", command, err)
		}
	}
	out, err := runCommand(t, "--socket", path, "--json", "status")
	var st report.Status
	if !errors.Is(err, cli.ErrUnhealthy) || json.Unmarshal([]byte(out), &st) != nil || st.Ready || !st.HasKey || st.Name != "host1" {
		t.Errorf("status --json: %v\n%s", err, out)
	}
	var version bytes.Buffer
	if err := (cli.Program{Version: "v1"}).Run(ctx, &version, "--socket", path, "version"); err != nil || version.String() != "isthmus v1\n" {
		t.Errorf("version: %v %q", err, version.String())
	}
}

func quiet() logrus.FieldLogger {
	log := logrus.New()
	log.SetOutput(io.Discard)
	return log
}

func testServer(t *testing.T, bound time.Duration, extra ...route) *httptest.Server {
	t.Helper()
	s := newServer(config.Config{}, nil, quiet())
	s.callTimeout = bound
	s.joinTimeout = bound
	h := httptest.NewServer(s.handler(append(extra, routes...)))
	t.Cleanup(h.Close)
	return h
}

// postCall posts a call as the engine does, and returns the status code and the body.
func postCall(t *testing.T, h *httptest.Server, method, body string) (int, string) {
	t.Helper()
	resp, err := http.Post(h.URL+"/"+method, "application/vnd.docker.plugins.v1.2+json", strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Fatal(err)
	}
	if got := resp.Header.Get("Content-Type"); got != sdk.DefaultContentTypeV1_1 {
		t.Errorf("%s: content type %q", method, got)
	}
	return resp.StatusCode, strings.TrimSpace(string(b))
}

// wantError checks the status code, and that both Err and Error contain the message.
func wantError(t *testing.T, code int, body string, wantCode int, want string) {
	t.Helper()
	var e struct{ Err, Error string }
	if err := json.Unmarshal([]byte(body), &e); err != nil {
		t.Fatalf("body %q: %v", body, err)
	}
	if code != wantCode || e.Err != e.Error || !strings.Contains(e.Err, want) {
		t.Errorf("got %d %s, want %d and %q under Err and Error", code, body, wantCode, want)
	}
}

// TestStaticCalls checks that the calls by which the engine discovers a driver succeed immediately, even without an
// instance.
func TestStaticCalls(t *testing.T) {
	h := testServer(t, time.Second)
	for _, tt := range []struct{ method, body, want string }{
		{"Plugin.Activate", "", `{"Implements": ["NetworkDriver", "IpamDriver"]}`},
		{"NetworkDriver.GetCapabilities", "", `{"Scope":"local","ConnectivityScope":"global","GwAllocChecker":true}`},
		{"NetworkDriver.GwAllocCheck", `{"Options":{"com.docker.network.generic":{}}}`, `{"SkipIPv4":false,"SkipIPv6":false}`},
		{"IpamDriver.GetCapabilities", "", `{"RequiresMACAddress":false,"RequiresRequestReplay":false}`},
		{"IpamDriver.GetDefaultAddressSpaces", "", `{"LocalDefaultAddressSpace":"isthmus","GlobalDefaultAddressSpace":"isthmus"}`},
	} {
		if code, body := postCall(t, h, tt.method, tt.body); code != 200 || body != tt.want {
			t.Errorf("%s: %d %s, want %s", tt.method, code, body, tt.want)
		}
	}
}

// TestAllCalls checks that every call of engines 20.10 to 29 has a route, and that each rejects an empty body and
// invalid JSON.
func TestAllCalls(t *testing.T) {
	h := testServer(t, time.Second)
	calls := strings.Fields(`
		NetworkDriver.GwAllocCheck NetworkDriver.AllocateNetwork NetworkDriver.FreeNetwork NetworkDriver.CreateNetwork
		NetworkDriver.DeleteNetwork NetworkDriver.CreateEndpoint NetworkDriver.DeleteEndpoint NetworkDriver.EndpointOperInfo
		NetworkDriver.Join NetworkDriver.Leave NetworkDriver.ProgramExternalConnectivity NetworkDriver.RevokeExternalConnectivity
		NetworkDriver.DiscoverNew NetworkDriver.DiscoverDelete
		IpamDriver.RequestPool IpamDriver.ReleasePool IpamDriver.RequestAddress IpamDriver.ReleaseAddress`)
	for _, method := range calls {
		code, body := postCall(t, h, method, "")
		wantError(t, code, body, http.StatusBadRequest, "empty body")
		code, body = postCall(t, h, method, "not json")
		wantError(t, code, body, http.StatusBadRequest, "decode request")
	}
	if want := len(calls) + 3; len(routes) != want {
		t.Errorf("there are %d routes, %d calls are tested", len(routes), want)
	}
}

func TestUnknownCall(t *testing.T) {
	h := testServer(t, time.Second)
	for _, method := range []string{"NetworkDriver.Teleport", "VolumeDriver.Create", "NetworkDriver.Join/x", ""} {
		code, body := postCall(t, h, method, "{}")
		wantError(t, code, body, http.StatusNotFound, "not implemented by isthmus")
	}
}

func TestOversizedCall(t *testing.T) {
	h := testServer(t, time.Second)
	code, body := postCall(t, h, "NetworkDriver.Join", `"`+strings.Repeat("x", maxBody)+`"`)
	wantError(t, code, body, http.StatusBadRequest, "more than")
}

// TestNotReady checks that a call waits for an instance, and then fails with the reason why there is none.
func TestNotReady(t *testing.T) {
	h := testServer(t, 500*time.Millisecond)
	code, body := postCall(t, h, "NetworkDriver.Join", `{"NetworkID":"n","EndpointID":"e","SandboxKey":"/var/run/docker/netns/1"}`)
	wantError(t, code, body, http.StatusInternalServerError, "isthmus is not ready: isthmus is starting")
}

func TestCallFailures(t *testing.T) {
	released := make(chan struct{})
	t.Cleanup(func() { close(released) })
	do := func(fn func(ctx context.Context) (any, error)) callHandler {
		return func(ctx context.Context, _ *server, _ []byte) (any, error) { return fn(ctx) }
	}
	h := testServer(t, 400*time.Millisecond,
		route{"Test.Panics", false, do(func(context.Context) (any, error) { panic("nil map") })},
		route{"Test.Minds", false, do(func(ctx context.Context) (any, error) { <-ctx.Done(); return nil, errors.New("ask the voter: gave up") })},
		route{"Test.Hangs", false, do(func(context.Context) (any, error) { <-released; return nil, nil })},
		route{"Test.Refuses", false, do(func(context.Context) (any, error) { return nil, errors.New("subnet in use") })},
	)
	for _, tt := range []struct{ method, want string }{
		{"Test.Panics", "internal error: nil map"},
		{"Test.Minds", "ask the voter: gave up"},
		{"Test.Hangs", "timed out after 400ms"},
		{"Test.Refuses", "subnet in use"},
	} {
		code, body := postCall(t, h, tt.method, "{}")
		wantError(t, code, body, http.StatusInternalServerError, tt.want)
	}
}

func TestGateWakesCalls(t *testing.T) {
	g := newGate()
	got := make(chan *instance)
	go func() {
		n, _ := g.Wait(context.Background())
		got <- n
	}()
	want := &instance{}
	g.Block(errors.New("not yet"))
	g.Open(want)
	if n := <-got; n != want {
		t.Errorf("got %p", n)
	}
	g.Block(config.Invalid(errors.New("the settings are invalid")))
	if _, err := g.Wait(context.Background()); err == nil || err.Error() != "the settings are invalid" {
		t.Errorf("got %v, want the refusal at once", err)
	}
}

// TestCallOutlivesInstance checks that a call that waits for a stopped instance is repeated on the next one, and that
// other failures are not repeated.
func TestCallOutlivesInstance(t *testing.T) {
	s := newServer(config.Config{}, nil, quiet())
	stopped := &instance{}
	s.gate.Open(stopped)

	refusal := errors.New("refused by the next instance")
	calls := 0

	_, err := s.callInstance(t.Context(), func(ctx context.Context, n *instance) (any, error) {
		calls++
		if n != stopped {
			return nil, refusal
		}

		s.gate.Block(keys.ErrRotated)
		<-ctx.Done()
		s.gate.Open(&instance{})

		return nil, ctx.Err()
	})

	if !errors.Is(err, refusal) || calls != 2 {
		t.Errorf("got %v after %d calls", err, calls)
	}
}

// TestEngineWithAnotherSocket checks that the plugin exits only if a Docker socket that used to work has been abandoned
// by its engine.
func TestEngineWithAnotherSocket(t *testing.T) {
	socket := filepath.Join(t.TempDir(), "docker.sock")
	l, err := net.ListenUnix("unix", &net.UnixAddr{Name: socket, Net: "unix"})
	if err != nil {
		t.Fatal(err)
	}
	l.SetUnlinkOnClose(false)
	for _, served := range []bool{true, false} { // whether the socket has worked since the plugin started
		synctest.Test(t, func(t *testing.T) {
			s := newServer(config.Config{DockerSocket: socket}, nil, quiet())
			ctx, cancel := context.WithCancel(t.Context())
			ended := make(chan error, 1)
			go func() { ended <- s.watchEngine(ctx) }()
			for range 2 {
				notify.Send(s.engineStarted)
				synctest.Wait()
				l.Close()
			}
			cancel()
			if err := <-ended; (err != nil) != served {
				t.Errorf("served %t: %v", served, err)
			}
		})
	}
}

// TestTemporaryStartErrors checks which errors allow a retry, for each call that can fail the start of a container.
func TestTemporaryStartErrors(t *testing.T) {
	s := newServer(config.Config{}, nil, quiet())
	s.engine = engine.New(filepath.Join(t.TempDir(), "missing.sock"))

	for _, method := range []string{"IpamDriver.RequestAddress", "NetworkDriver.CreateEndpoint", "NetworkDriver.Join", "NetworkDriver.ProgramExternalConnectivity"} {
		for _, tt := range []struct {
			body      string
			err       error
			temporary bool
		}{
			{"", nil, true},
			{"{}", context.DeadlineExceeded, true},
			{"{}", context.Canceled, true},
			{"{}", os.ErrDeadlineExceeded, true},
			{"{}", syscall.EAGAIN, true},
			{"{}", syscall.ENOSPC, true},
			{"{}", syscall.EADDRINUSE, false},
		} {
			fail := func(context.Context, *server, []byte) (any, error) { return nil, fmt.Errorf("step: %w", tt.err) }
			w := httptest.NewRecorder()
			s.serveCall(w, httptest.NewRequest(http.MethodPost, "/", strings.NewReader(tt.body)), route{method, false, fail})

			if strings.Contains(w.Body.String(), restart.Marker) != tt.temporary {
				t.Errorf("%s: want temporary=%t, got %s", method, tt.temporary, w.Body)
			}
		}
	}
}
