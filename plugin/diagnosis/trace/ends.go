package trace

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// candidate is one address of a running container in the cluster.
type candidate struct {
	driver.TraceEnd
	id    cluster.EndpointID
	names []string // DNS names of the container, and the names of its service
}

// candidates returns the container addresses on all hosts, starting with the local containers.
func (t *Tracer) candidates() []candidate {
	var local, remote []candidate
	records := map[cluster.EndpointID]cluster.Record{}
	for key, r := range t.Records() {
		records[key.Endpoint] = r
	}
	for end, id := range t.Driver.TraceEnds() {
		end.Name = records[id].Name
		local = append(local, candidate{end, id, container.PolicyNames(records[id], nil)})
	}
	for _, s := range t.Streams() {
		for _, r := range s.Records {
			for _, a := range []netip.Addr{r.IPv4, r.IPv6} {
				if r.Endpoint != (cluster.EndpointID{}) && a.IsValid() && s.Owner != t.Self {
					remote = append(remote, candidate{driver.TraceEnd{Name: r.Name, Host: s.Owner, Network: r.Network, Addr: a}, r.Endpoint, container.PolicyNames(r, nil)})
				}
			}
		}
	}
	for _, list := range [][]candidate{local, remote} {
		slices.SortFunc(list, func(a, b candidate) int {
			return cmp.Or(cmp.Compare(a.Host, b.Host), cmp.Compare(a.Network, b.Network), a.Addr.Compare(b.Addr))
		})
	}
	return slices.Concat(local, remote)
}

const (
	nameWait     = 2 * time.Second
	nameInterval = 20 * time.Millisecond
)

// awaitNames returns the result of list. The engine reports the name of a container shortly after its start, so
// awaitNames waits for a limited time while an end of the trace is unknown and a local container has no name.
func awaitNames(ctx context.Context, list func() []candidate, local cluster.HostID, req report.TraceRequest) []candidate {
	ctx, cancel := context.WithTimeout(ctx, nameWait)
	defer cancel()

	for {
		known := list()
		isUnknown := match(known, req.From) == nil || match(known, req.To) == nil
		isStarting := slices.ContainsFunc(known, func(c candidate) bool { return c.Host == local && c.Name == "" })

		if !isUnknown || !isStarting || !notify.Wait(ctx, nil, nameInterval) {
			return known
		}
	}
}

// container returns a key that identifies the container to which the address belongs.
func (c candidate) container() string { return string(c.Host) + " " + cmp.Or(c.Name, c.id.String()) }

// hasName reports whether text is the container's Docker name or one of its DNS names.
func (c candidate) hasName(text string) bool {
	if text != "" && c.Name == text {
		return true
	}

	return slices.ContainsFunc(c.names, func(name string) bool { return strings.EqualFold(name, text) })
}

// hasID reports whether text is a prefix of the endpoint ID or the container ID. Only the first twelve digits of the
// container ID are compared, which are available as one of the container's DNS names.
func (c candidate) hasID(text string) bool {
	const least, short = 4, 12 // number of hex digits
	if len(text) < least || strings.Trim(text, "0123456789abcdef") != "" {
		return false
	}
	return strings.HasPrefix(c.id.String(), text[:min(len(text), 32)]) || slices.ContainsFunc(c.names, func(name string) bool {
		return len(name) == short && strings.HasPrefix(name, text[:min(len(text), short)])
	})
}

// match returns the candidates that text refers to. It tries text as an IP address, then as a name, and then as an ID.
func match(known []candidate, text string) (out []candidate) {
	if a, err := netip.ParseAddr(text); err == nil {
		return matching(known, func(c candidate) bool { return c.Addr == a.Unmap() })
	}
	if out = matching(known, func(c candidate) bool { return c.hasName(text) }); out == nil {
		out = matching(known, func(c candidate) bool { return c.hasID(text) })
	}
	return out
}

func matching(known []candidate, is func(candidate) bool) (out []candidate) {
	for _, c := range known {
		if is(c) {
			out = append(out, c)
		}
	}
	return out
}

// uniqueContainer returns an error if the candidates belong to more than one container. A single local container takes
// precedence over remote containers, as it does for Docker names.
func uniqueContainer(found []candidate, text string, local cluster.HostID, hostName func(cluster.HostID) string) ([]candidate, error) {
	containers := func(list []candidate) (out []string) {
		for _, c := range list {
			if !slices.Contains(out, c.container()) {
				out = append(out, c.container())
			}
		}
		return out
	}
	if own := matching(found, func(c candidate) bool { return c.Host == local }); len(containers(own)) == 1 {
		return own, nil
	}
	if len(containers(found)) < 2 {
		return found, nil
	}
	var list []string
	for _, c := range found[:min(len(found), 8)] {
		list = append(list, fmt.Sprintf("%s on %s (endpoint %.12s)", c.Addr, hostName(c.Host), c.id))
	}
	return nil, fmt.Errorf("multiple containers are named %q; specify one by its address: %s", text, strings.Join(list, ", "))
}

// ends returns the trace ends of the candidates, starting with the preferred address family.
func ends(found []candidate, v6 bool) (out []driver.TraceEnd) {
	for _, family := range []bool{v6, !v6} {
		for _, c := range found {
			if c.Addr.Is6() == family {
				out = append(out, c.TraceEnd)
			}
		}
	}
	return out
}

// resolveSource returns the possible ends for the source of a trace.
func (t *Tracer) resolveSource(ctx context.Context, req report.TraceRequest, known []candidate) ([]driver.TraceEnd, error) {
	found, err := uniqueContainer(match(known, req.From), req.From, t.Self, t.Registry().HostName)
	if err != nil {
		return nil, err
	}
	if len(found) > 0 {
		return ends(found, req.IPv6), nil
	}
	if host, err := t.host(req.From); !errors.Is(err, errNoHost) {
		return []driver.TraceEnd{host}, err
	}
	return nil, t.notFound(ctx, req.From)
}

// resolveDestination returns the possible ends for the destination of a trace. If the destination is a DNS name, hop
// describes how the name resolves in the source container.
func (t *Tracer) resolveDestination(ctx context.Context, req report.TraceRequest, from []driver.TraceEnd, known []candidate) (to []driver.TraceEnd, hop *driver.TraceHop, err error) {
	found := match(known, req.To)
	host, hostErr := t.host(req.To)
	a, notAddr := netip.ParseAddr(req.To)
	isID := len(found) > 0 && !found[0].hasName(req.To)

	switch {
	case len(found) == 0 && !errors.Is(hostErr, errNoHost):
		return []driver.TraceEnd{host}, nil, hostErr
	case len(found) == 0 && notAddr == nil:
		return []driver.TraceEnd{t.unassignedEnd(a.Unmap(), from)}, nil, nil
	case notAddr == nil:
		return ends(found, req.IPv6), nil, nil
	case len(found) > 0 && !shareNetwork(from, ends(found, false)): // a name that the source cannot resolve
		found, err = uniqueContainer(found, req.To, t.Self, t.Registry().HostName)
		return ends(found, req.IPv6), nil, err
	case from[0].Network == 0 || isID: // the source is a host, or the destination is an ID
		if found, err = uniqueContainer(found, req.To, t.Self, t.Registry().HostName); err == nil && len(found) == 0 {
			err = t.notFound(ctx, req.To)
		}
		return ends(found, req.IPv6), nil, err
	}
	return t.resolveName(ctx, req, from, known, found)
}

// unassignedEnd returns the end for an address that no container has. The address may be in one of the source's
// networks or outside the cluster.
func (t *Tracer) unassignedEnd(a netip.Addr, from []driver.TraceEnd) driver.TraceEnd {
	end := driver.TraceEnd{Addr: a}
	for _, own := range from {
		for _, p := range t.Registry().Networks[own.Network].Pools {
			if p.Prefix.Contains(a) {
				end.Network = own.Network
			}
		}
	}
	return end
}

// resolveName resolves the destination name from inside the source container. found contains the containers to which
// the name is expected to resolve.
func (t *Tracer) resolveName(ctx context.Context, req report.TraceRequest, from []driver.TraceEnd, known, found []candidate) (to []driver.TraceEnd, hop *driver.TraceHop, err error) {
	answer, err := call(ctx, t, from[0].Host, nameMethod, nameRequest{from[0], req.To, req.IPv6}, t.localName)
	if err != nil {
		h := unansweredHop(t.problemHost(from[0].Host), err, t.Problems())
		answer.Hop = &h
	} else if len(found) > 0 && answer.Hop.Failed() {
		*answer.Hop = answer.Hop.WithProblem(nameWithheldProblem(from[0], t.problemHost(found[0].Host), t.Problems()))
	}
	for _, a := range answer.Addrs {
		near := matching(known, func(c candidate) bool { return c.Addr == a && shareNetwork(from, []driver.TraceEnd{c.TraceEnd}) })
		if to = append(to, ends(near, a.Is6())...); len(near) == 0 {
			to = append(to, driver.TraceEnd{Name: req.To, Addr: a})
		}
	}
	if len(to) == 0 {
		to = ends(found, req.IPv6)
	}
	if len(to) == 0 {
		return nil, nil, fmt.Errorf("%w; %s", t.notFound(ctx, req.To), answer.Hop.Fault)
	}
	return to, answer.Hop, nil
}

// nameWithheldProblem explains why a name does not resolve although it belongs to a running container in the source's
// network.
func nameWithheldProblem(asks driver.TraceEnd, host problem.Host, known driver.TraceProblems) problem.Problem {
	if p, ok := known.ForHost(host.ID, problem.HostOff, problem.PluginOff, problem.HostFiltered, problem.GossipSilent); ok {
		return p
	}
	return problem.New(problem.TraceNameWithheld, problem.Facts{Container: asks.String(), Hosts: []problem.Host{host}})
}

// shareNetwork reports whether the two containers have a network in common.
func shareNetwork(from, to []driver.TraceEnd) bool {
	return slices.ContainsFunc(from, func(a driver.TraceEnd) bool {
		return slices.ContainsFunc(to, func(b driver.TraceEnd) bool { return a.Network == b.Network })
	})
}

var errNoHost = errors.New("no host in the cluster has the name or address")

// host returns the end for the cluster host with the given name, ID or address. It ignores the former identities of
// reinstalled hosts.
func (t *Tracer) host(text string) (driver.TraceEnd, error) {
	state := t.Registry()
	a, _ := netip.ParseAddr(text)

	var end driver.TraceEnd
	var matches []string

	for _, m := range t.Members() {
		if m.State == cluster.Left || state.Hosts[m.ID].Replaced != "" {
			continue
		}

		at := m.Info.VTEP.Unmap()
		hasAddress := at.IsValid() && at == a.Unmap()

		if hasAddress || slices.Contains([]string{m.Info.Name, string(m.ID), m.ID.Short()}, text) {
			end = driver.TraceEnd{Name: state.HostName(m.ID), Host: m.ID, Addr: at}
			matches = append(matches, fmt.Sprintf("%s (%s, %s, %s)", m.ID.Short(), m.Info.Name, m.Address.Addr(), m.State))
		}
	}

	switch len(matches) {
	case 0:
		return end, fmt.Errorf("%w %q; see isthmus members", errNoHost, text)
	case 1:
		return end, nil
	}

	return driver.TraceEnd{}, fmt.Errorf("%s is ambiguous: it matches %s; specify the host ID", text, strings.Join(matches, " and "))
}

// maxFindHosts limits how many hosts are queried for a container that is not in any cluster network.
const maxFindHosts = 64

// notFound returns an error that explains why a container is unknown to the cluster. It queries the engines of the live
// hosts for the container's state.
func (t *Tracer) notFound(ctx context.Context, name string) error {
	var mu sync.Mutex
	var wait sync.WaitGroup
	var states []string
	members := slices.DeleteFunc(t.Members(), func(m cluster.Member) bool { return m.State != cluster.Alive })
	for _, m := range members[:min(len(members), maxFindHosts)] {
		wait.Go(func() {
			if found, err := call(ctx, t, m.ID, findMethod, findRequest{name}, t.localFind); err == nil && found.State != "" {
				mu.Lock()
				defer mu.Unlock()
				states = append(states, fmt.Sprintf("container %q on %s %s", name, m.Info.Name, found.State))
			}
		})
	}
	wait.Wait()
	if slices.Sort(states); len(states) > 0 {
		return fmt.Errorf("%s", strings.Join(states, "; "))
	}
	return fmt.Errorf("%q is not a running container in an isthmus network, a host, or an IP address; see isthmus endpoints", name)
}
