package underlay

import (
	"context"
	"errors"
	"sync"
	"time"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/plugin/config"
)

// Every is how often a Watch looks.
const Every = 2 * time.Second

// movedTwice: a route that flaps is no new address.
const movedTwice = 2

// Watch follows the address and the link that the tunnels use. A new address ends the node. While there is
// no address at all, the last one stays in use.
type Watch struct {
	Kernel  kernel.Kernel
	How     config.Advertise
	State   string                                     // directory
	Every   time.Duration                              // how often to look
	Changed func(Move)                                 // another link or MTU
	Found   func(context.Context, kernel.UnderlayLink) // the same address as before, after each look
	Log     logrus.FieldLogger

	mu  sync.Mutex
	Now kernel.UnderlayLink // set before Run; see Current
	err error               // of the newest look
}

func (w *Watch) Run(ctx context.Context) error {
	moved := 0
	for {
		was := w.Current()
		u, err := Find(ctx, w.Kernel, w.How, was)
		w.mu.Lock()
		w.err = err
		w.mu.Unlock()
		switch {
		case err != nil:
		case u.Addr != was.Addr:
			if moved++; moved == movedTwice {
				return errors.Join(Found(w.How, was, u), Store(w.State, u))
			}
		default:
			moved = 0
			if u != was {
				w.set(u)
			}
			w.Found(ctx, u)
		}
		select {
		case <-ctx.Done():
			return nil
		case <-notify.Tick(w.Every):
		}
	}
}

func (w *Watch) set(u kernel.UnderlayLink) {
	w.mu.Lock()
	was := w.Now
	w.Now = u
	w.mu.Unlock()
	w.Changed(Found(w.How, was, u))
	if err := Store(w.State, u); err != nil {
		w.Log.WithError(err).Warn("the underlay will be looked up at the next start")
	}
}

func (w *Watch) Current() kernel.UnderlayLink {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.Now
}

func (w *Watch) Problem() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.err
}
