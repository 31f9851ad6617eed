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
	"strings"
	"syscall"
	"time"
)

const (
	callTime  = 5 * time.Second // of one request
	answerMax = 64 << 20        // bytes
)

// Client asks the engine behind a socket, and never starts one.
type Client struct {
	socket   string
	presence *presence
	http     http.Client
	ping     ping
}

// New returns a client. Neither the socket nor an engine need be there yet.
func New(socket string) *Client {
	return newClient(socket, findEngine, func(ctx context.Context) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", socket)
	})
}

func newClient(socket string, find func() (string, error), connect func(context.Context) (net.Conn, error)) *Client {
	p := &presence{find: find}
	dial := func(ctx context.Context, _, _ string) (net.Conn, error) {
		id, err := p.check()
		if err != nil {
			return nil, err
		}
		conn, err := connect(ctx)
		if err != nil {
			return nil, err
		}
		return &watched{Conn: conn, closed: func() { p.closes(id) }, active: time.Now()}, nil
	}
	return &Client{socket: socket, presence: p, http: http.Client{Transport: &http.Transport{DialContext: dial, MaxIdleConnsPerHost: inspectors}}}
}

// Close closes the connections that are kept for the next call.
func (c *Client) Close() {
	c.ping.close()
	c.http.CloseIdleConnections()
}

// Given reports whether there is a socket.
func (c *Client) Given() bool {
	info, err := os.Stat(c.socket)
	return err == nil && info.Mode().Type() == os.ModeSocket
}

// Withheld reports whether something else stands for the socket, such as /dev/null. One that is not there may come yet.
func (c *Client) Withheld() bool {
	info, err := os.Stat(c.socket)
	return err == nil && info.Mode().Type() != os.ModeSocket
}

// Left reports whether the socket is there, and nobody serves it: the engine that made it ended. It connects in any case,
// and is for the moment in which an engine calls, which runs then.
func (c *Client) Left(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, callTime)
	defer cancel()
	conn, err := new(net.Dialer).DialContext(ctx, "unix", c.socket)
	if err == nil {
		conn.Close()
	}
	return c.Given() && errors.Is(err, syscall.ECONNREFUSED) // as /dev/null says, too
}

// Error is an answer of the engine that is no success.
type Error struct {
	Status  int
	Message string
}

func (e *Error) Error() string {
	return fmt.Sprintf("the Docker API returned status %d: %s", e.Status, e.Message)
}

// call does one request. Without a version in its path, an engine answers as the newest version that it knows, which
// all engines from 20.10 on do (moby, daemon/server/middleware/version.go).
func (c *Client) call(ctx context.Context, method, path string, query url.Values, body, answer any) error {
	ctx, cancel := context.WithTimeout(ctx, callTime)
	defer cancel()
	return c.exchange(ctx, method, path, query, body, answer)
}

// exchange is a call that may last as long as ctx.
func (c *Client) exchange(ctx context.Context, method, path string, query url.Values, body, answer any) error {
	resp, err := c.send(ctx, method, path, query, body)
	if err != nil {
		return err
	}
	defer done(resp)
	if answer == nil {
		return nil
	}
	if err := json.NewDecoder(io.LimitReader(resp.Body, answerMax)).Decode(answer); err != nil {
		return fmt.Errorf("read Docker's response to %s %s: %w", method, path, err)
	}
	return nil
}

// send returns a successful response, which the caller closes. Any other one is an *Error.
func (c *Client) send(ctx context.Context, method, path string, query url.Values, body any) (*http.Response, error) {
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
			err = failed.Err // without the address, which means nothing on a socket
		}
		return nil, err
	}
	if resp.StatusCode/100 == 2 {
		return resp, nil
	}
	defer done(resp)
	var failed struct {
		Message string `json:"message"`
	}
	_ = json.NewDecoder(io.LimitReader(resp.Body, answerMax)).Decode(&failed) // without a message, the status must do
	return nil, &Error{Status: resp.StatusCode, Message: failed.Message}
}

// done reads what is left of a response, so that its connection serves the next call.
func done(resp *http.Response) {
	_, _ = io.Copy(io.Discard, resp.Body)
	resp.Body.Close()
}

// overlap is how far back a stream of events begins: an engine answers before it listens to its own events, and when it
// ends a stream, it may drop the last ones.
const overlap = time.Second

// containerEvents leave out the commands in containers: those of health checks make more events than all else.
const containerEvents = `{"type": {"container": true, "network": true},
	"event": {"start": true, "die": true, "rename": true, "health_status": true, "connect": true, "disconnect": true}}`

// event has those fields of an event that say which container it is about.
type event struct {
	Type, Action string
	TimeNano     int64
	Actor        struct {
		ID         string // of the container or network
		Attributes struct {
			Container string // that a network was connected to
		}
	}
}

// events opens a stream of events, which the engine is to end at a moment.
func (c *Client) events(ctx context.Context, filters string, until time.Time) (io.ReadCloser, error) {
	moment := func(t time.Time) string { return fmt.Sprintf("%d.%09d", t.Unix(), t.Nanosecond()) }
	resp, err := c.send(ctx, http.MethodGet, "/events", url.Values{
		"filters": {filters}, "since": {moment(time.Now().Add(-overlap))}, "until": {moment(until)},
	}, nil)
	if err != nil {
		return nil, err
	}
	return resp.Body, nil
}

// Info is what an engine says of itself.
type Info struct {
	ServerVersion       string
	DockerRootDir       string
	DefaultAddressPools []struct{ Base netip.Prefix } // from which networks without a subnet get one; empty: as the engine has them
}

// Info asks an engine about itself.
func (c *Client) Info(ctx context.Context) (Info, error) {
	var out Info
	return out, c.call(ctx, http.MethodGet, "/info", nil, nil, &out)
}

// Plugin is a managed plugin, as it was installed.
type Plugin struct {
	ID        string `json:"Id"`
	Name      string // with its tag, as networks name it
	Reference string `json:"PluginReference"` // see Pulled
	Enabled   bool
	Config    struct {
		Interface struct{ Socket string }
		Mounts    []Mount                 // what the engine mounts: those of Settings stay behind after an upgrade
		Env       []struct{ Name string } // what may be set
	}
	Settings struct {
		Mounts []Mount
		Env    []string
	}
}

// Pulled reports whether the plugin came from a registry. Its reference begins with that then. The reference of one that was
// made on this host is what its user typed, and Docker Hub may have a stranger's under it (moby, plugin/backend_linux.go).
func (p Plugin) Pulled() bool {
	registry, _, found := strings.Cut(p.Reference, "/")
	return found && (strings.ContainsAny(registry, ".:") || registry == "localhost")
}

// Setting returns the value of a variable, and whether the plugin has one of that name.
func (p Plugin) Setting(name string) (value string, known bool) {
	for _, e := range p.Config.Env {
		known = known || e.Name == name
	}
	for _, e := range p.Settings.Env {
		if v, ok := strings.CutPrefix(e, name+"="); ok {
			value = v
		}
	}
	return value, known
}

// Mount is a place of the host in a plugin.
type Mount struct{ Name, Source string }

// Plugin looks up a managed plugin by its id or name.
func (c *Client) Plugin(ctx context.Context, id string) (Plugin, error) {
	var p Plugin
	return p, c.call(ctx, http.MethodGet, "/plugins/"+url.PathEscape(id)+"/json", nil, nil, &p)
}

// Plugins lists the managed plugins.
func (c *Client) Plugins(ctx context.Context) ([]Plugin, error) {
	var out []Plugin
	return out, c.call(ctx, http.MethodGet, "/plugins", nil, nil, &out)
}
