package names

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// Publisher adds container names to the endpoint records from the driver, and publishes the result through gossip.
type Publisher struct {
	Local   Local
	Gossip  Gossip
	Aliases *Aliases // may be nil

	changed notify.List

	mu        sync.Mutex
	driver    []cluster.Record // the driver's records, without names
	published []cluster.Record
	byKey     records                          // published, indexed by key
	unnamed   map[cluster.EndpointID]time.Time // endpoints whose container name is unknown, and since when
	truncated string                           // a container whose names were not all published

	hasPublished bool // the driver has called Publish
}

// Publish replaces all records of this host.
func (p *Publisher) Publish(driver []cluster.Record) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.driver = driver
	p.hasPublished = true
	p.publish()
}

// Run republishes the records whenever the engine reports a container change, until ctx is canceled. It also notifies
// the Service, because such a change can affect which names a sandbox sees.
func (p *Publisher) Run(ctx context.Context, containersChanged <-chan struct{}) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-containersChanged:
		}
		p.Republish()
		p.changed.Notify()
	}
}

// Republish publishes the records again with the current names.
func (p *Publisher) Republish() {
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.driver != nil { // until the driver has published, the records of the previous run remain valid
		p.publish()
	}
}

func (p *Publisher) publish() {
	known := map[cluster.EndpointID]engine.Endpoint{}
	for id, e := range p.Local.Endpoints() {
		known[cluster.EndpointIDOf(id)] = e
	}
	records, unnamed := slices.Clone(p.driver), map[cluster.EndpointID]time.Time{}
	p.truncated = ""
	for i, r := range records {
		if r.Endpoint == (cluster.EndpointID{}) {
			continue
		}
		if e, ok := known[r.Endpoint]; ok {
			records[i].Name = e.Name
			records[i].Names = cluster.NamesOf(e.Names)
			records[i].Waiting = e.NotHealthy || e.Draining
			records[i].Draining = e.Draining && !e.NotHealthy
			if len(records[i].Names.List()) < len(e.Names) {
				p.truncated = e.Name
			}
		} else if name := p.Local.NameFromRequest(r); name != "" {
			records[i].Name, records[i].Names = name, cluster.NamesOf([]string{name})
			records[i].Waiting = p.byKey[r.Key()].Waiting // A drained container that has exited must not return to the answers.
		} else if since, ok := p.unnamed[r.Endpoint]; ok {
			unnamed[r.Endpoint] = since
		} else {
			unnamed[r.Endpoint] = time.Now()
		}
	}
	p.unnamed = unnamed
	p.addServices(records, known)
	if cut := limitNames(records); cut != "" {
		p.truncated = cut
	}
	p.Gossip.Publish(records)
	if slices.Equal(records, p.published) {
		return
	}
	p.published, p.byKey = records, make(map[cluster.RecordKey]cluster.Record, len(records))
	for _, r := range records {
		p.byKey[r.Key()] = r
	}
	p.changed.Notify()
}

// addServices sets the names that only network policies use.
func (p *Publisher) addServices(records []cluster.Record, known map[cluster.EndpointID]engine.Endpoint) {
	var tasks []string
	for _, r := range records {
		if task := known[r.Endpoint].Task; task != "" {
			tasks = append(tasks, task)
		}
	}

	var aliases map[string]TaskAliases
	if p.Aliases != nil {
		aliases = p.Aliases.of(tasks)
	}

	for i, r := range records {
		e := known[r.Endpoint]

		names := slices.Clone(e.Services)
		for _, alias := range aliases[e.Task][e.Network] {
			if !slices.Contains(names, alias) {
				names = append(names, alias)
			}
		}

		records[i].Services, _ = cluster.NamesOf(names).Cut(cluster.ServicesMax)
		records[i].ServicesPending = e.Task != "" && aliases[e.Task] == nil
	}
}

// limitNames truncates the longest lists of names until the total fits within cluster.HostNamesMax. Every container
// keeps at least its first name. It returns the name of a container that lost names, or "".
func limitNames(records []cluster.Record) (cut string) {
	const oneName = 256
	for limit := cluster.NamesMax / 2; limit >= oneName && namesSize(records) > cluster.HostNamesMax; limit /= 2 {
		for i, r := range records {
			if kept, rest := r.Names.Cut(limit); rest != "" {
				records[i].Names, cut = kept, r.Name
			}
		}
	}
	return cut
}

func namesSize(records []cluster.Record) (size int) {
	for _, r := range records {
		size += len(r.Names)
	}
	return size
}

// hasEndpoints reports whether the driver has provided the endpoints of this host.
func (p *Publisher) hasEndpoints() bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	return p.hasPublished
}

// hasAllNames reports whether the published records contain all local containers with all their names.
func (p *Publisher) hasAllNames() bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	return p.hasPublished && !slices.ContainsFunc(p.published, lacksNames)
}

func lacksNames(r cluster.Record) bool {
	return r.Endpoint != (cluster.EndpointID{}) && !r.HasAllNames()
}

// Unnamed returns the number of containers whose name has been unknown for longer than d.
func (p *Publisher) Unnamed(d time.Duration) (n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, since := range p.unnamed {
		if time.Since(since) > d {
			n++
		}
	}
	return n
}

// Truncated returns the name of a container that has more names than could be published, or "".
func (p *Publisher) Truncated() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.truncated
}

// Subscribe returns a new channel that is signaled when the result of Records may have changed.
func (p *Publisher) Subscribe() <-chan struct{} { return p.changed.Subscribe() }

// Records returns the most recently published records. The caller must not modify the map.
func (p *Publisher) Records() map[cluster.RecordKey]cluster.Record {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.byKey
}
