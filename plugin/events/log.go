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
	// MaxFileSize limits the size of the log file, in bytes. When the file is full, the newest half is kept, which is
	// about a thousand events.
	MaxFileSize = 256 << 10

	maxText = 1000 // maximum number of characters in an event text
)

// Log stores the most recent events in memory and in a file with one JSON object per line. Only Run writes the file, so
// callers never wait for the disk. If the disk is full or broken, events are lost when the process exits. All methods
// are safe for concurrent use.
type Log struct {
	path string
	log  logrus.FieldLogger

	mu      sync.Mutex
	events  []report.Event // oldest first
	sizes   []int          // encoded size of each event
	size    int            // sum of sizes
	next    uint64         // sequence number of the next event
	changed notify.Broadcast

	// Only Run accesses the following fields.
	stored   uint64 // sequence number of the first event that is not yet in the file
	fileSize int    // size of the file; MaxFileSize forces a rewrite
	failed   bool   // the last write failed, and a warning was logged
}

// Open loads the events of earlier runs from path. It skips lines that cannot be parsed.
func Open(path string, log logrus.FieldLogger) *Log {
	l := &Log{path: path, log: log, fileSize: MaxFileSize}
	b, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		log.WithError(err).Warn("cannot read the event log; events of earlier runs are lost")
	}
	for line := range bytes.Lines(b) {
		var e report.Event
		if json.Unmarshal(line, &e) != nil || e.Time.IsZero() {
			continue
		}

		if e.Text == storedStopText {
			e.Text = StopText
		}

		l.append(e)
	}
	if l.stored = l.next; bytes.HasSuffix(b, []byte("\n")) { // otherwise a power loss has truncated the file
		l.fileSize = len(b)
	}
	return l
}

// Add appends events to the log. Events without a time get the current time.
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
	l.changed.Notify()
}

func (l *Log) append(e report.Event) {
	l.events, l.sizes, l.next = append(l.events, e), append(l.sizes, len(encode(e))), l.next+1
	l.size += l.sizes[len(l.sizes)-1]
	for l.size > MaxFileSize/2 {
		l.size -= l.sizes[0]
		l.events, l.sizes = l.events[1:], l.sizes[1:]
	}
}

// Clear discards all events. Readers that are following the log continue to receive new events.
func (l *Log) Clear() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.events, l.sizes, l.size = nil, nil, 0
}

// Newest returns all retained events, oldest first.
func (l *Log) Newest() []report.Event {
	events, _, _ := l.From(0)
	return events
}

// From returns the events starting at the given sequence number, the sequence number for the next call, and a channel
// that is closed when more events are available.
func (l *Log) From(number uint64) ([]report.Event, uint64, <-chan struct{}) {
	more := l.changed.Changed()
	l.mu.Lock()
	defer l.mu.Unlock()
	first := l.next - uint64(len(l.events))
	return slices.Clone(l.events[min(max(number, first), l.next)-first:]), l.next, more
}

// Run writes events to the file until ctx is canceled, and then writes any remaining events.
func (l *Log) Run(ctx context.Context) error {
	for {
		more := l.changed.Changed()
		l.store()
		select {
		case <-more:
		case <-ctx.Done():
			l.store()
			return nil
		}
	}
}

// store appends new events to the file, or rewrites the file if it is full or damaged. Appends are not synced, so the
// last events may be missing after a power loss.
func (l *Log) store() {
	pending, next, _ := l.From(l.stored)
	if len(pending) == 0 {
		return
	}
	b := encode(pending...)
	if l.fileSize+len(b) <= MaxFileSize && appendTo(l.path, b) == nil {
		l.fileSize, l.stored = l.fileSize+len(b), next
		return
	}
	pending, l.stored, _ = l.From(0)
	b = encode(pending...)
	err := os.MkdirAll(filepath.Dir(l.path), 0o700)
	if err == nil {
		err = disk.WriteFile(l.path, b)
	}
	if err != nil && !l.failed {
		l.log.WithError(err).Warn("cannot write the event log; events will be lost when the plugin stops")
	}
	if l.failed, l.fileSize = err != nil, len(b); l.failed {
		l.fileSize = MaxFileSize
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

// encode returns the events as JSON, one per line.
func encode(events ...report.Event) []byte {
	var b bytes.Buffer
	lines := json.NewEncoder(&b)
	for _, e := range events {
		if e.Text == StopText {
			e.Text = storedStopText
		}

		e.Text = strings.ToValidUTF8(e.Text, "?")
		_ = lines.Encode(e) // encoding plain fields into memory cannot fail
	}
	return b.Bytes()
}

// repeatWindow is the period during which repetitions of an event are counted instead of reported.
const repeatWindow = 10 * time.Minute

// repeats suppresses events that recur quickly, as when another program deletes the same routes every few seconds.
type repeats map[report.Event]*repeat

type repeat struct {
	reportedAt time.Time
	suppressed int // occurrences suppressed since then
}

// filter returns the events that were not reported within repeatWindow, and appends the number of suppressed
// repetitions to their text.
func (r repeats) filter(now time.Time, events []report.Event) (out []report.Event) {
	for _, e := range events {
		entry := r[e]
		if entry != nil && now.Sub(entry.reportedAt) < repeatWindow {
			entry.suppressed++
			continue
		}
		r[e] = &repeat{reportedAt: now}
		if entry != nil && entry.suppressed > 0 {
			e.Text += fmt.Sprintf(" (repeated %d times since %s)", entry.suppressed, entry.reportedAt.UTC().Format("15:04 MST"))
		}
		out = append(out, e)
	}
	maps.DeleteFunc(r, func(_ report.Event, entry *repeat) bool { return now.Sub(entry.reportedAt) > 2*repeatWindow })
	return out
}
