package traefik

import (
	"cmp"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/labels"
)

// Report describes how Adapt has changed a view.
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
	Superseded  ChangeKind = iota // omitted, because another version of the site defines the subject differently
	Separated                     // served with other names, because another site uses the name of the subject
	Undefined                     // refuses the requests that need the subject
	Constrained                   // omitted, because a label that the reader cannot see may exclude it
	Reflecting                    // omitted, because it would forward requests to the port for labels
)

// refusals are middlewares that refuse every request in all releases of Traefik. No connection to port 0 can succeed.
var refusals = map[string]definition{
	"http": {"forwardauth.address": {"forwardauth.address", "http://127.0.0.1:0"}},
	"tcp":  {"inflightconn.amount": {"inflightconn.amount", "0"}},
}

// noService is Traefik's own service that answers with status 418.
const noService = "noop@internal"

// route is a router with its rule.
type route struct {
	router name
	rule   string
}

// pool is the part of a service that the containers with one implicit name contribute.
type pool struct {
	service  name
	identity string
}

// merger builds the configuration that Traefik will have.
type merger struct {
	view     *labels.View
	settings Settings
	report   Report

	texts       map[name]string
	middlewares config
	isAvailable map[name]bool // the services that Traefik will create
	owners      map[route]*version
	rules       map[pool]map[string]bool
}

// Adapt changes a view so that Traefik finds no conflict and no undefined middleware in it. It modifies no label map, because
// other views share them.
func Adapt(view *labels.View, settings Settings) Report {
	m := &merger{
		view: view, settings: settings, report: Report{},
		texts: map[name]string{}, middlewares: config{}, isAvailable: map[name]bool{}, owners: map[route]*version{}, rules: map[pool]map[string]bool{},
	}

	candidates, unlisted, ignored := m.classify()
	versions := versionsOf(candidates)

	var accepted []*version
	for _, v := range versions {
		if m.accept(v) {
			accepted = append(accepted, v)
		}
	}

	// A middleware remains valid while its container drains or is omitted.
	for _, v := range append(versions, versionsOf(unlisted)...) {
		m.addMiddlewares(v.replicas[0].config)
	}

	for _, v := range accepted {
		for _, r := range v.replicas {
			m.serve(r, v.renames)
		}
	}

	// This has an effect on Traefik only if the settings are wrong.
	for _, v := range versionsOf(ignored) {
		if len(v.conflicts(m.texts)) > 0 {
			for _, r := range v.replicas {
				m.omit(r.Container)
			}
		}
	}

	return m.report
}

// classify divides the containers. Traefik itself skips the ignored containers, which may belong to another Traefik.
func (m *merger) classify() (candidates, unlisted, ignored []labels.Container) {
	for _, c := range m.view.Containers {
		isEnabled := isSet(c, "traefik.enable", !m.settings.needsEnable)
		seen, actual := m.settings.constraint.evaluate(c)

		switch {
		case !isEnabled || seen == no:
			ignored = append(ignored, c)
		case actual != yes:
			m.omit(c)
			m.note(Change{Kind: Constrained}, c)
		case reflects(c):
			m.omit(c)
			m.note(Change{Kind: Reflecting}, c)
		case c.IsListed:
			candidates = append(candidates, c)
		default:
			unlisted = append(unlisted, c)
		}
	}

	return candidates, unlisted, ignored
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

func (m *merger) omit(c labels.Container) {
	c.IsListed = false
	m.view.Containers[c.ID] = c
}

// note reports a change, unless Traefik would not have used the container anyway.
func (m *merger) note(change Change, c labels.Container) {
	if c.IsListed && m.isUsed(c) {
		m.report[change] = append(m.report[change], c)
	}
}

func (m *merger) isUsed(c labels.Container) bool {
	return isHealthy(c) || m.settings.allowsEmptyServices || isSet(c, "traefik.docker.allownonrunning", false)
}

// accept adds a version to the configuration, or omits its containers.
func (m *merger) accept(v *version) bool {
	if conflicts := m.conflictsInSite(v); len(conflicts) > 0 {
		for _, r := range v.replicas {
			m.omit(r.Container)
			m.note(Change{Superseded, conflicts[0]}, r.Container)
		}

		return false
	}

	if conflicts := append(v.conflicts(m.texts), m.foreignServices(v)...); len(conflicts) > 0 {
		m.separate(v, conflicts[0])
	}

	m.add(v)

	return true
}

// conflictsInSite returns the definitions in which a version differs from the accepted versions of the same site.
func (m *merger) conflictsInSite(v *version) (names []string) {
	isCompared := map[*version]bool{nil: true}

	for router, rule := range v.rules {
		owner := m.owners[route{router, rule}]
		if !isCompared[owner] && v.isSameSite(owner) {
			names = append(names, v.conflicts(owner.texts)...)
		}

		isCompared[owner] = true
	}

	slices.Sort(names)

	return names
}

// foreignServices returns the services that a version shares with containers that have its name, but none of its rules.
func (m *merger) foreignServices(v *version) (names []string) {
	own := slices.Collect(maps.Values(v.rules))

	for n := range v.texts {
		known := m.rules[pool{n, v.identity}]
		if len(known) > 0 && len(own) > 0 && !slices.ContainsFunc(own, func(rule string) bool { return known[rule] }) {
			names = append(names, n.String())
		}
	}

	slices.Sort(names)

	return names
}

// separate renames all definitions whose names are taken. The containers are then reachable only through their own routers.
func (m *merger) separate(v *version, subject string) {
	v.renames = map[name]string{}

	for n := range v.texts {
		if _, isTaken := m.texts[n]; isTaken {
			v.renames[n] = n.id + "-" + v.key[:12]
		}
	}

	for _, r := range v.replicas {
		m.note(Change{Separated, subject}, r.Container)
	}
}

func (m *merger) add(v *version) {
	served := v.replicas[0].config.renamed(v.renames)
	isUsed := m.isUsed(v.replicas[0].Container)

	m.addMiddlewares(served)
	maps.Copy(m.texts, served.texts())

	for n := range served {
		if n.kind == services {
			m.isAvailable[n] = m.isAvailable[n] || isUsed
			m.addRules(pool{n, v.identity}, v.rules)
		}
	}

	for router, rule := range v.rules {
		m.owners[route{router, rule}] = cmp.Or(m.owners[route{router, rule}], v)
	}
}

func (m *merger) addRules(p pool, rules map[name]string) {
	if m.rules[p] == nil {
		m.rules[p] = map[string]bool{}
	}

	for _, rule := range rules {
		m.rules[p][rule] = true
	}
}

// addMiddlewares adds the middlewares whose names are not taken.
func (m *merger) addMiddlewares(c config) {
	for n, d := range c {
		if n.kind == middlewares && m.middlewares[n] == nil {
			m.middlewares[n] = d
			m.texts[n] = d.text()
		}
	}
}

// serve gives a container a copy of each middleware that it refers to, so that its routers depend on no other container.
func (m *merger) serve(r replica, renames map[name]string) {
	served := r.config.renamed(renames)
	isChanged := len(renames) > 0

	for queue := slices.Collect(maps.Keys(served)); len(queue) > 0; queue = queue[1:] {
		n := queue[0]

		// A router without middlewares protects nothing, and may be meant to exist only while its service does.
		mayProtect := n.protocol == "http" && (n.kind != routers || served[n]["middlewares"].value != "")

		served[n] = served[n].withReferences(n.protocol, func(target name) string {
			switch {
			case target.kind == middlewares && served[target] == nil:
				served[target] = m.middleware(target, r.Container)
				queue = append(queue, target)
				isChanged = true
			case target.kind == services && mayProtect && !m.isAvailable[target] && m.isUsed(r.Container):
				m.note(Change{Undefined, target.String()}, r.Container)
				isChanged = true

				return noService
			}

			return target.id
		})
	}

	if isChanged {
		r.Labels = served.replaceIn(r.Labels)
		m.view.Containers[r.ID] = r.Container
	}
}

// middleware returns the definition of a middleware that a container refers to, or a refusal.
func (m *merger) middleware(n name, user labels.Container) definition {
	if d := m.middlewares[n]; d != nil {
		return d
	}

	m.note(Change{Undefined, n.String()}, user)
	m.texts[n] = refusals[n.protocol].text()

	return refusals[n.protocol]
}
