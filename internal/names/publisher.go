package names

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/labels"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// Publisher adds container names and labels to the endpoint records from the driver, and publishes the result through gossip.
type Publisher struct {
	Local   Local
	Gossip  Gossip
	Aliases *Aliases // may be nil
	Claims  *Claimer // may be nil
	// Readers returns the labels options of the Docker networks that have any, by network ID. It may be nil.
	Readers func() map[string]labels.Options
	// IsClosed reports whether a container has closed its ports. It is called for overdue containers only, and may be nil.
	IsClosed func(engine.Endpoint) bool

	changed notify.List

	mu        sync.Mutex
	driver    []cluster.Record // the driver's records, without names
	published []cluster.Record
	byKey     records                          // published, indexed by key
	unnamed   map[cluster.EndpointID]time.Time // endpoints that lack a report from the engine, and since when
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

// Run republishes the records whenever the engine reports a container change or a drain ends, until ctx is canceled. It also
// notifies the Service, because such a change can affect which names a sandbox sees.
func (p *Publisher) Run(ctx context.Context, containersChanged <-chan struct{}) error {
	var drainEnded <-chan time.Time

	for {
		select {
		case <-ctx.Done():
			return nil
		case <-containersChanged:
		case <-drainEnded:
		}

		drainEnded = p.nextDrainEnd() // Call it first, so that a drain that ends in between is published again.
		p.Republish()
		p.changed.Notify()
	}
}

// nextDrainEnd returns a channel that is signaled when the next drain ends, or nil if no drain will end.
func (p *Publisher) nextDrainEnd() <-chan time.Time {
	var ends []time.Time
	for _, e := range p.Local.Endpoints() {
		for _, c := range append([]engine.Endpoint{e}, e.Guests...) {
			if drain, isDraining := c.DrainAt(time.Now()); isDraining && !drain.Until.IsZero() {
				ends = append(ends, drain.Until)
			}
		}
	}

	if len(ends) == 0 {
		return nil
	}

	return time.After(time.Until(slices.MinFunc(ends, time.Time.Compare)))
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
	records := p.describe()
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

// describe returns the driver's records with the identities of their containers.
func (p *Publisher) describe() []cluster.Record {
	known := map[cluster.EndpointID]*engine.Endpoint{}
	for id, e := range p.Local.Endpoints() {
		known[cluster.EndpointIDOf(id)] = &e
	}

	aliases := p.taskAliases(known)
	records := slices.Clone(p.driver)
	unnamed := map[cluster.EndpointID]time.Time{}
	p.truncated = ""

	for i, r := range records {
		if r.Endpoint == (cluster.EndpointID{}) {
			continue
		}

		var facts container.Facts
		if e := known[r.Endpoint]; e != nil {
			byNetwork := aliases[e.Task()]
			data, _ := e.NamespaceData()
			r.LocalData = len(data) > 0
			facts = p.factsOf(e)
			facts.TaskAliases = byNetwork[e.Network]
			facts.ManagerHasAnswered = byNetwork != nil
		} else {
			facts = container.Facts{RequestedName: p.Local.NameFromRequest(r), SocketMasked: p.Local.SocketMasked()}
		}

		r, isCut := container.Describe(r, facts)
		if isCut {
			p.truncated = r.Name
		}
		if facts.Report == nil && (r.Names == "" || r.Waiting) {
			unnamed[r.Endpoint] = cmp.Or(p.unnamed[r.Endpoint], time.Now())
		}

		records[i] = r
	}
	p.unnamed = unnamed

	if p.Readers != nil {
		p.addListings(records, known, p.Readers())
	}
	if p.Claims != nil {
		records = p.Claims.addTo(records, known)
	}

	return records
}

func (p *Publisher) factsOf(e *engine.Endpoint) container.Facts {
	now := time.Now()
	isStillStopping := p.IsClosed != nil && e.IsOverdue(now) && p.IsClosed(*e)

	return container.Facts{Now: now, Report: &e.Report, IsStillStopping: isStillStopping}
}

// addListings adds the labels of the containers in networks that have readers. The oldest containers come first, so that a new
// container cannot take the budget of a running container.
func (p *Publisher) addListings(records []cluster.Record, known map[cluster.EndpointID]*engine.Endpoint, readers map[string]labels.Options) {
	type listedContainer struct {
		*engine.Endpoint
		record *cluster.Record // for a guest, the record of its owner
	}

	var listed []listedContainer
	for i, r := range records {
		if e := known[r.Endpoint]; e != nil && readers[e.Network] != "" {
			listed = append(listed, listedContainer{e, &records[i]})

			for j := range e.Guests {
				listed = append(listed, listedContainer{&e.Guests[j], &records[i]})
			}
		}
	}

	slices.SortStableFunc(listed, func(a, b listedContainer) int { return a.Started.Compare(b.Started) })

	var budget labels.Budget
	guests := map[*cluster.Record][]labels.Guest{}

	for _, c := range listed {
		owner := known[c.record.Endpoint]
		options := readers[owner.Network]

		if c.Endpoint == owner {
			c.record.Listing = budget.Describe(&c.Report, options)
			continue
		}

		described, _ := container.Describe(cluster.Record{}, p.factsOf(c.Endpoint))
		guests[c.record] = append(guests[c.record], budget.DescribeGuest(described, &c.Report, options))
	}

	for r := range guests {
		r.Listing = labels.WithGuests(*r, guests[r])
	}
}

// taskAliases returns the known aliases of the Swarm tasks in the driver's networks, and requests the missing aliases.
func (p *Publisher) taskAliases(known map[cluster.EndpointID]*engine.Endpoint) map[string]TaskAliases {
	if p.Aliases == nil {
		return nil
	}

	var tasks []string
	for _, r := range p.driver {
		if e := known[r.Endpoint]; e != nil && e.Task() != "" {
			tasks = append(tasks, e.Task())
		}
	}

	return p.Aliases.of(tasks)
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

// Unnamed returns the number of containers whose names or health have been unknown for longer than d.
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
