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

// The database keys and the types of their values. All values except Cluster are JSON.
const (
	State     = "registry"  // cluster.State: the local copy
	Cluster   = "cluster"   // cluster.ID: this host's cluster, as a raw string
	Servers   = "voters"    // []rpc.Server: the Raft configuration
	Session   = "session"   // identity.Session: this host's latest session
	Promise   = "promise"   // bootstrap.Promise: the promise that this host made
	Known     = "known"     // []netip.AddrPort: members of the cluster to join
	Dissolved = "former"    // map[cluster.ID]cluster.ID: dissolved clusters and their successors
	Positions = "positions" // map[string]rpc.LogState: log positions of the other servers
)

var bucket = []byte("ledger")

// DB accesses the ledger's bucket in the host's database. It holds small values that a host needs in order to start
// while no other host is reachable.
type DB struct{ *bolt.DB }

// Get returns the value of key, or nil if there is none.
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

// Put stores a value and returns once it is on disk.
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

// Load decodes the JSON value of key into into. If there is no value, into is left unchanged.
func (db DB) Load(key string, into any) error {
	b, err := db.Get(key)
	if err == nil && b != nil {
		err = json.Unmarshal(b, into)
	}
	return err
}

// Save stores val as JSON.
func (db DB) Save(key string, val any) error {
	b, err := json.Marshal(val)
	if err == nil {
		err = db.Put(key, b)
	}
	return err
}

// Replace deletes all values and stores vals, in one transaction.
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

// ErrDamaged indicates that a database file is corrupt.
var ErrDamaged = errors.New("is damaged")

// OpenFile opens a bbolt database, and creates it if necessary. If prepare is not nil, it runs in a write transaction.
// bbolt panics on a corrupt file, so OpenFile reads all data once and reports corruption as an error, to avoid a panic
// later.
func OpenFile(path string, timeout time.Duration, prepare func(*bolt.Tx) error) (db *bolt.DB, err error) {
	var file *os.File
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true)) // reading a truncated file causes a memory fault
	defer func() {
		if damage := recover(); damage != nil {
			db, err = nil, fmt.Errorf("%s %w: %v", path, ErrDamaged, damage)
			_ = syscall.Flock(int(file.Fd()), syscall.LOCK_UN) // otherwise the memory mapping would keep the file locked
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
