//go:build e2e

package e2e

import (
	"cmp"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
)

// A scenario is a generated set of containers. The generator records what it means, so that the checks need no parser for labels.
type scenario struct {
	seed       uint64
	rand       *rand.Rand
	containers []*webContainer // the oldest is the first
	passwords  []string
	marker     netip.Addr // of a container that shows which scenario Traefik has loaded
}

type webContainer struct {
	site, version int
	name, service string // the service is empty if it is implicit
	project       string
	address       netip.Addr
	routers       []webRouter
	passwords     map[string]string // by the name of a middleware that the container defines

	health                         string
	isFailed, isInvalid, lacksPort bool
	isDisabled, isExcluded         bool

	labels map[string]string
}

type webRouter struct {
	name, host, path string // an empty host or path matches all
	isTCP, isTLS     bool
	priority         int
	middleware       string // "mark" adds a header, and "chain" contains "auth"
}

func (r webRouter) rule() string {
	var parts []string
	if r.host != "" {
		parts = append(parts, "Host(`"+r.host+"`)")
	}
	if r.path != "" {
		parts = append(parts, "PathPrefix(`"+r.path+"`)")
	}

	switch {
	case r.isTCP && r.path == "":
		return "HostSNI(`*`)"
	case r.isTCP:
		return "ClientIP(`127.0.0.0/8`)"
	case len(parts) == 0:
		return "Method(`GET`)"
	}

	return strings.Join(parts, " && ")
}

// rank returns the priority that Traefik gives a router.
func (r webRouter) rank() int {
	if r.isTCP && r.path == "" {
		return cmp.Or(r.priority, -1)
	}

	return cmp.Or(r.priority, len(r.rule()))
}

// No two rules differ by one character in their length, which is a case that the manual names.
var (
	scenarioHosts = []string{"aaaa.test", "bbbb.test"}
	scenarioPaths = []string{"/admin", "/admin/deep", "/api/one"}
)

func oneOf[T any](s *scenario, options ...T) T { return options[s.rand.IntN(len(options))] }

func (s *scenario) chance(percent int) bool { return s.rand.IntN(100) < percent }

func newScenario(seed uint64) *scenario {
	return &scenario{seed: seed, rand: rand.New(rand.NewPCG(seed, 0)), marker: netip.AddrFrom4([4]byte{127, 2, byte(seed >> 8), byte(seed)})}
}

func generateScenario(seed uint64) *scenario {
	s := newScenario(seed)

	for site := range 2 + s.rand.IntN(3) {
		c := s.newSite(site)
		isUnnamed := c.service != "" && s.chance(30)

		for replica := range oneOf(s, 1, 1, 2, 3) {
			if replica > 0 && s.chance(50) {
				c = s.newVersion(c)
			}

			// Replicas that docker run has named are separate sites for isthmus.
			if isUnnamed {
				c.name, c.project = fmt.Sprint("unnamed", site, "-", replica), ""
			}

			s.addReplica(c)
		}

		// A worker has the labels of the site, but another name and no port.
		if c.service == "" && s.chance(20) {
			c.name, c.project, c.lacksPort = fmt.Sprint("worker", site), "", true
			s.addReplica(c)
		}
	}

	// The order of creation is independent of the versions, because the clocks of hosts differ.
	s.rand.Shuffle(len(s.containers), func(i, j int) { s.containers[i], s.containers[j] = s.containers[j], s.containers[i] })
	s.addMarker()

	return s
}

func (s *scenario) addMarker() {
	s.containers = append(s.containers, &webContainer{site: -1, name: "marker", address: s.marker, labels: map[string]string{
		"traefik.enable":                          "true",
		"traefik.http.routers.marker.rule":        "Host(`marker`)",
		"traefik.http.routers.marker.priority":    "1000000",
		"traefik.http.routers.marker.entrypoints": "http",
		"traefik.tcp.routers.marker.rule":         "ClientIP(`" + markerClient + "`)",
		"traefik.tcp.routers.marker.priority":     "1000000",
		"traefik.tcp.routers.marker.entrypoints":  "raw",
	}})
}

func (s *scenario) newPassword() string {
	s.passwords = append(s.passwords, fmt.Sprint("password", len(s.passwords)))

	return s.passwords[len(s.passwords)-1]
}

func (s *scenario) newSite(site int) webContainer {
	c := webContainer{site: site, name: fmt.Sprint("site", site), passwords: map[string]string{}}
	c.service = oneOf(s, "", "", "", c.name, "shared", "Shared")
	c.project = oneOf(s, "", c.name)
	c.isDisabled, c.isExcluded = s.chance(5), s.chance(5)

	// Containers with one name and a common router would be replicas.
	sharesName := s.chance(20)
	if sharesName {
		c.name, c.project = "app", ""
	}

	usesTLS, isNumbered := s.chance(40), s.chance(20)

	for _, name := range []string{"web", "admin", "api"}[:1+s.rand.IntN(3)] {
		if sharesName || s.chance(75) {
			name += fmt.Sprint(site)
		} else if s.chance(25) {
			name = strings.ToUpper(name)
		}

		r := webRouter{name: name, host: oneOf(s, append(scenarioHosts, scenarioHosts[site%2], "")...), isTCP: len(c.routers) > 0 && s.chance(25)}
		r.isTLS = usesTLS && !r.isTCP

		if len(c.routers) > 0 || s.chance(30) {
			r.path = oneOf(s, append(scenarioPaths, "")...)
		}
		if isNumbered {
			r.priority = len(c.routers) + 1
		} else if s.chance(25) {
			r.priority = oneOf(s, -2, 1, 2, 3, 100, 101)
		}
		if s.chance(map[bool]int{true: 25, false: 75}[r.path == ""]) {
			r.middleware = s.newMiddleware(&c, r)
		}

		c.routers = append(c.routers, r)
	}

	return c
}

func (s *scenario) newMiddleware(c *webContainer, r webRouter) string {
	if r.isTCP {
		return oneOf(s, "closed", "missing")
	}

	own := fmt.Sprint("auth", c.site)
	name := oneOf(s, own, own, "auth", "auth", "auth", "auth", "Auth", "chain", "mark", "auth@file")

	if defined := strings.Replace(name, "chain", "auth", 1); name != "mark" && name != "auth@file" && (name == own || s.chance(70)) {
		// Within a container, Traefik ignores the case of a name.
		if name == own || c.passwords["auth"]+c.passwords["Auth"] == "" {
			c.passwords[defined] = s.newPassword()
		}
	}

	return name
}

func (s *scenario) newVersion(c webContainer) webContainer {
	c.version++
	c.routers, c.passwords = slices.Clone(c.routers), maps.Clone(c.passwords)
	r := &c.routers[s.rand.IntN(len(c.routers))]

	switch s.rand.IntN(6) {
	case 0:
		for _, name := range slices.Sorted(maps.Keys(c.passwords)) {
			c.passwords[name] = s.newPassword()
		}
	case 1:
		r.middleware = s.newMiddleware(&c, *r)
	case 2:
		r.middleware = ""
	case 3:
		r.path = oneOf(s, scenarioPaths...)
	case 4:
		r.priority = oneOf(s, 0, 2, 100)
	case 5:
		added := webRouter{name: fmt.Sprint("new", c.site, c.version), host: r.host, isTLS: r.isTLS, path: oneOf(s, scenarioPaths...)}
		added.middleware = oneOf(s, "", s.newMiddleware(&c, added))
		c.routers = append(c.routers, added)
	}

	return c
}

func (s *scenario) addReplica(c webContainer) {
	c.address = netip.AddrFrom4([4]byte{127, 1, byte(c.site), byte(len(s.containers) + 1)})
	c.isFailed, c.isInvalid = s.chance(15), s.chance(5)
	c.lacksPort = c.lacksPort || (c.service == "" && s.chance(8))

	if s.chance(10) {
		c.health = oneOf(s, "starting", "unhealthy")
	}

	c.labels = map[string]string{"zone": map[bool]string{true: "internal", false: "public"}[c.isExcluded]}
	spell := oneOf(s, strings.Clone, strings.Clone, strings.ToLower, strings.ToUpper)

	set := func(kind, name, field, value string) {
		c.labels["traefik."+spell(kind)+"."+name+"."+spell(field)] = value
	}

	if !c.isDisabled {
		c.labels["traefik."+spell("enable")] = "true"
	}
	if c.project != "" {
		c.labels["com.docker.compose.project"], c.labels["com.docker.compose.service"] = c.project, "web"
		c.name = fmt.Sprint(c.project, "-web-", len(s.containers))
	}
	if c.service != "" {
		set("http.services", c.service, "loadBalancer.server.port", "80")
	}
	if c.isInvalid {
		set(oneOf(s, "http.routers", "http.middlewares"), c.routers[0].name, "mistyped", "true")
	}

	for name, password := range c.passwords {
		set("http.middlewares", name, "basicAuth.users", htpasswd(password))
	}

	for _, r := range c.routers {
		kind, entry := "http.routers", "http"
		if r.isTCP {
			kind, entry = "tcp.routers", "raw"
		}

		set(kind, r.name, "rule", r.rule())
		set(kind, r.name, "entryPoints", entry)

		if r.isTLS && c.site%2 == 0 {
			set(kind, r.name, "tls", "true")
		} else if r.isTLS {
			set(kind, r.name, "tls.domains[0].main", "aaaa.test")
		}
		if r.priority != 0 {
			set(kind, r.name, "priority", fmt.Sprint(r.priority))
		}
		if r.middleware != "" {
			set(kind, r.name, "middlewares", r.middleware)
		}

		switch r.middleware {
		case "mark":
			c.labels["traefik.http.middlewares.mark.headers.customRequestHeaders.X-Mark"] = "1"
		case "chain":
			set("http.middlewares", "chain", "chain.middlewares", "auth@docker")
		case "closed":
			set("tcp.middlewares", "closed", "ipAllowList.sourceRange", "192.0.2.1")
		}
	}

	s.containers = append(s.containers, &c)
}

func (s *scenario) String() string {
	var lines []string

	for _, c := range s.containers[:len(s.containers)-1] {
		lines = append(lines, fmt.Sprintf("%s at %s: health %q, failed %t, invalid %t, no port %t, disabled %t, excluded %t",
			c.name, c.address, c.health, c.isFailed, c.isInvalid, c.lacksPort, c.isDisabled, c.isExcluded))
		lines = append(lines, fmt.Sprintf("\trouters %v, service %q, passwords %v", c.routers, c.service, c.passwords))
	}

	return strings.Join(lines, "\n")
}
