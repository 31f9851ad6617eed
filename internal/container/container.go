// Package container decides who a container is, and whether it is ready for new connections. It is pure.
//
// The container's own host makes the decision with [Describe], and publishes it in the gossip record of each endpoint. DNS,
// service addresses, allow lists and traces read the record with the other functions, so all features and all hosts agree.
//
// A container has no name until that name is known, and is not ready until its health is known.
package container

import (
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Report is what the engine says about a running container in one network.
type Report struct {
	Container   string   // container ID
	Name        string   // as shown by docker ps
	Names       []string // the names that Docker's resolver answers, starting with Name
	Aliases     []string // in the order in which they were requested
	VolumesFrom []string
	Labels      map[string]string // including those of the image
	Ports       []Port            // the exposed ports; see LowestPorts
	Created     time.Time
	Data        []Storage // where the container can write data that only its host has

	// These fields are needed only if DependsOnLabels returns true.
	ImageLabels    map[string]string // nil if the engine no longer has the image
	NetworkLabels  map[string]string
	NetworkOptions map[string]string
	IsNetworkNewer bool // the network was created after the container

	Health      string // status of the health check, if there is one
	Paused      bool
	StopSignal  string
	StopTimeout *int              // in seconds; nil for the default, and negative for no limit
	Signals     map[int]time.Time // when the engine last sent each signal since the container started
}

// Process describes how the main process of a container was started.
type Process struct {
	Args, Env []string
	Dir       string
}

// Facts is everything that a host knows about the container of an endpoint.
type Facts struct {
	Now time.Time

	// Report is nil until the container has started, after it has exited, and while the engine boots.
	Report *Report
	// RequestedName is the container name in Docker's request for the address. Only engine 29 and later send it.
	RequestedName string
	// SocketMasked is set if the user withholds the Docker socket, so that no report will follow.
	SocketMasked bool
	// IsStillStopping is set if the container is overdue and has closed its ports, as during docker stop -t 3600.
	IsStillStopping bool

	// TaskAliases are the aliases of a Swarm task in the network. They are valid once a manager has answered.
	TaskAliases        []string
	ManagerHasAnswered bool
}

// Describe returns the record of an endpoint with the names and the readiness of its container. isCut is set if the record
// has no room for some DNS names.
func Describe(r cluster.Record, f Facts) (described cluster.Record, isCut bool) {
	c := f.Report
	if c == nil {
		// The name resolves at once, unless a container that is known to be ready shares it.
		r.Name = f.RequestedName
		r.Names = cluster.NamesOf([]string{f.RequestedName})
		r.Waiting = f.RequestedName != "" && !f.SocketMasked

		return r, false
	}

	names, services := c.splitNames(f.TaskAliases)

	r.Name = c.Name
	r.Names = cluster.NamesOf(names)
	r.Services, _ = cluster.NamesOf(Distinct(services)).Cut(cluster.ServicesMax)
	r.ServicesPending = c.Task() != "" && !f.ManagerHasAnswered

	readiness := c.readiness(f)
	r.Waiting = readiness != Ready
	r.Draining = readiness == Draining

	return r, len(r.Names.List()) < len(names)
}

// splitNames returns the names that resolve to the container, and the other names of its service.
func (c *Report) splitNames(taskAliases []string) (names, services []string) {
	service := c.Labels[ComposeService]

	switch c.origin() {
	case swarmTask:
		service = c.Labels[swarmService]
		services = []string{service}
		if c.owns(swarmStack) {
			services = append(services, strings.TrimPrefix(service, c.Labels[swarmStack]+"_"))
		}

		return c.Names, append(services, taskAliases...)

	case composeOneOff:
		return c.Names, []string{service}

	case composeHook:
		// A hook acts for its service, for example in a database migration, but does not run the server.
		for _, name := range c.Names {
			if name == c.Name || name == cluster.ShortID(c.Container) {
				names = append(names, name)
			} else {
				services = append(services, name)
			}
		}

		return names, services

	case composeReplica:
		// Adding a service address or a reader recreates the network, after which no container would have that name.
		if c.isConnectedWithoutName() && c.isNamedInOption() {
			return append(slices.Clone(c.Names), service), nil
		}
	}

	return c.Names, nil
}

func (c *Report) hasName(name string) bool {
	return slices.ContainsFunc(c.Names, func(own string) bool { return strings.EqualFold(own, name) })
}

// Distinct removes case-insensitive duplicates from names. It also removes the empty name and "localhost", which always
// refers to the querying container itself.
func Distinct(names []string) (out []string) {
	seen := map[string]bool{"": true, "localhost": true}

	for _, name := range names {
		if key := strings.ToLower(name); !seen[key] {
			seen[key] = true
			out = append(out, name)
		}
	}

	return out
}
