package keys

import (
	"crypto/hkdf"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// Key is the current cluster key together with its rotation history.
type Key struct {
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
func readClusterKey(state string, given config.Secret) (Key, error) {
	configured := Key{Key: string(given)}

	rotated, err := readKeyFile(state, rotatedFile)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return configured, nil
	case err != nil:
		return Key{}, fmt.Errorf("read cluster key: %w", err)
	case rotated.descendsFrom(given):
		return rotated, nil
	}

	return configured, nil
}

func readKeyFile(state, name string) (key Key, err error) {
	b, err := os.ReadFile(filepath.Join(state, name))
	if err != nil {
		return key, err
	}

	err = json.Unmarshal(b, &key)

	return key, err
}

// descendsFrom reports whether secret is this key or one of its predecessors.
func (k Key) descendsFrom(secret config.Secret) bool {
	return string(secret) == k.Key || slices.Contains(k.Replaced, keyDigest(string(secret)))
}

// keyVersion defines a total order on the keys of a cluster, so that all hosts pick the same key after two concurrent
// rotations.
type keyVersion struct {
	Number uint64 `json:"number"`
	Sum    string `json:"sum"` // digest of the key
}

func (v keyVersion) before(w keyVersion) bool {
	if v.Number != w.Number {
		return v.Number < w.Number
	}

	return v.Number > 0 && v.Sum < w.Sum
}

func (k Key) version() keyVersion { return keyVersion{k.Number, keyDigest(k.Key)} }

// next generates the successor of k. The key of k stays valid for the duration keep.
func (k Key) next(keep time.Duration, now time.Time) Key {
	former := slices.DeleteFunc(slices.Clone(k.Former), func(f previousKey) bool { return now.After(f.Until) })

	return Key{
		Number:   k.Number + 1,
		Key:      config.GenerateKey(),
		At:       now.UTC().Truncate(time.Second),
		Former:   slices.Insert(former, 0, previousKey{k.Key, now.Add(keep).UTC().Truncate(time.Second)}),
		Replaced: append(slices.Clone(k.Replaced), keyDigest(k.Key)),
	}
}

// superseding returns k as the successor of the key of an interrupted rotation, which some hosts may already use.
func (k Key) superseding(pending Key) Key {
	k.Number = pending.Number + 1
	k.Former = append([]previousKey{{pending.Key, k.Former[0].Until}}, k.Former...)
	k.Replaced = append(slices.Clone(pending.Replaced), keyDigest(pending.Key))

	return k
}

// IsSet reports whether the cluster has a key. Only a cluster that an earlier release has bootstrapped can lack one.
func (k Key) IsSet() bool { return k.Key != "" }

// Secret returns the secret from which the transport derives its keys.
func (k Key) Secret() []byte { return []byte(k.Key) }

// WireGuard returns the secret from which the driver derives the preshared key for each peer, or the zero key if the
// cluster has no key.
func (k Key) WireGuard() (key cluster.WireGuardKey, err error) {
	if !k.IsSet() {
		return key, nil
	}

	b, err := hkdf.Key(sha256.New, k.Secret(), nil, "isthmus/1 wireguard", len(key))
	copy(key[:], b)

	return key, err
}

// PreviousKeys returns the previous keys in the form that the transport needs.
func (k Key) PreviousKeys() (out []transport.FormerSecret) {
	for _, f := range k.Former {
		out = append(out, transport.FormerSecret{Secret: []byte(f.Key), Until: f.Until})
	}
	return out
}

// Status returns the rotation status, or nil if the key has never been rotated.
func (k Key) Status() *report.KeyStatus {
	if k.Number == 0 {
		return nil
	}
	return &report.KeyStatus{At: k.At, Until: k.Former[0].Until}
}

func (k Key) write(state, file string) error {
	if err := disk.WriteJSON(filepath.Join(state, file), k); err != nil {
		return fmt.Errorf("store new cluster key: %w", err)
	}

	return nil
}
