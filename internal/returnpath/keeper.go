package returnpath

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/google/nftables"
	"github.com/vishvananda/netlink"

	"github.com/isthmus-net/isthmus/internal/conntrack"
	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/sandbox"
	"github.com/isthmus-net/isthmus/internal/sandbox/routing"
)

// An incomplete update is repeated after minRetry plus the time since the last change divided by retryDivisor. Docker adds
// the interface after Join, and Engine 27 and earlier create even the sandbox later.
const (
	minRetry     = 20 * time.Millisecond
	retryDivisor = 8
)

// Keeper maintains the objects in the sandboxes. It holds nothing open, and is safe for concurrent use.
type Keeper struct {
	dir  string // see sandbox.Open
	wake chan struct{}

	mu         sync.Mutex
	containers map[string]*container // by the file name of the sandbox, because its directory can have several paths
}

// container is the state of one sandbox. A container without paths remains only until its objects are removed.
type container struct {
	sandbox nftconn.Sandbox
	paths   []Path

	changed time.Time
	due     time.Time // of the next update
	err     error     // of the last update
}

// NewKeeper returns a Keeper for the sandboxes in dir.
func NewKeeper(dir string) *Keeper {
	return &Keeper{dir: dir, wake: make(chan struct{}, 1), containers: map[string]*container{}}
}

// Keep applies the changes since its last call. The argument and the returned errors are keyed by sandbox.
func (k *Keeper) Keep(want map[string][]Path) map[string]error {
	k.mu.Lock()
	defer k.mu.Unlock()

	isWanted := map[*container]bool{}

	for path, paths := range want {
		c := k.containerOf(path)
		c.setPaths(paths)
		isWanted[c] = true
	}

	for _, c := range k.containers {
		if !isWanted[c] {
			c.setPaths(nil)
		}
	}

	k.updateDue()
	notify.Send(k.wake)

	errs := map[string]error{}
	for _, c := range k.containers {
		if c.err != nil {
			errs[c.sandbox.Path] = c.err
		}
	}

	return errs
}

// Expire requests an update of all sandboxes.
func (k *Keeper) Expire() {
	k.mu.Lock()
	defer k.mu.Unlock()

	for _, c := range k.containers {
		c.expire()
	}

	notify.Send(k.wake)
}

// Release requests the removal of the objects that an earlier process has left in a sandbox, unless Keep has paths for it.
func (k *Keeper) Release(path string) {
	k.mu.Lock()
	defer k.mu.Unlock()

	k.containerOf(path)
	notify.Send(k.wake)
}

// Run repeats incomplete updates and restores deleted objects, until ctx is canceled.
func (k *Keeper) Run(ctx context.Context) error {
	for {
		k.mu.Lock()
		pause := k.updateDue()
		k.mu.Unlock()

		if !notify.Wait(ctx, k.wake, pause) {
			return nil
		}
	}
}

// containerOf returns the state of a sandbox. The state of an unknown sandbox has no paths, and its update is due.
func (k *Keeper) containerOf(path string) *container {
	name := filepath.Base(path)
	if k.containers[name] == nil {
		k.containers[name] = &container{sandbox: nftconn.Sandbox{Path: path, Dir: k.dir}}
	}

	return k.containers[name]
}

// updateDue runs the updates that are due, and returns the time until the next one.
func (k *Keeper) updateDue() time.Duration {
	pause := time.Hour

	for name, c := range k.containers {
		if !time.Now().Before(c.due) {
			c.update()
		}

		if len(c.paths) == 0 && c.err == nil {
			delete(k.containers, name)
			continue
		}

		pause = min(pause, max(time.Until(c.due), minRetry))
	}

	return pause
}

func (c *container) setPaths(paths []Path) {
	if slices.Equal(c.paths, paths) {
		return
	}

	c.paths = paths
	c.sandbox = nftconn.Sandbox{Path: c.sandbox.Path, Dir: c.sandbox.Dir} // The table is no longer current.
	c.expire()
}

func (c *container) expire() {
	c.changed = time.Now()
	c.due = time.Time{}
}

func (c *container) update() {
	isComplete := false

	c.err = c.sandbox.Update(true, func(conn *nftconn.Conn, untouched bool) error {
		if !untouched {
			if err := writeTable(conn, c.paths); err != nil {
				return fmt.Errorf("write nftables table %s: %w", TableName, err)
			}
		}

		return routing.WithNetlink(func(h *netlink.Handle) (err error) {
			isComplete, err = setRouting(h, c.paths)
			return err
		})
	})
	if errors.Is(c.err, sandbox.ErrNone) {
		c.err = nil
	}

	pause := nftconn.ResyncInterval
	if !isComplete {
		pause = min(pause, minRetry+time.Since(c.changed)/retryDivisor)
	}

	c.due = time.Now().Add(pause)
}

func writeTable(c *nftconn.Conn, paths []Path) error {
	table := &nftables.Table{Name: TableName, Family: nftables.TableFamilyINet}

	if len(paths) == 0 {
		c.RemoveTable(table)
		return c.Flush()
	}

	content := render(paths)
	if c.Has(table, content) {
		return nil
	}

	if err := c.Replace(table, content); err != nil {
		return err
	}

	// The table enables connection tracking, and depends on the direction of each entry.
	finish := conntrack.TrackSockets()
	if err := c.Flush(); err != nil {
		return err
	}

	return finish()
}
