package names

import (
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/isthmus-net/isthmus/internal/names/guard"
)

// learnTimeout is how long a plugin that has started answers nothing, if it has not heard from the other hosts. It is shorter than
// the 5 s after which glibc repeats a query.
const learnTimeout = 4 * time.Second

// remoteNamesTimeout is how long it waits for other plugins that have started at the same time. A host with NAMES=off never
// publishes names.
const remoteNamesTimeout = 10 * time.Second

// learning keeps a plugin that has just started from giving other answers than its predecessor.
//
// At first, the sandboxes that were already running stay as they were without a plugin. Their queries are intercepted once the local
// names are known. As long as remote names may still be missing, their guards remain unchanged, and tell which names existed.
type learning struct {
	heardHosts chan struct{} // closed when the other hosts have responded, or after learnTimeout
	hasHeard   func()
	gaps       atomic.Pointer[gaps]

	// Only Service.Run uses these fields.
	inherited  map[string]bool // the paths of the sandboxes that were already running
	knowsLocal bool
}

// gaps describes where names may be missing.
type gaps struct {
	networks map[uint32]bool
	isLate   bool // The time for learning is over, but no other host has responded.
}

func newLearning() *learning {
	l := &learning{heardHosts: make(chan struct{})}
	l.hasHeard = sync.OnceFunc(func() { close(l.heardHosts) })

	return l
}

// firstIn returns the index of the first network that may lack names, or -1.
func (g *gaps) firstIn(networks []Network) int {
	return slices.IndexFunc(networks, func(n Network) bool { return g.networks[n.ID] })
}

// sources is what the sources of the directory could provide just before its last update.
type sources struct{ hasLocalNames, lacksHosts, lacksEndpoints bool }

func (s *Service) readSources() sources {
	if g := s.learning.gaps.Load(); g != nil && len(g.networks) == 0 && s.learning.knowsLocal {
		return sources{hasLocalNames: true}
	}

	p := s.cfg.Publisher

	return sources{p.hasAllNames() || (p.hasEndpoints() && s.cfg.Local.SocketMasked()), s.sourcesLackHosts(), s.awaitsEndpoints()}
}

// learn updates the state after an update of the directory, and reports whether it can change without a notification.
func (s *Service) learn(from sources, sandboxes []Sandbox) (needsPoll bool) {
	l, age := s.learning, time.Since(s.started)

	if !from.lacksHosts || age >= learnTimeout {
		l.hasHeard()
	}

	l.knowsLocal = l.knowsLocal || age >= learnTimeout || (from.hasLocalNames && !from.lacksHosts)

	g := &gaps{networks: map[uint32]bool{}, isLate: age >= startGrace && s.IsComplete()}

	if before := l.gaps.Load(); before != nil {
		maps.Copy(g.networks, before.networks)
	} else {
		l.inherited = map[string]bool{}

		for _, b := range sandboxes {
			l.inherited[b.Path] = true

			for _, n := range b.Networks {
				g.networks[n.ID] = n.ID != 0
			}
		}
	}

	if len(g.networks) > 0 {
		unnamed := s.networksWithoutNames()

		maps.DeleteFunc(g.networks, func(id uint32, hasGap bool) bool {
			isAwaited := (from.lacksEndpoints && !g.isLate) || (unnamed[id] && age < remoteNamesTimeout)
			return !hasGap || (l.knowsLocal && !from.lacksHosts && !isAwaited)
		})
	}

	l.gaps.Store(g)

	return !l.knowsLocal || (len(g.networks) > 0 && !g.isLate)
}

// networksWithoutNames returns the networks in which the directory lacks the names of some remote container.
func (s *Service) networksWithoutNames() map[uint32]bool {
	networks := map[uint32]bool{}

	for _, h := range s.remotes {
		for _, r := range h.records {
			networks[r.Network] = networks[r.Network] || lacksNames(r)
		}
	}

	// The directory omits a host until a probe has shown that its containers are running.
	for _, stream := range s.cfg.Gossip.Streams() {
		if s.remotes[stream.Owner] == nil && !s.IsComplete() {
			for _, r := range stream.Records {
				networks[r.Network] = true
			}
		}
	}

	return networks
}

// mayServe reports whether the plugin knows enough to intercept the queries of a sandbox.
func (s *Service) mayServe(b Sandbox) bool {
	knowsOrder := !b.Partial || s.IsComplete()

	return !s.learning.inherited[b.Path] || (s.learning.knowsLocal && knowsOrder)
}

// mayGuard reports whether the plugin knows enough to replace the guard of a sandbox.
func (s *Service) mayGuard(b Sandbox) bool {
	return !b.Partial && (!s.learning.inherited[b.Path] || s.learning.gaps.Load().firstIn(b.Networks) < 0)
}

// learningView is the view of a sandbox while names may be missing. It implements resolver.Learner.
type learningView struct {
	*liveView
	service   *Service
	wasDenied func(name string) bool // by the guard of the previous plugin
}

func (s *Service) learningView(srv *servedSandbox) learningView {
	v := learningView{liveView: srv.liveView, service: s}
	if s.learning.gaps.Load().firstIn(srv.view.Load().Networks) >= 0 {
		v.wasDenied = guard.NewSandbox(srv.path, s.cfg.Dir).Denied()
	}

	return v
}

// Lookup delays the first queries of a container that starts together with the plugin.
func (v learningView) Lookup(name string, v6 bool) ([]netip.Addr, bool) {
	<-v.service.learning.heardHosts

	return v.liveView.Lookup(name, v6)
}

// IsPending reports whether Docker's answer was wrong for a name, and the plugin has no better one yet.
func (v learningView) IsPending(name string) bool {
	if v.wasDenied == nil {
		return false
	}

	g, view := v.service.learning.gaps.Load(), *v.view.Load()

	gap := g.firstIn(view.Networks)
	if gap < 0 || !v.wasDenied(name) {
		return false
	}

	// The missing names would take precedence over the names in later networks.
	view.Networks = slices.Clone(view.Networks)
	for i, n := range view.Networks {
		if i > gap && !g.isLate && !strings.HasSuffix(name, "."+n.Name) {
			view.Networks[i] = Network{}
		}
	}

	return !slices.ContainsFunc(view.find(name), func(c entry) bool { return c.host != v.service.cfg.Host })
}
