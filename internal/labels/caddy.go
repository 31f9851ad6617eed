package labels

import (
	"cmp"
	"maps"
	"regexp"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
)

// caddy-docker-proxy merges the blocks of all containers. Two versions of a named matcher then match only the requests that
// both describe, which can remove a protection. Two passwords for one user make Caddy reject its whole configuration.
var (
	caddyBlock   = regexp.MustCompile(`^caddy(?:_\d+)?$`)
	caddyMatcher = regexp.MustCompile(`^(caddy(?:_\d+)?)(\.(?:[^@]*[._])?@[^.]+)(.*)$`)
	caddyUser    = regexp.MustCompile(`^((caddy(?:_\d+)?)\.(?:.*[._])?basic_?auth(?:_\d+)?)\.([^.]+)$`)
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

// caddyParts returns the text of each part that replicas must define equally.
func caddyParts(c Container) map[caddyPart]string {
	service := c.Labels[cluster.ComposeProject] + "/" + cmp.Or(c.Labels[container.ComposeService], c.Name)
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
