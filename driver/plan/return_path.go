package plan

import (
	"net/netip"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/returnpath"
)

// ReturnPaths returns, by sandbox, the paths for the replies of published ports in networks with a single gateway.
func (plan *Plan) ReturnPaths(in *intent.Intent) map[string][]returnpath.Path {
	out := map[string][]returnpath.Path{}

	for _, s := range plan.Segments {
		if intent.GatewayHost(s.Def) == "" || s.Options.Internal {
			continue
		}

		isPublished := map[netip.Addr]bool{}
		for _, p := range s.published(in) {
			isPublished[p.To.Addr()] = true
		}

		bridge, _ := plan.State[kernel.Link{Name: s.Announcer}.Key()].(kernel.Link)

		for _, e := range s.Endpoints {
			if !e.Joined() || s.Fenced[e.ID] {
				continue
			}

			for _, a := range e.IPs() {
				if via := s.hostAddr(a); isPublished[a] && via.IsValid() {
					out[e.Sandbox] = append(out[e.Sandbox], returnpath.Path{Network: s.Cluster, Addr: a, Via: via, MAC: bridge.MAC})
				}
			}
		}
	}

	return out
}
