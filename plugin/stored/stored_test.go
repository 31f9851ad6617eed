package stored

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/plugin/stored/storedtest"
)

// firstRelease extracts a database written by release 0.1.0 into a temporary directory.
func firstRelease(t *testing.T) (dir string) {
	t.Helper()
	return storedtest.Extract(t, "../../e2e/testdata/9081024/host1.tar.gz")
}

func content(t *testing.T, file string) []byte {
	t.Helper()
	b, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// values returns the contents of all buckets of a database, and closes the database.
func values(t *testing.T, db *bbolt.DB, err error) map[string]string {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
	out := map[string]string{}
	var list func(path string, b *bbolt.Bucket) error
	list = func(path string, b *bbolt.Bucket) error {
		return b.ForEach(func(k, v []byte) error {
			if v == nil {
				return list(path+"/"+string(k), b.Bucket(k))
			}
			out[path+"/"+string(k)] = string(v)
			return nil
		})
	}
	err = db.View(func(tx *bbolt.Tx) error {
		return tx.ForEach(func(name []byte, b *bbolt.Bucket) error { return list(string(name), b) })
	})
	if err := errors.Join(err, db.Close()); err != nil {
		t.Fatal(err)
	}
	return out
}

// renameBucket returns a migration that renames a bucket.
func renameBucket(from, to string) migration {
	return func(tx *bbolt.Tx) error {
		b, err := tx.CreateBucket([]byte(to))
		if err != nil {
			return err
		}
		old := tx.Bucket([]byte(from))
		if old == nil {
			return fmt.Errorf("there is no bucket %s", from)
		}
		if err := old.ForEach(b.Put); err != nil {
			return err
		}
		return tx.DeleteBucket([]byte(from))
	}
}

// TestFormatsOfReleases checks that opening the database of a release does not change it, so that a downgrade remains
// possible.
func TestFormatsOfReleases(t *testing.T) {
	archives, err := filepath.Glob("../../e2e/testdata/*/host?.tar.gz")
	if err != nil || len(archives) == 0 {
		t.Fatalf("found no archives: %v", err)
	}

	for _, archive := range archives {
		dir := storedtest.Extract(t, archive)
		file := filepath.Join(dir, "state.db")
		before := content(t, file)

		db, err := Open(dir, "this")
		if got := values(t, db, err); len(got) == 0 {
			t.Errorf("the database of %s is empty", archive)
		}
		if !bytes.Equal(content(t, file), before) {
			t.Errorf("the database of %s changed", archive)
		}
	}
}

// TestOriginOfReleases checks which hosts count as first installed with a release after 0.7.0. In the archives of 0.8.0,
// host1 was upgraded from 0.7.0.
func TestOriginOfReleases(t *testing.T) {
	for host, want := range map[string]bool{"b9477a8/host2": false, "aab5a6b/host1": false, "aab5a6b/host2": true} {
		db := storedtest.Open(t, "../../e2e/testdata/"+host+".tar.gz")
		if got := IsRecent(db); got != want {
			t.Errorf("IsRecent is %t for %s, want %t", got, host, want)
		}
	}
}

// TestMigration checks that migrations preserve the data and write a backup, and that older releases refuse to touch a
// migrated database.
func TestMigration(t *testing.T) {
	dir := firstRelease(t)
	file := filepath.Join(dir, "state.db")
	db, err := Open(dir, "one")
	first := values(t, db, err)
	broken := []migration{renameBucket("driver.networks", "networks"), renameBucket("nothing", "something")}
	if _, err := open(dir, "bad", broken); err == nil || !strings.Contains(err.Error(), "upgrade database from format 1") {
		t.Errorf("a migration that fails: %v", err)
	}
	db, err = Open(dir, "one")
	if got := values(t, db, err); !maps.Equal(got, first) {
		t.Error("a migration that failed has changed something")
	}

	steps := []migration{renameBucket("driver.networks", "networks"), renameBucket("networks", "nets"), renameBucket("nets", "driver.nets")}
	for len(steps) < vpnFormat { // The result must exceed the formats that this release opens.
		steps = append(steps, func(*bbolt.Tx) error { return nil })
	}

	db, err = open(dir, "v3", steps)
	got := values(t, db, err)
	networks := 0
	for k, v := range first {
		if id, ok := strings.CutPrefix(k, "driver.networks/"); ok {
			networks++
			k = "driver.nets/" + id
		}
		if got[k] != v {
			t.Errorf("%s is %q, was %q", k, got[k], v)
		}
	}
	if networks == 0 || len(got) != len(first)+1 {
		t.Errorf("%d networks; %d values of %d", networks, len(got), len(first))
	}
	old, err := bbolt.Open(file+".format1", 0o600, nil)
	if got := values(t, old, err); !maps.Equal(got, first) {
		t.Error("the copy differs from what was")
	}

	before := content(t, file)
	for _, earlier := range [][]migration{nil, steps[:1]} {
		if _, err := open(dir, "old", earlier); err == nil || !strings.Contains(err.Error(), "run release v3, which wrote it, or a later release") {
			t.Errorf("open with an earlier release: %v", err)
		}
	}
	if !bytes.Equal(content(t, file), before) {
		t.Error("an earlier release changed the database")
	}
	db, err = open(dir, "v4", steps)
	if again := values(t, db, err); !maps.Equal(again, got) {
		t.Error("the second start migrated again")
	}
}

// TestFeatureFormats checks that the database has a format that earlier releases refuse only while it needs that format.
func TestFeatureFormats(t *testing.T) {
	dir := firstRelease(t)
	for _, c := range []struct {
		features Features
		want     string
	}{
		{Features{VPN: true, Readers: true}, `{"format":5,"release":"1.0.0"}`},
		{Features{Services: true, Restrictions: true}, `{"format":4,"release":"1.0.0"}`},
		{Features{Readers: true}, `{"format":4,"release":"1.0.0"}`},
		{Features{Services: true}, `{"format":3,"release":"1.0.0"}`},
		{Features{Policy: true, Services: true}, `{"format":3,"release":"1.0.0"}`},
		{Features{Policy: true}, `{"format":2,"release":"1.0.0"}`},
		{Features{}, `{"format":1,"release":"1.0.0"}`},
	} {
		db, err := Open(dir, "1.0.0")
		if err != nil {
			t.Fatal(err)
		}
		if err := errors.Join(db.Update(func(tx *bbolt.Tx) error { return MarkFeatures(tx, "1.0.0", c.features) }), db.Close()); err != nil {
			t.Fatal(err)
		}
		db, err = Open(dir, "1.0.1")
		if got := values(t, db, err)["isthmus/format"]; got != c.want {
			t.Errorf("got %s, want %s", got, c.want)
		}
	}
}

// TestNewDatabase checks that a new database starts at the latest format, without a backup file.
func TestNewDatabase(t *testing.T) {
	dir := t.TempDir()
	db, err := open(dir, "v2", []migration{renameBucket("driver.networks", "networks")})
	if got := values(t, db, err); got["isthmus/format"] != `{"format":2,"release":"v2"}` {
		t.Errorf("%v", got)
	}
	if files, _ := os.ReadDir(dir); len(files) != 1 {
		t.Errorf("%v", files)
	}
}

// TestDamagedDatabase checks that the error for a corrupt database includes the remedy.
func TestDamagedDatabase(t *testing.T) {
	dir := firstRelease(t)
	if err := os.Truncate(filepath.Join(dir, "state.db"), 9000); err != nil {
		t.Fatal(err)
	}
	if _, err := Open(dir, "this"); err == nil || !strings.Contains(err.Error(), "isthmus reset --force") {
		t.Errorf("open it: %v", err)
	}
}
