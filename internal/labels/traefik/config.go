package traefik

import (
	"maps"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/labels"
)

const (
	routers     = "routers"
	middlewares = "middlewares"
	services    = "services"

	serverPrefix = "loadbalancer.server." // starts the fields in which the replicas of a service may differ
)

// name identifies a router, a middleware or a service.
type name struct{ protocol, kind, id string }

// String returns a text such as "http router web".
func (n name) String() string { return n.protocol + " " + strings.TrimSuffix(n.kind, "s") + " " + n.id }

func (n name) key(field string) string {
	return "traefik." + n.protocol + "." + n.kind + "." + n.id + "." + field
}

// reference returns the name that a text such as "auth@docker" refers to.
func (n name) reference(kind, text string) name {
	return name{n.protocol, kind, strings.TrimSuffix(strings.TrimSpace(text), "@docker")}
}

// definition contains labels by the lowercase names of their fields. A value that Traefik adds itself has no key.
type definition map[string]label

type label struct{ key, value string }

// equals reports whether Traefik can merge two definitions. It is also false if they only spell a value differently.
func (d definition) equals(other definition) bool {
	differs := func(field string) bool {
		return d[field].value != other[field].value && !strings.HasPrefix(field, serverPrefix)
	}

	return !slices.ContainsFunc(slices.AppendSeq(slices.Collect(maps.Keys(d)), maps.Keys(other)), differs)
}

// config contains the definitions of one container.
type config map[name]definition

var definitionKey = regexp.MustCompile(`(?i)^traefik\.(http|tcp|udp)\.(routers|middlewares|services)\.([^.]+)\.(.+)$`)

// parse includes the router and the services that Traefik derives from a container, and links routers to their only service.
func parse(c labels.Container) config {
	out := config{}
	spellings := map[name]name{} // Within a container, Traefik ignores the case of a name, and uses its first spelling.

	for _, key := range slices.Sorted(maps.Keys(c.Labels)) {
		if parts := definitionKey.FindStringSubmatch(key); parts != nil {
			folded := name{strings.ToLower(parts[1]), strings.ToLower(parts[2]), strings.ToLower(parts[3])}
			if _, exists := spellings[folded]; !exists {
				spellings[folded] = name{folded.protocol, folded.kind, parts[3]}
				out[spellings[folded]] = definition{}
			}

			out[spellings[folded]][strings.ToLower(parts[4])] = label{key, c.Labels[key]}
		}
	}

	if len(out.names(routers)) == 0 {
		out[name{"http", routers, implicitName(c)}] = definition{}
	}

	explicit := out.names(services)

	for _, n := range out.names(routers) {
		own := slices.DeleteFunc(slices.Clone(explicit), func(s name) bool { return s.protocol != n.protocol })
		if len(own) == 0 {
			own = []name{n.reference(services, implicitName(c))}
			out[own[0]] = definition{}
		}
		if len(own) == 1 && out[n]["service"].value == "" {
			out[n]["service"] = label{value: own[0].id}
		}
	}

	return out
}

// implicitName returns the name of a container's implicit router and service.
func implicitName(c labels.Container) string {
	text := c.Name
	if project, service := c.Labels[cluster.ComposeProject], c.Labels[container.ComposeService]; project != "" && service != "" {
		text = service + "-" + project
	}

	return strings.Join(strings.FieldsFunc(text, func(r rune) bool { return !unicode.IsLetter(r) && !unicode.IsNumber(r) }), "-")
}

// names returns the sorted names of the definitions of some kinds.
func (c config) names(kinds ...string) []name {
	out := slices.DeleteFunc(slices.Collect(maps.Keys(c)), func(n name) bool { return !slices.Contains(kinds, n.kind) })
	slices.SortFunc(out, func(a, b name) int { return strings.Compare(a.String(), b.String()) })

	return out
}

func (c config) serviceOf(router name) name {
	return router.reference(services, c[router]["service"].value)
}

// protection contains the middlewares of a router with their types, such as "basicauth", if the container defines them.
// All middlewares count, because isthmus cannot know which ones refuse requests. So do TLS options, which can require a
// client certificate.
type protection map[name]string

// A mistyped field such as "middleware" also asks for protection.
var middlewareField = regexp.MustCompile(`(^|\.)middleware[^.]*$`)

// protectionOf follows chains, and includes the middlewares of the router's service.
func (c config) protectionOf(router name) protection {
	out := protection{}

	for queue := []name{router, c.serviceOf(router)}; len(queue) > 0; queue = queue[1:] {
		for _, field := range slices.Sorted(maps.Keys(c[queue[0]])) {
			if queue[0].kind == middlewares {
				out[queue[0]], _, _ = strings.Cut(field, ".")
			}

			for text := range strings.SplitSeq(c[queue[0]][field].value, ",") {
				n := router.reference(middlewares, text)
				if _, isKnown := out[n]; !isKnown && n.id != "" && (field == "tls.options" || middlewareField.MatchString(field)) {
					out[n] = ""
					queue = append(queue, n)
				}
			}
		}
	}

	return out
}

func (p protection) covers(other protection) bool {
	for n, wanted := range other {
		if own, exists := p[n]; !exists || (own != wanted && own != "" && wanted != "") {
			return false
		}
	}

	return true
}
