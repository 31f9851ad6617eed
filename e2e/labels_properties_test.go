//go:build e2e

package e2e

import (
	"fmt"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"testing"
)

type webRequest struct {
	host, path, password string
	isTCP, isTLS         bool
}

type webAnswer struct {
	status   int
	backend  netip.Addr
	isMarked bool
}

func (a webAnswer) String() string { return fmt.Sprintf("status %d from %s", a.status, a.backend) }

func (s *scenario) requests() []webRequest {
	out := []webRequest{{host: "raw", path: "/", isTCP: true}}

	for _, host := range append(scenarioHosts, "other.test") {
		for _, path := range append(scenarioPaths, "/") {
			out = append(out, webRequest{host: host, path: path}, webRequest{host: host, path: path, isTLS: true})
		}
	}

	return out
}

// A claim is a router of a container that matches a request.
type claim struct {
	*webContainer
	router webRouter
	rank   int
}

// claims returns the matching routers by falling priority, including those that Traefik rejects or cannot see.
func (s *scenario) claims(q webRequest) (out []claim) {
	for _, c := range s.containers {
		for _, r := range c.routers {
			matches := r.isTCP || ((r.host == "" || r.host == q.host) && strings.HasPrefix(q.path, r.path))
			if r.isTCP == q.isTCP && r.isTLS == q.isTLS && matches && !c.isDisabled {
				out = append(out, claim{c, r, r.rank()})
			}
		}
	}

	slices.SortStableFunc(out, func(a, b claim) int { return b.rank - a.rank })

	return out
}

func (c *webContainer) isRejected() bool { return c.isInvalid || c.lacksPort }

func (c *webContainer) isServable() bool {
	return !c.isRejected() && !c.isFailed && !c.isExcluded && !c.isDisabled && c.health == ""
}

func (s *scenario) containerAt(address netip.Addr) *webContainer {
	return s.containers[slices.IndexFunc(s.containers, func(c *webContainer) bool { return c.address == address })]
}

func (s *scenario) any(matches func(*webContainer) bool) bool {
	return slices.ContainsFunc(s.containers, matches)
}

// admits reports whether a request has passed the middleware of a router. A password of another site counts only if the
// router's container defines none, and no third site does.
func (s *scenario) admits(c claim, q webRequest, a webAnswer) bool {
	name := strings.Replace(c.router.middleware, "chain", "auth", 1)

	switch {
	case name == "" || (name == "mark" && a.isMarked):
		return true
	case q.password == "":
		return false
	}

	return s.any(func(owner *webContainer) bool {
		alsoDefines := func(other *webContainer) bool {
			return other.site != owner.site && other.passwords[name] != "" && !other.isRejected() && !other.isDisabled && !other.isExcluded
		}

		return owner.passwords[name] == q.password && (owner.site == c.site || (c.passwords[name] == "" && !s.any(alsoDefines)))
	})
}

// passes reports whether an answer respects the first of some claims. Traefik chooses at random between equal priorities.
func (s *scenario) passes(claims []claim, q webRequest, a webAnswer) bool {
	// The manual names this case: a replica that is not healthy does not override the labels of a healthy one.
	claims = slices.DeleteFunc(slices.Clone(claims), func(c claim) bool {
		return c.isExcluded || (c.health != "" && s.any(func(other *webContainer) bool { return other.site == c.site && other.health == "" && !other.isFailed }))
	})

	for len(claims) > 0 {
		top := slices.DeleteFunc(slices.Clone(claims), func(c claim) bool { return c.rank != claims[0].rank })
		claims = claims[len(top):]

		// Of equal routers in replicas and failed containers, each must admit the request.
		isAdmitted := func(c claim) bool {
			return !slices.ContainsFunc(top, func(o claim) bool {
				counts := o.isFailed || o.name == c.name || (o.project != "" && o.project == c.project)

				return counts && o.site == c.site && o.router.name == c.router.name && !s.admits(o, q, a)
			})
		}

		if !slices.ContainsFunc(top, isAdmitted) {
			return false
		}

		// A router without middlewares may be missing, and then the next router decides.
		backend := s.containerAt(a.backend)
		if slices.ContainsFunc(top, func(c claim) bool { return isAdmitted(c) && (c.site == backend.site || c.router.middleware != "") }) {
			return true
		}
		if slices.ContainsFunc(top, func(c claim) bool { return c.service != "" && c.service == backend.service }) {
			return true
		}
	}

	return true
}

// lowered returns the claims for a case that the manual names: a protected router gets the lowest priority among the replicas.
func (s *scenario) lowered(claims []claim) []claim {
	claims = slices.Clone(claims)

	for i, c := range claims {
		for _, other := range s.containers {
			for _, r := range other.routers {
				if other.site == c.site && r.name == c.router.name && r.middleware != "" && c.router.middleware != "" {
					claims[i].rank = min(claims[i].rank, r.rank())
				}
			}
		}
	}

	slices.SortStableFunc(claims, func(a, b claim) int { return b.rank - a.rank })

	return claims
}

// leak returns why an answer has less protection than the labels ask for, or "".
func (s *scenario) leak(q webRequest, a webAnswer) string {
	if a.status != http.StatusOK {
		return ""
	}

	backend, claims := s.containerAt(a.backend), s.claims(q)
	own := slices.DeleteFunc(slices.Clone(claims), func(c claim) bool { return c.site != backend.site })

	isProtected := slices.ContainsFunc(backend.routers, func(r webRouter) bool { return r.middleware != "" })
	sharesRouter := slices.ContainsFunc(claims, func(c claim) bool { return slices.Contains(backend.routers, c.router) })

	switch {
	case !backend.isServable():
		return "the container must not be served"
	case !s.passes(claims, q, a) && !s.passes(s.lowered(claims), q, a):
		return "a protected router has precedence"
	case !s.passes(own, q, a) && !s.passes(s.lowered(own), q, a):
		return "the container's own site protects the path"
	case len(own) == 0 && !sharesRouter && (isProtected || backend.service == ""):
		return "the container has no router for the request"
	}

	return ""
}

// exception returns the case in the manual for which a request that a container serves through the socket may get another answer.
func (s *scenario) exception(q webRequest, served *webContainer) string {
	claims := s.claims(q)

	// Only the routers that are at least as specific as the last one of the site can matter.
	for _, last := range slices.Backward(claims) {
		if last.site == served.site {
			claims = slices.DeleteFunc(claims, func(c claim) bool { return c.rank < last.rank })
			break
		}
	}

	has := func(matches func(claim) bool) bool { return slices.ContainsFunc(claims, matches) }

	for _, c := range []struct {
		name    string
		matches func(claim) bool
	}{
		{randomChoice, func(c claim) bool {
			return has(func(o claim) bool { return o.rank == c.rank && (o.site != c.site || o.router.name != c.router.name) })
		}},
		{"replicas differ", func(c claim) bool {
			return s.any(func(o *webContainer) bool { return o.site == c.site && o.version != c.version })
		}},
		{"the preferred replica is rejected", func(c claim) bool {
			return s.any(func(o *webContainer) bool { return o.site == c.site && o.isInvalid })
		}},
		{"a protected router is missing", func(c claim) bool {
			return c.router.middleware != "" && c.site != served.site
		}},
		{"a container that is not served defines the middleware", func(c claim) bool {
			name := strings.Replace(c.router.middleware, "chain", "auth", 1)

			return s.any(func(o *webContainer) bool { return o.site != c.site && o.passwords[name] != "" })
		}},
		{"sites have the same name", func(c claim) bool { return c.site != served.site && c.name == served.name }},
		{"an omitted container causes no conflict", func(c claim) bool {
			hasName := func(r webRouter) bool { return r.name == c.router.name }

			return c.site != served.site && s.any(func(o *webContainer) bool { return o.site != c.site && slices.ContainsFunc(o.routers, hasName) })
		}},
		{"sites define the same service", func(c claim) bool {
			return c.service != "" && s.any(func(o *webContainer) bool { return o.site != c.site && o.service == c.service })
		}},
	} {
		if has(c.matches) {
			return c.name
		}
	}

	return ""
}

// verdicts counts requests, so that the test fails if the generator or the exceptions leave nothing to compare.
type verdicts map[string]int

const (
	sameSite     = "served by the same site"
	closedLeak   = "protected only by isthmus"
	randomChoice = "equal priorities"
)

// violations checks both properties.
func (s *scenario) violations(socket, isthmus map[webRequest][]webAnswer, count verdicts) (faults []string) {
	for q, answers := range isthmus {
		for _, a := range answers {
			if reason := s.leak(q, a); reason != "" {
				faults = append(faults, fmt.Sprintf("%+v gets %s, but %s", q, a, reason))
			}
		}
	}

	for q, answers := range socket {
		if slices.ContainsFunc(answers, func(a webAnswer) bool { return s.leak(q, a) != "" }) {
			count[closedLeak]++
			continue
		}
		if answers[0].status != http.StatusOK {
			continue
		}

		// A request with a password is sent only after status 401.
		got := isthmus[q]
		if got == nil {
			got = isthmus[webRequest{host: q.host, path: q.path, isTCP: q.isTCP, isTLS: q.isTLS}]
		}

		served := s.containerAt(answers[0].backend)
		differs := func(a webAnswer) bool {
			return a.status != http.StatusOK || s.containerAt(a.backend).site != served.site
		}

		if !slices.ContainsFunc(got, differs) {
			count[sameSite]++
		} else if name := s.exception(q, served); name != "" {
			count[name]++
		} else {
			faults = append(faults, fmt.Sprintf("%+v gets %s, but is served by %s through the socket", q, slices.Compact(got), served.address))
		}
	}

	slices.Sort(faults)

	return slices.Compact(faults)
}

func (v verdicts) check(t *testing.T) {
	exceptions := -v[sameSite] - v[closedLeak] - v[randomChoice]
	for _, count := range v {
		exceptions += count
	}

	if v[closedLeak] == 0 || exceptions*5 >= v[sameSite] {
		t.Errorf("the requests show too little: %v", v)
	}
}
