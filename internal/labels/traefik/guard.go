package traefik

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"maps"
	"math"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/isthmus-net/isthmus/internal/labels"
)

// router is a router of a member.
type router struct {
	*member
	name       name
	protection protection
	match      map[string]string // the fields that select its requests
	tlsOptions string            // for its guard
	priority   int               // 0 for the default rule, whose length is unknown
	isFixed    bool              // the priority is not the length of the rule
}

// The bounds of the priority of the default rule.
const (
	shortestRule = len("Host(`a`)")
	longestRule  = 1 << 16
)

var (
	matchField    = regexp.MustCompile(`^(rule|rulesyntax|entrypoints|tls)(\[\d+\])?$`)
	hostMatcher   = regexp.MustCompile(`\bhost\(\s*.([\w.*-]+)`)
	anyServerName = regexp.MustCompile(`^HostSNI\(.\*.\)$`)
)

func (a *adapter) routers() (all []*router) {
	for _, m := range a.members {
		for _, n := range m.config.names(routers) {
			d := m.config[n]
			r := &router{member: m, name: n, protection: m.config.protectionOf(n), match: map[string]string{}, tlsOptions: d["tls.options"].value}

			for field, label := range d {
				if matchField.MatchString(field) {
					r.match[field] = label.value
				} else if strings.HasPrefix(field, "tls.") && d["tls"].key == "" {
					r.match["tls"] = "true" // A guard must not request certificates.
				}
			}

			fixed, _ := strconv.ParseInt(d["priority"].value, 0, 0)
			if fixed == 0 && anyServerName.MatchString(d["rule"].value) {
				fixed = -1
			}

			r.priority, r.isFixed = cmp.Or(int(fixed), len(d["rule"].value)), fixed != 0
			m.protections += len(r.protection)
			all = append(all, r)
		}
	}

	return all
}

// route is equal for routers between which Traefik chooses at random.
func (r *router) route() name {
	return name{protocol: r.name.protocol, id: fmt.Sprint(r.match, r.priority)}
}

// step returns a neighbor of a priority. It skips 0, which stands for the default.
func step(priority, direction int) int { return cmp.Or(priority+direction, direction) }

// addGuards adds a guard for each protected router, whether or not its container is served.
func (a *adapter) addGuards(all []*router) {
	makeRoom(all)
	alignTLSOptions(all)

	isListed := map[name]bool{}        // by route
	replacements := map[slot]*router{} // the least protected served router, by two of scope, name and route

	for _, r := range all {
		route := r.route()
		isListed[route] = isListed[route] || (r.IsListed && !r.IsFailed)

		for _, s := range []slot{{r.scope, r.name}, {r.scope, route}, {route.id, r.name}} {
			if r.isServed() && (replacements[s] == nil || !r.protection.covers(replacements[s].protection)) {
				replacements[s] = r
			}
		}
	}

	for _, r := range all {
		if len(r.protection) == 0 || r.name.protocol == "udp" {
			continue
		}

		route := r.route()
		replacement := cmp.Or(replacements[slot{r.scope, route}], replacements[slot{r.scope, r.name}])

		// Traefik has refused such a conflict with any other container, and a failure must not resolve it.
		if r.IsFailed {
			replacement = cmp.Or(replacement, replacements[slot{route.id, r.name}])
		}

		a.guard(r, cmp.Or(replacement, r), isListed[route])
	}
}

// guard adds the guard of a router. replacement is the router of a replica that takes its place, or the router itself.
func (a *adapter) guard(r, replacement *router, isListed bool) {
	priority := r.priority

	// An update that has not become healthy must not take the site down, and neither must a version that is about to exit.
	if !replacement.protection.covers(r.protection) && r.isHealthy() && !r.IsDraining {
		priority = step(max(cmp.Or(r.priority, longestRule), cmp.Or(replacement.priority, longestRule)), 1)
		a.note(replacement.member, Change{Weaker, replacement.name.String()})
	} else if isListed || replacement != r {
		priority = step(min(cmp.Or(r.priority, shortestRule), cmp.Or(replacement.priority, shortestRule)), -1)
	}

	fields := maps.Clone(r.match)
	fields["priority"] = strconv.Itoa(priority)

	if r.tlsOptions != "" {
		fields["tls.options"] = r.tlsOptions
	}

	id := r.name.reference(routers, r.name.id+"-guard-"+hash(fields, r.scope)[:8])
	definitions := map[string]string{closedPort(id.protocol, "guard"): "0"}

	for field, value := range fields {
		definitions[id.key(field)] = value
	}

	a.addPlaceholder(r.member, definitions)
}

// makeRoom raises explicit priorities, in their order, until none of them is that of a guard.
func makeRoom(all []*router) {
	fixed := slices.DeleteFunc(slices.Clone(all), func(r *router) bool { return !r.isFixed })
	slices.SortFunc(fixed, func(a, b *router) int {
		return cmp.Or(cmp.Compare(a.priority, b.priority), len(b.protection)-len(a.protection))
	})

	original, raised := math.MinInt, math.MinInt

	for _, r := range fixed {
		if r.priority != original {
			if len(r.protection) > 0 {
				raised = step(raised, 1)
			}

			original, raised = r.priority, max(r.priority, step(raised, 1))
		}

		if key := r.config[r.name]["priority"].key; key != "" && raised != original {
			r.priority = raised
			r.Labels[key] = strconv.Itoa(raised)
		}
	}
}

// alignTLSOptions gives the guards of routers that are not served the TLS options of their host names. Traefik would apply
// neither if they differed, and so accept clients without a certificate.
func alignTLSOptions(all []*router) {
	byHost := map[string]string{}
	hostsOf := func(r *router) [][]string {
		return hostMatcher.FindAllStringSubmatch(strings.ToLower(r.match["rule"]), -1)
	}

	for _, r := range all {
		if r.isServed() && r.tlsOptions != "" {
			for _, host := range hostsOf(r) {
				byHost[host[1]] = r.tlsOptions
			}
		}
	}

	for _, r := range all {
		if !r.isServed() {
			for _, host := range hostsOf(r) {
				r.tlsOptions = cmp.Or(byHost[host[1]], r.tlsOptions)
			}
		}
	}
}

// keepMiddlewares keeps the middlewares of the containers that are not served, in the version of a served replica if there is
// one. Other sites may use them, and must not get the middleware of a third site with the same name.
func (a *adapter) keepMiddlewares() {
	served := map[slot]definition{}

	for _, m := range a.members {
		for n, d := range m.config {
			if m.isServed() {
				served[slot{m.scope + m.site, n}] = d
			}
		}
	}

	for _, m := range a.members {
		for n, d := range m.config {
			if n.kind != middlewares || m.isServed() {
				continue
			}
			if current := served[slot{m.scope + m.site, n}]; current != nil {
				d = current
			}

			// Traefik creates no default router for a container with two services.
			definitions := map[string]string{closedPort("http", "guard"): "0", closedPort("http", "unused"): "0"}
			for _, label := range d {
				definitions[label.key] = label.value
			}

			a.addPlaceholder(m, definitions)
		}
	}
}

// closedPort returns the key for the port of a service. No connection to port 0 can succeed, so Traefik answers with status 502.
func closedPort(protocol, id string) string {
	return name{protocol, services, "isthmus-" + id}.key(serverPrefix + "port")
}

// addPlaceholder adds a container with the definitions. Replicas share it, and Traefik's settings treat it like the member.
func (a *adapter) addPlaceholder(m *member, definitions map[string]string) {
	if m.IsFailed {
		a.note(m, Change{Kind: Remembered})
	}

	maps.Copy(definitions, m.selectors)

	id := hash(definitions, m.scope)
	at := labels.Attachment{Network: m.Attachments[0].Network, IPv4: netip.AddrFrom4([4]byte{127, 0, 0, 1})}

	a.view.Containers[id] = labels.Container{ID: id, Name: m.Name, Labels: definitions, Attachments: []labels.Attachment{at}, IsListed: true}
}

func hash(values ...any) string {
	return fmt.Sprintf("%x", sha256.Sum256(fmt.Appendf(nil, "%q", values)))
}
