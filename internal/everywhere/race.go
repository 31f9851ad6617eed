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

// The user may create a network at the moment when the loop does, as Compose does on two hosts at once. Engines before 25
// look whether a name is free and take it much later (moby, daemon/network.go, createNetwork), so both would succeed. Both
// begin with a request for the same pool, though. The user's network is the one to stay: a command waits for it.

const (
	// creationTime is how long the engine may take from its request for a pool to the network.
	creationTime = 20 * time.Second
	// engineTime is how long it may take between two steps for which it asks nobody.
	engineTime = 2 * time.Second
)

// errUser is why the loop creates a network later, if at all.
var errUser = errors.New("the network is being created by another request")

// attempt is the loop's newest try to create a network.
type attempt struct {
	template  cluster.Template
	requested map[cluster.PoolKey]bool // since it began, by whomever
	done      chan struct{}            // closed when the following are set
	id        string                   // of the network; empty: it failed
	ended     time.Time
}

// attempt begins one, unless the user is creating a network on its pools.
func (l *Loop) attempt(t cluster.Template) (end func(id string), err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for pool, at := range l.requested {
		if time.Since(at) > creationTime {
			delete(l.requested, pool)
		}
	}
	if l.contests > 0 || slices.ContainsFunc(t.Pools(), func(pool cluster.PoolKey) bool {
		at, ok := l.requested[pool]
		return ok && (time.Since(at) < engineTime || l.Holds(pool))
	}) {
		return nil, errUser
	}
	a := &attempt{template: t, requested: map[cluster.PoolKey]bool{}, done: make(chan struct{})}
	l.attempts = append(slices.DeleteFunc(l.attempts, (*attempt).over), a)
	return func(id string) {
		l.mu.Lock()
		defer l.mu.Unlock()
		a.id, a.ended = id, time.Now()
		close(a.done)
	}, nil
}

// over reports whether the engine refuses all who want the name by now. The caller holds Loop.mu.
func (a *attempt) over() bool { return !a.ended.IsZero() && time.Since(a.ended) > engineTime }

// Requested is told of each pool that the engine requests. If that is for the second of two networks, one of them the
// loop's, it returns a function that waits for the first, and fails if the second must not be. Meanwhile the pool is to be
// released, and requested anew afterwards.
func (l *Loop) Requested(pool cluster.PoolKey) (contest func(context.Context) error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.requested[pool] = time.Now()
	i := slices.IndexFunc(l.attempts, func(a *attempt) bool { return !a.over() && slices.Contains(a.template.Pools(), pool) })
	if i < 0 {
		return nil
	}
	a := l.attempts[i]
	if !a.requested[pool] {
		a.requested[pool] = true
		return nil
	}
	l.contests++
	return func(ctx context.Context) error {
		err := l.makeWay(ctx, a)
		l.Log.WithField("network", a.template.Name).WithField("second goes on", err == nil).Info("two requests created the same network concurrently")
		l.mu.Lock()
		defer l.mu.Unlock()
		l.contests--
		if err != nil {
			return fmt.Errorf("network %s on %s was created concurrently and exists or will exist shortly; use that network: %w", text(a.template.Name), pool, err)
		}
		l.requested[pool] = time.Now()
		l.attempts = slices.DeleteFunc(l.attempts, func(b *attempt) bool { return a == b })
		return nil
	}
}

// makeWay removes the network of an attempt. Nothing says whose request waits for that. If it is the attempt's own, that
// does not end, although the engine has the network.
func (l *Loop) makeWay(ctx context.Context, a *attempt) error {
	for pause, there := engineTime/10, false; ; {
		if !notify.Wait(ctx, a.done, pause) {
			return ctx.Err()
		}
		select {
		case <-a.done:
			return l.removeMade(ctx, a)
		default:
		}
		if there {
			return errUser
		}
		listed, err := l.Engine.Networks(ctx)
		if there = err == nil && slices.ContainsFunc(listed, func(n Network) bool { return n.Template.Name == a.template.Name }); there {
			pause = engineTime
		}
	}
}

func (l *Loop) removeMade(ctx context.Context, a *attempt) error {
	if a.id == "" {
		return nil
	}
	return l.removeUnused(ctx, Network{ID: a.id, Template: a.template}, true)
}
