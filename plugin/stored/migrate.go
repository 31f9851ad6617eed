package stored

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/plugin/disk"
)

// Format is the format that this release writes. One number covers all buckets of the database, and all formats so far
// have the same layout. Raise it if the previous release must not ignore something that this release stores.
const Format = 6

// steps convert what any release has stored. A step must be repeatable, and the previous release must be able to read its
// result, because a rollback keeps the converted data.
var steps = []func(*bbolt.Tx) (hasChanged bool, err error){dropModePrefix}

// formatInfo records the format of a database. A database without this record has format 1.
type formatInfo struct {
	Format  int    `json:"format"`
	Release string `json:"release"`          // the release that wrote this record
	Before  int    `json:"before,omitempty"` // the format that Revert restores
}

var formatBucket, formatKey = []byte("isthmus"), []byte("format")

// migrate runs all steps in one transaction, and keeps a copy of the database. It writes nothing to a database that is
// current, because the disk may be full.
func migrate(db *bbolt.DB, release string) error {
	tx, err := db.Begin(true)
	if err != nil {
		return err
	}
	defer tx.Rollback()

	current, err := readFormat(tx)
	if err != nil {
		return err
	}
	if current.Format > Format {
		return fmt.Errorf("the database has format %d, but this release only supports formats up to %d; run release %s, which wrote it, or a later release", current.Format, Format, current.Release)
	}

	if first, _ := tx.Cursor().First(); first == nil {
		return commitFormat(tx, formatInfo{Format: Format, Release: release})
	}

	needsCommit := current.Format < Format

	for _, step := range steps {
		hasChanged, err := step(tx)
		if err != nil {
			return fmt.Errorf("migrate the database from format %d: %w", current.Format, err)
		}

		needsCommit = needsCommit || hasChanged
	}

	if !needsCommit {
		return nil
	}

	// Until the commit, the file has its former content.
	if err := copyFile(db.Path(), fmt.Sprintf("%s.format%d", db.Path(), current.Format)); err != nil {
		return fmt.Errorf("copy the database before its migration: %w", err)
	}

	return commitFormat(tx, formatInfo{Format, release, current.Format})
}

// Revert restores the format number that the database in dir had before its last migration, so that the plugin from before
// a failed upgrade opens it. Restoring the copy instead would lose the addresses that were assigned in the meantime.
func Revert(dir string) error {
	if !disk.Exists(filepath.Join(dir, file)) {
		return nil
	}

	db, err := read(dir)
	if err != nil {
		return err
	}
	defer db.Close()

	tx, err := db.Begin(true)
	if err != nil {
		return err
	}
	defer tx.Rollback()

	current, err := readFormat(tx)
	if err != nil || current.Before == 0 {
		return err
	}

	return commitFormat(tx, formatInfo{Format: current.Before, Release: current.Release})
}

// dropModePrefix removes the prefix that releases 0.3.0 to 0.9.0 add to the mode of an encrypted network.
func dropModePrefix(tx *bbolt.Tx) (hasChanged bool, err error) {
	const mode = `"definition":{"mode":"`

	networks := tx.Bucket([]byte("driver.networks"))
	if networks == nil {
		return false, nil
	}

	converted := map[string][]byte{} // A bucket must not change during ForEach.

	err = networks.ForEach(func(id, network []byte) error {
		if before, after, found := bytes.Cut(network, []byte(mode+"encrypted ")); found {
			converted[string(id)] = bytes.Join([][]byte{before, after}, []byte(mode))
		}

		return nil
	})

	for id, network := range converted {
		err = errors.Join(err, networks.Put([]byte(id), network))
	}

	return len(converted) > 0, err
}

func readFormat(tx *bbolt.Tx) (formatInfo, error) {
	f := formatInfo{Format: 1}

	if b := tx.Bucket(formatBucket); b != nil {
		if err := json.Unmarshal(b.Get(formatKey), &f); err != nil {
			return f, fmt.Errorf("read format version: %w", err)
		}
	}

	return f, nil
}

// commitFormat stores the format record, and commits the transaction.
func commitFormat(tx *bbolt.Tx, f formatInfo) error {
	text, err := json.Marshal(f)
	if err != nil {
		return err
	}

	b, err := tx.CreateBucketIfNotExists(formatBucket)
	if err != nil {
		return err
	}
	if err := b.Put(formatKey, text); err != nil {
		return err
	}

	return tx.Commit()
}

func copyFile(from, to string) error {
	content, err := os.ReadFile(from)
	if err != nil {
		return err
	}

	return disk.WriteFile(to, content)
}
