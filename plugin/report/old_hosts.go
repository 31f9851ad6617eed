package report

import (
	"regexp"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// tooOld matches the versions before 0.9.0. Releases up to 0.7.0 have a commit or "dev" as their version.
var tooOld = regexp.MustCompile(`^(v?0\.[0-8]\.|dev$|[0-9a-f]{7,}(-dirty)?$)`)

// OldHosts returns the other running hosts whose release cannot share a cluster with this release.
func OldHosts(members []cluster.Member, self cluster.HostID) (out []problem.Host) {
	for _, m := range members {
		if m.ID != self && m.State == cluster.Alive && !m.Info.Stopped && tooOld.MatchString(m.Info.Version) {
			out = append(out, problem.Host{ID: m.ID, Name: m.Info.Name})
		}
	}

	return out
}
