package names

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/names/claim"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// ClaimHost provides what a Claimer needs to know about its host. It is implemented in plugin/naming.
type ClaimHost interface {
	// FirstPool returns the first pool of a cluster network.
	FirstPool(network uint32) cluster.PoolKey
	// NetworkID returns the ID of a cluster network, or 0 if it does not exist.
	NetworkID(claim.Network) uint32
	// HasData reports whether data may still exist and may be used again.
	HasData(container.Storage) bool
	SaveClaims(StoredClaims) error
}

// StoredClaims is what a Claimer stores.
type StoredClaims struct {
	Book claim.Book `json:"claims,omitempty"`
	// Inherited contains the endpoints that existed when the host began to keep claims, until the engine has reported them.
	Inherited []cluster.EndpointID `json:"inherited,omitempty"`
}

// Claimer keeps the claims of this host; see package claim.
type Claimer struct {
	self      cluster.HostID
	host      ClaimHost
	log       logrus.FieldLogger
	directory *Directory
	unsaved   chan struct{}
	saving    sync.Mutex // prevents an older state from replacing a newer one

	mu        sync.Mutex
	stored    StoredClaims
	isNew     bool // nothing was stored, and the driver has not provided its endpoints
	uses      []claim.Use
	published cluster.NameClaims
}

// NewClaimer returns a Claimer. stored is nil if the host has never kept claims.
func NewClaimer(self cluster.HostID, host ClaimHost, stored *StoredClaims, log logrus.FieldLogger) *Claimer {
	c := &Claimer{self: self, host: host, log: log, unsaved: make(chan struct{}, 1), isNew: stored == nil}
	if stored != nil {
		c.stored = *stored
	}

	return c
}

// addTo updates the claims for the described records of this host, and returns the records with the claims.
func (c *Claimer) addTo(described []cluster.Record, known map[cluster.EndpointID]*engine.Endpoint) []cluster.Record {
	c.mu.Lock()
	defer c.mu.Unlock()

	var inherited []cluster.EndpointID
	c.uses = nil

	for _, r := range described {
		isInherited := r.Endpoint != (cluster.EndpointID{}) && (c.isNew || slices.Contains(c.stored.Inherited, r.Endpoint))

		if e := known[r.Endpoint]; e == nil && isInherited {
			inherited = append(inherited, r.Endpoint)
		} else if u, isRelevant := c.useOf(r, e); isRelevant {
			u.IsInherited = isInherited
			c.uses = append(c.uses, u)
		}
	}

	if c.isNew || len(inherited) != len(c.stored.Inherited) {
		notify.Send(c.unsaved)
	}

	c.isNew = false
	c.stored.Inherited = inherited

	if c.published = c.update(); c.published == "" {
		return described
	}

	i := slices.IndexFunc(described, func(r cluster.Record) bool { return r.Key() == cluster.RecordKey{} })
	if i < 0 {
		return append(described, cluster.Record{NameClaims: c.published})
	}

	described[i].NameClaims = c.published

	return described
}

// useOf describes a container that has local data or is a replica. e may be nil.
func (c *Claimer) useOf(r cluster.Record, e *engine.Endpoint) (u claim.Use, isRelevant bool) {
	if e == nil {
		return u, false
	}

	data, isReplica := e.NamespaceData()
	if len(data) == 0 && !isReplica {
		return u, false
	}

	isUnique := func(name string) bool { return name == cluster.ShortID(e.Container) }

	return claim.Use{
		Network: claim.Network{Pool: c.host.FirstPool(r.Network), Name: e.NetworkName},
		ID:      r.Network,
		Names:   slices.DeleteFunc(container.DNSNames(r), isUnique),
		Project: e.Labels[cluster.ComposeProject],
		Data:    data,
	}, true
}

// update returns the current claims. The caller must hold c.mu.
func (c *Claimer) update() cluster.NameClaims {
	book, published := c.stored.Book.Update(c.situation())
	if !reflect.DeepEqual(book, c.stored.Book) {
		c.stored.Book = book
		notify.Send(c.unsaved)
	}

	return published
}

func (c *Claimer) situation() claim.Situation {
	return claim.Situation{
		Self: c.self, Now: time.Now(), Uses: c.uses,
		IDOf: c.host.NetworkID, Exists: c.host.HasData, Contest: c.directory.contest, Runs: c.directory.hostsWithData,
	}
}

// current returns the claims that follow from the directory, and reports whether they have yet to be published.
func (c *Claimer) current() (claims cluster.NameClaims, isUnpublished bool) {
	c.mu.Lock()
	defer c.mu.Unlock()

	claims = c.update()

	return claims, claims != c.published
}

// Run stores the claims after each change until ctx is canceled, so that a slow disk delays no names.
func (c *Claimer) Run(ctx context.Context) error {
	var retry <-chan time.Time

	for ctx.Err() == nil || len(c.unsaved) > 0 {
		select {
		case <-ctx.Done():
			continue
		case <-c.unsaved:
		case <-retry:
		}

		retry = nil
		if err := c.save(); err != nil {
			c.log.WithError(err).Warn("cannot store which names belong to local data; retrying")
			retry = time.After(time.Minute)
		}
	}

	return nil
}

func (c *Claimer) save() error {
	c.saving.Lock()
	defer c.saving.Unlock()

	c.mu.Lock()
	stored := c.stored
	c.mu.Unlock()

	return c.host.SaveClaims(stored)
}

// errNoData is returned for the promotion of a container that claims no name.
var errNoData = errors.New("it has no local data, or is a replica, so its names already lead to it")

// Promote makes a running local container the original for all its names, and returns those names.
func (s *Service) Promote(ctx context.Context, endpoints []engine.Endpoint) (names []string, err error) {
	if names, err = s.cfg.Publisher.promote(endpoints); err != nil {
		return nil, err
	}

	return names, s.Sync(ctx)
}

func (p *Publisher) promote(endpoints []engine.Endpoint) (names []string, err error) {
	c := p.Claims
	p.Republish() // The container may have just started.

	var promoted []claim.Use

	for key, r := range p.Records() {
		i := slices.IndexFunc(endpoints, func(e engine.Endpoint) bool { return cluster.EndpointIDOf(e.ID) == key.Endpoint })
		if i < 0 {
			continue
		}

		if u, _ := c.useOf(r, &endpoints[i]); len(u.Data) > 0 {
			promoted = append(promoted, u)
			names = append(names, u.Names...)
		}
	}

	if len(promoted) == 0 {
		return nil, errNoData
	}

	c.mu.Lock()
	c.stored.Book = c.stored.Book.Promote(c.situation(), promoted)
	c.mu.Unlock()

	p.Republish()

	if err := c.save(); err != nil {
		notify.Send(c.unsaved)
		return nil, fmt.Errorf("the promotion lasts only until the plugin restarts, because it cannot be stored: %w; repair the disk, and repeat the command", err)
	}

	slices.Sort(names)

	return slices.Compact(names), nil
}
