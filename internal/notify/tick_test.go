package notify

import (
	"testing"
	"testing/synctest"
	"time"
)

// Ticks of one second and of five seconds coincide regardless of when they were requested, so that a host wakes only
// once per second.
func TestTicksCoincide(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		second := <-Tick(time.Second)
		time.Sleep(300 * time.Millisecond)
		if next := <-Tick(time.Second); next.Sub(second) != time.Second {
			t.Errorf("the next second came after %v", next.Sub(second))
		}
		time.Sleep(300 * time.Millisecond)
		fifth := <-Tick(5 * time.Second)
		if past := fifth.Sub(second) % time.Second; past != 0 {
			t.Errorf("the tick of five seconds came %v after that of a second", past)
		}
		if next := <-Tick(5 * time.Second); next.Sub(fifth) != 5*time.Second {
			t.Errorf("the next one came after %v", next.Sub(fifth))
		}
	})
}
