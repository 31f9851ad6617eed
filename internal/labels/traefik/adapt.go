package traefik

import (
	"cmp"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/labels"
)

// Report describes how a view differs from the labels.
type Report map[Change][]labels.Container

// Change is something that has happened to containers. Subject names a definition, if there is one.
type Change struct {
	Kind    ChangeKind
	Subject string
}

// ChangeKind is the reason for a Change.
type ChangeKind int

// The kinds of changes.
const (
	Superseded  ChangeKind = iota // omitted, because a replica defines the subject differently
	Exposed                       // omitted, because the routers of another site would reach it through the subject
	Constrained                   // omitted, because the settings use a label that the reader cannot see
	Reflecting                    // omitted, because it would forward requests to the port for labels
	Remembered                    // on a failed host, with guards or middlewares
	Weaker                        // behind a guard, because a replica has other middlewares for the subject
)

// member is a container that Traefik may use. It has its own copy of the labels.
type member struct {
	labels.Container
	config      config
	site        string // the implicit name, and the suffix from adapter.separate
	selectors   map[string]string
	scope       string // equal for the containers that can replace each other
	protections int
}

func (m *member) isHealthy() bool {
	return !m.Paused && slices.Contains([]string{"", "none", "healthy"}, m.Health)
}

func (m *member) isServed() bool { return m.IsListed && !m.IsFailed && m.isHealthy() }

// slot is a name within a site or a scope.
type slot struct {
	group string
	name  name
}

type adapter struct {
	view    labels.View
	members []*member // the oldest is the first
	report  Report
}

// Adapt returns the view that a Traefik with the settings gets.
func Adapt(view *labels.View, settings Settings) (*labels.View, Report) {
	a := &adapter{view: *view, report: Report{}}
	a.view.Containers = maps.Clone(view.Containers)

	for _, c := range view.Containers {
		if selectors, isDisabled := settings.selectors(c); !isDisabled {
			c.Labels = maps.Collect(maps.All(c.Labels))
			a.members = append(a.members, &member{Container: c, config: parse(c), selectors: selectors, scope: hash(implicitName(c), selectors)})
		}
	}

	slices.SortFunc(a.members, func(a, b *member) int { return cmp.Or(cmp.Compare(a.Created, b.Created), cmp.Compare(a.ID, b.ID)) })
	a.separate()

	for _, m := range a.members {
		if settings.dependOnWithheld(m) {
			a.omit(m, Change{Kind: Constrained})
			maps.DeleteFunc(m.config, func(n name, _ definition) bool { return n.kind == middlewares }) // They may be excluded too.
		} else if reflects(m.Container) {
			a.omit(m, Change{Kind: Reflecting})
		}
	}

	all := a.routers()

	a.omitSuperseded()
	a.omitExposed(all)
	a.addGuards(all)
	a.keepMiddlewares()

	for _, m := range a.members {
		a.view.Containers[m.ID] = m.Container
	}

	return &a.view, a.report
}

func (a *adapter) note(m *member, change Change) {
	a.report[change] = append(a.report[change], m.Container)
}

func (a *adapter) omit(m *member, change Change) {
	if m.isServed() {
		a.note(m, change)
	}

	m.IsListed = false
}

// separate renames the implicit services of the containers that share a name, but no router, with an older container.
// They are different sites on different hosts, and Traefik would distribute the requests of each site among all of them.
func (a *adapter) separate() {
	sites := map[slot]string{} // by implicit name and router
	isTaken := map[string]bool{}

	for _, m := range a.members {
		implicit, own := implicitName(m.Container), m.config.names(routers)

		for _, n := range own {
			m.site = cmp.Or(m.site, sites[slot{implicit, n}])
		}
		if m.site == "" && isTaken[implicit] {
			m.site = implicit + "-" + hash(own)[:8]
		}

		m.site = cmp.Or(m.site, implicit)
		isTaken[implicit] = true

		for _, n := range own {
			sites[slot{implicit, n}] = m.site

			if service := n.reference(services, implicit); m.site != implicit && m.config[service] != nil && len(m.config[service]) == 0 {
				m.Labels[n.reference(services, m.site).key(serverPrefix+"port")] = "" // This repeats the default.

				if key := m.config[n]["service"].key; key != "" && m.config.serviceOf(n) == service {
					m.Labels[key] = m.site
				}
			}
		}

		if m.site != implicit {
			m.config = parse(m.Container)
		}
	}
}

var apiPort = regexp.MustCompile(`:0*` + labels.Port + `\b`)

// reflects reports whether a server of the container may be the API itself. Labels can remove the headers by which the API
// recognizes a forwarded request. Any host name can resolve to the API's address, so only the port counts.
func reflects(c labels.Container) bool {
	for key, value := range c.Labels {
		if apiPort.MatchString(value) && strings.Contains(strings.ToLower(key), serverPrefix) {
			return true
		}
	}

	return false
}

// omitSuperseded leaves one version of each site, because Traefik would refuse the site until a rolling update has ended.
// Protection takes precedence over age, so that the clocks of the hosts cannot delay it.
func (a *adapter) omitSuperseded() {
	served := slices.DeleteFunc(slices.Clone(a.members), func(m *member) bool { return !m.isServed() })
	slices.Reverse(served)
	slices.SortStableFunc(served, func(a, b *member) int { return cmp.Compare(b.protections, a.protections) })

	accepted := map[string]config{}

	for _, m := range served {
		key, names := m.scope+m.site, m.config.names(routers, middlewares, services)
		known := accepted[key]

		if i := slices.IndexFunc(names, func(n name) bool { return known[n] != nil && !known[n].equals(m.config[n]) }); i >= 0 {
			a.omit(m, Change{Superseded, names[i].String()})
		} else if known == nil {
			accepted[key] = maps.Clone(m.config)
		} else {
			maps.Copy(known, m.config)
		}
	}
}

// omitExposed omits each container of a protected site that defines the same service as another site, but lacks one of its routers.
// A router that only refers to a service does not count, because that is on purpose.
func (a *adapter) omitExposed(all []*router) {
	users := map[name]map[name]bool{} // the routers of each service
	inSite := map[slot]bool{}
	isProtected := map[string]bool{} // by site

	for _, r := range all {
		isProtected[r.site] = isProtected[r.site] || r.protections > 0

		if service := r.config.serviceOf(r.name); r.isServed() && r.config[service] != nil {
			if users[service] == nil {
				users[service] = map[name]bool{}
			}

			users[service][r.name], inSite[slot{r.site, r.name}] = true, true
		}
	}

	for _, m := range a.members {
		for _, service := range m.config.names(services) {
			for router := range users[service] {
				if !isProtected[m.site] || !m.isServed() {
					break
				}
				if m.config[router] == nil && !inSite[slot{m.site, router}] {
					a.omit(m, Change{Exposed, service.String()})
				}
			}
		}
	}
}
