package engine

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/netip"
	"net/url"
	"os"
	"slices"
	"sync/atomic"
	"syscall"
	"time"
)

const (
	callTimeout     = 5 * time.Second // per request
	maxResponseSize = 64 << 20        // bytes
)

// Client is a client for the engine API on a Unix socket. It never causes a stopped engine to start through socket
// activation.
type Client struct {
	socket   string
	detector *detector
	http     http.Client
	ping     ping
	version  atomic.Pointer[apiVersion] // the last version that the engine accepted
}

// New returns a Client. The socket does not have to exist yet, and the engine does not have to be running.
func New(socket string) *Client {
	return newClient(socket, findEngine, func(ctx context.Context) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", socket)
	})
}

func newClient(socket string, find func() (string, error), connect func(context.Context) (net.Conn, error)) *Client {
	p := &detector{find: find}
	dial := func(ctx context.Context, _, _ string) (net.Conn, error) {
		id, err := p.check()
		if err != nil {
			return nil, err
		}
		conn, err := connect(ctx)
		if err != nil {
			return nil, err
		}
		return &watchedConn{Conn: conn, closed: func() { p.noteClosed(id) }, active: time.Now()}, nil
	}
	return &Client{socket: socket, detector: p, http: http.Client{Transport: &http.Transport{DialContext: dial, MaxIdleConnsPerHost: maxInspections}}}
}

// Close closes the client's idle connections.
func (c *Client) Close() {
	c.ping.close()
	c.http.CloseIdleConnections()
}

// HasSocket reports whether the socket path refers to a socket.
func (c *Client) HasSocket() bool {
	info, err := os.Stat(c.socket)
	return err == nil && info.Mode().Type() == os.ModeSocket
}

// SocketMasked reports whether the socket path refers to something other than a socket, such as /dev/null. It returns
// false if the path does not exist, because the socket may still be created.
func (c *Client) SocketMasked() bool {
	info, err := os.Stat(c.socket)
	return err == nil && info.Mode().Type() != os.ModeSocket
}

// SocketStale reports whether the socket exists but refuses connections, which means that the engine that created it
// has exited. Unlike other methods, it connects unconditionally, so call it only while handling a call from the engine,
// when an engine is known to be running.
func (c *Client) SocketStale(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	conn, err := new(net.Dialer).DialContext(ctx, "unix", c.socket)
	if err == nil {
		conn.Close()
	}
	return c.HasSocket() && errors.Is(err, syscall.ECONNREFUSED) // connecting to /dev/null returns the same error
}

// Error is an error response from the engine API.
type Error struct {
	Status  int
	Message string
}

func (e *Error) Error() string {
	return fmt.Sprintf("the Docker API returned status %d: %s", e.Status, e.Message)
}

// call performs one request with the default timeout. The path must not contain an API version.
func (c *Client) call(ctx context.Context, method, path string, query url.Values, body, answer any) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	return c.do(ctx, method, path, query, body, answer)
}

// do is like call, but is limited only by ctx.
func (c *Client) do(ctx context.Context, method, path string, query url.Values, body, answer any) error {
	resp, err := c.send(ctx, method, path, query, body)
	if err != nil {
		return err
	}
	defer drain(resp)
	if answer == nil {
		return nil
	}
	if err := json.NewDecoder(io.LimitReader(resp.Body, maxResponseSize)).Decode(answer); err != nil {
		return fmt.Errorf("read Docker's response to %s %s: %w", method, path, err)
	}
	return nil
}

// roundTrip sends one request and returns the response, whose body the caller must close.
func (c *Client) roundTrip(ctx context.Context, method, path string, query url.Values, body any) (*http.Response, error) {
	var text []byte
	if body != nil {
		var err error
		if text, err = json.Marshal(body); err != nil {
			return nil, err
		}
	}
	at := url.URL{Scheme: "http", Host: "docker", Path: path, RawQuery: query.Encode()}
	req, err := http.NewRequestWithContext(ctx, method, at.String(), bytes.NewReader(text))
	if err != nil {
		return nil, err
	}
	req.Header.Set("Content-Type", "application/json")
	resp, err := c.http.Do(req)
	if err != nil {
		if failed := (*url.Error)(nil); errors.As(err, &failed) {
			err = failed.Err // omit the URL, which is meaningless for a Unix socket
		}
		return nil, err
	}
	return resp, nil
}

// responseError returns nil if the status is 2xx. Otherwise, it closes the body and returns an *Error.
func responseError(resp *http.Response) error {
	if resp.StatusCode/100 == 2 {
		return nil
	}

	defer drain(resp)
	var failed struct {
		Message string `json:"message"`
	}
	_ = json.NewDecoder(io.LimitReader(resp.Body, maxResponseSize)).Decode(&failed) // if there is no message, the status is enough
	return &Error{Status: resp.StatusCode, Message: failed.Message}
}

// drain reads and closes the rest of a response body, so that the connection can be reused.
func drain(resp *http.Response) {
	_, _ = io.Copy(io.Discard, resp.Body)
	resp.Body.Close()
}

// eventOverlap is how far in the past an event stream starts. The engine sends the response header before it subscribes
// to its own events, and it may drop the last events when it closes a stream.
const eventOverlap = time.Second

// mirrorEvents is the filter for the events that a Mirror needs. It excludes exec events, because health checks generate more of
// them than all other events combined.
const mirrorEvents = `{"type": {"container": true, "network": true, "volume": true},
	"event": {"create": true, "destroy": true, "prune": true, "start": true, "die": true, "rename": true, "health_status": true,
		"connect": true, "disconnect": true, "kill": true, "pause": true, "unpause": true}}`

// event contains the fields of an engine event that identify the affected object.
type event struct {
	Type, Action string
	TimeNano     int64
	Actor        struct {
		ID string // container ID, network ID or volume name
		// Attributes also has the labels of a container. The fields of a struct would match labels that differ only in case.
		Attributes map[string]string
	}
}

// events opens an event stream that the engine closes at the time until.
func (c *Client) events(ctx context.Context, since, until time.Time) (io.ReadCloser, error) {
	moment := func(t time.Time) string { return fmt.Sprintf("%d.%09d", t.Unix(), t.Nanosecond()) }
	resp, err := c.send(ctx, http.MethodGet, "/events", url.Values{
		"filters": {mirrorEvents}, "since": {moment(since)}, "until": {moment(until)},
	}, nil)
	if err != nil {
		return nil, err
	}
	return resp.Body, nil
}

// Info contains system information about the engine.
type Info struct {
	ServerVersion       string
	DockerRootDir       string
	DefaultAddressPools []AddressPool // pools for networks without --subnet; empty means the built-in defaults
	RegistryConfig      struct{ InsecureRegistryCIDRs []Lenient[netip.Prefix] }
}

// RequiresTLSOnLoopback reports whether a registry at 127.0.0.1 needs a trusted certificate. Since Docker Engine 29.10,
// it does if insecure-registries is set and omits that address (moby, daemon/pkg/registry/config.go).
func (i Info) RequiresTLSOnLoopback() bool {
	return !slices.ContainsFunc(i.RegistryConfig.InsecureRegistryCIDRs, func(p Lenient[netip.Prefix]) bool {
		return p.Value.Contains(netip.AddrFrom4([4]byte{127, 0, 0, 1}))
	})
}

// AddressPool is an entry of default-address-pools.
type AddressPool struct {
	Base Lenient[netip.Prefix] // Docker Engine 28 reports "invalid Prefix" after a reload.
}

// Info returns system information about the engine.
func (c *Client) Info(ctx context.Context) (Info, error) {
	var out Info
	return out, c.call(ctx, http.MethodGet, "/info", nil, nil, &out)
}
