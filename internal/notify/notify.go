// Package notify signals changes between goroutines. Notifications that have not been received yet are coalesced into
// one.
package notify

import (
	"context"
	"slices"
	"sync"
	"time"
)

// Send signals c, a channel with a buffer of one, unless a signal is already pending. It never blocks.
func Send(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// List is a set of subscribers to change notifications. The zero value is ready to use, and its methods are safe for
// concurrent use.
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

// Unsubscribe removes a channel that Subscribe returned. A channel that is never unsubscribed is retained for the
// lifetime of the List.
func (l *List) Unsubscribe(c <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.channels = slices.DeleteFunc(l.channels, func(own chan struct{}) bool { return own == c })
}

// Notify signals all subscribers. It never blocks.
func (l *List) Notify() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, c := range l.channels {
		Send(c)
	}
}

// Broadcast wakes all goroutines that are waiting for a change. To avoid missing a change, call Changed before reading
// the state that may change. The zero value is ready to use, and its methods are safe for concurrent use.
type Broadcast struct {
	mu        sync.Mutex
	changed   chan struct{}
	callbacks []func()
}

// Changed returns a channel that the next call of Notify closes.
func (b *Broadcast) Changed() <-chan struct{} {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.changed == nil {
		b.changed = make(chan struct{})
	}
	return b.changed
}

// OnNotify registers f to run on every Notify. Call it before using the Broadcast.
func (b *Broadcast) OnNotify(f func()) { b.callbacks = append(b.callbacks, f) }

// Notify wakes all waiting goroutines.
func (b *Broadcast) Notify() {
	for _, f := range b.callbacks {
		defer f()
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.changed != nil {
		close(b.changed)
		b.changed = nil
	}
}

// Wait blocks until d has elapsed, changed is signaled, or ctx is done. It returns false only in the last case.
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

var startTime = time.Now()

// Tick is like time.After for periodic work, but fires at the next multiple of the interval since the process started.
// All callers with the same interval therefore wake at the same moment, and hourly ticks coincide with ticks of a
// minute. An idle host wakes only once per second for all its once-per-second tasks.
func Tick(every time.Duration) <-chan time.Time {
	past := time.Since(startTime) % every
	if past < 0 { // A test's fake clock can be earlier than startTime.
		past += every
	}
	return time.After(every - past)
}
