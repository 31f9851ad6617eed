package storage

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"runtime/debug"
	"syscall"
	"time"

	bolt "go.etcd.io/bbolt"
)

// The keys, with the types of their values. All but Cluster are JSON.
const (
	Registry  = "registry"  // cluster.Registry: the newest copy
	Cluster   = "cluster"   // cluster.ID of this host, as it is
	Servers   = "voters"    // []rpc.Server: the raft configuration
	Session   = "session"   // identity.Session: the newest session of this host
	Promise   = "promise"   // bootstrap.Promise that this host gave
	Known     = "known"     // []netip.AddrPort: members of the cluster to join
	Dissolved = "former"    // map[cluster.ID]cluster.ID: earlier clusters, and which took their place
	Positions = "positions" // map[string]rpc.LogState: how far the logs of other servers are
)

var bucket = []byte("ledger")

// DB is the part of the host's database that is the ledger's: small values that a host must still
// know when it starts with no other host in reach.
type DB struct{ *bolt.DB }

// Get returns nil for a key that has no value.
func (db DB) Get(key string) (val []byte, err error) {
	err = db.View(func(tx *bolt.Tx) error {
		if b := tx.Bucket(bucket); b != nil {
			val = append(val, b.Get([]byte(key))...)
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("load %s: %w", key, err)
	}
	return val, nil
}

// Put returns once the value is on disk.
func (db DB) Put(key string, val []byte) error {
	err := db.Update(func(tx *bolt.Tx) error {
		b, err := tx.CreateBucketIfNotExists(bucket)
		if err != nil {
			return err
		}
		return b.Put([]byte(key), val)
	})
	if err != nil {
		return fmt.Errorf("save %s: %w", key, err)
	}
	return nil
}

// Load reads JSON; without a value it leaves into as it is.
func (db DB) Load(key string, into any) error {
	b, err := db.Get(key)
	if err == nil && b != nil {
		err = json.Unmarshal(b, into)
	}
	return err
}

// Save writes JSON.
func (db DB) Save(key string, val any) error {
	b, err := json.Marshal(val)
	if err == nil {
		err = db.Put(key, b)
	}
	return err
}

// Replace deletes all values and saves these, in one transaction.
func (db DB) Replace(vals map[string]any) error {
	return db.Update(func(tx *bolt.Tx) error {
		if err := tx.DeleteBucket(bucket); err != nil {
			return err
		}
		b, err := tx.CreateBucket(bucket)
		if err != nil {
			return err
		}
		for key, val := range vals {
			body, e1 := json.Marshal(val)
			if err := errors.Join(e1, b.Put([]byte(key), body)); err != nil {
				return err
			}
		}
		return nil
	})
}

// Delete deletes one value.
func (db DB) Delete(key string) error {
	return db.Update(func(tx *bolt.Tx) error { return tx.Bucket(bucket).Delete([]byte(key)) })
}

// ErrDamaged says that a file cannot be read any more.
var ErrDamaged = errors.New("is damaged")

// OpenFile opens a database of bbolt, which panics where a file is damaged, and makes it when there is none. prepare may be nil. All that is stored is
// read once, so that damage is an error here, and no panic later.
func OpenFile(path string, timeout time.Duration, prepare func(*bolt.Tx) error) (db *bolt.DB, err error) {
	var file *os.File
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true)) // of a file that was cut short
	defer func() {
		if damage := recover(); damage != nil {
			db, err = nil, fmt.Errorf("%s %w: %v", path, ErrDamaged, damage)
			_ = syscall.Flock(int(file.Fd()), syscall.LOCK_UN) // else the mapping keeps it locked
			file.Close()
		}
	}()
	db, err = bolt.Open(path, 0o600, &bolt.Options{
		Timeout: timeout,
		OpenFile: func(name string, flag int, mode os.FileMode) (_ *os.File, err error) {
			file, err = os.OpenFile(name, flag, mode)
			return file, err
		},
	})
	if err != nil {
		return nil, err
	}
	if err = db.View(func(tx *bolt.Tx) error { return tx.ForEach(func(_ []byte, b *bolt.Bucket) error { return read(b) }) }); err == nil && prepare != nil {
		err = db.Update(prepare)
	}
	if err != nil {
		return nil, errors.Join(err, db.Close())
	}
	return db, nil
}

func read(b *bolt.Bucket) error {
	return b.ForEach(func(k, v []byte) error {
		if v == nil {
			return read(b.Bucket(k))
		}
		return nil
	})
}
