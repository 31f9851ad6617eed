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

// fencer fences the local containers off from other hosts while the cluster rejects this host or while its stored
// leases are unconfirmed. In both cases, other hosts may be using the same addresses.
type fencer struct {
	ledger *ledger.Ledger
	ipam   *ipam.IPAM
	driver *driver.Driver
	log    logrus.FieldLogger

	mu sync.Mutex // serializes updates, so that the last one applies the latest state
}

// confirmInterval is how often a removed host tries to confirm to the cluster that it is fenced.
const confirmInterval = 10 * time.Second

func (c *fencer) Run(ctx context.Context) error {
	stateChanged, addresses := c.ledger.Subscribe(), c.ipam.Subscribe()
	confirmed := false
	var retry <-chan time.Time // nil before the first attempt
	for {
		if c.update().Refused == cluster.Forgotten && !confirmed && retry == nil {
			confirmed = c.confirm(ctx)
			retry = time.After(confirmInterval)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-stateChanged:
		case <-addresses:
		case <-retry:
			retry = nil
		}
	}
}

// update tells the driver whether to fence the containers, and returns the status on which the decision was based.
func (c *fencer) update() ledger.Status {
	c.mu.Lock()
	defer c.mu.Unlock()
	st := c.ledger.Status()
	c.driver.SetFenced(fenceReason(st, c.ledger.Boot(), c.ipam.UntrustedReason(), c.ipam.FenceReason()))
	return st
}

// fenceReason returns why the local containers must be fenced, or "" if they may communicate with other hosts. After a
// plugin restart they stay connected until the cluster has been consulted, unless the on-disk state already gives a
// reason (unconfirmed) to fence them.
func fenceReason(st ledger.Status, boot cluster.Boot, suspect, unconfirmed string) string {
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

// prepare fences this host before it joins a cluster whose state was rebuilt, because its addresses may have been
// assigned to other hosts in the meantime. The host stays fenced, even across restarts, until the rebuilt cluster state
// has confirmed its leases.
func (c *fencer) prepare(ctx context.Context, gen uint64) error {
	if err := c.ipam.MarkRebuilt(c.ledger.ID(), gen); err != nil {
		return err
	}
	if c.ipam.FenceReason() == "" {
		return nil // the host holds no addresses, or is already confirmed
	}
	c.update()
	if err := c.driver.Sync(ctx, 0); err != nil {
		return fmt.Errorf("fence local containers: %w", err)
	}
	return nil
}

// confirm reports to the cluster, which has removed this host, that the local containers are fenced, so that other
// hosts can reuse their addresses. It reports whether it succeeded.
func (c *fencer) confirm(ctx context.Context) bool {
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
