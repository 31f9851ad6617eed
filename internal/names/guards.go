package names

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/miekg/dns"

	"github.com/isthmus-net/isthmus/internal/names/guard"
	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// After each round, the keeper pauses for ten times its duration, within these limits.
const (
	minGuardPause = 100 * time.Millisecond
	maxGuardPause = 5 * time.Second
)

// guardKeeper keeps the tables of package guard in all sandboxes. It works in the background, so no container waits for it.
type guardKeeper struct {
	service *Service
	wake    chan struct{}
	views   atomic.Pointer[map[string]*View] // by sandbox path; a nil view leaves the table as it is
	err     atomic.Pointer[error]

	// Only run uses these fields.
	plan  *guardPlan
	rules map[string]*guard.Rules // by the key of a view
	boxes map[string]*guardedSandbox
}

type guardedSandbox struct {
	*guard.Sandbox
	want   *guard.Rules
	isSet  bool     // want is valid
	search []string // the container's search domains; nil until they have been read
	err    error

	isUnserved bool // the plugin cannot intercept the queries, so Docker's resolver must answer them all
}

// GuardErr returns the reason why some sandbox has no current guard, or nil.
func (s *Service) GuardErr() error {
	if err := s.guards.err.Load(); err != nil {
		return *err
	}

	return nil
}

// set replaces the sandboxes, and announces that the directory may have changed.
func (k *guardKeeper) set(views map[string]*View) {
	k.views.Store(&views)
	notify.Send(k.wake)
}

// run updates the tables until ctx is canceled, and then applies the last change.
func (k *guardKeeper) run(ctx context.Context) {
	resync := notify.Tick(nftconn.ResyncInterval)

	for {
		var hasChanged, verify bool

		select {
		case <-k.wake:
			hasChanged = true
		case <-resync:
			resync, verify = notify.Tick(nftconn.ResyncInterval), true
		case <-ctx.Done():
		}

		isLast, start := ctx.Err() != nil, time.Now()

		if hasChanged || len(k.wake) > 0 {
			k.compute()
		}

		k.write(verify)

		if isLast {
			return
		}

		notify.Wait(ctx, nil, min(max(minGuardPause, 10*time.Since(start)), maxGuardPause))
	}
}

// compute determines the table of each sandbox. Sandboxes with equal views share the result.
func (k *guardKeeper) compute() {
	views := *k.views.Load()
	endpoints := k.service.cfg.Local.Endpoints()

	for path, b := range k.boxes {
		if _, exists := views[path]; !exists {
			b.want, b.isSet = nil, true
		}
	}

	if len(views) == 0 {
		k.plan, k.rules = nil, nil
		return
	}

	resolvConfs := map[string]string{}
	for _, e := range endpoints {
		resolvConfs[e.Sandbox] = e.ResolvConf
	}

	k.plan = k.plan.next(&k.service.directory, k.service.cfg.Host, endpoints)
	rules := map[string]*guard.Rules{}

	for path, v := range views {
		b := k.boxes[path]
		if b == nil {
			b = &guardedSandbox{Sandbox: guard.NewSandbox(path, k.service.cfg.Dir)}
			k.boxes[path] = b
		}

		if v == nil {
			continue
		}

		if b.search == nil {
			b.search = searchDomains(resolvConfs[path])
		}

		key := fmt.Sprint(b.search)
		for _, n := range v.Networks {
			key += fmt.Sprintf("%d %q %q %v;", n.ID, n.Name, n.Links, n.Services)
		}

		if _, isDone := rules[key]; !isDone {
			if rules[key] = k.plan.namesFor(*v, b.search).Rules(); rules[key].Equal(k.rules[key]) {
				rules[key] = k.rules[key]
			}
		}

		b.want, b.isSet = rules[key], true
	}

	k.rules = rules
}

// write applies the changes. It repeats a failed write only if verify is set.
func (k *guardKeeper) write(verify bool) {
	var first error

	for _, path := range slices.Sorted(maps.Keys(k.boxes)) {
		b := k.boxes[path]
		_, exists := (*k.views.Load())[path]

		if isServed, hasFailed := k.service.stateOf(path); isServed || hasFailed {
			b.isUnserved = hasFailed
		}

		want := b.want
		if b.isUnserved {
			want = nil
		}

		if b.isSet && (b.err == nil || verify) {
			if b.err = b.Write(want, verify); errors.Is(b.err, sandbox.ErrNone) {
				b.err = nil
			}
		}

		if !exists && b.isSet && b.want == nil && b.err == nil {
			delete(k.boxes, path)
		}

		first = cmp.Or(first, b.err)
	}

	if first != nil && k.service.GuardErr() == nil {
		k.service.cfg.Log.WithError(first).Warn("cannot write the DNS rules that apply while the plugin is stopped; retrying")
	}

	k.err.Store(&first)
}

func (s *Service) stateOf(path string) (isServed, hasFailed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	return s.served[path] != nil, s.failed[path] != nil
}

// searchDomains returns the search domains in a container's resolv.conf. If that file is unknown or unreadable, it returns the
// domains of the host, which Docker copies by default. The result is not nil.
func searchDomains(resolvConf string) []string {
	const maxSize = 16 << 10

	text, err := sandbox.ReadEngineFile(resolvConf, maxSize)
	if err != nil {
		text, _ = sandbox.ReadEngineFile("/etc/resolv.conf", maxSize)
	}

	domains := []string{}

	if config, err := dns.ClientConfigFromReader(bytes.NewReader(text)); err == nil {
		for _, domain := range config.Search {
			if domain = strings.Trim(domain, "."); domain != "" {
				domains = append(domains, domain)
			}
		}
	}

	return domains
}
