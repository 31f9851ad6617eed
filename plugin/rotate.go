package plugin

import (
	"context"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	random "math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// Key rotation has four steps:
//
//  1. rotateKey runs on the host where the user ran the command. It tells all live hosts to store the new key, and then
//     to use it.
//  2. usePendingKey stops the instance on each host. runInstances immediately opens the next instance in the same
//     process.
//  3. openKey loads the new key into that instance, and open.go passes the derived secrets to the transport and the
//     driver.
//  4. renewAndFetchKeys, which runs in every instance, renews the WireGuard key pair and fetches any key that this host
//     has missed.

// errRotated stops an instance so that the next one starts with the new cluster key.
var errRotated = errors.New("the cluster key was rotated")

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

// clusterKey is the current cluster key together with its rotation history.
type clusterKey struct {
	Number uint64    `json:"number"` // number of rotations so far
	Key    string    `json:"key"`
	At     time.Time `json:"at"`
	// Former lists the previous keys, newest first. Hosts that were offline can use them to rejoin.
	Former []previousKey `json:"former"`
	// Replaced contains the digests of all keys that this key supersedes. The user's key file still contains one of
	// those keys.
	Replaced []string `json:"replaced"`
}

type previousKey struct {
	Key   string    `json:"key"`
	Until time.Time `json:"until"`
}

func keyDigest(key string) string {
	sum := sha256.Sum256([]byte("isthmus key\x00" + key))
	return hex.EncodeToString(sum[:])
}

// readClusterKey returns the key that has replaced the configured key through rotations. If the configured key is
// neither the current key nor one of its predecessors, the user has chosen a new key, which takes precedence.
func readClusterKey(state string, given config.Secret) (r clusterKey, err error) {
	b, err := os.ReadFile(filepath.Join(state, rotatedFile))
	if errors.Is(err, fs.ErrNotExist) {
		return clusterKey{Key: string(given)}, nil
	}
	if err == nil {
		err = json.Unmarshal(b, &r)
	}
	if err != nil {
		return r, fmt.Errorf("read cluster key: %w", err)
	}
	if string(given) != r.Key && !slices.Contains(r.Replaced, keyDigest(string(given))) {
		return clusterKey{Key: string(given)}, nil
	}
	return r, nil
}

// keyVersion defines a total order on the keys of a cluster, so that all hosts pick the same key after two concurrent
// rotations.
type keyVersion struct {
	Number uint64 `json:"number"`
	Sum    string `json:"sum"` // digest of the key
}

func (r clusterKey) version() keyVersion { return keyVersion{r.Number, keyDigest(r.Key)} }

func (v keyVersion) before(w keyVersion) bool {
	return v.Number < w.Number || v.Number == w.Number && v.Number > 0 && v.Sum < w.Sum
}

// next generates the successor of r. The key of r stays valid for the duration keep.
func (r clusterKey) next(keep time.Duration, now time.Time) (clusterKey, error) {
	raw := make([]byte, 32)
	if _, err := rand.Read(raw); err != nil {
		return r, fmt.Errorf("generate key: %w", err)
	}
	former := slices.DeleteFunc(slices.Clone(r.Former), func(f previousKey) bool { return now.After(f.Until) })
	return clusterKey{
		Number: r.Number + 1, Key: base64.StdEncoding.EncodeToString(raw), At: now.UTC().Truncate(time.Second),
		Former: slices.Insert(former, 0, previousKey{r.Key, now.Add(keep).UTC().Truncate(time.Second)}), Replaced: append(slices.Clone(r.Replaced), keyDigest(r.Key)),
	}, nil
}

// superseding returns r as the successor of the key of an interrupted rotation, which some hosts may already use.
func (r clusterKey) superseding(pending clusterKey) clusterKey {
	r.Number = pending.Number + 1
	r.Former = append([]previousKey{{pending.Key, r.Former[0].Until}}, r.Former...)
	r.Replaced = append(slices.Clone(pending.Replaced), keyDigest(pending.Key))

	return r
}

// isSet reports whether the cluster has a key.
func (r clusterKey) isSet() bool { return r.Key != "" }

// secret returns the secret from which the transport derives its keys.
func (r clusterKey) secret() []byte { return []byte(r.Key) }

// wireGuard returns the secret from which the driver derives the preshared key for each peer, or the zero key if the
// cluster has no key.
func (r clusterKey) wireGuard() (key cluster.WireGuardKey, err error) {
	if !r.isSet() {
		return key, nil
	}
	b, err := hkdf.Key(sha256.New, r.secret(), nil, "isthmus/1 wireguard", len(key))
	copy(key[:], b)
	return key, err
}

// previousKeys returns the previous keys in the form that the transport needs.
func (r clusterKey) previousKeys() (out []transport.FormerSecret) {
	for _, f := range r.Former {
		out = append(out, transport.FormerSecret{Secret: []byte(f.Key), Until: f.Until})
	}
	return out
}

// status returns the rotation status, or nil if the key has never been rotated.
func (r clusterKey) status() *report.KeyStatus {
	if r.Number == 0 {
		return nil
	}
	return &report.KeyStatus{At: r.At, Until: r.Former[0].Until}
}

func (r clusterKey) write(state, file string) error {
	b, err := json.Marshal(r)
	if err == nil {
		err = disk.WriteFile(filepath.Join(state, file), b)
	}
	if err != nil {
		return fmt.Errorf("store new cluster key: %w", err)
	}
	return nil
}

// openKey loads the key for the instance, which is the configured key or its successor after rotations.
func (n *instance) openKey() error {
	given, kept, err := loadKey(n.cfg)
	if err != nil {
		return err
	}
	n.usesStoredKey = kept
	n.key, err = readClusterKey(n.cfg.State, given)
	return err
}

// registerKeyRPCs registers the handlers for the key rotation RPCs.
func (n *instance) registerKeyRPCs() {
	transport.Handle(n.transport, fetchKeyMethod, func(_ context.Context, from cluster.HostID, have keyVersion) (clusterKey, error) {
		if !have.before(n.key.version()) || !n.ledger.Knows(from) {
			return clusterKey{}, nil
		}
		return n.key, nil
	})
	transport.Handle(n.transport, storeKeyMethod, func(_ context.Context, from cluster.HostID, r clusterKey) (struct{}, error) {
		if !n.ledger.Knows(from) {
			return struct{}{}, errors.New("only a member can rotate the cluster key")
		}
		if !n.key.version().before(r.version()) {
			return struct{}{}, errors.New("this host already has a newer key; try again in a minute")
		}
		return struct{}{}, n.storePendingKey(r)
	})
	transport.Handle(n.transport, useKeyMethod, func(_ context.Context, from cluster.HostID, v keyVersion) (struct{}, error) {
		if !n.key.version().before(v) || !n.ledger.Knows(from) {
			return struct{}{}, nil
		}
		return struct{}{}, n.usePendingKey(v)
	})
	transport.Handle(n.transport, dropKeyMethod, func(_ context.Context, from cluster.HostID, v keyVersion) (struct{}, error) {
		return struct{}{}, n.dropPendingKey(func(pending keyVersion) bool { return pending == v && n.ledger.Knows(from) })
	})
}

// addRotation registers the handler for isthmus key rotate.
func (s *server) addRotation(mux *http.ServeMux) {
	mux.HandleFunc("POST "+report.Path+"key/rotate", post(s, 30*time.Second, exclusive((*server).rotate)))
}

// rotate handles isthmus key rotate. It replaces the cluster key on all hosts, which makes each host renew its
// WireGuard keys. All live hosts receive the new key before any host uses it. rotate returns when the next local
// instance is ready.
func (s *server) rotate(ctx context.Context, req report.RotateRequest) (report.RotateResult, error) {
	n, err := s.gate.Wait(ctx)
	if err != nil {
		return report.RotateResult{}, err
	}
	done, err := n.rotateKey(ctx, req.Keep)
	if err != nil {
		return report.RotateResult{}, fmt.Errorf("rotate cluster key: %w", err)
	}
	return done, s.awaitNext(ctx, n)
}

func (n *instance) rotateKey(ctx context.Context, keep time.Duration) (done report.RotateResult, err error) {
	if !n.key.isSet() {
		return done, badRequest{errors.New("the cluster has no key; configure a key on all hosts first (KEY_FILE=/etc/isthmus.key)")}
	}
	if keep < minGracePeriod {
		return done, badRequest{fmt.Errorf("--keep=%s is too short for all hosts to switch to the new key; use at least %s", keep, minGracePeriod)}
	}
	next, err := n.key.next(keep, time.Now())
	if err != nil {
		return done, err
	}
	if pending, err := n.readKeyFile(nextFile); err == nil && n.key.version().before(pending.version()) {
		next = next.superseding(pending)
	}
	var hosts []cluster.Member
	for _, m := range n.gossip.Members() {
		if m.ID != n.id && m.State == cluster.Alive {
			hosts = append(hosts, m)
		} else if m.State == cluster.Failed {
			done.Away = append(done.Away, m.Info.Name)
		}
	}
	each := func(ctx context.Context, do func(ctx context.Context, host cluster.HostID) error) error {
		var group errgroup.Group
		for _, m := range hosts {
			group.Go(func() error {
				if err := do(ctx, m.ID); err != nil {
					return fmt.Errorf("%s: %w", m.Info.Name, err)
				}
				return nil
			})
		}
		return group.Wait()
	}
	err = each(ctx, func(ctx context.Context, host cluster.HostID) error {
		_, err := callHost[clusterKey, struct{}](ctx, n.hosts, host, storeKeyMethod, next)
		return err
	})
	if err == nil {
		n.log.Info("the other hosts have stored the new cluster key")
		err = n.storePendingKey(next)
	}
	if err != nil { // The key can be deleted only here, before any host has been told to use it.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), keyCallTimeout)
		defer cancel()
		own := n.dropPendingKey(func(pending keyVersion) bool { return pending == next.version() })
		if failed := errors.Join(own, each(ctx, func(ctx context.Context, host cluster.HostID) error {
			_, err := callHost[keyVersion, struct{}](ctx, n.hosts, host, dropKeyMethod, next.version())
			return err
		})); failed != nil {
			n.log.WithError(failed).Info("cannot delete the unused key on a host; that host will delete it later")
		}
		return done, fmt.Errorf("nothing was changed: %w", err)
	}

	// Hosts now start to use the key, so the rotation continues even if the user cancels the command.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*keyCallTimeout)
	defer cancel()

	n.log.Info("switching to the new cluster key")
	late := each(ctx, func(ctx context.Context, host cluster.HostID) error {
		_, err := callHost[keyVersion, struct{}](ctx, n.hosts, host, useKeyMethod, next.version())
		return err
	})
	if late != nil { // those hosts will fetch the key soon
		n.log.WithError(late).Warn("a host did not switch to the new key; it will switch later")
	}
	done.Until = next.Former[0].Until
	n.log.WithField("until", done.Until).Info("rotated the cluster key; offline hosts can still rejoin with the previous key")
	return done, n.usePendingKey(next.version())
}

// renewKeyPairIfDue renews the WireGuard key pair if that is still outstanding after a rotation, even if the plugin has
// restarted since.
func (n *instance) renewKeyPairIfDue(ctx context.Context) error {
	marker := filepath.Join(n.cfg.State, renewFile)
	if _, err := os.Stat(marker); err != nil || !n.gossip.Converged() {
		return nil
	}
	defer n.driver.Wake() // the next reconcile publishes the public key
	if err := n.kernel.RenewWireGuardKey(ctx); err != nil {
		return err
	}
	return os.Remove(marker)
}

// renewAndFetchKeys fetches newer keys from other hosts, and renews the WireGuard key pair after a rotation. The
// renewal waits until gossip has converged, because the other hosts must receive the new public key immediately.
func (n *instance) renewAndFetchKeys(ctx context.Context) error {
	answered := false
	// Add jitter. If two hosts initiate a handshake at the same time, both have to wait 5 s for the next attempt.
	due := time.After(firstKeyFetchDelay + random.N(firstKeyFetchDelay))
	for {
		var remoteKey clusterKey
		select {
		case <-ctx.Done():
			return nil
		case host := <-n.transport.UnknownKeys():
			if remoteKey, _ = n.fetchKey(ctx, host); !n.key.version().before(remoteKey.version()) {
				notify.Wait(ctx, nil, minKeyFetchInterval)
			}
		case <-due:
			due = notify.Tick(keyFetchInterval)
			if err := n.renewKeyPairIfDue(ctx); err != nil {
				n.log.WithError(err).Warn("cannot renew the WireGuard key pair; encrypted networks keep their current keys for now")
			}
			if err := n.dropAbandonedKey(); err != nil {
				n.log.WithError(err).Warn("cannot delete an unused key from the state directory")
			}
			// Gossip cannot receive messages from a host that has a newer key, so such a host does not appear to be
			// alive.
			if n.key.isSet() && (!answered || slices.ContainsFunc(n.gossip.Members(), func(m cluster.Member) bool { return m.State != cluster.Alive })) {
				var ok bool
				remoteKey, ok = n.fetchKeyFromAnyHost(ctx)
				answered = answered || ok
			}
		}
		if n.key.version().before(remoteKey.version()) {
			if err := n.storePendingKey(remoteKey); err != nil {
				return err
			}
			return n.usePendingKey(remoteKey.version())
		}
	}
}

// fetchKey returns the key of the given host if it is newer than the local key, and otherwise the zero key.
func (n *instance) fetchKey(ctx context.Context, host cluster.HostID) (clusterKey, error) {
	ctx, cancel := context.WithTimeout(ctx, keyCallTimeout)
	defer cancel()
	return callHost[keyVersion, clusterKey](ctx, n.hosts, host, fetchKeyMethod, n.key.version())
}

// fetchKeyFromAnyHost queries the other hosts in random order until one responds. A peer that presents an unknown key
// in the meantime is queried first, because during a partition each of the other attempts has to time out.
func (n *instance) fetchKeyFromAnyHost(ctx context.Context) (remoteKey clusterKey, answered bool) {
	for host := range n.hosts.addresses() {
		select {
		case host = <-n.transport.UnknownKeys():
		default:
		}
		if remoteKey, err := n.fetchKey(ctx, host); err == nil {
			return remoteKey, true
		} // otherwise the host is offline or runs an older release
	}
	return clusterKey{}, false
}
