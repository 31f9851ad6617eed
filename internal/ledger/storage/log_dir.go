package storage

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/hashicorp/raft"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
)

// A new log is written to a temporary directory and renamed into place, so that a crash leaves either the old log or
// the new one. The directory names are:
//
//	dir.part  is being written
//	dir.next  is complete and replaces dir, at the latest on the next start
//	dir.gone  is being deleted
//	dir.kept  is the most recent log that could not be used
const (
	partSuffix = ".part"
	nextSuffix = ".next"
	goneSuffix = ".gone"
	keptSuffix = ".kept"
)

// LogFile is the name of the log file within the log directory.
const LogFile = "log.db"

// CreateLog replaces the log in dir with a new log for generation gen. If first is not nil, the log starts with that
// command and this host is its only voter. Otherwise the log is empty, and a leader fills it later.
func CreateLog(dir string, host cluster.HostID, gen uint64, first *cluster.Command) error {
	part := dir + partSuffix
	if err := write(part, host, gen, first); err != nil {
		return errors.Join(fmt.Errorf("write a new Raft log: %w", err), os.RemoveAll(part))
	}
	if err := os.RemoveAll(dir + nextSuffix); err != nil {
		return fmt.Errorf("write a new Raft log: %w", err)
	}
	if err := os.Rename(part, dir+nextSuffix); err != nil {
		return fmt.Errorf("write a new Raft log: %w", err)
	}
	if err := syncDir(filepath.Dir(dir)); err != nil {
		return fmt.Errorf("write a new Raft log: %w", err)
	}
	return FinishLog(dir)
}

// FinishLog completes a CreateLog that a crash interrupted.
func FinishLog(dir string) error {
	if err := errors.Join(os.RemoveAll(dir+partSuffix), os.RemoveAll(dir+goneSuffix)); err != nil {
		return fmt.Errorf("move the new Raft log into place: %w", err)
	}
	if _, err := os.Stat(dir + nextSuffix); errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err := DeleteLog(dir); err != nil {
		return err
	}
	if err := os.Rename(dir+nextSuffix, dir); err != nil {
		return fmt.Errorf("move the new Raft log into place: %w", err)
	}
	return syncDir(filepath.Dir(dir))
}

// LogExists reports whether dir contains a log, or will contain one after FinishLog.
func LogExists(dir string) bool {
	_, next := os.Stat(dir + nextSuffix)
	_, here := os.Stat(filepath.Join(dir, LogFile))
	return next == nil || here == nil
}

// DeleteLog deletes the log in dir atomically, because a partially deleted log would be mistaken for a complete one.
func DeleteLog(dir string) error {
	gone := dir + goneSuffix
	err := os.RemoveAll(gone)
	if err == nil {
		err = os.Rename(dir, gone)
	}
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err == nil {
		err = syncDir(filepath.Dir(dir))
	}
	if err == nil {
		err = os.RemoveAll(gone)
	}
	if err != nil {
		return fmt.Errorf("delete the Raft log: %w", err)
	}
	return nil
}

// SetLogAside moves the log out of dir and returns its new path. It deletes any log that was moved aside earlier.
func SetLogAside(dir string) (string, error) {
	kept := dir + keptSuffix
	err := os.RemoveAll(kept)
	if err == nil {
		err = os.Rename(dir, kept)
	}
	if err == nil {
		err = syncDir(filepath.Dir(dir))
	}
	if err != nil {
		return "", fmt.Errorf("move the Raft log aside: %w", err)
	}
	return kept, nil
}

// DeleteLogs deletes the log in dir, any pending replacement, and any log that was moved aside.
func DeleteLogs(dir string) error {
	return errors.Join(os.RemoveAll(dir), os.RemoveAll(dir+nextSuffix), os.RemoveAll(dir+keptSuffix))
}

func syncDir(dir string) error {
	d, err := os.Open(dir)
	if err != nil {
		return err
	}
	return errors.Join(d.Sync(), d.Close())
}

func write(dir string, host cluster.HostID, gen uint64, first *cluster.Command) error {
	if err := os.RemoveAll(dir); err != nil {
		return err
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	s, err := OpenLog(filepath.Join(dir, LogFile))
	if err != nil {
		return err
	}
	err = s.init(dir, newID(host), gen, first)
	return errors.Join(err, s.Close(), syncDir(dir))
}

// init writes the initial contents of a new log.
func (s *LogStore) init(dir string, id raft.ServerID, gen uint64, first *cluster.Command) error {
	if err := errors.Join(s.SetUint64(genKey, gen), s.Set(serverKey, []byte(id))); err != nil || first == nil {
		return err
	}
	alone := raft.Configuration{Servers: []raft.Server{{ID: id, Address: RaftAddress(id)}}}
	if err := s.SetUint64([]byte(termKey), 1); err != nil {
		return err
	}
	if first.Rebuild != nil && rules.Size(first.Rebuild.State) > maxEntry {
		return writeSnapshot(dir, alone, *first)
	}
	body, err := json.Marshal(first)
	if err != nil {
		return err
	}
	return s.StoreLogs([]*raft.Log{ // a sole voter commits these entries when it starts
		{Index: 1, Term: 1, Type: raft.LogConfiguration, Data: raft.EncodeConfiguration(alone)},
		{Index: 2, Term: 1, Type: raft.LogCommand, Data: body},
	})
}

// maxEntry is the size of the largest state that is written as a log entry. Raft may not be able to send a larger entry
// within its timeout, whereas the timeout for snapshots grows with their size (NetworkTransport.TimeoutScale).
const maxEntry = 512 << 10

// writeSnapshot writes a snapshot that is equivalent to the first two log entries.
func writeSnapshot(dir string, c raft.Configuration, first cluster.Command) error {
	r, res := rules.Apply(nil, first, 2)
	if res.Refused != nil {
		return res.Refused
	}
	store, err := raft.NewFileSnapshotStore(dir, 1, io.Discard)
	if err != nil {
		return err
	}
	_, names := raft.NewInmemTransport("") // used only to encode server addresses
	sink, err := store.Create(raft.SnapshotVersionMax, 2, 1, c, 1, names)
	if err != nil {
		return err
	}
	if err := json.NewEncoder(sink).Encode(r); err != nil {
		return errors.Join(err, sink.Cancel())
	}
	return sink.Close()
}
