package keys

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"sync"
	"time"

	"github.com/sirupsen/logrus"
	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// ErrRotated stops an instance so that the next one starts with the new cluster key.
var ErrRotated = errors.New("the cluster key was rotated")

const (
	rotatedFile = "rotated" // in the state directory
	nextFile    = "rotated.next"
	renewFile   = "rotated.renew" // exists until the WireGuard key pair has been renewed

	// RPC methods for key rotation. fetchKeyMethod returns the latest key to a host that has an earlier one.
	// storeKeyMethod delivers a new key without activating it, useKeyMethod activates it, and dropKeyMethod deletes it
	// after a failed rotation.
	fetchKeyMethod = "key.new"
	storeKeyMethod = "key.take"
	useKeyMethod   = "key.use"
	dropKeyMethod  = "key.drop"

	// To catch up after being offline, a host asks for the latest key shortly after it starts, and periodically while
	// any member is not alive.
	firstKeyFetchDelay = 2 * time.Second
	keyFetchInterval   = time.Minute
	// A host also asks a peer that connects with an unknown key, at most once per minKeyFetchInterval.
	minKeyFetchInterval = time.Second

	// keyCallTimeout limits a key request, and the cleanup after a failed rotation.
	keyCallTimeout = 5 * time.Second

	// minGracePeriod is the minimum time for which the previous key stays valid. It allows live hosts that missed the
	// switch to fetch the new key.
	minGracePeriod = 5 * keyFetchInterval
)

// Hosts calls the other hosts.
type Hosts interface {
	Call(ctx context.Context, host cluster.HostID, method string, req, resp any) error
	Addresses() map[cluster.HostID]netip.AddrPort
}

// Gossip provides the members of the cluster.
type Gossip interface {
	Members() []cluster.Member
	Converged() bool
}

// Rotator replaces the cluster key.
type Rotator struct {
	Self         cluster.HostID
	Key          Key    // the key in use
	State        string // state directory
	Hosts        Hosts
	Gossip       Gossip
	IsMember     func(cluster.HostID) bool
	UnknownKeys  <-chan cluster.HostID       // peers that have connected with an unknown key
	RenewKeyPair func(context.Context) error // generates and publishes a WireGuard key pair
	Stop         func(reason error)          // restarts the components of the plugin
	Log          logrus.FieldLogger

	files sync.Mutex // guards the files of a rotation
}

// Rotate replaces the cluster key on all hosts. The previous key stays valid for the duration keep. A cluster without a key
// gets its first one in the same way, because the transport then authenticates the members by their identities.
func (r *Rotator) Rotate(ctx context.Context, keep time.Duration) (done report.RotateResult, err error) {
	next, err := r.nextKey(keep)
	if err != nil {
		return done, err
	}

	var hosts []cluster.Member
	for _, m := range r.Gossip.Members() {
		if m.ID != r.Self && m.State == cluster.Alive {
			hosts = append(hosts, m)
		} else if m.State == cluster.Failed {
			done.Away = append(done.Away, m.Info.Name)
		}
	}

	if err := r.distribute(ctx, hosts, next); err != nil {
		r.withdraw(ctx, hosts, next.version())
		return done, fmt.Errorf("nothing was changed: %w", err)
	}

	// Hosts now start to use the key, so the rotation continues even if the user cancels the command.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*keyCallTimeout)
	defer cancel()

	r.Log.Info("switching to the new cluster key")
	if err := r.callAll(ctx, hosts, useKeyMethod, next.version()); err != nil {
		r.Log.WithError(err).Warn("a host did not switch to the new key; it will switch later")
	}

	done.Until = next.Former[0].Until
	r.Log.WithField("until", done.Until).Info("rotated the cluster key; offline hosts can still rejoin with the previous key")

	return done, r.usePendingKey(next.version())
}

func (r *Rotator) nextKey(keep time.Duration) (Key, error) {
	if keep < minGracePeriod {
		return Key{}, report.BadRequest(fmt.Errorf("--keep=%s is too short for all hosts to switch to the new key; use at least %s", keep, minGracePeriod))
	}

	next := r.Key.next(keep, time.Now())

	if pending, err := readKeyFile(r.State, nextFile); err == nil && r.Key.version().before(pending.version()) {
		return next.superseding(pending), nil
	}

	return next, nil
}

// distribute stores a pending key on the other hosts, and then on this host.
func (r *Rotator) distribute(ctx context.Context, hosts []cluster.Member, key Key) error {
	if err := r.callAll(ctx, hosts, storeKeyMethod, key); err != nil {
		return err
	}

	r.Log.Info("the other hosts have stored the new cluster key")

	return r.storePendingKey(key)
}

// withdraw undoes distribute. That is safe only before any host has been told to use the key.
func (r *Rotator) withdraw(ctx context.Context, hosts []cluster.Member, v keyVersion) {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), keyCallTimeout)
	defer cancel()

	local := r.dropPendingKey(func(pending keyVersion) bool { return pending == v })
	others := r.callAll(ctx, hosts, dropKeyMethod, v)

	if err := errors.Join(local, others); err != nil {
		r.Log.WithError(err).Info("cannot delete the unused key on a host; that host will delete it later")
	}
}

func (r *Rotator) callAll(ctx context.Context, hosts []cluster.Member, method string, req any) error {
	var calls errgroup.Group
	for _, m := range hosts {
		calls.Go(func() error {
			if err := r.Hosts.Call(ctx, m.ID, method, req, nil); err != nil {
				return fmt.Errorf("%s: %w", m.Info.Name, err)
			}
			return nil
		})
	}

	return calls.Wait()
}

// Serve registers the handlers for the calls of other hosts.
func (r *Rotator) Serve(t *transport.Transport) {
	t.Handle(fetchKeyMethod, r.serveFetch)
	t.Handle(storeKeyMethod, r.serveStore)
	t.Handle(useKeyMethod, r.serveUse)
	t.Handle(dropKeyMethod, r.serveDrop)
}

func (r *Rotator) serveFetch(_ context.Context, from cluster.HostID, have keyVersion) (Key, error) {
	if !have.before(r.Key.version()) || !r.IsMember(from) {
		return Key{}, nil
	}

	return r.Key, nil
}

func (r *Rotator) serveStore(_ context.Context, from cluster.HostID, key Key) (struct{}, error) {
	if !r.IsMember(from) {
		return struct{}{}, errors.New("only a member can rotate the cluster key")
	}
	if !r.Key.version().before(key.version()) {
		return struct{}{}, errors.New("this host already has a newer key; try again in a minute")
	}

	return struct{}{}, r.storePendingKey(key)
}

func (r *Rotator) serveUse(_ context.Context, from cluster.HostID, v keyVersion) (struct{}, error) {
	if !r.Key.version().before(v) || !r.IsMember(from) {
		return struct{}{}, nil
	}

	return struct{}{}, r.usePendingKey(v)
}

func (r *Rotator) serveDrop(_ context.Context, from cluster.HostID, v keyVersion) (struct{}, error) {
	return struct{}{}, r.dropPendingKey(func(pending keyVersion) bool { return pending == v && r.IsMember(from) })
}
