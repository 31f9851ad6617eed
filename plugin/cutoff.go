package plugin

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/ipam"
)

// cutOff cuts this host's containers off from other hosts while the cluster refuses the host, or while its stored
// leases are in doubt: others may use the same addresses then.
type cutOff struct {
	ledger *ledger.Ledger
	ipam   *ipam.IPAM
	driver *driver.Driver
	log    logrus.FieldLogger

	mu sync.Mutex // one update at a time, so that the last one has the newest state
}

// confirmEvery is how often a removed host tries to tell the cluster that it is cut off.
const confirmEvery = 10 * time.Second

func (c *cutOff) Run(ctx context.Context) error {
	agreed, addresses := c.ledger.Subscribe(), c.ipam.Subscribe()
	confirmed := false
	var again <-chan time.Time // nil before the first try
	for {
		if c.update().Refused == cluster.Forgotten && !confirmed && again == nil {
			confirmed = c.confirm(ctx)
			again = time.After(confirmEvery)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-agreed:
		case <-addresses:
		case <-again:
			again = nil
		}
	}
}

// update tells the driver whether to cut the containers off.
func (c *cutOff) update() ledger.Status {
	c.mu.Lock()
	defer c.mu.Unlock()
	st := c.ledger.Status()
	c.driver.SetCutOff(cutOffReason(st, c.ledger.Boot(), c.ipam.Suspect(), c.ipam.WhyCutOff()))
	return st
}

// cutOffReason is "" where containers may talk to other hosts. After a restart of the plugin they go on until the
// cluster was asked, unless the disk has a reason (unconfirmed) not to.
func cutOffReason(st ledger.Status, boot cluster.Boot, suspect, unconfirmed string) string {
	switch {
	case st.Refused == cluster.Forgotten, st.Refused == cluster.Clone:
		return st.Error
	case unconfirmed != "":
		return unconfirmed
	case boot.Settled:
		return suspect
	}
	return ""
}

// prepare cuts this host off before it joins a registry that was rebuilt. It stays so, over restarts too, until that
// registry has confirmed its leases: others may have got its addresses meanwhile.
func (c *cutOff) prepare(ctx context.Context, gen uint64) error {
	if err := c.ipam.Rebuilt(c.ledger.ID(), gen); err != nil {
		return err
	}
	if c.ipam.WhyCutOff() == "" {
		return nil // it holds nothing, or was confirmed before
	}
	c.update()
	if err := c.driver.Sync(ctx, 0); err != nil {
		return fmt.Errorf("fence local containers: %w", err)
	}
	return nil
}

// confirm tells the cluster, which removed this host, that its containers are cut off: others may have its addresses.
func (c *cutOff) confirm(ctx context.Context) bool {
	err := c.driver.Sync(ctx, 0)
	if err == nil {
		_, err = c.ledger.Propose(ctx, cluster.Command{Confirm: &cluster.Confirm{}})
	}
	if err != nil {
		c.log.WithError(err).Debug("cannot yet confirm to the cluster that local containers are fenced")
		return false
	}
	c.log.Info("confirmed to the cluster that local containers are fenced; other hosts can now use the addresses of this host")
	return true
}
