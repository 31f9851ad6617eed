package names

import (
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/isthmus-net/isthmus/internal/vip"
)

// Network is a network that a sandbox is connected to.
type Network struct {
	ID   uint32 // ID of the cluster network
	Name string // name of the network in the local Docker Engine
	// Subnets is empty for a network that isthmus does not manage.
	Subnets []netip.Prefix
	// Docker contains the lowercase names in a network that isthmus does not manage. Docker's resolver answers queries
	// for them.
	Docker map[string]bool
	// Links maps the aliases that the container defined for other containers (docker run --link) to the names of those
	// containers.
	Links map[string]string
	// Services are the names that resolve to service addresses.
	Services []vip.Service
}

// View is the part of a directory that is visible to the containers in one sandbox.
type View struct {
	Directory *Directory
	Networks  []Network // in the order in which Docker searches them
	Partial   bool      // the engine has not reported the container yet, so Networks may be incomplete or out of order
}

// Lookup resolves NAME or NAME.NETWORK to the IPv4 or IPv6 addresses of the matching containers in the first network
// that has a match. Only the containers with the best readiness are included. known is true if the name exists,
// even without an address of the requested family. If it is false, Docker's resolver must answer.
func (v View) Lookup(name string, v6 bool) (addrs []netip.Addr, known bool) {
	found, _ := v.Directory.preferReady(v.find(name))
	for _, b := range found {
		a := b.ipv4
		if v6 {
			a = b.ipv6
		}
		if a.IsValid() {
			addrs = append(addrs, a)
		}
	}
	return addrs, len(found) > 0
}

// find resolves a name in the same way as Docker's resolver (moby, daemon/libnetwork/sandbox.go, ResolveName). Both
// container names and network names may contain dots, so it first tries the whole name, and then each split into a
// container name and a network name. A link alias takes precedence over container names, and hides them in its network.
// Container names are case-insensitive, but link aliases and network names are not.
func (v View) find(name string) []entry {
	if found := v.findByAddress(name); found != nil {
		return found
	}
	for end := len(name); end > 0; end = strings.LastIndexByte(name[:end], '.') {
		name, network := name[:end], strings.TrimPrefix(name[end:], ".")
		for _, linked := range []bool{true, false} {
			for _, n := range v.Networks {
				called, link := n.Links[name]
				isOtherNetwork := network != "" && network != n.Name
				if link != linked || isOtherNetwork {
					continue
				}
				if !link {
					called = name
				}
				called = strings.ToLower(called)
				if n.Docker[called] {
					return nil
				}
				if found := v.findIn(n, called); len(found) > 0 {
					return found
				}
			}
		}
	}
	return nil
}

// Covers reports whether an address is in the subnet of one of the isthmus networks.
func (v View) Covers(addr netip.Addr) bool {
	return slices.ContainsFunc(v.Networks, func(n Network) bool {
		return slices.ContainsFunc(n.Subnets, func(p netip.Prefix) bool { return p.Contains(addr) })
	})
}

// partialViewTimeout is how long the first query from a new container waits for the engine to report the container's
// networks.
const partialViewTimeout = time.Second

// liveView holds the current View of a sandbox. It implements resolver.Names.
type liveView struct {
	view         atomic.Pointer[View]
	complete     chan struct{} // closed when the view is complete or the timeout has expired
	startTimeout func()        // starts the timer that closes complete
	close        func()
}

func newLiveView() *liveView {
	s := &liveView{complete: make(chan struct{})}
	s.close = sync.OnceFunc(func() { close(s.complete) })
	s.startTimeout = sync.OnceFunc(func() { time.AfterFunc(partialViewTimeout, s.close) })
	return s
}

func (s *liveView) set(v View) {
	s.view.Store(&v)
	if !v.Partial {
		s.close()
	}
}

// current returns the view. If the view is partial and has a match, current first waits for the complete view, because
// a match in another network may take precedence.
func (s *liveView) current(known func(*View) bool) *View {
	if v := s.view.Load(); !v.Partial || !known(v) {
		return v
	}
	s.startTimeout()
	<-s.complete
	return s.view.Load()
}

// Lookup, Reverse and Covers use the current view.
func (s *liveView) Lookup(name string, v6 bool) ([]netip.Addr, bool) {
	// Any name may turn out to be a link to a service, for which Docker's resolver would return a backend.
	hasServices := func(n Network) bool { return len(n.Services) > 0 }
	mayMatch := func(v *View) bool { return slices.ContainsFunc(v.Networks, hasServices) || v.find(name) != nil }

	return s.current(mayMatch).Lookup(name, v6)
}

func (s *liveView) Reverse(addr netip.Addr) string {
	return s.current(func(v *View) bool { return v.Reverse(addr) != "" }).Reverse(addr)
}

func (s *liveView) Covers(addr netip.Addr) bool { return s.view.Load().Covers(addr) }
