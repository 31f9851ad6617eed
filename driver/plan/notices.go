package plan

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
)

// The notices about requests that work in Docker's bridge, but have no effect here. Each takes a list of subjects.
const (
	noticeVoid      = "These options have no effect in isthmus: %s."
	noticeUnchecked = "isthmus has not yet checked %s for options of Docker's bridge, which needs the Docker socket or a recreated network."
	noticeRestart   = "These containers use docker_gwbridge, at most until they restart: %s."
	noticeLAN       = "A LAN network publishes no ports, and does not close the other ports. Clients must use the container's own address for %s."
	noticeFamily    = "Ports are not published for an address family that the container lacks: %s. Give the network a subnet of that family, " +
		"or publish on the corresponding address of the other family."
	noticeLoopback = "The host cannot connect to %s. Publish on 127.0.0.1 instead."
	noticeProxy    = "IPv6 clients appear to %s with an address of the host, so a server that trusts its own subnets trusts them too."
	useLocal       = " An overlay that does not use docker_gwbridge preserves their addresses."
	noticeTraefik  = "Traefik cannot get a port from the Docker socket for %s. Add the label traefik.http.services.NAME.loadbalancer.server.port, " +
		"or let Traefik read the labels from isthmus with the option labels.NAME."
)

// notices contains the subjects of each notice.
type notices map[string][]string

func (all notices) add(notice, subject string) { all[notice] = append(all[notice], subject) }

func (all notices) addIf(applies bool, notice, subject string) {
	if applies {
		all.add(notice, subject)
	}
}

// OptionNotices describes the options, settings and published ports that have no effect.
func (input Input) OptionNotices(in *intent.Intent, segments []*Segment) (out []string) {
	all := notices{}

	for _, s := range segments {
		for _, id := range s.DockerIDs {
			input.noteNetwork(all, in.Networks[id])
		}

		for _, e := range s.Endpoints {
			if e.Joined() {
				input.noteEndpoint(all, in, e)
			}
		}
	}

	for notice, subjects := range all {
		subjects = slices.Compact(slices.Sorted(slices.Values(subjects)))
		out = append(out, fmt.Sprintf(notice, cluster.FormatList(subjects)))
	}

	slices.Sort(out)

	return out
}

// proxyNotice returns noticeProxy with a remedy that keeps a VPN gateway.
func proxyNotice(n intent.Network) string {
	if n.HasVPN() {
		return noticeProxy + " To refuse them, publish the ports only on 0.0.0.0."
	}

	return noticeProxy + useLocal
}

func networkSubject(n intent.Network) string {
	return "network " + cmp.Or(n.Name, intent.PoolText(n.Pools))
}

func (input Input) noteNetwork(all notices, n intent.Network) {
	name := networkSubject(n)

	for _, key := range n.VoidOptions() {
		all.add(noticeVoid, key+" of "+name)
	}

	all.addIf(!n.HasKnownOptions || !n.HasKnownGateway, noticeUnchecked, name)
	all.addIf(input.mayHaveUnknownProxy(n), proxyNotice(n), "any container with a published port in "+name)
}

func (input Input) noteEndpoint(all notices, in *intent.Intent, e intent.Endpoint) {
	n := in.Networks[e.Network]
	ports := in.Ports[e.ID]

	p, isReported := input.publicationOf(e)

	isKnown := isReported || input.Publication == nil
	if n.HasLocalGateway && isKnown && e.Egress == (intent.Egress{}) && !slices.ContainsFunc(p.Networks, container.Network.HasGateway) && !isRerouted(in, e.Sandbox) {
		all.add(noticeRestart, input.ContainerName(e))
	}

	if e.VoidOptions == "" && ports.Endpoint == "" && !p.IsRequested && !p.IsHiddenFromTraefik {
		return
	}

	name := "container " + input.ContainerName(e)
	of := " of " + name

	all.addIf(n.NeedsProxy() && !n.HasLocalGateway && input.proxyStateOf(e) == proxyAsBridge, proxyNotice(n), name)
	all.addIf(p.IsHiddenFromTraefik && !hasReaders(in, e.Sandbox), noticeTraefik, name)

	for key := range strings.FieldsSeq(e.VoidOptions) {
		all.add(noticeVoid, key+of)
	}

	isLoopback6 := func(p kernel.PublishedPort) bool { return p.Host.Addr() == netip.IPv6Loopback() }
	all.addIf(slices.ContainsFunc(ports.Published, isLoopback6), noticeLoopback, "the ports on ::1"+of)

	for _, host := range ports.Skipped {
		switch {
		case n.Kind() == intent.LAN:
			all.add(noticeLAN, "the ports"+of)
		case host == netip.IPv6Unspecified() && !input.hasIPv6Clients():
		case !publishesOn(in, e.Sandbox, host):
			all.add(noticeFamily, "the ports on "+host.String()+of)
		}
	}
}

// isRerouted reports whether the routes of a container lead to a gateway of isthmus.
func isRerouted(in *intent.Intent, sandbox string) bool {
	for _, e := range in.Endpoints {
		if e.Sandbox == sandbox && (e.Egress.IsRouted() || in.Networks[e.Network].HasVPN()) {
			return true
		}
	}

	return false
}

// hasReaders reports whether any network of a container serves its labels.
func hasReaders(in *intent.Intent, sandbox string) bool {
	for _, e := range in.Endpoints {
		if e.Sandbox == sandbox && in.Networks[e.Network].Options.Readers != "" {
			return true
		}
	}

	return false
}

// hasIPv6Clients reports whether other machines can connect to this host over IPv6.
func (input Input) hasIPv6Clients() bool {
	uplinks, _ := Uplinks(input.Links, input.VTEP)

	return slices.ContainsFunc(uplinks, func(l kernel.Device) bool { return slices.ContainsFunc(l.Addrs, isGlobalIPv6) })
}

// publishesOn reports whether any endpoint of a container has a port on an address of the host.
func publishesOn(in *intent.Intent, sandbox string, host netip.Addr) bool {
	isOnHost := func(p kernel.PublishedPort) bool { return p.Host.Addr() == host }

	for id, ports := range in.Ports {
		if in.Endpoints[id].Sandbox == sandbox && slices.ContainsFunc(ports.All(), isOnHost) {
			return true
		}
	}

	return false
}
