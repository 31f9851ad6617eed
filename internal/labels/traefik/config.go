package traefik

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/labels"
)

// The kinds of definitions, as they appear in label keys.
const (
	routers     = "routers"
	middlewares = "middlewares"
	services    = "services"
)

// name identifies a router, a middleware or a service.
type name struct{ protocol, kind, id string }

// String returns a text such as "http router web".
func (n name) String() string { return n.protocol + " " + strings.TrimSuffix(n.kind, "s") + " " + n.id }

// field is one label of a definition. The spelling is the end of the key. It is empty for a value that Traefik adds itself.
type field struct{ spelling, value string }

// definition contains the fields of a router, a middleware or a service, by their normalized keys.
type definition map[string]field

// config contains the definitions of one container, including the implicit ones.
type config map[name]definition

var (
	definitionKey = regexp.MustCompile(`(?i)^traefik\.(http|tcp|udp)\.(routers|middlewares|services)\.([^.]+)\.(.+)$`)

	// Traefik ignores the case of field names, but not of the keys in these maps.
	mapPrefix = regexp.MustCompile(`(?i)^(plugin|headers\.(custom\w+|sslproxy)headers|loadbalancer\.healthcheck\.headers)\.`)
)

// serverPrefix starts the fields in which the replicas of a service may differ.
const serverPrefix = "loadbalancer.server."

// referenceKinds contains the fields that list the names of other definitions, with the kind of those definitions.
var referenceKinds = map[string]string{
	"middlewares":       middlewares,
	"chain.middlewares": middlewares,
	"service":           services,
	"errors.service":    services,
	"parentrefs":        routers,
}

// implicitName returns the name of a container's implicit router and service.
func implicitName(c labels.Container) string {
	text := c.Name
	if project, service := c.Labels[cluster.ComposeProject], c.Labels[container.ComposeService]; project != "" && service != "" {
		text = service + "-" + project
	}

	isSeparator := func(r rune) bool { return !unicode.IsLetter(r) && !unicode.IsNumber(r) }

	return strings.Join(strings.FieldsFunc(text, isSeparator), "-")
}

func parse(c labels.Container) config {
	out := config{}
	spellings := map[name]name{} // Within a container, the first spelling of a name applies.

	for _, key := range slices.Sorted(maps.Keys(c.Labels)) {
		parts := definitionKey.FindStringSubmatch(key)
		if parts == nil {
			continue
		}

		folded := name{strings.ToLower(parts[1]), strings.ToLower(parts[2]), strings.ToLower(parts[3])}
		if _, exists := spellings[folded]; !exists {
			spellings[folded] = name{folded.protocol, folded.kind, parts[3]}
			out[spellings[folded]] = definition{}
		}

		out[spellings[folded]][normalizeKey(parts[4])] = field{parts[4], c.Labels[key]}
	}

	out.addImplicit(implicitName(c))

	return out
}

func normalizeKey(key string) string {
	prefix := cmp.Or(mapPrefix.FindString(key), key)

	return strings.ToLower(prefix) + key[len(prefix):]
}

// ids returns the names of one kind of definitions.
func (c config) ids(protocol, kind string) (out []string) {
	for n := range c {
		if n.protocol == protocol && n.kind == kind {
			out = append(out, n.id)
		}
	}

	return out
}

// addImplicit adds the routers, services and fields that Traefik derives from a container.
func (c config) addImplicit(id string) {
	has := func(protocol, kind string) bool { return len(c.ids(protocol, kind)) > 0 }
	uses := func(protocol string) bool { return has(protocol, routers) || has(protocol, services) }

	hasOtherProtocol := uses("tcp") || uses("udp")
	usesHTTP := uses("http") || has("http", middlewares) || !hasOtherProtocol

	if usesHTTP && !has("http", routers) && len(c.ids("http", services)) <= 1 {
		c[name{"http", routers, id}] = definition{}
	}

	for _, protocol := range []string{"http", "tcp", "udp"} {
		if has(protocol, routers) && !has(protocol, services) {
			c[name{protocol, services, id}] = definition{}
		}

		own := c.ids(protocol, services)

		for _, router := range c.ids(protocol, routers) {
			d := c[name{protocol, routers, router}]
			if d["service"].value == "" && len(own) == 1 {
				d["service"] = field{value: own[0]}
			}
			if d["rule"].value == "" && protocol == "http" {
				d["rule"] = field{value: "the default rule of " + id}
			}
		}
	}
}

func (d definition) isImplicit() bool {
	return !slices.ContainsFunc(slices.Collect(maps.Values(d)), func(f field) bool { return f.spelling != "" })
}

// text returns a text that is equal for two definitions only if Traefik can merge them.
func (d definition) text() string {
	var lines []string

	for key, f := range d {
		value := f.value
		if referenceKinds[key] == middlewares || key == "entrypoints" {
			value = strings.Join(splitList(value), ",")
		}

		isDefault := key == "loadbalancer.passhostheader" && value == "true"
		if !isDefault && !strings.HasPrefix(key, serverPrefix) {
			lines = append(lines, fmt.Sprintf("%q=%q", key, value))
		}
	}

	slices.Sort(lines)

	return strings.Join(lines, " ")
}

func (c config) texts() map[name]string {
	out := make(map[name]string, len(c))
	for n, d := range c {
		out[n] = d.text()
	}

	return out
}

func splitList(value string) (items []string) {
	for item := range strings.SplitSeq(value, ",") {
		items = append(items, strings.TrimSpace(item))
	}

	return items
}

// withReferences returns a copy of the definition in which replace has changed the references to Docker's definitions.
func (d definition) withReferences(protocol string, replace func(name) string) definition {
	out := maps.Clone(d)

	for key, kind := range referenceKinds {
		items := splitList(d[key].value)

		for i, item := range items {
			id := strings.TrimSuffix(item, "@docker")
			if id == "" || strings.Contains(id, "@") {
				continue
			}

			if replacement := replace(name{protocol, kind, id}); replacement != id {
				items[i] = replacement
				out[key] = field{d[key].spelling, strings.Join(items, ",")}
			}
		}
	}

	return out
}

// renamed returns a copy of the configuration in which some definitions have new names.
func (c config) renamed(ids map[name]string) config {
	idOf := func(n name) string { return cmp.Or(ids[n], n.id) }
	out := config{}

	for n, d := range c {
		d = d.withReferences(n.protocol, idOf)

		// An implicit definition needs a label to get another name. These labels only repeat the defaults.
		if ids[n] != "" && d.isImplicit() {
			if n.kind == routers {
				d["priority"] = field{"priority", "0"}
			} else {
				d[serverPrefix+"port"] = field{serverPrefix + "port", ""}
			}
		}

		out[name{n.protocol, n.kind, idOf(n)}] = d
	}

	return out
}

// replaceIn returns a copy of a container's labels with the definitions of the configuration.
func (c config) replaceIn(original map[string]string) map[string]string {
	out := maps.Clone(original)
	maps.DeleteFunc(out, func(key, _ string) bool { return definitionKey.MatchString(key) })

	for n, d := range c {
		for _, f := range d {
			if f.spelling != "" {
				out[strings.Join([]string{"traefik", n.protocol, n.kind, n.id, f.spelling}, ".")] = f.value
			}
		}
	}

	return out
}
