package events

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/plugin/disk"
	"github.com/isthmus-net/isthmus/plugin/report"
)

const (
	// MaxFile bounds the log on disk, in bytes. When it is full, the newest half stays. That is a thousand events or so.
	MaxFile = 256 << 10

	maxText = 1000 // characters of an event
)

// Log has the newest events, in memory and in a file with a line of JSON for each. Only Run writes that, so nobody waits for the
// disk: if it is full or broken, events are lost with the process. All methods are safe for concurrent use.
type Log struct {
	path string
	log  logrus.FieldLogger

	mu     sync.Mutex
	events []report.Event // the oldest first
	sizes  []int          // of their lines
	size   int            // of all lines
	next   uint64         // number of the event after the newest
	more   notify.Broadcast

	// Of Run alone:
	stored uint64 // number of the first event that is not in the file
	file   int    // bytes in the file; MaxFile: it is to be written anew
	failed bool   // and somebody was told
}

// Open reads the log of earlier runs. Lines that cannot be read are left out.
func Open(path string, log logrus.FieldLogger) *Log {
	l := &Log{path: path, log: log, file: MaxFile}
	b, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		log.WithError(err).Warn("cannot read the event log; events of earlier runs are lost")
	}
	for line := range bytes.Lines(b) {
		var e report.Event
		if json.Unmarshal(line, &e) == nil && !e.Time.IsZero() {
			l.append(e)
		}
	}
	if l.stored = l.next; bytes.HasSuffix(b, []byte("\n")) { // else it was cut off by a power loss
		l.file = len(b)
	}
	return l
}

// Add takes events. Those without a time happened now.
func (l *Log) Add(events ...report.Event) {
	if len(events) == 0 {
		return
	}
	l.mu.Lock()
	for _, e := range events {
		if e.Time.IsZero() {
			e.Time = time.Now()
		}
		e.Time = e.Time.UTC().Round(0)
		if text := []rune(e.Text); len(text) > maxText {
			e.Text = string(text[:maxText]) + "…"
		}
		l.append(e)
	}
	l.mu.Unlock()
	l.more.Notify()
}

func (l *Log) append(e report.Event) {
	l.events, l.sizes, l.next = append(l.events, e), append(l.sizes, len(encode(e))), l.next+1
	l.size += l.sizes[len(l.sizes)-1]
	for l.size > MaxFile/2 {
		l.size -= l.sizes[0]
		l.events, l.sizes = l.events[1:], l.sizes[1:]
	}
}

// Clear forgets all events. Those that wait for more go on.
func (l *Log) Clear() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.events, l.sizes, l.size = nil, nil, 0
}

// Newest returns the events that are kept, the oldest first.
func (l *Log) Newest() []report.Event {
	events, _, _ := l.From(0)
	return events
}

// From returns the events from a number on, the number that follows them, and a channel that is closed when there are more.
func (l *Log) From(number uint64) ([]report.Event, uint64, <-chan struct{}) {
	more := l.more.Changed()
	l.mu.Lock()
	defer l.mu.Unlock()
	first := l.next - uint64(len(l.events))
	return slices.Clone(l.events[min(max(number, first), l.next)-first:]), l.next, more
}

// Run stores events until ctx ends, and then what is left.
func (l *Log) Run(ctx context.Context) error {
	for {
		more := l.more.Changed()
		l.store()
		select {
		case <-more:
		case <-ctx.Done():
			l.store()
			return nil
		}
	}
}

// store appends what is new to the file, or writes that anew where it is full or broken. It does not wait until the disk has what
// was appended: after a power loss, the last events may be missing.
func (l *Log) store() {
	news, next, _ := l.From(l.stored)
	if len(news) == 0 {
		return
	}
	b := encode(news...)
	if l.file+len(b) <= MaxFile && appendTo(l.path, b) == nil {
		l.file, l.stored = l.file+len(b), next
		return
	}
	news, l.stored, _ = l.From(0)
	b = encode(news...)
	err := os.MkdirAll(filepath.Dir(l.path), 0o700)
	if err == nil {
		err = disk.WriteFile(l.path, b)
	}
	if err != nil && !l.failed {
		l.log.WithError(err).Warn("cannot write the event log; events will be lost when the plugin stops")
	}
	if l.failed, l.file = err != nil, len(b); l.failed {
		l.file = MaxFile
	}
}

func appendTo(path string, b []byte) error {
	f, err := os.OpenFile(path, os.O_APPEND|os.O_WRONLY, 0)
	if err != nil {
		return err
	}
	_, err = f.Write(b)
	return errors.Join(err, f.Close())
}

// encode writes a line for each event.
func encode(events ...report.Event) []byte {
	var b bytes.Buffer
	lines := json.NewEncoder(&b)
	for _, e := range events {
		e.Text = strings.ToValidUTF8(e.Text, "?")
		_ = lines.Encode(e) // into memory, and of plain fields
	}
	return b.Bytes()
}

// quiet is for how long an event that happens again and again is only counted.
const quiet = 10 * time.Minute

// repeats holds back what is said again soon: another program may delete the same routes every few seconds.
type repeats map[report.Event]*repeat

type repeat struct {
	told  time.Time
	times int // since then
}

// first returns the events that were not told lately, with how often they happened meanwhile.
func (r repeats) first(now time.Time, events []report.Event) (out []report.Event) {
	for _, e := range events {
		have := r[e]
		if have != nil && now.Sub(have.told) < quiet {
			have.times++
			continue
		}
		r[e] = &repeat{told: now}
		if have != nil && have.times > 0 {
			e.Text += fmt.Sprintf(" (repeated %d times since %s)", have.times, have.told.UTC().Format("15:04 MST"))
		}
		out = append(out, e)
	}
	maps.DeleteFunc(r, func(_ report.Event, have *repeat) bool { return now.Sub(have.told) > 2*quiet })
	return out
}
