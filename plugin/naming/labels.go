package naming

import (
	"cmp"
	"context"
	"fmt"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/labels"
	"github.com/isthmus-net/isthmus/internal/labels/api"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// labelInterval is the minimum time between two updates of the views, so that a burst of changes causes few of them.
const labelInterval = 50 * time.Millisecond

// labelService implements the option labels.NAME for the local readers.
type labelService struct {
	service *Service
	server  *api.Server
	changed chan struct{}
	started time.Time

	mu              sync.Mutex
	sources         labelSources
	selections      map[grant]labels.Selection
	unreportedSince map[cluster.EndpointID]time.Time
	proxies         map[string]*proxy // by sandbox
}

// grant is a reader name in a Docker network.
type grant struct{ network, reader string }

// labelSources is everything that the views depend on. Most changes in a cluster leave it equal.
type labelSources struct {
	isComplete bool
	networks   map[string]driver.DockerNetwork // those that have readers, by ID
	clients    []labelClient
	members    map[uint32][]container.Member // of the networks that have local readers
}

// labelClient is a local endpoint in a network that has readers.
type labelClient struct {
	sandbox   string
	network   string
	record    cluster.Record
	readers   []labels.Reader // those whose name the container has
	isPending bool            // the container may have further names
	isWaiting bool            // see labelService.waitingEndpoints
}

// readerOptions returns the labels options of the Docker networks that have any.
func (s *Service) readerOptions() map[string]labels.Options {
	out := map[string]labels.Options{}
	for id, n := range s.readerNetworks() {
		out[id] = n.Readers
	}

	return out
}

func (s *Service) readerNetworks() map[string]driver.DockerNetwork {
	out := map[string]driver.DockerNetwork{}
	for _, n := range s.Driver.DockerNetworks() {
		if n.Readers != "" {
			out[n.ID] = n
		}
	}

	return out
}

func labelNetwork(n driver.DockerNetwork) labels.Network {
	return labels.Network{ID: n.ID, Name: cmp.Or(n.Name, cluster.ShortID(n.ID)), Internal: n.Internal, IsShared: n.Everywhere}
}

// run keeps the views current until ctx is canceled.
func (l *labelService) run(ctx context.Context) error {
	defer l.server.Close()

	for {
		select {
		case <-ctx.Done():
			return nil
		case <-l.changed:
		}

		l.update()
		notify.Wait(ctx, nil, labelInterval)
	}
}

// update passes the current access of each sandbox to the server.
func (l *labelService) update() {
	l.mu.Lock()
	defer l.mu.Unlock()

	sources := l.service.labelSources()
	if reflect.DeepEqual(sources, l.sources) {
		return
	}

	l.sources = sources
	l.selections = sources.selections()
	l.noteUnreported()
	l.apply()
}

// apply builds the views from the selections. The caller must hold l.mu.
func (l *labelService) apply() {
	accesses := l.sources.accesses(l.selections)

	l.adaptToTraefik(accesses)
	l.server.Apply(accesses)
}

func (s *Service) labelSources() labelSources {
	networks := s.readerNetworks()
	if len(networks) == 0 {
		return labelSources{}
	}

	// The order ensures that the members are at least as new as the other fields.
	out := labelSources{isComplete: s.Resolver.IsComplete(), networks: networks, members: map[uint32][]container.Member{}}

	isWaiting := s.labels.waitingEndpoints()

	for _, e := range s.Driver.JoinedEndpoints() {
		if n, hasReaders := networks[e.Docker]; hasReaders {
			record := s.Resolver.LocalRecord(cluster.RecordKey{Network: e.Network, Endpoint: e.Endpoint})

			c := newLabelClient(e.Sandbox, n, record, s.SocketMasked())
			c.isWaiting = isWaiting[e.Endpoint]
			out.clients = append(out.clients, c)
		}
	}

	slices.SortFunc(out.clients, func(a, b labelClient) int {
		return cmp.Or(cmp.Compare(a.sandbox, b.sandbox), cmp.Compare(a.network, b.network))
	})

	for _, c := range out.clients {
		if id := networks[c.network].Cluster; len(c.readers) > 0 && out.members[id] == nil {
			out.members[id] = s.Resolver.Members(id)
		}
	}

	return out
}

// waitingEndpoints returns the endpoints that get no list, because this plugin has not reached any other host since it started.
// The kernel still forwards to the other hosts, so a reader that is older than the plugin must keep its routes. A newer reader has
// no routes to lose, and must work even if its host is the only one that has returned from a power failure.
func (l *labelService) waitingEndpoints() map[cluster.EndpointID]bool {
	if !l.service.Resolver.LacksHosts() {
		return nil
	}

	out := map[cluster.EndpointID]bool{}
	for id, e := range l.service.Endpoints() {
		out[cluster.EndpointIDOf(id)] = e.Started.Before(l.started)
	}

	return out
}

// newLabelClient identifies a container. Without the Docker socket, only the name in Docker's request is ever known.
func newLabelClient(sandbox string, n driver.DockerNetwork, record cluster.Record, isSocketMasked bool) labelClient {
	isReported := record.Listing != "" || isSocketMasked
	c := labelClient{sandbox: sandbox, network: n.ID, record: record, isPending: !isReported || record.ServicesPending}

	for _, reader := range n.Readers.Readers() {
		if isReported && reader.HasName(record) {
			c.readers = append(c.readers, reader)
		}
	}

	return c
}

// selections returns what each local reader sees. It returns nothing while containers may be missing.
func (src labelSources) selections() map[grant]labels.Selection {
	out := map[grant]labels.Selection{}

	for _, c := range src.clients {
		n := src.networks[c.network]

		for _, reader := range c.readers {
			key := grant{n.ID, reader.Name}
			if _, exists := out[key]; !exists && src.isComplete {
				out[key] = labels.Select(labelNetwork(n), reader, src.members[n.Cluster])
			}
		}
	}

	return out
}

// accesses returns the access of each sandbox.
func (src labelSources) accesses(selections map[grant]labels.Selection) map[string]api.Access {
	out := map[string]api.Access{}

	for _, c := range src.clients {
		access, exists := out[c.sandbox]

		mayRead := c.isPending || len(c.readers) > 0
		access.IsDenied = !mayRead && (access.IsDenied || !exists)

		if len(c.readers) > 0 && src.isComplete && !c.isWaiting {
			access.View = cmp.Or(access.View, &labels.View{})

			for _, reader := range c.readers {
				access.View.Add(labelNetwork(src.networks[c.network]), c.record, selections[grant{c.network, reader.Name}])
			}
		}

		out[c.sandbox] = access
	}

	return out
}

// noteUnreported records since when the readers have lacked each container that is still starting. The caller must hold l.mu.
func (l *labelService) noteUnreported() {
	since := map[cluster.EndpointID]time.Time{}

	for _, s := range l.selections {
		for _, m := range s.Unreported {
			since[m.Endpoint] = cmp.Or(l.unreportedSince[m.Endpoint], time.Now())
		}
	}

	l.unreportedSince = since
}

// syncLabels waits until the local containers of a network have the access that its current options grant.
func (s *Service) syncLabels(ctx context.Context, network uint32) error {
	s.labels.update()

	for _, e := range s.Driver.JoinedEndpoints() {
		if e.Network != network {
			continue
		}
		if err := s.labels.server.Await(ctx, e.Sandbox); err != nil {
			return fmt.Errorf("serve labels in container %s: %w", cmp.Or(s.ContainerIn(e.Sandbox), e.Addr.String()), err)
		}
	}

	return nil
}
