// Package stored opens the local database that the plugin's components share, and migrates data written by earlier
// releases to the current format.
package stored

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"go.etcd.io/bbolt"
	bbolterrors "go.etcd.io/bbolt/errors"

	"github.com/isthmus-net/isthmus/internal/ledger/storage"
	"github.com/isthmus-net/isthmus/plugin/disk"
)

// migration upgrades a database to the next format.
type migration func(*bbolt.Tx) error

// migrations lists the upgrades from each format to the next. One format number covers all buckets in the database:
// driver, ipam, gossip, ledger, dhcp, bgp and everywhere. Adding fields or buckets that earlier releases can ignore
// does not require a new format, which keeps downgrades possible.
var migrations []migration

// These formats are format 1 with a feature that earlier releases would ignore. Those releases refuse to open the database
// instead. The format decreases when the feature is no longer used, so that a downgrade is possible again. The first
// migration must therefore accept all of these formats.
const (
	policyFormat       = 2
	servicesFormat     = 3
	restrictionsFormat = 4
	vpnFormat          = 5
)

// Features says whether a database contains a network policy, a service address, a network with inbound=published or
// with an applied option of Docker's bridge, a network with the option labels.NAME, or a network with a VPN gateway.
type Features struct{ Policy, Services, Restrictions, Readers, VPN bool }

// MarkFeatures records the format that the features of the database need.
func MarkFeatures(tx *bbolt.Tx, release string, f Features) error {
	format := 1
	switch {
	case f.VPN:
		format = vpnFormat
	case f.Restrictions, f.Readers:
		format = restrictionsFormat
	case f.Services:
		format = servicesFormat
	case f.Policy:
		format = policyFormat
	}

	return writeFormat(tx, formatInfo{format, release})
}

// formatInfo records the format of a database. A database without this record has format 1.
type formatInfo struct {
	Format  int    `json:"format"`
	Release string `json:"release"` // the release that wrote this format
}

var bucket, key = []byte("isthmus"), []byte("format")

// Open opens the database in dir, creating or migrating it if necessary.
func Open(dir, release string) (*bbolt.DB, error) {
	db, err := open(dir, release, migrations)
	if err != nil {
		return nil, err
	}

	if err := markOrigin(db); err != nil {
		db.Close()
		return nil, fmt.Errorf("open state: %w", err)
	}

	return db, nil
}

// Check returns the error that would prevent Open from reading the database in dir. It changes nothing, and succeeds if
// the database does not exist yet.
func Check(dir string) error {
	if info, err := os.Stat(filepath.Join(dir, file)); err != nil || info.Size() == 0 { // Opening an empty file would initialize it.
		return nil
	}
	db, err := read(dir)
	if err != nil {
		return err
	}
	return db.Close()
}

const file = "state.db"

// ErrInUse means that another process has the database open.
var ErrInUse = errors.New("another isthmus process is using it")

func read(dir string) (*bbolt.DB, error) {
	db, err := storage.OpenFile(filepath.Join(dir, file), time.Second, nil)
	switch {
	case errors.Is(err, bbolterrors.ErrTimeout):
		return nil, fmt.Errorf("open state in %s: %w; stop that process first", dir, ErrInUse)
	case errors.Is(err, storage.ErrDamaged):
		return nil, fmt.Errorf("open state: %w (restore the file from a backup, or run `isthmus reset --force`, which gives this host a new identity)", err)
	case err != nil:
		return nil, fmt.Errorf("open state: %w", err)
	}
	return db, nil
}

func open(dir, release string, steps []migration) (*bbolt.DB, error) {
	db, err := read(dir)
	if err != nil {
		return nil, err
	}
	if err := migrate(db, filepath.Join(dir, file), formatInfo{len(steps) + 1, release}, steps); err != nil {
		db.Close()
		return nil, fmt.Errorf("open state: %w", err)
	}
	return db, nil
}

// migrate upgrades a database to the latest format in a single transaction, after writing a backup to path.formatN.
func migrate(db *bbolt.DB, path string, target formatInfo, steps []migration) error {
	current, empty := formatInfo{Format: 1}, false
	var before bytes.Buffer
	err := db.View(func(tx *bbolt.Tx) error {
		if b := tx.Bucket(bucket); b != nil {
			if err := json.Unmarshal(b.Get(key), &current); err != nil {
				return fmt.Errorf("read format version: %w", err)
			}
		}
		first, _ := tx.Cursor().First()
		if empty = first == nil; empty || current.Format >= target.Format {
			return nil
		}
		_, err := tx.WriteTo(&before)
		return err
	})
	switch {
	case err != nil:
		return err
	case current.Format > max(target.Format, vpnFormat):
		return fmt.Errorf("the database has format %d, but this release only supports formats up to %d; run release %s, which wrote it, or a later release", current.Format, max(target.Format, vpnFormat), current.Release)
	case current.Format >= target.Format:
		return nil
	case empty:
		steps = nil
	default:
		steps = steps[current.Format-1:]
		if err := disk.WriteFile(fmt.Sprintf("%s.format%d", path, current.Format), before.Bytes()); err != nil {
			return fmt.Errorf("back up database before upgrade: %w", err)
		}
	}
	return db.Update(func(tx *bbolt.Tx) error {
		for _, step := range steps {
			if err := step(tx); err != nil {
				return fmt.Errorf("upgrade database from format %d: %w", current.Format, err)
			}
		}
		return writeFormat(tx, target)
	})
}

func writeFormat(tx *bbolt.Tx, f formatInfo) error {
	b, err := tx.CreateBucketIfNotExists(bucket)
	if err != nil {
		return err
	}
	text, err := json.Marshal(f)
	if err != nil {
		return err
	}
	return b.Put(key, text)
}
