package storage

import (
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/hashicorp/raft"
	bolt "go.etcd.io/bbolt"
)

func TestStoreKeepsLogs(t *testing.T) {
	path := filepath.Join(t.TempDir(), "log.db")
	s, err := OpenLog(path)
	if err != nil {
		t.Fatal(err)
	}
	if first, err := s.FirstIndex(); first != 0 || err != nil {
		t.Errorf("first index of an empty log: %d %v", first, err)
	}
	var log raft.Log
	if err := s.GetLog(1, &log); !errors.Is(err, raft.ErrLogNotFound) {
		t.Errorf("an entry that is not there: %v", err)
	}
	entries := []*raft.Log{
		{Index: 1, Term: 1, Type: raft.LogConfiguration, Data: []byte("config")},
		{Index: 2, Term: 1, Type: raft.LogNoop},
		{Index: 3, Term: 1 << 40, Type: raft.LogCommand, Data: []byte("x"), Extensions: []byte("ext"), AppendedAt: time.Unix(5, 7)},
		{Index: 300, Term: 1 << 40, Data: []byte("y")},
	}
	if err := s.StoreLogs(entries); err != nil {
		t.Fatal(err)
	}
	if err := s.StoreLog(&raft.Log{Index: 301, Data: []byte("z")}); err != nil {
		t.Fatal(err)
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	if s, err = OpenLog(path); err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	for _, want := range entries {
		if err := s.GetLog(want.Index, &log); err != nil {
			t.Fatal(err)
		}
		if diff := cmp.Diff(*want, log); diff != "" {
			t.Error(diff)
		}
	}
	if err := s.DeleteRange(2, 3); err != nil {
		t.Fatal(err)
	}
	if err := s.DeleteRange(301, 400); err != nil {
		t.Fatal(err)
	}
	if err := s.GetLog(3, &log); !errors.Is(err, raft.ErrLogNotFound) {
		t.Errorf("a deleted entry: %v", err)
	}
	if first, _ := s.FirstIndex(); first != 1 {
		t.Errorf("first index %d", first)
	}
	if last, _ := s.LastIndex(); last != 300 {
		t.Errorf("last index %d", last)
	}
}

func TestStoreDeletesLongRanges(t *testing.T) {
	s, err := OpenLog(filepath.Join(t.TempDir(), "log.db"))
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	var entries []*raft.Log
	for i := range uint64(500) {
		entries = append(entries, &raft.Log{Index: i + 1, Data: make([]byte, 300)})
	}
	if err := s.StoreLogs(entries); err != nil {
		t.Fatal(err)
	}
	if err := s.DeleteRange(1, 450); err != nil {
		t.Fatal(err)
	}
	for i := range uint64(500) {
		var log raft.Log
		if err := s.GetLog(i+1, &log); (err == nil) != (i+1 > 450) {
			t.Errorf("entry %d: %v", i+1, err)
		}
	}
}

func TestStoreKeepsStableValues(t *testing.T) {
	s, err := OpenLog(filepath.Join(t.TempDir(), "log.db"))
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	if n, err := s.GetUint64([]byte("term")); n != 0 || err != nil {
		t.Errorf("unknown number: %d %v", n, err)
	}
	if b, err := s.Get([]byte("vote")); len(b) != 0 || err != nil {
		t.Errorf("unknown value: %q %v", b, err)
	}
	if err := errors.Join(s.SetUint64([]byte("term"), 1<<60), s.Set([]byte("vote"), []byte("me"))); err != nil {
		t.Fatal(err)
	}
	if n, err := s.GetUint64([]byte("term")); n != 1<<60 || err != nil {
		t.Errorf("number: %d %v", n, err)
	}
	if _, err := s.GetUint64([]byte("vote")); err == nil {
		t.Error("a value that is no number was read as one")
	}
}

// The log encoding must not change, so that logs of earlier releases stay readable.
func TestEncoding(t *testing.T) {
	log := raft.Log{Index: 1, Term: 2, Type: raft.LogCommand, Data: []byte("data"), Extensions: []byte("ext"), AppendedAt: time.Unix(5, 7)}
	if got := hex.EncodeToString(encodeLog(&log)); got != "01000000000000000002000000012a05f2070000000464617461657874" {
		t.Errorf("an entry is written as %s", got)
	}
	if got := hex.EncodeToString(number(1)); got != "0000000000000001" {
		t.Errorf("an index is written as %s", got)
	}
	if got := fmt.Sprintf("%s %s %s %s %s", LogFile, logBucket, stableBucket, serverKey, genKey); got != "log.db log stable server gen" {
		t.Errorf("the file, its buckets and keys are %s", got)
	}
}

// Opening a damaged file returns an error every time, wherever the damage is.
func TestDamagedFile(t *testing.T) {
	whole := filepath.Join(t.TempDir(), "whole.db")
	db, err := OpenFile(whole, time.Second, func(tx *bolt.Tx) error {
		b, err := tx.CreateBucket([]byte("things"))
		for i := 0; i < 500 && err == nil; i++ {
			err = b.Put(fmt.Append(nil, i), make([]byte, 100))
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	if err := db.Close(); err != nil {
		t.Fatal(err)
	}
	content, err := os.ReadFile(whole)
	if err != nil {
		t.Fatal(err)
	}
	const page = 4096
	damaged := 0
	for at := 2 * page; at < len(content); at += page {
		for name, b := range map[string][]byte{
			"cut":     content[:at+100],
			"garbled": append(append(append([]byte(nil), content[:at]...), make([]byte, page)...), content[at+page:]...),
		} {
			path := filepath.Join(t.TempDir(), "damaged.db")
			if err := os.WriteFile(path, b, 0o600); err != nil {
				t.Fatal(err)
			}
			for range 2 {
				db, err := OpenFile(path, time.Second, nil)
				if err == nil { // the damaged page was unused
					db.Close()
					continue
				}
				if damaged++; !strings.Contains(err.Error(), "damaged") {
					t.Errorf("%s at %d: %v", name, at, err)
				}
			}
		}
	}
	if damaged < 20 {
		t.Errorf("only %d were noticed", damaged)
	}
}

func TestDB(t *testing.T) {
	file, err := bolt.Open(filepath.Join(t.TempDir(), "state.db"), 0o600, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	db := DB{file}
	if b, err := db.Get(Cluster); b != nil || err != nil {
		t.Errorf("an empty database has %q, %v", b, err)
	}
	if err := db.Put(Cluster, []byte("c1")); err != nil {
		t.Fatal(err)
	}
	err = file.View(func(tx *bolt.Tx) error {
		if got := tx.Bucket([]byte("ledger")).Get([]byte("cluster")); string(got) != "c1" {
			t.Errorf("the cluster is stored as %q", got)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if err := db.Replace(map[string]any{Known: []int{1}}); err != nil {
		t.Fatal(err)
	}
	var known []int
	if err := db.Load(Known, &known); err != nil || len(known) != 1 {
		t.Errorf("known %v, %v", known, err)
	}
	if b, _ := db.Get(Cluster); b != nil {
		t.Errorf("%q outlives Replace", b)
	}
}
