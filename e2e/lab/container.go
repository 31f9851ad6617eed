package lab

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/e2e/lab/boot"
)

// ErrNotFound is the error of [Host.Request] for the status 404.
var ErrNotFound = errors.New("404 Not Found")

// Request sends one request to the host's Engine API, which is much cheaper than the docker command. It encodes request
// and decodes response as JSON. Either may be nil.
func (h *Host) Request(ctx context.Context, method, path string, request, response any) error {
	if err := h.request(ctx, method, path, request, response); err != nil {
		return fmt.Errorf("%s: %s %s: %w", h.Name, method, path, err)
	}

	return nil
}

func (h *Host) request(ctx context.Context, method, path string, request, response any) error {
	var body bytes.Buffer
	if request != nil {
		if err := json.NewEncoder(&body).Encode(request); err != nil {
			return err
		}
	}

	req, err := http.NewRequestWithContext(ctx, method, "http://docker"+path, &body)
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")

	res, err := h.Client().Do(req)
	if err != nil {
		return err
	}
	defer res.Body.Close()

	answer, err := io.ReadAll(res.Body)
	if err != nil {
		return err
	}

	switch {
	case res.StatusCode == http.StatusNotFound:
		return fmt.Errorf("%w: %s", ErrNotFound, answer)
	case res.StatusCode >= http.StatusMultipleChoices:
		return fmt.Errorf("%s: %s", res.Status, answer)
	case response == nil:
		return nil
	}

	if err := json.Unmarshal(answer, response); err != nil {
		return fmt.Errorf("decode %.300q: %w", answer, err)
	}

	return nil
}

// Container is the part of the output of docker inspect that the lab and its tests use.
type Container struct {
	State struct {
		Status string
		Pid    int // in the host's PID namespace; changes with each start
	}
	Config struct {
		Hostname, User, WorkingDir string
		Env                        []string
	}
	HostConfig struct {
		PidMode     string
		SecurityOpt []string
	}
	NetworkSettings struct {
		Networks map[string]struct{ IPAddress, GlobalIPv6Address, MacAddress string }
	}
}

// Inspect returns the current state of a container.
func (h *Host) Inspect(ctx context.Context, container string) (Container, error) {
	var c Container
	err := h.Request(ctx, http.MethodGet, "/containers/"+container+"/json", nil, &c)

	return c, err
}

// Remove kills and removes a container. As with docker rm -f, a container that does not exist is not an error.
func (h *Host) Remove(ctx context.Context, container string) error {
	err := h.Request(ctx, http.MethodDelete, "/containers/"+container+"?force=1", nil, nil)
	if errors.Is(err, ErrNotFound) {
		return nil
	}

	return err
}

// ExecIn runs a command in a container and returns its output, like docker exec at a fraction of the CPU time. The command
// has the container's namespaces, files, environment and capabilities, and is killed when the container stops or ctx is
// canceled. It has neither the container's cgroup nor Docker's default seccomp profile, and the engine reports no event.
// Use docker exec if one of these matters.
func (h *Host) ExecIn(ctx context.Context, container string, args ...string) (string, error) {
	c, err := h.Inspect(ctx, container)
	if err != nil || !h.canEnter(c) {
		// Docker either runs the command, or reports why it cannot.
		return h.Docker(ctx, slices.Concat([]string{"exec", container}, args)...)
	}

	cmd := h.Command(ctx, boot.InContainer(c.State.Pid, c.environ(), args)...)

	return h.run(cmd, args)
}

// canEnter reports whether a container is running, and has no setting that only docker exec applies to a command.
func (h *Host) canEnter(c Container) bool {
	hasOwnProcessSettings := c.Config.User != "" || c.Config.WorkingDir != ""
	hasOwnIsolation := c.HostConfig.PidMode != "" || len(c.HostConfig.SecurityOpt) > 0
	if c.State.Status != "running" || hasOwnProcessSettings || hasOwnIsolation {
		return false
	}

	// With userns-remap, the container has its own user namespace, which a multithreaded process cannot join.
	ofContainer, containerErr := os.Readlink(h.Path(fmt.Sprintf("/proc/%d/ns/user", c.State.Pid)))
	ofHost, hostErr := os.Readlink(h.Path("/proc/1/ns/user"))

	return containerErr == nil && hostErr == nil && ofContainer == ofHost
}

// environ returns the environment that docker exec gives a command that runs as root.
func (c Container) environ() []string {
	env := slices.Clone(c.Config.Env)
	defaults := []string{"PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOSTNAME=" + c.Config.Hostname, "HOME=/root"}

	for _, variable := range defaults {
		name, _, _ := strings.Cut(variable, "=")

		isSet := slices.ContainsFunc(env, func(own string) bool { return strings.HasPrefix(own, name+"=") })
		if !isSet {
			env = append(env, variable)
		}
	}

	return env
}
