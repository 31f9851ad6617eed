package engine

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

const (
	// pingTimeout is far longer than a running engine needs to answer a ping, which takes no locks.
	pingTimeout = 2 * time.Second
	// startTimeout limits a request that waits for the engine to boot or for a container to start.
	startTimeout = 10 * time.Minute
)

// ErrBooting is returned by the methods that do not wait for an engine that is booting.
var ErrBooting = errors.New("the engine does not answer requests until it has started its containers")

// ping is the outstanding request that Booting uses to watch the engine.
type ping struct {
	mu     sync.Mutex
	sent   time.Time
	done   chan struct{} // nil while no request is outstanding
	cancel context.CancelFunc
}

// Booting reports whether the engine accepts connections but does not answer requests. The engine is in this state
// while it starts the containers that have a restart policy (moby, daemon/command/daemon.go). Only the first call
// during a boot blocks.
func (c *Client) Booting(ctx context.Context) bool {
	p := &c.ping
	p.mu.Lock()
	if p.done == nil {
		request, cancel := context.WithTimeout(context.Background(), startTimeout)
		done := make(chan struct{})
		p.sent, p.done, p.cancel = time.Now(), done, cancel
		go func() {
			defer close(done)
			defer cancel()
			_ = c.do(request, http.MethodGet, "/_ping", nil, nil, nil) // Any response or error means that the engine is not booting.
			p.mu.Lock()
			defer p.mu.Unlock()
			p.done = nil
		}()
	}
	done, rest := p.done, pingTimeout-time.Since(p.sent)
	p.mu.Unlock()
	select {
	case <-done:
	case <-ctx.Done():
	case <-time.After(rest):
		return true
	}
	return false
}

func (p *ping) close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.cancel != nil {
		p.cancel()
	}
}

// containerSummary is an entry in the engine's container list.
type containerSummary struct {
	ID         string   `json:"Id"`
	Names      []string // includes the names of links, which contain a second slash
	State      string
	Labels     map[string]string
	Mounts     []mount
	HostConfig struct {
		NetworkMode   string
		RestartPolicy struct{ Name string } // only in an inspection
	}
	NetworkSettings struct {
		Networks map[string]struct{ NetworkID, EndpointID, MacAddress string } // keyed by network name
	}
}

func (s containerSummary) isRunning() bool {
	return s.State == "running" || s.State == "paused" || s.State == "restarting"
}

func (s containerSummary) container() Container {
	c := newContainer(s.name(), s.Labels, s.Mounts)
	for key, at := range s.NetworkSettings.Networks {
		c.Networks[key] = Connection{at.NetworkID, at.EndpointID}
	}

	return c
}

// networkIDs returns the sorted IDs of a container's networks. The engine has no ID for a network in which the container
// has never run, so such a network is looked up among known.
func (s containerSummary) networkIDs(known []Network) (ids []string) {
	for key, at := range s.NetworkSettings.Networks {
		id := at.NetworkID
		if i := slices.IndexFunc(known, func(n Network) bool { return n.isCalled(key) }); id == "" && i >= 0 {
			id = known[i].ID
		}

		ids = append(ids, id)
	}
	slices.Sort(ids)

	return ids
}

// networkContainer returns the NAME of --network container:NAME, or "".
func (s containerSummary) networkContainer() string {
	if name, shares := strings.CutPrefix(s.HostConfig.NetworkMode, "container:"); shares {
		return name
	}

	return ""
}

// listAll returns the running and stopped containers that match the filters. Unlike an inspection, a list request does
// not wait for the lock of a starting container.
func (c *Client) listAll(ctx context.Context, filters map[string][]string) ([]containerSummary, error) {
	text, err := json.Marshal(filters)
	if err != nil {
		return nil, err
	}
	var out []containerSummary
	if err := c.call(ctx, http.MethodGet, "/containers/json", url.Values{"all": {"1"}, "filters": {string(text)}}, nil, &out); err != nil {
		return nil, fmt.Errorf("list containers: %w", err)
	}
	return out, nil
}

// FirstMAC returns the --mac-address of a container that is starting for the first time, on the network whose ID
// satisfies matches. mac is empty if the user did not specify one. known is false for containers that have run before,
// because the list then shows the MAC address in use instead of the configured one (moby, daemon/container/view.go).
func (c *Client) FirstMAC(ctx context.Context, name string, matches func(networkID string) bool) (mac string, known bool, err error) {
	found, err := c.listAll(ctx, map[string][]string{"name": {"^/?" + regexp.QuoteMeta(name) + "$"}, "status": {"created"}})
	if err != nil || len(found) != 1 {
		return "", false, err
	}
	networks, err := c.Networks(ctx)
	for _, n := range networks {
		for key, at := range found[0].NetworkSettings.Networks {
			if matches(n.ID) && n.isCalled(key) {
				return at.MacAddress, true, nil
			}
		}
	}
	return "", false, err
}

// Restarting returns the short IDs of the containers that the engine is restarting because of their restart policy. It
// works during such a start.
func (c *Client) Restarting(ctx context.Context) (ids []string, err error) {
	listed, err := c.listAll(ctx, map[string][]string{"status": {"restarting"}})
	for _, l := range listed {
		ids = append(ids, cluster.ShortID(l.ID))
	}

	return ids, err
}

// Stopped returns the IDs of all stopped containers. Their networks are no criterion, because a failed start may have
// disconnected them.
func (c *Client) Stopped(ctx context.Context) (ids []string, err error) {
	listed, err := c.listAll(ctx, map[string][]string{"status": {"created", "exited", "restarting"}})
	for _, l := range listed {
		ids = append(ids, l.ID)
	}

	return ids, err
}

// FailedContainer is a container that has a restart policy, has run before, and failed to start the last time.
type FailedContainer struct {
	ID, Name          string
	Error             string    // error of the last start
	Started, Finished time.Time // of the last run
	Networks          []string  // IDs, sorted
	NetworkContainer  string    // name or ID of the container whose network namespace it shares, if any
	Disconnected      bool      // the failed start removed a network from its configuration
}

// joinFailure matches the errors that occur while a container joins the network of a plugin.
var joinFailure = regexp.MustCompile(`NetworkDriver\.(Join|\w+ExternalConnectivity)|failed to add interface is-`)

// disconnects reports whether a start that failed with the given error has removed a network from its container. Engine
// 29 and later do that if the container cannot join the network (moby, daemon/container_operations.go).
func (c *Client) disconnects(ctx context.Context, failure string) (bool, error) {
	if !joinFailure.MatchString(failure) {
		return false, nil
	}

	keeps, err := c.IsBefore(ctx, 29)

	return err == nil && !keeps, err
}

// IsBefore reports whether the engine is older than a major version. A development build counts as the newest version.
func (c *Client) IsBefore(ctx context.Context, version int) (bool, error) {
	info, err := c.Info(ctx)
	if err != nil {
		return false, err
	}

	text, _, _ := strings.Cut(info.ServerVersion, ".")
	major, err := strconv.Atoi(text)

	return err == nil && major >= 20 && major < version, nil
}

// Failure inspects a container. It returns nil unless the container is a FailedContainer.
func (c *Client) Failure(ctx context.Context, id string) (*FailedContainer, error) {
	var in struct {
		containerSummary
		Name  string
		State struct {
			Error                 string
			Running, Restarting   bool
			StartedAt, FinishedAt Lenient[time.Time]
		}
	}

	err := c.call(ctx, http.MethodGet, "/containers/"+id+"/json", nil, nil, &in)
	if isNotFound(err) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("inspect container %s: %w", cluster.ShortID(id), err)
	}

	policy := in.HostConfig.RestartPolicy.Name
	isRunning := in.State.Running && !in.State.Restarting
	if policy == "" || policy == "no" || isRunning || in.State.Error == "" || in.State.StartedAt.Value.IsZero() {
		return nil, nil
	}

	networks, err := c.Networks(ctx)
	if err != nil {
		return nil, err
	}

	disconnected, err := c.disconnects(ctx, in.State.Error)
	if err != nil {
		return nil, err
	}

	return &FailedContainer{
		ID:               id,
		Name:             strings.TrimPrefix(in.Name, "/"),
		Error:            in.State.Error,
		Started:          in.State.StartedAt.Value,
		Finished:         in.State.FinishedAt.Value,
		Networks:         in.networkIDs(networks),
		NetworkContainer: in.networkContainer(),
		Disconnected:     disconnected,
	}, nil
}

// Start starts a container. It succeeds if the container is running already.
func (c *Client) Start(ctx context.Context, id string) error {
	ctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	err := c.do(ctx, http.MethodPost, "/containers/"+id+"/start", nil, nil, nil)
	if failed, ok := errors.AsType[*Error](err); ok && failed.Status == http.StatusNotModified {
		return nil
	}
	return err
}
