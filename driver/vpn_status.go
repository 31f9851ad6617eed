package driver

import (
	"errors"
	"fmt"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/vpn"
)

// apply returns the problems of the networks that have local containers.
func (d vpnRules) apply(input plan.Input, segments []*plan.Segment) (problems []problem.Problem) {
	d.cfg.VPN.Keep(plan.VPNEndpoints(segments))

	for _, s := range segments {
		if s.HasVPN() && len(s.Local) > 0 {
			problems = slices.Concat(problems, d.gatewayProblems(input, s), d.memberProblems(input, s))
		}
	}

	return problems
}

// gatewayProblems says why the VPN gateway of a network does not work.
func (d *Driver) gatewayProblems(input plan.Input, s *plan.Segment) []problem.Problem {
	facts := problem.Facts{Network: intent.PoolText(s.Pools), Address: s.VPNGateway().String()}

	gateway, exists := input.FindVPNContainer(s)
	if !exists && !input.GossipPending {
		return []problem.Problem{problem.VPNMissing(facts)}
	}

	if gateway.Endpoint != "" {
		gateway.Fault = d.cfg.VPN.StatusOf(gateway.Endpoint).Fault
	}
	if gateway.Fault.Kind == 0 {
		return nil
	}

	return []problem.Problem{problem.VPNFaulty(facts, gateway.Name+" on "+input.HostName(gateway.Host), gateway.Fault)}
}

// memberProblems reports the local containers whose rules are outdated or drop DNS queries, and the clients that may have an exit.
func (d *Driver) memberProblems(input plan.Input, s *plan.Segment) (problems []problem.Problem) {
	for _, e := range s.Endpoints {
		status := d.cfg.VPN.StatusOf(e.ID)
		facts := func() problem.Facts {
			return problem.Facts{Network: intent.PoolText(s.Pools), Address: s.VPNGateway().String(), Container: input.ContainerName(e)}
		}

		switch {
		case !e.Joined(), errors.Is(status.Err, vpn.ErrNoSandbox):
		case status.Err != nil:
			problems = append(problems, problem.VPNStale(facts(), status.Err))
		case status.DropsDNS && e.UsesHostDNS:
			problems = append(problems, problem.VPNAsksHost(facts()))
		case status.DropsDNS:
			problems = append(problems, problem.VPNDropsDNS(facts()))
		}

		if !e.Joined() || !s.IsVPNClient(e) {
			continue
		}
		if seen, step := d.whyUnsafe(e); seen != "" {
			f := facts()
			f.Seen, f.Words = seen, problem.Words{"step": step}
			problems = append(problems, problem.New(problem.VPNUnsafe, f))
		}
	}

	return problems
}

// addVPNFaults adds the fault of each local VPN gateway to its record, so that the hosts of its clients report it too.
func (d *Driver) addVPNFaults(records []cluster.Record) {
	in := d.store.Intent()
	if !in.HasVPN() {
		return
	}

	for _, e := range in.Endpoints {
		if n := in.Networks[e.Network]; n.HasVPN() && e.IPv4.Addr() == n.VPNGateway() {
			key := e.Record(n.Cluster).Key()
			if i := slices.IndexFunc(records, func(r cluster.Record) bool { return r.Key() == key }); i >= 0 {
				records[i].VPN = d.cfg.VPN.StatusOf(e.ID).Fault
			}
		}
	}
}

const noticeNoRewrite = "In a user namespace, isthmus cannot keep DNS queries from a resolver in the VPN gateway %s while the tunnel is down. " +
	"Unless that container has its own kill switch, as gluetun does, let the clients use the provider's resolver."

// vpnNotices returns the notices about the local gateways.
func (d *Driver) vpnNotices(input plan.Input, segments []*plan.Segment) (out []string) {
	for _, s := range segments {
		if e := s.LocalIP[s.VPNGateway()]; e != nil && d.cfg.VPN.StatusOf(e.ID).CannotRewrite {
			out = append(out, fmt.Sprintf(noticeNoRewrite, input.ContainerName(*e)))
		}
	}

	return out
}
