// Package notify tells goroutines that something changed. Changes that are not received yet count as one.
package notify

import (
	"context"
	"slices"
	"sync"
	"time"
)

// Send puts a value into a channel with room for one, if it is empty. It never blocks.
func Send(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// List has those who want to know of changes. The zero List is ready for use, by several goroutines.
type List struct {
	mu       sync.Mutex
	channels []chan struct{}
}

// Subscribe returns a channel that receives a value after each Notify.
func (l *List) Subscribe() <-chan struct{} {
	c := make(chan struct{}, 1)
	l.mu.Lock()
	defer l.mu.Unlock()
	l.channels = append(l.channels, c)
	return c
}

// Unsubscribe ends what Subscribe began. A channel that is never unsubscribed lives as long as the List.
func (l *List) Unsubscribe(c <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.channels = slices.DeleteFunc(l.channels, func(own chan struct{}) bool { return own == c })
}

// Notify tells all subscribers. It never blocks.
func (l *List) Notify() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, c := range l.channels {
		Send(c)
	}
}

// Broadcast wakes all who wait for a change. To miss nothing, take Changed before looking at what may change. The
// zero Broadcast is ready for use, by several goroutines.
type Broadcast struct {
	mu      sync.Mutex
	changed chan struct{}
	also    []func()
}

// Changed returns a channel that is closed at the next Notify.
func (b *Broadcast) Changed() <-chan struct{} {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.changed == nil {
		b.changed = make(chan struct{})
	}
	return b.changed
}

// Also has f called at each Notify. It comes before the first use.
func (b *Broadcast) Also(f func()) { b.also = append(b.also, f) }

// Notify wakes all who wait.
func (b *Broadcast) Notify() {
	for _, f := range b.also {
		defer f()
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.changed != nil {
		close(b.changed)
		b.changed = nil
	}
}

// Wait returns after d, or when something changed; false when ctx ended.
func Wait(ctx context.Context, changed <-chan struct{}, d time.Duration) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-ctx.Done():
		return false
	case <-timer.C:
	case <-changed:
	}
	return true
}

var began = time.Now()

// Tick is time.After for what is done again and again: its moments are the same for all who wait as long, and those of an
// hour are among those of a minute. So an idle host wakes up once for all that it does every second.
func Tick(every time.Duration) <-chan time.Time {
	past := time.Since(began) % every
	if past < 0 { // the clock of a test begins earlier
		past += every
	}
	return time.After(every - past)
}
