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

// Publisher adds the names of this host's containers to what the driver publishes of their endpoints.
type Publisher struct {
	Local  Local
	Gossip Gossip

	changed notify.List

	mu        sync.Mutex
	driver    []cluster.Record // without names
	published []cluster.Record
	byKey     records                          // the same
	unnamed   map[cluster.EndpointID]time.Time // containers of which no name is known, and since when
	cut       string                           // a container that has more names than others are told
}

// Publish takes all records of this host.
func (p *Publisher) Publish(driver []cluster.Record) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.driver = driver
	p.publish()
}

// Run publishes again whenever the engine tells of other containers, until ctx ends. That may also change who sees whom.
func (p *Publisher) Run(ctx context.Context, containersChanged <-chan struct{}) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-containersChanged:
		}
		p.mu.Lock()
		if p.driver != nil { // else the driver has not looked yet, and what earlier runs published still counts
			p.publish()
		}
		p.mu.Unlock()
		p.changed.Notify()
	}
}

func (p *Publisher) publish() {
	known := map[cluster.EndpointID]engine.Endpoint{}
	for id, e := range p.Local.Endpoints() {
		known[cluster.EndpointIDOf(id)] = e
	}
	records, unnamed := slices.Clone(p.driver), map[cluster.EndpointID]time.Time{}
	p.cut = ""
	for i, r := range records {
		if r.Endpoint == (cluster.EndpointID{}) {
			continue
		}
		if e, ok := known[r.Endpoint]; ok {
			records[i].Name, records[i].Names, records[i].Waiting = e.Name, cluster.NamesOf(e.Names), e.Waiting
			if len(records[i].Names.List()) < len(e.Names) {
				p.cut = e.Name
			}
		} else if name := p.Local.NameByCall(r); name != "" {
			records[i].Name, records[i].Names = name, cluster.NamesOf([]string{name})
		} else if since, ok := p.unnamed[r.Endpoint]; ok {
			unnamed[r.Endpoint] = since
		} else {
			unnamed[r.Endpoint] = time.Now()
		}
	}
	p.unnamed = unnamed
	if cut := limitNames(records); cut != "" {
		p.cut = cut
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

// limitNames shortens the longest lists of names until all names fit into cluster.HostNamesMax. Every container keeps at least
// its first name. The result is a container that lost names, or "".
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

// Unnamed counts the containers of which no name is known for some time.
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

// Cut returns a container that has more names than others are told, if there is one.
func (p *Publisher) Cut() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.cut
}

// Records returns what was published last, not to be changed.
func (p *Publisher) Records() map[cluster.RecordKey]cluster.Record {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.byKey
}
