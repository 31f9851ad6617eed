package labels

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
)

// caddy-docker-proxy merges the blocks of all containers. Two versions of a named matcher then match only the requests that
// both describe, which can remove a protection. Two passwords for one user make Caddy reject its whole configuration.
var (
	caddyMatcher = regexp.MustCompile(`^(caddy(?:_\d+)?)(\.(?:[^@]*[._])?@[^.]+)(.*)$`)
	caddyUser    = regexp.MustCompile(`^((caddy(?:_\d+)?)\.(?:.*[._])?basic_?auth(?:_\d+)?)\.([^.]+)$`)
)

var (
	caddyBlock     = regexp.MustCompile(`^caddy(?:_\d+)?$`)                      // the key of a site or a snippet
	caddyUpstreams = regexp.MustCompile(`\S*\{\{[^}]*\bupstreams\b[^}]*\}\}\S*`) // a word with the container's addresses
)

// hasCaddyBlock reports whether a container defines a site or a snippet.
func hasCaddyBlock(c Container) bool {
	return slices.ContainsFunc(slices.Collect(maps.Keys(c.Labels)), caddyBlock.MatchString)
}

// caddyPart identifies a named matcher or a user in the replicas of one service.
type caddyPart struct {
	service, site, name string
	isUser              bool
}

func serviceOf(c Container) string {
	return c.Labels[cluster.ComposeProject] + "/" + cmp.Or(c.Labels[container.ComposeService], c.Name)
}

// caddyParts returns the text of each part that replicas must define equally.
func caddyParts(c Container) map[caddyPart]string {
	service := serviceOf(c)
	out := map[caddyPart]string{}

	for _, key := range slices.Sorted(maps.Keys(c.Labels)) {
		if m := caddyMatcher.FindStringSubmatch(key); m != nil {
			out[caddyPart{service, c.Labels[m[1]], m[2], false}] += m[3] + "=" + c.Labels[key] + "\n"
		} else if m := caddyUser.FindStringSubmatch(key); m != nil {
			out[caddyPart{service, c.Labels[m[2]], c.Labels[m[1]] + " " + m[3], true}] = c.Labels[key]
		}
	}

	return out
}

// omitCaddyConflicts omits the replicas whose labels Caddy cannot merge with those of a newer replica. Replicas that are less
// ready are already omitted.
func (s *Selection) omitCaddyConflicts() {
	var listed []*Container
	for i, c := range s.Containers {
		if c.IsListed {
			listed = append(listed, &s.Containers[i])
		}
	}

	slices.SortFunc(listed, func(a, b *Container) int { return cmp.Or(cmp.Compare(b.Created, a.Created), cmp.Compare(a.ID, b.ID)) })

	texts := map[caddyPart]string{}

	for _, c := range listed {
		parts := caddyParts(*c)
		for part, own := range parts {
			// The replacement of a failed container can have any name.
			if c.IsFailed && part.isUser {
				part.service = ""
			}
			if other, exists := texts[part]; exists && other != own {
				c.IsListed = false
			}
		}

		if !c.IsListed {
			s.Superseded = append(s.Superseded, *c)
			continue
		}

		for part, own := range parts {
			texts[part] = own
			part.service = ""
			texts[part] = own
		}
	}
}

// closeCaddySnippets adds a login without users to each snippet for which different services define other users or matchers.
// Caddy would combine them, so that the password of one site would open the others.
func (s *Selection) closeCaddySnippets() {
	type definition struct {
		container Container
		contents  string
	}

	first := map[string]definition{}

	for _, c := range s.Containers {
		for _, key := range slices.Sorted(maps.Keys(c.Labels)) {
			snippet := c.Labels[key]
			if !c.IsListed || !strings.HasPrefix(snippet, "(") || !caddyBlock.MatchString(key) {
				continue
			}

			parts := map[string]string{}
			for part, text := range caddyParts(c) {
				if part.site == snippet {
					parts[part.name] = text
				}
			}

			if other, exists := first[snippet]; !exists {
				first[snippet] = definition{c, fmt.Sprint(parts)}
			} else if other.contents != fmt.Sprint(parts) && serviceOf(other.container) != serviceOf(c) {
				// The suffix and the realm keep Caddy from merging this login with the others.
				c.Labels[key+".basic_auth_7954"] = "bcrypt conflict"
				s.Clashing = append(s.Clashing, other.container, c)
			}
		}
	}
}

// removeFailedUpstreams removes the templates for the addresses of failed containers. Without an address, they could make
// Caddy reject the site, or connect to itself.
func (s *Selection) removeFailedUpstreams() {
	for _, c := range s.Containers {
		for key, value := range c.Labels {
			if c.IsFailed && strings.HasPrefix(key, "caddy") {
				c.Labels[key] = strings.TrimSpace(caddyUpstreams.ReplaceAllString(value, ""))

				if c.Labels[key] == "" && strings.HasSuffix(key, ".to") {
					delete(c.Labels, key)
				}
			}
		}
	}
}
