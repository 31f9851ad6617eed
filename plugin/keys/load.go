package keys

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/stored"
)

// Loaded is the key with which this host runs.
type Loaded struct {
	Key

	cfg      config.Config
	usesCopy bool // see loadKey
}

// Load returns the configured or generated key, or its successor after rotations. It must run before a new host gets its
// identity, because it treats hosts with an identity as upgraded. It calls membership only if the host has no key.
func Load(cfg config.Config, membership func() (Membership, error)) (Loaded, error) {
	given, usesCopy, err := loadKey(cfg)
	if err != nil {
		return Loaded{}, err
	}

	if len(given) == 0 {
		key, err := loadOwnKey(cfg, membership)
		return Loaded{Key: key, cfg: cfg}, err
	}

	key, err := readClusterKey(cfg.State, given)
	if err != nil {
		return Loaded{}, err
	}

	return Loaded{key, cfg, usesCopy}, dropOwnKey(cfg.State)
}

// loadKey returns the configured key and stores a copy of it. If no key is configured, it returns the stored copy and
// reports that it did so.
//
// The copy exists because `docker plugin upgrade` resets the sources of mounts, and a host without its key cannot reach
// the cluster. It adds little risk, because the host identity in the same directory is equally secret. The copy is the
// key that the host would still have without the upgrade, and any configured key takes precedence over it. An unset key
// does not delete the copy, because that is indistinguishable from an upgrade. Only a reset or leaving the cluster
// deletes it. A host that is configured with a key file, but has neither that file nor the copy, does not run.
//
// Releases before 0.3.0 treated characters such as quotes as part of the key. A host that has run with such a key keeps
// it, because all other hosts in its cluster use the same key.
func loadKey(cfg config.Config) (key config.Secret, kept bool, err error) {
	path := filepath.Join(cfg.State, config.KeyCopy)
	given := cfg.Secret
	last, err := os.ReadFile(path)

	isUpgraded := disk.Exists(filepath.Join(cfg.State, stored.IdentityFile)) && !disk.Exists(filepath.Join(cfg.State, stored.OwnKeyFile))
	unknown := errors.Is(err, fs.ErrNotExist) && isUpgraded // release 0.1.0 stored no copy
	if len(cfg.LegacySecret) > 0 && (unknown || string(last) == string(cfg.LegacySecret)) {
		given = cfg.LegacySecret
	}

	switch {
	case err != nil && !errors.Is(err, fs.ErrNotExist):
	case len(given) > 0 && string(given) != string(last):
		err = disk.WriteFile(path, given)
	case len(given) == 0 && len(last) > 0:
		return last, true, nil
	case len(given) == 0 && cfg.KeyFile.Missing:
		return nil, false, config.Invalid(problem.New(problem.KeyGone, problem.Facts{Subject: cfg.KeyFile.Name, Words: problem.Words{"then": problem.Shell("")}}))
	default:
		err = nil
	}

	if err != nil {
		return nil, false, fmt.Errorf("store a copy of the cluster key: %w", err)
	}

	return given, false, nil
}

// StorePasswords keeps a copy of the BGP passwords in the state directory, and deletes the copy when no passwords are
// configured.
func StorePasswords(cfg config.Config) error {
	path := filepath.Join(cfg.State, config.PasswordCopy)
	last, _ := os.ReadFile(path)
	switch {
	case slices.Equal(last, cfg.Passwords):
		return nil
	case len(cfg.Passwords) == 0:
		return os.Remove(path)
	}

	return disk.WriteFile(path, cfg.Passwords)
}
