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

// A key is replaced in four steps:
//
//	replaceKey         the host on which the command was typed has all that are alive store the new key, and then use it
//	usePendingKey      each host ends its instance, and runInstances in instance.go opens the next one at once, in the same process
//	openKey            that instance reads the new key, whose secret, former and wireGuard go to transport and driver (open.go)
//	renewAndFetchKeys  runs in each instance: it gives WireGuard a new key pair, and fetches a key that this host missed

// errRotated ends an instance, so that the next one has the cluster's new key.
var errRotated = errors.New("the cluster key was rotated")

const (
	rotatedFile = "rotated" // in the directory of the state
	nextFile    = "rotated.next"
	renewFile   = "rotated.renew" // is there while encrypted networks need new keys

	// askKeyMethod hands the newest key to a host that knows the one before, takeKeyMethod brings one that is not used yet,
	// useKeyMethod has it used, and dropKeyMethod deletes it after the rotation failed.
	askKeyMethod  = "key.new"
	takeKeyMethod = "key.take"
	useKeyMethod  = "key.use"
	dropKeyMethod = "key.drop"

	// A host that was away asks for the newest key when it starts, and every now and then while it misses another one.
	askKeySoon  = 2 * time.Second
	askKeyEvery = time.Minute
	// It also asks a peer that connects with an unknown key, but at most once in askKeyPause.
	askKeyPause = time.Second

	// keyCallTime limits a request for a key, and the cleanup after a failed rotation.
	keyCallTime = 5 * time.Second

	// leastKeep lets hosts ask that are alive, but did not hear when the others began to use the new key.
	leastKeep = 5 * askKeyEvery
)

// clusterKey is what the cluster's key became since users gave it.
type clusterKey struct {
	Number uint64    `json:"number"` // of rotations; 0: none
	Key    string    `json:"key"`
	At     time.Time `json:"at"`
	// Former are the keys before, the newest first, by which hosts that were away may return.
	Former []formerKey `json:"former"`
	// Replaced has the sums of all keys that this one stands for: the file of the user still has one of them.
	Replaced []string `json:"replaced"`
}

type formerKey struct {
	Key   string    `json:"key"`
	Until time.Time `json:"until"`
}

func sumOf(key string) string {
	sum := sha256.Sum256([]byte("isthmus key\x00" + key))
	return hex.EncodeToString(sum[:])
}

// readClusterKey reads what the key that users gave has become. Another one than those that were replaced is theirs to choose.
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
	if string(given) != r.Key && !slices.Contains(r.Replaced, sumOf(string(given))) {
		return clusterKey{Key: string(given)}, nil
	}
	return r, nil
}

// version orders the keys of a cluster: of two rotations at once all hosts follow one.
type version struct {
	Number uint64 `json:"number"`
	Sum    string `json:"sum"` // of the key
}

func (r clusterKey) version() version { return version{r.Number, sumOf(r.Key)} }

func (v version) before(w version) bool {
	return v.Number < w.Number || v.Number == w.Number && v.Number > 0 && v.Sum < w.Sum
}

// next makes a new key, beside which the present one counts for a while.
func (r clusterKey) next(keep time.Duration, now time.Time) (clusterKey, error) {
	raw := make([]byte, 32)
	if _, err := rand.Read(raw); err != nil {
		return r, fmt.Errorf("generate key: %w", err)
	}
	former := slices.DeleteFunc(slices.Clone(r.Former), func(f formerKey) bool { return now.After(f.Until) })
	return clusterKey{
		Number: r.Number + 1, Key: base64.StdEncoding.EncodeToString(raw), At: now.UTC().Truncate(time.Second),
		Former: slices.Insert(former, 0, formerKey{r.Key, now.Add(keep).UTC().Truncate(time.Second)}), Replaced: append(slices.Clone(r.Replaced), sumOf(r.Key)),
	}, nil
}

// isSet reports whether the cluster has a key at all.
func (r clusterKey) isSet() bool { return r.Key != "" }

// secret is the key for the transport, which derives its own from it.
func (r clusterKey) secret() []byte { return []byte(r.Key) }

// wireGuard is what the driver derives the preshared key of each peer from; zero if there is no key.
func (r clusterKey) wireGuard() (key cluster.WireGuardKey, err error) {
	if !r.isSet() {
		return key, nil
	}
	b, err := hkdf.Key(sha256.New, r.secret(), nil, "isthmus/1 wireguard", len(key))
	copy(key[:], b)
	return key, err
}

// former are the keys before, for the transport.
func (r clusterKey) former() (out []transport.Former) {
	for _, f := range r.Former {
		out = append(out, transport.Former{Secret: []byte(f.Key), Until: f.Until})
	}
	return out
}

// status is nil while the key is that of the users.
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

// openKey reads the key with which an instance runs: the one that users gave, or what rotations made of it.
func (n *instance) openKey() error {
	given, kept, err := keepKey(n.cfg)
	if err != nil {
		return err
	}
	n.keyKept = kept
	n.key, err = readClusterKey(n.cfg.State, given)
	return err
}

// answerKeys answers what hosts ask about keys.
func (n *instance) answerKeys() {
	transport.Handle(n.transport, askKeyMethod, func(_ context.Context, from cluster.HostID, have version) (clusterKey, error) {
		if !have.before(n.key.version()) || !n.ledger.Knows(from) {
			return clusterKey{}, nil
		}
		return n.key, nil
	})
	transport.Handle(n.transport, takeKeyMethod, func(_ context.Context, from cluster.HostID, r clusterKey) (struct{}, error) {
		if !n.ledger.Knows(from) {
			return struct{}{}, errors.New("only a member can rotate the cluster key")
		}
		if !n.key.version().before(r.version()) {
			return struct{}{}, errors.New("this host already has a newer key; try again in a minute")
		}
		return struct{}{}, n.storePendingKey(r)
	})
	transport.Handle(n.transport, useKeyMethod, func(_ context.Context, from cluster.HostID, v version) (struct{}, error) {
		if !n.key.version().before(v) || !n.ledger.Knows(from) {
			return struct{}{}, nil
		}
		return struct{}{}, n.usePendingKey(v)
	})
	transport.Handle(n.transport, dropKeyMethod, func(_ context.Context, from cluster.HostID, v version) (struct{}, error) {
		return struct{}{}, n.dropPendingKey(func(pending version) bool { return pending == v && n.ledger.Knows(from) })
	})
}

// addRotation registers the request of isthmus key rotate.
func (s *server) addRotation(mux *http.ServeMux) {
	mux.HandleFunc("POST "+report.Path+"key/rotate", post(s, 30*time.Second, (*server).rotate))
}

// rotate answers isthmus key rotate: it replaces the cluster's key on all hosts, and has each make new ones for encrypted
// networks. All that are alive get the key before any uses it. It returns when this host has its next instance.
func (s *server) rotate(ctx context.Context, req report.RotateRequest) (report.Rotated, error) {
	n, err := s.gate.Wait(ctx)
	if err != nil {
		return report.Rotated{}, err
	}
	done, err := n.replaceKey(ctx, req.Keep)
	if err != nil {
		return report.Rotated{}, fmt.Errorf("rotate cluster key: %w", err)
	}
	return done, s.gate.Next(ctx, n)
}

func (n *instance) replaceKey(ctx context.Context, keep time.Duration) (done report.Rotated, err error) {
	if !n.key.isSet() {
		return done, badRequest{errors.New("the cluster has no key; configure a key on all hosts first (KEY_FILE=/etc/isthmus.key)")}
	}
	if keep < leastKeep {
		return done, badRequest{fmt.Errorf("--keep=%s is too short for all hosts to switch to the new key; use at least %s", keep, leastKeep)}
	}
	next, err := n.key.next(keep, time.Now())
	if err != nil {
		return done, err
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
		_, err := callHost[clusterKey, struct{}](ctx, n.hosts, host, takeKeyMethod, next)
		return err
	})
	if err == nil {
		err = n.storePendingKey(next)
	}
	if err != nil { // The key can be deleted only here, before any host has been told to use it.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), keyCallTime)
		defer cancel()
		own := n.dropPendingKey(func(pending version) bool { return pending == next.version() })
		if failed := errors.Join(own, each(ctx, func(ctx context.Context, host cluster.HostID) error {
			_, err := callHost[version, struct{}](ctx, n.hosts, host, dropKeyMethod, next.version())
			return err
		})); failed != nil {
			n.log.WithError(failed).Info("cannot delete the unused key on a host; that host will delete it later")
		}
		return done, fmt.Errorf("nothing was changed: %w", err)
	}
	late := each(ctx, func(ctx context.Context, host cluster.HostID) error {
		_, err := callHost[version, struct{}](ctx, n.hosts, host, useKeyMethod, next.version())
		return err
	})
	if late != nil { // such a host asks for it soon
		n.log.WithError(late).Warn("a host did not switch to the new key; it will switch later")
	}
	done.Until = next.Former[0].Until
	n.log.WithField("until", done.Until).Info("rotated the cluster key; offline hosts can still rejoin with the previous key")
	return done, n.usePendingKey(next.version())
}

// renewOwedKeyPair makes new keys for encrypted networks if a rotation still owes them, also one before a restart.
func (n *instance) renewOwedKeyPair(ctx context.Context) error {
	owed := filepath.Join(n.cfg.State, renewFile)
	if _, err := os.Stat(owed); err != nil || !n.gossip.Settled() {
		return nil
	}
	defer n.driver.Wake() // its next pass publishes the public key
	if err := n.kernel.RenewWireGuardKey(ctx); err != nil {
		return err
	}
	return os.Remove(owed)
}

// renewAndFetchKeys asks others for a newer key than this host has, and after a rotation gives WireGuard a new key pair. For that it waits
// until gossip has settled: others have to hear of the public key at once.
func (n *instance) renewAndFetchKeys(ctx context.Context) error {
	answered := false
	// Not all at one moment: two hosts that begin a handshake at once both have to wait 5 s for the next.
	due := time.After(askKeySoon + random.N(askKeySoon))
	for {
		var theirs clusterKey
		select {
		case <-ctx.Done():
			return nil
		case host := <-n.transport.UnknownKeys():
			if theirs, _ = n.askForKey(ctx, host); !n.key.version().before(theirs.version()) {
				notify.Wait(ctx, nil, askKeyPause)
			}
		case <-due:
			due = notify.Tick(askKeyEvery)
			if err := n.renewOwedKeyPair(ctx); err != nil {
				n.log.WithError(err).Warn("cannot renew the WireGuard key pair; encrypted networks keep their current keys for now")
			}
			if err := n.dropAbandonedKey(); err != nil {
				n.log.WithError(err).Warn("cannot delete an unused key from the state directory")
			}
			// Gossip does not hear a host that has a newer key.
			if n.key.isSet() && (!answered || slices.ContainsFunc(n.gossip.Members(), func(m cluster.Member) bool { return m.State != cluster.Alive })) {
				var ok bool
				theirs, ok = n.askAnyHostForKey(ctx)
				answered = answered || ok
			}
		}
		if n.key.version().before(theirs.version()) {
			if err := n.storePendingKey(theirs); err != nil {
				return err
			}
			return n.usePendingKey(theirs.version())
		}
	}
}

// askForKey returns the key of a host if it is newer, and otherwise the zero key.
func (n *instance) askForKey(ctx context.Context, host cluster.HostID) (clusterKey, error) {
	ctx, cancel := context.WithTimeout(ctx, keyCallTime)
	defer cancel()
	return callHost[version, clusterKey](ctx, n.hosts, host, askKeyMethod, n.key.version())
}

// askAnyHostForKey asks other hosts, in random order, until one answers. A peer that shows an unknown key meanwhile comes first:
// during a partition each of the others takes a timeout.
func (n *instance) askAnyHostForKey(ctx context.Context) (theirs clusterKey, answered bool) {
	for host := range n.hosts.addresses() {
		select {
		case host = <-n.transport.UnknownKeys():
		default:
		}
		if theirs, err := n.askForKey(ctx, host); err == nil {
			return theirs, true
		} // else it is of an earlier release, or away
	}
	return clusterKey{}, false
}
