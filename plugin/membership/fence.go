package membership

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
)

// Admission reports whether the cluster accepts this host.
type Admission interface {
	ID() cluster.ID
	Status() ledger.Status
	Boot() cluster.Boot
	Propose(ctx context.Context, c cluster.Command) (cluster.Result, error)
	Subscribe() <-chan struct{}
}

// Leases reports whether the stored leases of this host are confirmed.
type Leases interface {
	UntrustedReason() string
	FenceReason() string
	MarkRebuilt(id cluster.ID, gen uint64) error
	Subscribe() <-chan struct{}
}

// Interfaces disconnects the local containers.
type Interfaces interface {
	SetFenced(reason string)
	Sync(ctx context.Context, network uint32) error
}

// Fencer fences the local containers off from other hosts while the cluster rejects this host or while its stored
// leases are unconfirmed. In both cases, other hosts may be using the same addresses.
type Fencer struct {
	Ledger Admission
	IPAM   Leases
	Driver Interfaces
	Log    logrus.FieldLogger

	mu sync.Mutex // serializes updates, so that the last one applies the latest state
}

// confirmInterval is how often a removed host tries to confirm to the cluster that it is fenced.
const confirmInterval = 10 * time.Second

// Run follows the cluster state until ctx is canceled.
func (f *Fencer) Run(ctx context.Context) error {
	stateChanged := f.Ledger.Subscribe()
	addresses := f.IPAM.Subscribe()
	confirmed := false
	var retry <-chan time.Time // nil before the first attempt

	for {
		if f.Update().Refused == cluster.Forgotten && !confirmed && retry == nil {
			confirmed = f.confirm(ctx)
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

// Update tells the driver whether to fence the containers, and returns the status on which the decision was based.
func (f *Fencer) Update() ledger.Status {
	f.mu.Lock()
	defer f.mu.Unlock()

	st := f.Ledger.Status()
	f.Driver.SetFenced(fenceReason(st, f.Ledger.Boot(), f.IPAM.UntrustedReason(), f.IPAM.FenceReason()))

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

// Prepare fences this host before it joins a cluster whose state was rebuilt, because its addresses may have been
// assigned to other hosts in the meantime. The host stays fenced, even across restarts, until the rebuilt cluster state
// has confirmed its leases.
func (f *Fencer) Prepare(ctx context.Context, gen uint64) error {
	if err := f.IPAM.MarkRebuilt(f.Ledger.ID(), gen); err != nil {
		return err
	}
	if f.IPAM.FenceReason() == "" {
		return nil // the host holds no addresses, or is already confirmed
	}

	f.Update()

	if err := f.Driver.Sync(ctx, 0); err != nil {
		return fmt.Errorf("fence local containers: %w", err)
	}

	return nil
}

// confirm reports to the cluster, which has removed this host, that the local containers are fenced, so that other
// hosts can reuse their addresses. It reports whether it succeeded.
func (f *Fencer) confirm(ctx context.Context) bool {
	if err := f.syncAndConfirm(ctx); err != nil {
		f.Log.WithError(err).Debug("cannot yet confirm to the cluster that local containers are fenced")
		return false
	}

	f.Log.Info("confirmed to the cluster that local containers are fenced; other hosts can now use the addresses of this host")

	return true
}

func (f *Fencer) syncAndConfirm(ctx context.Context) error {
	if err := f.Driver.Sync(ctx, 0); err != nil {
		return err
	}

	_, err := f.Ledger.Propose(ctx, cluster.Command{Confirm: &cluster.Confirm{}})

	return err
}
