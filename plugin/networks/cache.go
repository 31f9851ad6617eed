package networks

import (
	"cmp"
	"sync"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
)

// cache holds the engine's latest network list and the network names in it. Status reports use this cache
// instead of querying the engine, which may be busy or stopped.
type cache struct {
	mu     sync.Mutex
	byID   map[string]string
	listed []engine.Network
}

// update replaces the cache with a new network list.
func (c *cache) update(listed []engine.Network) {
	names := make(map[string]string, len(listed))
	for _, l := range listed {
		names[l.ID] = l.Name
	}

	c.mu.Lock()
	defer c.mu.Unlock()

	c.byID = names
	c.listed = listed
}

// listing returns the engine's latest network list. The caller must not modify it.
func (c *cache) listing() []engine.Network {
	c.mu.Lock()
	defer c.mu.Unlock()

	return c.listed
}

// DisplayNames returns the names of the networks with the given IDs, falling back to the ID if the name is unknown.
func (c *cache) DisplayNames(ids []string) []string {
	c.mu.Lock()
	defer c.mu.Unlock()

	var out []string
	for _, id := range ids {
		out = append(out, cmp.Or(c.byID[id], cluster.ShortID(id)))
	}

	return out
}

// AddNames adds the known network names to a report.
func (c *cache) AddNames(networks []driver.NetworkStatus) []driver.NetworkStatus {
	c.mu.Lock()
	defer c.mu.Unlock()

	for i := range networks {
		for _, id := range networks[i].Docker {
			if name := c.byID[id]; name != "" {
				if networks[i].Names == nil {
					networks[i].Names = map[string]string{}
				}
				networks[i].Names[id] = name
			}
		}
	}

	return networks
}
