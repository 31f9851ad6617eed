package keys

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/stored"
)

// Membership describes the cluster in the stored state of a host.
type Membership int

// The Membership values.
const (
	NoCluster Membership = iota
	OnlyMember
	WithOthers
)

// loadOwnKey returns the key of a host that has no configured key. stored.OwnKeyFile takes the place of the key file,
// and follows each rotation, because no user updates it.
func loadOwnKey(cfg config.Config, membership func() (Membership, error)) (Key, error) {
	path := filepath.Join(cfg.State, stored.OwnKeyFile)

	last, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return Key{}, fmt.Errorf("read cluster key: %w", err)
	}

	key, err := readClusterKey(cfg.State, last)
	if err == nil && !key.IsSet() {
		key, err = firstKey(cfg, membership)
	}
	if err != nil || key.Key == string(last) {
		return key, err
	}

	if err := disk.WriteFile(path, key.Secret()); err != nil {
		return Key{}, fmt.Errorf("store the cluster key: %w", err)
	}

	return key, nil
}

// firstKey decides about a host that has never had a key. The result is the zero key if other members also run without
// one, because a new key would separate this host from them.
func firstKey(cfg config.Config, membership func() (Membership, error)) (Key, error) {
	switch m, err := membership(); {
	case err != nil || m == WithOthers:
		return Key{}, err
	case m == NoCluster && len(cfg.Join) > 0:
		return Key{}, config.Invalid(problem.New(problem.KeyNeeded, problem.Facts{Subject: cfg.Name}))
	}

	return Key{Key: config.GenerateKey()}, nil
}

// dropOwnKey deletes the key that a configured key has replaced.
func dropOwnKey(state string) error {
	path := filepath.Join(state, stored.OwnKeyFile)
	if !disk.Exists(path) {
		return nil
	}

	if err := os.Remove(path); err != nil {
		return fmt.Errorf("delete the previous cluster key: %w", err)
	}

	return nil
}
