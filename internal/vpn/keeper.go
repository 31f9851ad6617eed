package vpn

import (
	"errors"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/sandbox/routing"
)

const (
	// resyncInterval limits how often Keep compares a sandbox with the desired state. The next call can be ten seconds away,
	// and a deleted object must return within 15 s.
	resyncInterval = 4 * time.Second

	// releaseDelay is how long the protection outlasts its endpoint. When a container stops, Docker removes its networks one at
	// a time, while the containers that share its network namespace still run.
	releaseDelay = 4 * time.Second
)

// Keeper maintains the objects of the local clients and gateways. It holds nothing open, and is safe for concurrent use.
type Keeper struct {
	dir string // see sandbox.Open
	now func() time.Time

	mu      sync.Mutex
	members map[string]*member // by the name of the table
}

// NewKeeper returns a Keeper for the sandboxes in dir.
func NewKeeper(dir string) *Keeper {
	return &Keeper{dir: dir, now: time.Now, members: map[string]*member{}}
}

func tableName(endpoint string) string { return TablePrefix + cluster.ShortID(endpoint) }

// Keep updates the sandboxes of the given endpoints, which are keyed by ID. The protection of an endpoint ends after that
// endpoint has been passed without a sandbox. If it merely disappears, as it does in a reset, its protection stays in force.
func (k *Keeper) Keep(want map[string]Endpoint) {
	k.mu.Lock()
	defer k.mu.Unlock()

	now := k.now()
	joined := map[string]bool{}

	for id, e := range want {
		name := tableName(id)
		m := k.members[name]

		if e.Sandbox == "" {
			if m != nil {
				m.left = now
			}

			continue
		}

		if m == nil || m.Sandbox != e.Sandbox || !m.left.IsZero() {
			m = &member{Endpoint: e, table: inetTable(name), sandbox: nftconn.Sandbox{Path: e.Sandbox, Dir: k.dir}}
			k.members[name] = m
		}

		joined[name] = true

		if !now.Before(m.due) {
			m.update(now)
		}
	}

	for name, m := range k.members {
		switch {
		case joined[name]:
		case m.left.IsZero():
			delete(k.members, name)
		case now.Sub(m.left) >= releaseDelay:
			delete(k.members, name)
			_ = k.remove(m.Sandbox, name) // The driver finds a remaining table, and calls Release.
		}
	}
}

// Expire makes the next call of Keep check all sandboxes.
func (k *Keeper) Expire() {
	k.mu.Lock()
	defer k.mu.Unlock()

	for _, m := range k.members {
		m.due = time.Time{}
	}
}

// StatusOf returns the result of the last update of an endpoint.
func (k *Keeper) StatusOf(endpoint string) Status {
	k.mu.Lock()
	defer k.mu.Unlock()

	if m := k.members[tableName(endpoint)]; m != nil {
		return m.status
	}

	return Status{Err: ErrNoSandbox}
}

// Release ends the protection of an endpoint that has left its sandbox without the knowledge of Keep.
func (k *Keeper) Release(path, table string) error {
	k.mu.Lock()
	defer k.mu.Unlock()

	if k.members[table] != nil {
		return nil
	}

	return k.remove(path, table)
}

// remove deletes a table. It also deletes the rules and routes, unless a later endpoint has taken the sandbox over.
func (k *Keeper) remove(path, table string) error {
	box := nftconn.Sandbox{Path: path, Dir: k.dir}

	err := box.Enter(func(c *nftconn.Conn) error {
		others, err := otherTables(c, table)
		if err == nil && len(others) == 0 {
			err = routing.WithNetlink(release)
		}
		if err != nil {
			return err
		}

		c.RemoveTable(inetTable(table))

		return c.Flush()
	})
	if errors.Is(err, ErrNoSandbox) {
		return nil
	}

	return err
}
