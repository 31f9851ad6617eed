package notify

import (
	"testing"
	"time"
)

func TestList(t *testing.T) {
	var l List
	l.Notify() // no subscribers yet
	first, second := l.Subscribe(), l.Subscribe()
	if len(first) != 0 {
		t.Error("a new subscriber was notified of an earlier change")
	}
	l.Notify()
	l.Notify() // must not block
	<-first
	if len(first) != 0 {
		t.Error("two notifications were not coalesced")
	}
	l.Notify()
	if len(first) != 1 || len(second) != 1 {
		t.Errorf("%d and %d signals wait, want 1 each", len(first), len(second))
	}
	<-first
	l.Unsubscribe(first)
	l.Notify()
	if len(first) != 0 {
		t.Error("notified after unsubscribing")
	}
}

func TestBroadcast(t *testing.T) {
	var b Broadcast
	calls := 0
	b.OnNotify(func() { calls++ })
	b.Notify() // no waiters yet
	changed := b.Changed()
	b.Notify()
	if !Wait(t.Context(), changed, time.Minute) || calls != 2 {
		t.Errorf("the callback ran %d times", calls)
	}
	select {
	case <-b.Changed():
		t.Error("woken by an earlier change")
	default:
	}
}
