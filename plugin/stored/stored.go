// Package stored opens the database of this host, which the parts of the plugin share, and
// brings what an earlier release stored to the format of this one.
package stored

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	"go.etcd.io/bbolt"
	bbolterrors "go.etcd.io/bbolt/errors"

	"github.com/isthmus-net/isthmus/internal/ledger/storage"
	"github.com/isthmus-net/isthmus/plugin/disk"
)

// migration changes a database to the next format.
type migration func(*bbolt.Tx) error

// migrations lead from each format to the next. A format has all buckets of the database: those
// of driver, ipam, gossip, ledger, dhcp, bgp and everywhere. Fields and buckets that earlier releases may
// ignore need no new one, and let people go back.
var migrations []migration

// mark is what a database says of itself. One without a mark is of format 1.
type mark struct {
	Format  int    `json:"format"`
	Release string `json:"release"` // that made it so
}

var bucket, key = []byte("isthmus"), []byte("format")

// Open opens the database in a directory, and makes it when there is none.
func Open(dir, release string) (*bbolt.DB, error) { return open(dir, release, migrations) }

// Check says why Open would not read the database in a directory. It changes nothing, and takes none for a new one.
func Check(dir string) error {
	if !disk.Exists(filepath.Join(dir, file)) {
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
	if err := migrate(db, filepath.Join(dir, file), mark{len(steps) + 1, release}, steps); err != nil {
		db.Close()
		return nil, fmt.Errorf("open state: %w", err)
	}
	return db, nil
}

// migrate brings a database to the newest format in one transaction, after a copy of it was
// written to path.formatN.
func migrate(db *bbolt.DB, path string, now mark, steps []migration) error {
	was, empty := mark{Format: 1}, false
	var before bytes.Buffer
	err := db.View(func(tx *bbolt.Tx) error {
		if b := tx.Bucket(bucket); b != nil {
			if err := json.Unmarshal(b.Get(key), &was); err != nil {
				return fmt.Errorf("read format version: %w", err)
			}
		}
		first, _ := tx.Cursor().First()
		if empty = first == nil; empty || was.Format >= now.Format {
			return nil
		}
		_, err := tx.WriteTo(&before)
		return err
	})
	switch {
	case err != nil:
		return err
	case was.Format > now.Format:
		return fmt.Errorf("the database has format %d, but this release only supports formats up to %d; run release %s, which wrote it, or a later release", was.Format, now.Format, was.Release)
	case was.Format == now.Format:
		return nil
	case empty:
		steps = nil
	default:
		steps = steps[was.Format-1:]
		if err := disk.WriteFile(fmt.Sprintf("%s.format%d", path, was.Format), before.Bytes()); err != nil {
			return fmt.Errorf("back up database before upgrade: %w", err)
		}
	}
	return db.Update(func(tx *bbolt.Tx) error {
		for _, step := range steps {
			if err := step(tx); err != nil {
				return fmt.Errorf("upgrade database from format %d: %w", was.Format, err)
			}
		}
		b, err := tx.CreateBucketIfNotExists(bucket)
		if err != nil {
			return err
		}
		text, err := json.Marshal(now)
		if err != nil {
			return err
		}
		return b.Put(key, text)
	})
}
