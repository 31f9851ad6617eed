package naming

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/labels"
	"github.com/isthmus-net/isthmus/internal/labels/api"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// readerStatuses describes the readers of a Docker network, whether or not they run on this host.
func (s *Service) readerStatuses(n driver.DockerNetwork) (out []labels.ReaderStatus) {
	if n.Readers == "" {
		return nil
	}

	members := s.Resolver.Members(n.Cluster)

	for _, reader := range n.Readers.Readers() {
		named := slices.DeleteFunc(slices.Clone(members), func(m container.Member) bool { return m.IsFailed || !reader.HasName(m.Record) })

		out = append(out, labels.ReaderStatus{
			Name:       reader.Name,
			Prefixes:   reader.Prefixes,
			Containers: s.memberTexts(named),
			Sees:       labels.Select(labelNetwork(n), reader, members).Listed(),
		})
	}

	return out
}

// memberTexts returns the sorted names of containers together with their hosts.
func (s *Service) memberTexts(members []container.Member) []string {
	out := []string{}
	for _, m := range members {
		out = append(out, m.Name+" on "+s.cfg.State().HostName(m.Host))
	}

	slices.Sort(out)

	return slices.Compact(out)
}

// labelProblems reports the readers that cannot connect, and the containers that readers do not see.
func (s *Service) labelProblems() (out []problem.Problem) {
	if !s.cfg.Enabled && len(s.readerNetworks()) > 0 {
		return []problem.Problem{unservedProblem("this host's containers", "service discovery is off")}
	}

	if containers, err := s.failedContainers(s.labels.server.Errors()); err != nil {
		out = append(out, unservedProblem(containers, err.Error()))
	}

	if containers, err := s.failedContainers(s.labels.unreadSettings()); err != nil {
		out = append(out, problem.New(problem.LabelsSettings, problem.Facts{Address: api.Address, Seen: err.Error(), Words: problem.Words{"containers": containers}}))
	}

	if waiting := s.labels.waitingReaders(); len(waiting) > 0 {
		out = append(out, problem.New(problem.LabelsWaiting, problem.Facts{Words: problem.Words{"containers": cluster.FormatList(waiting)}}))
	}

	missing, tooLarge := s.labels.omissions()
	out = append(out, missing...)

	for _, owner := range s.Publisher.Records() {
		for _, r := range append(labels.Guests(owner), owner) {
			if labels.IsTooLarge(r) {
				tooLarge = append(tooLarge, container.Member{Host: s.cfg.Self, Record: r})
			}
		}
	}

	if len(tooLarge) > 0 {
		out = append(out, problem.New(problem.LabelsTooLarge, problem.Facts{Words: problem.Words{
			"containers": cluster.FormatList(s.memberTexts(tooLarge)),
			"most":       labels.ContainerMax >> 10,
			"total":      labels.HostMax >> 20,
		}}))
	}

	return out
}

func unservedProblem(containers, reason string) problem.Problem {
	return problem.New(problem.LabelsUnserved, problem.Facts{Address: api.Address, Seen: reason, Words: problem.Words{"containers": containers}})
}

// waitingReaders returns the sorted names of the readers that wait for other hosts for longer than a normal start takes.
func (l *labelService) waitingReaders() (names []string) {
	l.mu.Lock()
	defer l.mu.Unlock()

	for _, c := range l.sources.clients {
		if l.sources.isComplete && c.isWaiting && len(c.readers) > 0 {
			names = append(names, c.record.Name)
		}
	}

	slices.Sort(names)

	return slices.Compact(names)
}

// omissions returns a problem for each local reader that lacks the labels of some hosts, and the containers whose labels are
// too large.
func (l *labelService) omissions() (missing []problem.Problem, tooLarge []container.Member) {
	l.mu.Lock()
	defer l.mu.Unlock()

	isStarting := func(m container.Member) bool { return time.Since(l.unreportedSince[m.Endpoint]) < nameTimeout }
	byName := func(a, b grant) int {
		return cmp.Or(cmp.Compare(a.network, b.network), cmp.Compare(a.reader, b.reader))
	}

	for _, key := range slices.SortedFunc(maps.Keys(l.selections), byName) {
		s := l.selections[key]
		tooLarge = append(tooLarge, s.TooLarge...)

		if omitted := append(slices.DeleteFunc(slices.Clone(s.Unreported), isStarting), s.Unpublished...); len(omitted) > 0 {
			missing = append(missing, l.service.missingLabelsProblem(l.sources.networks[key.network].Cluster, key.reader, omitted))
		}
	}

	return missing, tooLarge
}

func (s *Service) missingLabelsProblem(network uint32, reader string, omitted []container.Member) problem.Problem {
	var hosts []problem.Host
	for _, m := range omitted {
		hosts = append(hosts, problem.Host{ID: m.Host, Name: s.cfg.State().HostName(m.Host)})
	}

	slices.SortFunc(hosts, func(a, b problem.Host) int { return cmp.Or(strings.Compare(a.Name, b.Name), cmp.Compare(a.ID, b.ID)) })

	return problem.New(problem.LabelsMissing, problem.Facts{
		Network: s.poolsText(network),
		Hosts:   slices.Compact(hosts),
		Subject: reader,
		Words:   problem.Words{"count": len(omitted)},
	})
}
