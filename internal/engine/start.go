package engine

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"sync"
	"time"
)

const (
	// pingTime is far more than a running engine needs for a ping, which takes no lock.
	pingTime = 2 * time.Second
	// startTime limits a request that waits for an engine to boot, or for a container to start.
	startTime = 10 * time.Minute
)

// ping is the request by which Booting watches the engine.
type ping struct {
	mu     sync.Mutex
	sent   time.Time
	done   chan struct{} // nil while there is no request
	cancel context.CancelFunc
}

// Booting reports whether the engine accepts connections without answering them. An engine does that while it starts the
// containers that have a restart policy (moby, daemon/command/daemon.go). Only the first call during a boot waits.
func (c *Client) Booting(ctx context.Context) bool {
	p := &c.ping
	p.mu.Lock()
	if p.done == nil {
		request, cancel := context.WithTimeout(context.Background(), startTime)
		done := make(chan struct{})
		p.sent, p.done, p.cancel = time.Now(), done, cancel
		go func() {
			defer close(done)
			defer cancel()
			_ = c.exchange(request, http.MethodGet, "/_ping", nil, nil, nil) // An engine that fails is not booting either.
			p.mu.Lock()
			defer p.mu.Unlock()
			p.done = nil
		}()
	}
	done, rest := p.done, pingTime-time.Since(p.sent)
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

// listed is a container in a list.
type listed struct {
	ID              string `json:"Id"`
	State           string
	HostConfig      struct{ NetworkMode string }
	NetworkSettings struct {
		Networks map[string]struct{ NetworkID, MacAddress string } // by name
	}
}

// listAll lists the containers that pass the filters, running or not. A list does not wait for the lock of a container
// that is starting, as an inspection does.
func (c *Client) listAll(ctx context.Context, filters map[string][]string) ([]listed, error) {
	text, err := json.Marshal(filters)
	if err != nil {
		return nil, err
	}
	var out []listed
	if err := c.call(ctx, http.MethodGet, "/containers/json", url.Values{"all": {"1"}, "filters": {string(text)}}, nil, &out); err != nil {
		return nil, fmt.Errorf("list containers: %w", err)
	}
	return out, nil
}

// FirstMAC returns the --mac-address of a container that is starting for the first time, in the network whose ID matches.
// The MAC is empty if the user chose none. For other containers known is false, because the list then shows the MAC in use
// (moby, daemon/container/view.go).
func (c *Client) FirstMAC(ctx context.Context, name string, matches func(networkID string) bool) (mac string, known bool, err error) {
	found, err := c.listAll(ctx, map[string][]string{"name": {"^/?" + regexp.QuoteMeta(name) + "$"}, "status": {"created"}})
	if err != nil || len(found) != 1 {
		return "", false, err
	}
	networks, err := c.Networks(ctx)
	for _, n := range networks {
		for key, at := range found[0].NetworkSettings.Networks { // The key is what the user wrote: a name or a prefix of the ID.
			if matches(n.ID) && (key == n.Name || strings.HasPrefix(n.ID, key) && len(key) >= 12) {
				return at.MacAddress, true, nil
			}
		}
	}
	return "", false, err
}

// Failed is a container with a restart policy that has run before, and whose last start failed.
type Failed struct {
	ID, Name string
	Error    string // of the last start
	Shares   string // name or ID of the container whose network namespace it uses, if any
}

// Failed lists such containers, if they are in a network whose ID matches or use the network namespace of another container.
func (c *Client) Failed(ctx context.Context, matches func(networkID string) bool) ([]Failed, error) {
	stopped, err := c.listAll(ctx, map[string][]string{"status": {"created", "exited", "restarting"}})
	if err != nil {
		return nil, err
	}
	var out []Failed
	for _, l := range stopped {
		shares, relevant := strings.CutPrefix(l.HostConfig.NetworkMode, "container:")
		if !relevant {
			shares = ""
		}
		for _, at := range l.NetworkSettings.Networks {
			relevant = relevant || matches(at.NetworkID)
		}
		if !relevant {
			continue
		}
		var in struct {
			Name  string
			State struct {
				Error     string
				StartedAt time.Time
			}
			HostConfig struct{ RestartPolicy struct{ Name string } }
		}
		err := c.call(ctx, http.MethodGet, "/containers/"+l.ID+"/json", nil, nil, &in)
		if failed, ok := errors.AsType[*Error](err); ok && failed.Status == http.StatusNotFound {
			continue
		} else if err != nil {
			return nil, fmt.Errorf("inspect container %s: %w", short(l.ID), err)
		}
		if policy := in.HostConfig.RestartPolicy.Name; policy != "" && policy != "no" && in.State.Error != "" && !in.State.StartedAt.IsZero() {
			out = append(out, Failed{l.ID, strings.TrimPrefix(in.Name, "/"), in.State.Error, shares})
		}
	}
	return out, nil
}

// Start starts a container. It succeeds if the container is running already.
func (c *Client) Start(ctx context.Context, id string) error {
	ctx, cancel := context.WithTimeout(ctx, startTime)
	defer cancel()
	err := c.exchange(ctx, http.MethodPost, "/containers/"+id+"/start", nil, nil, nil)
	if failed, ok := errors.AsType[*Error](err); ok && failed.Status == http.StatusNotModified {
		return nil
	}
	return err
}
