package main

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strings"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// The kinds of groups whose hosts have no plugin.
const (
	dockerBridge  = "bridge"
	dockerOverlay = "overlay"
)

// The networks of a group.
const (
	mainNetwork  = "app"
	otherNetwork = "other"
)

const hostsPerGroup = 3

// A group is a cluster with one kind of network, and the results of its measurements.
type group struct {
	kind string // one of Docker's drivers, or a mode of isthmus

	peer  *densityHost // has both networks; it is the leader, so that the measured hosts have equal roles
	small *densityHost // runs fewContainers in otherNetwork
	full  *densityHost // runs many containers in mainNetwork

	// Results of the small host.
	smallStart usage
	smallIdle  usage
	bridgeIdle usage // with many additional containers in a bridge network

	// Results of the full host.
	fullStart      usage
	remoteStart    usage // a start on the peer
	unrelatedStart usage // a start on the small host
	fullIdle       usage
	advertiseIdle  usage

	emptyMemory, lastMemory, peakMemory int64 // of the full host's plugin, in bytes
}

func newGroup(kind string, hosts []*lab.Host) *group {
	return &group{
		kind:  kind,
		peer:  &densityHost{Host: hosts[0]},
		small: &densityHost{Host: hosts[1]},
		full:  &densityHost{Host: hosts[2]},
	}
}

func (g *group) usesPlugin() bool { return g.kind != dockerBridge && g.kind != dockerOverlay }

// prepare forms the cluster and creates its networks.
func (g *group) prepare(ctx context.Context, ref string) error {
	for _, h := range []*densityHost{g.small, g.full} {
		if err := h.findDaemons(ctx); err != nil {
			return err
		}
	}

	switch g.kind {
	case dockerBridge:
		return g.createNetworks(ctx, "-d bridge")
	case dockerOverlay:
		return g.prepareSwarm(ctx)
	default:
		return g.preparePlugins(ctx, ref)
	}
}

func (g *group) prepareSwarm(ctx context.Context) error {
	if err := lab.SwarmOf(ctx, g.peer.Host, g.small.Host, g.full.Host); err != nil {
		return err
	}

	return g.peer.createNetworks(ctx, "-d overlay --attachable", mainNetwork, otherNetwork)
}

func (g *group) preparePlugins(ctx context.Context, ref string) (err error) {
	if err := install(ctx, []*lab.Host{g.peer.Host, g.small.Host, g.full.Host}, ref, "METRICS="+metricsAddress); err != nil {
		return err
	}

	if err := g.createNetworks(ctx, "-d "+driver+" --ipam-driver "+driver+" -o mode="+g.kind); err != nil {
		return err
	}

	for _, h := range []*densityHost{g.small, g.full} {
		if err := h.awaitPlugin(ctx); err != nil {
			return err
		}
	}

	g.emptyMemory, err = anonymousMemory(g.full.pluginPID)

	return err
}

func (g *group) createNetworks(ctx context.Context, flags string) error {
	if err := g.peer.createNetworks(ctx, flags, mainNetwork, otherNetwork); err != nil {
		return err
	}

	if err := g.small.createNetworks(ctx, flags, otherNetwork); err != nil {
		return err
	}

	return g.full.createNetworks(ctx, flags, mainNetwork)
}

// A densityHost is a host whose containers are named c0, c1 and so on.
type densityHost struct {
	*lab.Host
	running   int // number of running containers
	pluginPID int // in the machine's PID namespace; 0 if no plugin is measured

	daemonStats []string // the files /proc/PID/stat of dockerd and containerd
}

func (h *densityHost) findDaemons(ctx context.Context) error {
	for _, name := range []string{"dockerd", "containerd"} {
		pid, err := h.Exec(ctx, "pgrep", "--oldest", "--exact", name)
		if err != nil {
			return err
		}

		h.daemonStats = append(h.daemonStats, h.Path("/proc/"+pid+"/stat"))
	}

	return nil
}

func (h *densityHost) createNetworks(ctx context.Context, flags string, names ...string) error {
	subnets := map[string]string{mainNetwork: "10.61.0.0/16", otherNetwork: "10.62.0.0/16"}

	for _, name := range names {
		command := fmt.Sprintf("network create %s --subnet %s %s", flags, subnets[name], name)
		if _, err := h.Docker(ctx, strings.Fields(command)...); err != nil {
			return err
		}
	}

	return nil
}

// awaitPlugin waits until the cluster is complete, and finds the plugin's process.
func (h *densityHost) awaitPlugin(ctx context.Context) error {
	c, err := newPluginClient(ctx, h.Host)
	if err != nil {
		return err
	}
	defer c.dir.Close()

	if err := c.awaitVoters(ctx, hostsPerGroup); err != nil {
		return err
	}

	h.pluginPID, err = listenerPID(c.socket)

	return err
}

// restartPlugin changes a setting of the plugin while the containers keep running.
func (h *densityHost) restartPlugin(ctx context.Context, setting string) error {
	for _, args := range [][]string{
		{"plugin", "disable", "--force", driver},
		{"plugin", "set", driver, setting},
		{"plugin", "enable", driver},
	} {
		if _, err := h.Docker(ctx, args...); err != nil {
			return err
		}
	}

	return h.awaitPlugin(ctx)
}

// fill starts count more containers in a network, and creates spare containers for startNext.
func (h *densityHost) fill(ctx context.Context, network string, count, spare int) error {
	config := fmt.Sprintf(`{"Image": %q, "Cmd": ["sleep", "100000"], "HostConfig": {"NetworkMode": %q}}`, lab.Image, network)
	for i := range count + spare {
		if err := h.request(ctx, http.MethodPost, fmt.Sprintf("/containers/create?name=c%d", h.running+i), config); err != nil {
			return err
		}
	}

	for range count {
		if err := h.startNext(ctx); err != nil {
			return err
		}
	}

	return nil
}

func (h *densityHost) startNext(ctx context.Context) error {
	path := fmt.Sprintf("/containers/c%d/start", h.running)
	h.running++

	return h.request(ctx, http.MethodPost, path, "")
}

// trim removes the newest containers until count remain.
func (h *densityHost) trim(ctx context.Context, count int) error {
	for h.running > count {
		h.running--
		if err := h.request(ctx, http.MethodDelete, fmt.Sprintf("/containers/c%d?force=1", h.running), ""); err != nil {
			return err
		}
	}

	return nil
}

// request calls the Engine API directly, because the docker command would compete for the CPUs.
func (h *densityHost) request(ctx context.Context, method, path, body string) error {
	req, err := http.NewRequestWithContext(ctx, method, "http://docker"+path, strings.NewReader(body))
	if err != nil {
		return err
	}
	req.Header.Set("Content-Type", "application/json")

	res, err := h.Client().Do(req)
	if err != nil {
		return fmt.Errorf("call the engine of %s: %w", h.Name, err)
	}
	defer res.Body.Close()

	text, err := io.ReadAll(res.Body)
	if res.StatusCode >= http.StatusMultipleChoices {
		return fmt.Errorf("%s %s on %s: %s: %s", method, path, h.Name, res.Status, text)
	}

	return err
}
