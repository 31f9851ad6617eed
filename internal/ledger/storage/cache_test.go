package storage

import (
	"crypto/ed25519"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	bolt "go.etcd.io/bbolt"
	"pgregory.net/rapid"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/ledgertest"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/race"
)

// disk is a Cache whose state is large enough to use a journal. It also holds the expected state after each log entry.
type disk struct {
	*Cache
	t       rapid.TB
	db      DB
	path    string
	log     []*cluster.State
	entries []rules.Entry // entries[i] leads from log[i] to log[i+1]
}

func newDisk(t rapid.TB, dir string) *disk {
	db, err := bolt.Open(filepath.Join(dir, "state.db"), 0o600, &bolt.Options{NoSync: true})
	if err != nil {
		t.Fatal(err)
	}
	d := &disk{t: t, db: DB{db}, path: filepath.Join(dir, JournalFile), log: []*cluster.State{ledgertest.Large(30, 25)}}
	d.must(d.db.Save(State, d.log[0]))
	d.start()
	return d
}

func (d *disk) must(err error) {
	d.t.Helper()
	if err != nil {
		d.t.Fatal(err)
	}
}

func (d *disk) start() {
	var err error
	d.Cache, err = OpenCache(d.db, d.path)
	d.must(err)
}

// at returns the state after n entries. Each entry is the Hello of a new host.
func (d *disk) at(n int) *cluster.State {
	for i := len(d.entries); i < n; i++ {
		hello := cluster.Hello{PublicKey: ledgertest.KeyOf(1000 + i).Public().(ed25519.PublicKey), Name: fmt.Sprint("host", i), Nonce: 1}
		command, _ := json.Marshal(cluster.Command{Host: cluster.HostIDOf(hello.PublicKey), Hello: &hello})
		e := rules.Entry{Index: d.log[i].Index + 2, Command: command} // leave gaps, because Raft has entries of its own
		next, res, _ := e.Apply(d.log[i], rules.Version)
		if res.Refused != nil {
			d.t.Fatal(res.Refused)
		}
		d.log, d.entries = append(d.log, next), append(d.entries, e)
	}
	return d.log[n]
}

func (d *disk) feed(f *Feed, from, to int) {
	last := d.at(to)
	f.Advance(d.at(from), d.entries[from:to], last)
}

// position returns the number of entries that the copy includes, and checks that the copy matches the expected state.
func (d *disk) position() int {
	d.t.Helper()
	n := int(d.State().Index-d.log[0].Index) / 2
	if rules.Sum(d.State()) != rules.Sum(d.at(n)) {
		d.t.Fatalf("the copy at %d is not what the log makes", d.State().Index)
	}
	return n
}

func (d *disk) whole() *cluster.State {
	b, err := d.db.Get(State)
	d.must(err)
	r, err := rules.Decode(b)
	d.must(err)
	return r
}

// For any interleaving of two feeds and any crash point in the journal, a restart must load a valid state that includes
// everything that was saved.
func TestJournal(t *testing.T) {
	if race.Enabled {
		t.Skip("one goroutine: nothing to find there")
	}
	rapid.Check(t, func(rt *rapid.T) {
		d := newDisk(rt, t.TempDir())
		defer d.db.Close()
		var feeds [2]*Feed
		var at [2]int
		saved, value := 0, 0
		start := func() {
			d.start()
			feeds, at = [2]*Feed{d.Feed(d.State()), d.Feed(nil)}, [2]int{d.position(), 0}
		}
		start()
		for range 25 {
			switch i, n := rapid.IntRange(0, 1).Draw(rt, "feed"), rapid.IntRange(1, 3).Draw(rt, "entries"); rapid.IntRange(0, 9).Draw(rt, "step") {
			case 0:
				at[i] += n
				feeds[i].Replace(d.at(at[i]))
			case 1:
				value++
				d.must(d.Save(Servers, value))
			case 2: // crash in the middle of a line
				f, err := os.OpenFile(d.path, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o600)
				d.must(err)
				fmt.Fprint(f, rapid.SampledFrom([]string{`{"entry":{"index":9999,"command":{}}}`, "\x00\x00\n", `{"ent`}).Draw(rt, "rest"))
				f.Close()
				start()
				got := 0
				if d.must(d.Load(Servers, &got)); at[0] != saved || got != value {
					rt.Fatalf("after a crash at entry %d with value %d; want %d and %d", at[0], got, saved, value)
				}
			case 3, 4, 5:
				d.must(d.save(false))
				saved = d.position()
			default:
				d.feed(feeds[i], at[i], at[i]+n)
				at[i] += n
			}
		}
		d.must(d.save(true))
		if rapid.Bool().Draw(rt, "late") {
			value++
			d.must(d.Save(Servers, value))
		}
		got := 0
		if d.must(d.db.Load(Servers, &got)); rules.Sum(d.whole()) != rules.Sum(d.State()) || got != value {
			rt.Fatalf("after a planned stop the full copy is at %d of %d, and value %d of %d", d.whole().Index, d.State().Index, got, value)
		}
	})
}

// Entries from either feed and saved values go to the journal. The full copy is rewritten only once the journal has
// cost as much.
func TestChangesGoToJournal(t *testing.T) {
	d := newDisk(t, t.TempDir())
	defer d.db.Close()
	feeds, writes := []*Feed{d.Feed(d.State()), d.Feed(nil)}, func() int64 { s := d.db.Stats(); return s.TxStats.GetWrite() }
	before, lines := writes(), d.journal.size/lineCost
	d.must(d.Save(Servers, 1))
	n := 0
	for ; writes() == before; n++ {
		d.feed(feeds[n%2], n, n+1)
		d.feed(feeds[1-n%2], n, n+1)
		d.must(d.save(false))
	}
	if n < lines-2 || n > lines || d.whole().Index != d.at(n).Index {
		t.Errorf("the copy was written after %d changes, at %d; want about %d", n, d.whole().Index, lines)
	}
}

func TestJournalOfAnotherCopy(t *testing.T) {
	d := newDisk(t, t.TempDir())
	defer d.db.Close()
	d.feed(d.Feed(d.State()), 0, 1)
	d.must(d.save(false))
	d.must(d.db.Save(State, d.at(3))) // a full copy that the journal does not extend
	if d.start(); d.position() != 3 {
		t.Errorf("the copy is at entry %d, want 3", d.position())
	}

	// A log that diverged after a rollback must also replace the copy on disk.
	other := *d.at(3)
	other.NextNet++
	d.at(4)
	next, _, _ := d.entries[3].Apply(&other, rules.Version)
	d.Feed(nil).Advance(&other, d.entries[3:4], next)
	d.must(d.save(false))
	if d.start(); rules.Sum(d.State()) != rules.Sum(next) {
		t.Error("an entry of another log was appended to the journal of this copy")
	}
}

func TestJournalCannotBeWritten(t *testing.T) {
	d := newDisk(t, t.TempDir())
	defer d.db.Close()
	d.must(os.Symlink("/dev/full", d.path))
	d.feed(d.Feed(d.State()), 0, 2)
	if d.save(false) == nil {
		t.Error("no error")
	}
	d.must(d.save(false))
	if d.start(); d.position() != 2 {
		t.Errorf("the copy is at entry %d, want 2", d.position())
	}
}

func TestCacheMovesForward(t *testing.T) {
	db, err := bolt.Open(filepath.Join(t.TempDir(), "state.db"), 0o600, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	c, err := OpenCache(DB{DB: db}, db.Path()+".journal")
	if err != nil {
		t.Fatal(err)
	}
	at := func(gen, index uint64) *cluster.State {
		r := rules.New()
		r.Gen, r.Index = gen, index
		return r
	}
	changed := c.Subscribe()
	for _, step := range []struct {
		gen, index uint64
		want       bool
	}{{1, 5, true}, {1, 4, false}, {1, 5, false}, {1, 6, true}, {2, 3, true}, {1, 7, false}} {
		r := at(step.gen, step.index)
		c.Feed(nil).Replace(r)
		if got := c.State() == r; got != step.want {
			t.Errorf("generation %d, index %d: taken %v", step.gen, step.index, got)
		}
		select {
		case <-changed:
			if !step.want {
				t.Errorf("generation %d, index %d: subscribers woken for nothing", step.gen, step.index)
			}
		default:
			if step.want {
				t.Errorf("generation %d, index %d: subscribers not woken", step.gen, step.index)
			}
		}
	}
	if err := c.save(false); err != nil {
		t.Fatal(err)
	}
	c.Unsubscribe(changed)
	c.Notify()
	if len(changed) != 0 {
		t.Error("woken after unsubscribing")
	}
	again, err := OpenCache(DB{DB: db}, db.Path()+".journal")
	if err != nil || again.State().Gen != 2 || again.State().Index != 3 {
		t.Errorf("after a restart: %+v %v", again.State(), err)
	}
}
