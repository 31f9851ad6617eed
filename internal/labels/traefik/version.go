package traefik

import (
	"cmp"
	"crypto/sha256"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/labels"
)

// replica is a container with its definitions.
type replica struct {
	labels.Container
	config config
}

// version is a group of containers with the same implicit name and the same definitions.
type version struct {
	key      string // a hash of the identity and the texts
	identity string // the implicit name
	texts    map[name]string
	replicas []replica // the preferred replica is the first

	rules      map[name]string // of the routers that identify the site
	references int             // to middlewares
	renames    map[name]string
}

// versionsOf groups containers, and sorts the groups by preference.
func versionsOf(containers []labels.Container) []*version {
	slices.SortFunc(containers, func(a, b labels.Container) int {
		return cmp.Or(compareUse(a, b), cmp.Compare(b.Created, a.Created), cmp.Compare(a.ID, b.ID))
	})

	var out []*version
	byKey := map[string]*version{}

	for _, c := range containers {
		r := replica{c, parse(c)}
		identity := implicitName(c)
		texts := r.config.texts()
		key := fmt.Sprintf("%x", sha256.Sum256(fmt.Appendf(nil, "%s %q", identity, texts)))

		if byKey[key] == nil {
			byKey[key] = &version{key: key, identity: identity, texts: texts, rules: r.config.siteRules(), references: r.config.middlewareCount()}
			out = append(out, byKey[key])
		}

		byKey[key].replicas = append(byKey[key].replicas, r)
	}

	// More middlewares take precedence over the age, so that the clocks of the hosts cannot delay a new protection.
	slices.SortStableFunc(out, func(a, b *version) int {
		return cmp.Or(compareUse(a.replicas[0].Container, b.replicas[0].Container), cmp.Compare(b.references, a.references))
	})

	return out
}

// compareUse prefers the container that Traefik is more certain to use.
func compareUse(a, b labels.Container) int { return cmp.Compare(doubtOf(a), doubtOf(b)) }

func doubtOf(c labels.Container) (doubt int) {
	if !isHealthy(c) {
		doubt += 4
	}
	if !isSet(c, "traefik.enable", false) { // The reader may have a setting exposedByDefault that was not found.
		doubt += 2
	}
	if c.IsDraining {
		doubt++
	}

	return doubt
}

func isHealthy(c labels.Container) bool {
	return !c.Paused && slices.Contains([]string{"", "none", "healthy"}, c.Health)
}

var hostMatcher = regexp.MustCompile(`(?i)\bHost(SNI)?\(.[^*]`)

// siteRules returns the rules of the explicit routers. If some rules name a host, it omits the others, because unrelated sites
// often share a router that redirects all hosts.
func (c config) siteRules() map[name]string {
	all := map[name]string{}
	withHost := map[name]string{}

	for n, d := range c {
		if rule := d["rule"].value; n.kind == routers && !d.isImplicit() {
			all[n] = rule
			if hostMatcher.MatchString(rule) {
				withHost[n] = rule
			}
		}
	}

	if len(withHost) > 0 {
		return withHost
	}

	return all
}

func (c config) middlewareCount() (count int) {
	for _, d := range c {
		for key, f := range d {
			if referenceKinds[key] == middlewares && f.value != "" {
				count += 1 + strings.Count(f.value, ",")
			}
		}
	}

	return count
}

// conflicts returns the sorted names of the definitions that have other texts than the given ones.
func (v *version) conflicts(texts map[name]string) (names []string) {
	for n, own := range v.texts {
		if other, exists := texts[n]; exists && other != own {
			names = append(names, n.String())
		}
	}

	slices.Sort(names)

	return names
}

// isSameSite reports whether a version that shares a router and its rule with v can replace v.
func (v *version) isSameSite(other *version) bool {
	rules := slices.Collect(maps.Values(other.rules))
	isMissing := func(rule string) bool { return !slices.Contains(rules, rule) }

	return v.identity == other.identity || !slices.ContainsFunc(slices.Collect(maps.Values(v.rules)), isMissing)
}
