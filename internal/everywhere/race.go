package everywhere

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
)

// The user and the loop may create the same network concurrently, for example when Compose runs on two hosts at once.
// Docker Engine before 25 checks that a name is free long before it claims the name (moby, daemon/network.go,
// createNetwork), so both requests would succeed. However, both start by requesting the same pool, which allows the
// loop to detect the race. The user's network wins, because a command is waiting for it.

const (
	// creationTime is the maximum expected time between the engine's pool request and the creation of the network.
	creationTime = 20 * time.Second
	// engineStepTime is the maximum expected time between two steps of the engine that involve no plugin call.
	engineStepTime = 2 * time.Second
)

// errConcurrent indicates that another request is creating the network, so the loop postpones or abandons its own
// attempt.
var errConcurrent = errors.New("the network is being created by another request")

// attempt is the loop's most recent attempt to create a network.
type attempt struct {
	template  cluster.Template
	requested map[cluster.PoolKey]bool // pools that anyone has requested since the attempt started
	done      chan struct{}            // closed after id and ended are set
	id        string                   // ID of the created network; empty if the attempt failed
	ended     time.Time
}

// attempt starts an attempt to create a network. It returns errConcurrent if the user is creating a network on the same
// pools. The caller must call end with the result.
func (l *Loop) attempt(t cluster.Template) (end func(id string), err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for pool, at := range l.requested {
		if time.Since(at) > creationTime {
			delete(l.requested, pool)
		}
	}
	if l.waiters > 0 || slices.ContainsFunc(t.Pools(), func(pool cluster.PoolKey) bool {
		at, ok := l.requested[pool]
		return ok && (time.Since(at) < engineStepTime || l.HoldsPool(pool))
	}) {
		return nil, errConcurrent
	}
	a := &attempt{template: t, requested: map[cluster.PoolKey]bool{}, done: make(chan struct{})}
	l.attempts = append(slices.DeleteFunc(l.attempts, (*attempt).expired), a)
	return func(id string) {
		l.mu.Lock()
		defer l.mu.Unlock()
		a.id, a.ended = id, time.Now()
		close(a.done)
	}, nil
}

// expired reports whether the attempt ended long enough ago that the engine itself rejects duplicates of the name. The
// caller must hold Loop.mu.
func (a *attempt) expired() bool { return !a.ended.IsZero() && time.Since(a.ended) > engineStepTime }

// PoolRequested must be called for each pool that the engine requests. It returns nil unless the request is for the
// second of two concurrently created networks, one of which is the loop's. In that case, it returns a function that
// waits for the first network and returns an error if the second must not be created. The caller must release the pool
// before calling that function and request the pool again afterwards.
func (l *Loop) PoolRequested(pool cluster.PoolKey) (wait func(context.Context) error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.requested[pool] = time.Now()
	i := slices.IndexFunc(l.attempts, func(a *attempt) bool { return !a.expired() && slices.Contains(a.template.Pools(), pool) })
	if i < 0 {
		return nil
	}
	a := l.attempts[i]
	if !a.requested[pool] {
		a.requested[pool] = true
		return nil
	}
	l.waiters++
	return func(ctx context.Context) error {
		err := l.yield(ctx, a)
		l.Log.WithField("network", a.template.Name).WithField("second goes on", err == nil).Info("two requests created the same network concurrently")
		l.mu.Lock()
		defer l.mu.Unlock()
		l.waiters--
		if err != nil {
			return fmt.Errorf("network %s on %s was created concurrently and exists or will exist shortly; use that network: %w", quoteName(a.template.Name), pool, err)
		}
		l.requested[pool] = time.Now()
		l.attempts = slices.DeleteFunc(l.attempts, func(b *attempt) bool { return a == b })
		return nil
	}
}

// yield waits for an attempt to end and removes the network that it created. There is no way to tell whether the
// waiting pool request is the user's or the attempt's own. If it is the attempt's own, the attempt never ends even
// though the engine lists the network, and yield returns errConcurrent.
func (l *Loop) yield(ctx context.Context, a *attempt) error {
	for pause, present := engineStepTime/10, false; ; {
		if !notify.Wait(ctx, a.done, pause) {
			return ctx.Err()
		}
		select {
		case <-a.done:
			return l.removeCreated(ctx, a)
		default:
		}
		if present {
			return errConcurrent
		}
		listed, err := l.Engine.Networks(ctx)
		if present = err == nil && slices.ContainsFunc(listed, func(n Network) bool { return n.Template.Name == a.template.Name }); present {
			pause = engineStepTime
		}
	}
}

func (l *Loop) removeCreated(ctx context.Context, a *attempt) error {
	if a.id == "" {
		return nil
	}
	return l.removeUnused(ctx, Network{ID: a.id, Template: a.template}, true)
}
