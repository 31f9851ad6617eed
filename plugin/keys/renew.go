package keys

import (
	"context"
	random "math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// Run fetches newer keys from other hosts, and renews the WireGuard key pair after a rotation. The
// renewal waits until gossip has converged, because the other hosts must receive the new public key immediately.
func (r *Rotator) Run(ctx context.Context) error {
	answered := false

	// Add jitter. If two hosts initiate a handshake at the same time, both have to wait 5 s for the next attempt.
	due := time.After(firstKeyFetchDelay + random.N(firstKeyFetchDelay))
	for {
		var remoteKey Key
		select {
		case <-ctx.Done():
			return nil
		case host := <-r.UnknownKeys:
			remoteKey, _ = r.fetchKey(ctx, host)
			if !r.Key.version().before(remoteKey.version()) {
				notify.Wait(ctx, nil, minKeyFetchInterval)
			}
		case <-due:
			due = notify.Tick(keyFetchInterval)

			if err := r.renewKeyPairIfDue(ctx); err != nil {
				r.Log.WithError(err).Warn("cannot renew the WireGuard key pair; encrypted networks keep their current keys for now")
			}
			if err := r.dropAbandonedKey(); err != nil {
				r.Log.WithError(err).Warn("cannot delete an unused key from the state directory")
			}

			// Gossip cannot receive messages from a host that has a newer key, so such a host does not appear to be
			// alive.
			missesMember := slices.ContainsFunc(r.Gossip.Members(), func(m cluster.Member) bool { return m.State != cluster.Alive })
			if !answered || missesMember {
				var ok bool
				remoteKey, ok = r.fetchKeyFromAnyHost(ctx)
				answered = answered || ok
			}
		}

		if r.Key.version().before(remoteKey.version()) {
			if err := r.storePendingKey(remoteKey); err != nil {
				return err
			}
			return r.usePendingKey(remoteKey.version())
		}
	}
}

// renewKeyPairIfDue renews the WireGuard key pair if that is still outstanding after a rotation, even if the plugin has
// restarted since.
func (r *Rotator) renewKeyPairIfDue(ctx context.Context) error {
	marker := filepath.Join(r.State, renewFile)
	if _, err := os.Stat(marker); err != nil || !r.Gossip.Converged() {
		return nil
	}
	if err := r.RenewKeyPair(ctx); err != nil {
		return err
	}

	return os.Remove(marker)
}

// fetchKeyFromAnyHost queries the other hosts in random order until one responds. A peer that presents an unknown key
// in the meantime is queried first, because during a partition each of the other attempts has to time out.
func (r *Rotator) fetchKeyFromAnyHost(ctx context.Context) (remoteKey Key, answered bool) {
	for host := range r.Hosts.Addresses() {
		select {
		case host = <-r.UnknownKeys:
		default:
		}

		if remoteKey, err := r.fetchKey(ctx, host); err == nil {
			return remoteKey, true
		} // otherwise the host is offline
	}

	return Key{}, false
}

// fetchKey returns the key of the given host if it is newer than the local key, and otherwise the zero key.
func (r *Rotator) fetchKey(ctx context.Context, host cluster.HostID) (key Key, err error) {
	ctx, cancel := context.WithTimeout(ctx, keyCallTimeout)
	defer cancel()

	err = r.Hosts.Call(ctx, host, fetchKeyMethod, r.Key.version(), &key)

	return key, err
}
