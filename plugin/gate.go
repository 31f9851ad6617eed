package plugin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/isthmus-net/isthmus/plugin/config"
	"github.com/isthmus-net/isthmus/plugin/membership"
)

// gate makes calls wait until an instance is available. While there is no instance, it holds an error that explains
// why.
type gate struct {
	mu       sync.Mutex
	instance *instance
	reason   error
	changed  chan struct{} // closed and replaced on every change
}

func newGate() *gate {
	return &gate{reason: errors.New("isthmus is starting"), changed: make(chan struct{})}
}

// Open makes n available to waiting and future calls.
func (g *gate) Open(n *instance) { g.set(n, nil) }

// Block makes calls wait for the next instance. Calls that time out fail with reason.
func (g *gate) Block(reason error) { g.set(nil, reason) }

func (g *gate) set(n *instance, reason error) {
	g.mu.Lock()
	defer g.mu.Unlock()

	g.instance = n
	g.reason = reason
	close(g.changed)
	g.changed = make(chan struct{})
}

// Current returns the current instance without waiting, or nil and the reason why there is none.
func (g *gate) Current() (*instance, error) {
	n, _, reason := g.snapshot()
	return n, reason
}

func (g *gate) snapshot() (*instance, <-chan struct{}, error) {
	g.mu.Lock()
	defer g.mu.Unlock()

	return g.instance, g.changed, g.reason
}

// Wait returns the instance as soon as one is available. It waits for at most instanceWaitTimeout, and fails
// immediately if the settings are invalid.
func (g *gate) Wait(ctx context.Context) (*instance, error) {
	ctx, cancel := context.WithTimeout(ctx, instanceWaitTimeout)
	defer cancel()

	for {
		n, changed, reason := g.snapshot()
		if n != nil {
			return n, nil
		}
		if config.IsInvalid(reason) {
			return nil, reason
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return nil, fmt.Errorf("isthmus is not ready: %w", reason)
		}
	}
}

// WhileCurrent returns a context that is canceled when n is no longer the current instance.
func (g *gate) WhileCurrent(ctx context.Context, n *instance) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancel(ctx)

	go func() {
		defer cancel()

		if current, changed, _ := g.snapshot(); current == n {
			select {
			case <-changed:
			case <-ctx.Done():
			}
		}
	}()

	return ctx, cancel
}

// WaitNext waits until an instance other than n is available. If none becomes available, it returns the reason.
func (g *gate) WaitNext(ctx context.Context, n *instance) error {
	for {
		current, changed, reason := g.snapshot()
		if current != nil && current != n {
			return nil
		}
		if config.IsInvalid(reason) || errors.Is(reason, membership.ErrLeft) {
			return reason
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return cmp.Or(reason, ctx.Err())
		}
	}
}
