package diagnosis

import (
	"cmp"
	"maps"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/environment"
	"github.com/isthmus-net/isthmus/plugin/underlay"
)

// keyLocation holds the key file path and the restart command for the remedy that replaces a host's key. It assumes
// that other hosts are installed in the same way as this one.
type keyLocation struct{ file, restart string }

func (c *Connectivity) keyLocation() keyLocation {
	if environment.IsSystemdService() {
		return keyLocation{cmp.Or(c.KeyFile, "/etc/isthmus/key"), "systemctl restart isthmus"}
	}

	const disable, enable = "docker plugin disable -f isthmus; ", "docker plugin enable --timeout 0 isthmus"
	if c.KeyFile == "" { // The plugin reads no file yet.
		return keyLocation{"/etc/isthmus.key", disable + "docker plugin set isthmus KEY_FILE=/etc/isthmus.key CLUSTER_KEY=; " + enable}
	}

	return keyLocation{c.KeyFile, disable + enable}
}

// refusalProblems reports the hosts that this host rejects or is rejected by. Each host is reported once, regardless of
// which side opened the connection.
func (s clusterFacts) refusalProblems() (out []problem.Problem) {
	by := map[transport.Cause][]problem.Host{}
	seen := map[transport.Cause]string{}
	clusters := map[cluster.ID][]problem.Host{}
	removed := slices.Clone(s.gossip.Refused)
	keyRefused := false

	for _, r := range s.refusals {
		h := s.peer(r)
		switch {
		case isObsolete(r, s.members), s.offlineSince(h.ID, r):
		case r.Cause == transport.NotAdmitted && r.Host != "":
			removed = append(removed, r.Host)
		case r.Cause == transport.OtherCluster:
			clusters[r.Cluster] = withHost(clusters[r.Cluster], h)
		default: // if other hosts do not admit this one, clusterStateProblems reports that
			by[r.Cause] = withHost(by[r.Cause], h)
			seen[r.Cause] = r.Reason

			if r.Cause == transport.OtherKey && r.Outgoing {
				keyRefused = true
			}
		}
	}

	out = s.keyProblems(by[transport.OtherKey], keyRefused, seen[transport.OtherKey])
	if hosts := by[transport.OtherVersion]; len(hosts) > 0 {
		out = append(out, problem.New(problem.ReleaseDiffers, problem.Facts{Hosts: hosts, Seen: seen[transport.OtherVersion]}))
	}
	if hosts := by[transport.NotIsthmus]; len(hosts) > 0 {
		out = append(out, problem.New(problem.NotIsthmus, problem.Facts{Hosts: hosts, Seen: seen[transport.NotIsthmus]}))
	}

	for _, r := range s.ledger.Conflicts { // the ledger polls for these, whereas refusals are transient
		clusters[r.Cluster] = append(slices.DeleteFunc(clusters[r.Cluster], func(h problem.Host) bool { return h.ID == "" }), problem.Host{Name: r.Member})
	}

	for _, id := range slices.Sorted(maps.Keys(clusters)) {
		out = append(out, problem.New(problem.TwoClusters, problem.Facts{
			Hosts:   clusters[id],
			Subject: string(id),
			Words:   problem.Words{"own": s.ledger.Cluster},
		}))
	}

	slices.Sort(removed)

	for _, id := range slices.Compact(removed) {
		hosts := []problem.Host{{ID: id, Name: s.state.HostName(id)}}
		out = append(out, problem.New(problem.HostRemoved, problem.Facts{Hosts: hosts, Words: problem.Words{"become": "cannot reach other hosts"}}))
	}

	return out
}

// keyProblems decides which side has the wrong key, given the hosts whose key differs from the local one. This host is
// at fault if its outgoing connections were rejected and no other member shares its key.
func (s clusterFacts) keyProblems(hosts []problem.Host, probed bool, seen string) (out []problem.Problem) {
	if len(hosts) == 0 {
		return nil
	}

	keyShared := s.ledger.Reachable || slices.ContainsFunc(s.members, func(m cluster.Member) bool {
		return m.ID != s.self && (m.State == cluster.Alive || m.State == cluster.Waiting) &&
			!slices.ContainsFunc(hosts, func(h problem.Host) bool { return m.ID != "" && h.ID == m.ID })
	})

	if probed && !keyShared {
		names := namesOf(hosts)
		p := problem.New(problem.KeyDiffers, problem.Facts{Seen: seen, Words: problem.Words{
			"odd":     s.name,
			"others":  cluster.FormatList(names),
			"member":  names[0],
			"file":    s.key.file,
			"restart": s.key.restart,
		}})

		p.Level = problem.Fault // the local containers are the ones affected

		return []problem.Problem{p}
	}

	var nonMembers []problem.Host
	for _, h := range hosts {
		if h.ID == "" {
			nonMembers = append(nonMembers, h)
			continue
		}

		out = append(out, problem.New(problem.KeyDiffers, problem.Facts{
			Hosts: []problem.Host{h},
			Seen:  seen,
			Words: problem.Words{
				"odd":     h.Name,
				"others":  s.name,
				"member":  s.name,
				"file":    s.key.file,
				"restart": s.key.restart,
			},
		}))
	}

	if len(nonMembers) > 0 {
		out = append(out, problem.New(problem.KeyUnknown, problem.Facts{Hosts: nonMembers, Seen: seen}))
	}

	return out
}

// peer identifies the other side of a rejected connection as a member, an entry of JOIN, or a bare address.
func (s clusterFacts) peer(r transport.Refusal) problem.Host {
	for _, m := range s.expected {
		if m.Address.Addr() == r.Peer.Addr() {
			return problem.Host{ID: m.ID, Name: m.Info.Name}
		}
	}

	for _, w := range s.ledger.Waiting {
		if w.Address.Addr() == r.Peer.Addr() && !w.Self {
			return problem.Host{Name: cmp.Or(w.Name, w.Entry)}
		}
	}

	return problem.Host{Name: r.Peer.Addr().String()}
}

// isObsolete reports whether a refusal no longer applies because the host at that address has since become a member,
// for example after a reset.
func isObsolete(r transport.Refusal, members []cluster.Member) bool {
	return slices.ContainsFunc(members, func(m cluster.Member) bool {
		return m.State == cluster.Alive && m.Address.Addr() == r.Peer.Addr() && m.Since.After(r.Time)
	})
}

// offlineSince reports whether a liveness check after the refusal r found that isthmus is not responding on the host.
func (s clusterFacts) offlineSince(host cluster.HostID, r transport.Refusal) bool {
	result, probed := s.liveness.Hosts[host]
	return probed && result.At.After(r.Time) && result.Liveness <= underlay.PortClosed
}

func withHost(hosts []problem.Host, h problem.Host) []problem.Host {
	if !slices.Contains(hosts, h) {
		hosts = append(hosts, h)
		slices.SortFunc(hosts, byName)
	}

	return hosts
}
