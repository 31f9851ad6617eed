package cli

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// console holds the global options of all commands: the plugin's socket and the output format.
type console struct {
	Program
	json   bool
	socket string // empty means that the socket is detected automatically
}

// show prints v as JSON if --json is set, and otherwise calls render.
func (c *console) show(cmd *cobra.Command, v any, render func(io.Writer)) error {
	if !c.json {
		render(screenOf(cmd.OutOrStdout()))
		return nil
	}
	e := json.NewEncoder(cmd.OutOrStdout())
	e.SetIndent("", "  ")
	return e.Encode(v)
}

// get connects to the plugin and fetches the report called name.
func get[T any](ctx context.Context, c *console, name string) (T, error) {
	var v T
	plugin, err := Connect(ctx, c.socket)
	if err == nil {
		err = plugin.Get(ctx, name, &v)
	}
	return v, err
}

// managedSockets matches the sockets of managed plugins on the host, which are under Docker's --exec-root.
const managedSockets = "/run/*/plugins/*/isthmus.sock"

// ErrNoPlugin indicates that no plugin is listening on this host.
var ErrNoPlugin = errors.New("the isthmus plugin is not running on this host")

// errInterrupted indicates that a change may be incomplete.
var errInterrupted = errors.New("the request to the plugin was interrupted")

// packagedService is the unit file of the package. It exists only if the package is installed.
const packagedService = "/usr/lib/systemd/system/isthmus.service"

// noPlugin wraps ErrNoPlugin with advice on how to start the plugin.
func noPlugin() error {
	if disk.Exists(packagedService) {
		return fmt.Errorf("%w; run `systemctl start isthmus`", ErrNoPlugin)
	}
	return fmt.Errorf("%w; run `docker plugin enable --timeout 0 isthmus`, or pass the socket of isthmus serve with --socket", ErrNoPlugin)
}

// Client sends requests to the plugin on this host.
type Client struct {
	socket string
	http   http.Client
}

// Connect returns a client for the plugin that listens on the named socket. If named is empty, it tries the default
// sockets of the package, the binary and managed plugins, and fails unless exactly one is listening.
func Connect(ctx context.Context, named string) (*Client, error) {
	switch sockets := listening(ctx, named); {
	case len(sockets) == 1:
		return clientOf(sockets[0]), nil
	case len(sockets) > 1:
		return nil, fmt.Errorf("several isthmus plugins are running (%s); run `isthmus doctor`, or select one with --socket", sockets)
	case accessDenied(named):
		return nil, errors.New("only root can use the socket of the plugin; put sudo before the command")
	case named != "":
		return nil, fmt.Errorf("%w: nothing is listening on %s", ErrNoPlugin, named)
	}
	return nil, noPlugin()
}

// accessDenied reports whether this user cannot tell if a plugin is listening, for lack of access to its socket.
func accessDenied(named string) bool {
	socket := cmp.Or(named, config.PluginSocket)

	// The sockets of managed plugins are in subdirectories, which have to be listed.
	listDenied := named == "" && errors.Is(unix.Access(filepath.Dir(socket), unix.R_OK), unix.EACCES)

	return listDenied || errors.Is(unix.Access(socket, unix.W_OK), unix.EACCES)
}

func notIsthmusError(socket string) error {
	return fmt.Errorf("the program that listens on %s is not isthmus. Check --socket", socket)
}

// listening returns the sockets on which a plugin listens. If named is not empty, it is the only candidate.
func listening(ctx context.Context, named string) (sockets []string) {
	candidates := []string{named}
	if named == "" {
		candidates, _ = filepath.Glob(managedSockets)
		candidates = append([]string{config.PluginSocket}, candidates...)
	}
	for _, path := range candidates {
		if c, err := new(net.Dialer).DialContext(ctx, "unix", path); err == nil {
			c.Close()
			sockets = append(sockets, path)
		}
	}
	return sockets
}

func clientOf(socket string) *Client {
	dial := func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", socket)
	}

	return &Client{socket: socket, http: http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}}}
}

// Get fetches a report and decodes it into out.
func (c *Client) Get(ctx context.Context, name string, out any) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	return c.do(ctx, http.MethodGet, name, nil, out)
}

// Post requests a change and decodes the result into out.
func (c *Client) Post(ctx context.Context, name string, in, out any) error {
	timeout := 2 * time.Minute
	if name == "leave" {
		timeout = report.LeaveTimeout
	}

	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return c.Await(ctx, name, in, out)
}

// Await is like Post, but has no timeout. Use it for changes whose duration grows with the size of the cluster.
func (c *Client) Await(ctx context.Context, name string, in, out any) error {
	body, err := json.Marshal(in)
	if err != nil {
		return err
	}
	return c.do(ctx, http.MethodPost, name, body, out)
}

func (c *Client) do(ctx context.Context, method, name string, body []byte, out any) error {
	req, err := http.NewRequestWithContext(ctx, method, "http://isthmus"+report.Path+name, bytes.NewReader(body))
	if err != nil {
		return err
	}
	resp, err := c.http.Do(req)
	if err != nil && method == http.MethodPost {
		return fmt.Errorf("%w (%w); run the command again", errInterrupted, errors.Unwrap(err))
	}
	if err != nil {
		return fmt.Errorf("query the plugin: %w", err)
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil {
		return fmt.Errorf("query the plugin: %w", err)
	}
	if resp.StatusCode == http.StatusNotFound && !bytes.Contains(b, []byte(`"Err"`)) {
		return notIsthmusError(c.socket)
	}
	if resp.StatusCode != http.StatusOK {
		return responseError(resp.Status, b)
	}
	if err := json.Unmarshal(b, out); err != nil {
		return fmt.Errorf("decode the plugin's response: %w; check that this command is not older than the plugin", err)
	}
	return nil
}

// responseError converts an unsuccessful HTTP response to an error.
func responseError(status string, body []byte) error {
	var response struct{ Err string }
	if json.Unmarshal(body, &response) == nil && response.Err != "" {
		return errors.New(response.Err)
	}
	return fmt.Errorf("query the plugin: unexpected status %s", status)
}
