package diagnosis

import (
	"context"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/gossip"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/report"
	"github.com/isthmus-net/isthmus/plugin/underlay"
)

// Ledger provides the cluster state and the condition of the quorum.
type Ledger interface {
	State() *cluster.State
	Status() ledger.Status
}

// Gossip provides the members of the cluster.
type Gossip interface {
	Members() []cluster.Member
	Diagnostics() gossip.Diagnostics
}

// Underlay provides the interface through which this host reaches the others.
type Underlay interface {
	Current() kernel.UnderlayLink
	Problem() error
}

// Connectivity finds out why this host cannot communicate with other hosts. It implements underlay.MissingHosts.
type Connectivity struct {
	Self    cluster.HostID
	Name    string
	Port    uint16 // GOSSIP_PORT
	KeyFile string // empty if no key file is configured

	Ledger       Ledger
	Gossip       Gossip
	Underlay     Underlay
	LinkState    func(name string) (kernel.LinkState, error)
	Refusals     func() []transport.Refusal
	Addresses    func() map[cluster.HostID]netip.AddrPort // according to gossip
	NoneResponds func(expected []cluster.Member, now time.Time) bool

	// ProbeHosts runs a liveness check, and Liveness returns the results of the periodic checks.
	ProbeHosts func(context.Context, map[cluster.HostID]netip.AddrPort) underlay.ProbeResults
	Liveness   func() underlay.ProbeResults

	wasIsolated atomic.Bool // the last liveness check found this host isolated
}

// Problems returns the problems that prevent communication between this host and the other hosts.
func (c *Connectivity) Problems(st report.Status) []problem.Problem {
	return c.clusterFacts(st.Ledger, st.Members, c.Liveness()).problems()
}

func (c *Connectivity) clusterFacts(st ledger.Status, members []cluster.Member, results underlay.ProbeResults) clusterFacts {
	expected := c.expectedMembers(members)

	return clusterFacts{
		self:          c.Self,
		name:          c.Name,
		port:          c.Port,
		key:           c.keyLocation(),
		localProblems: c.linkProblems(),
		state:         c.Ledger.State(),
		ledger:        st,
		members:       members,
		expected:      expected,
		noneResponds:  c.NoneResponds(expected, time.Now()),
		liveness:      results,
		gossip:        c.Gossip.Diagnostics(),
		refusals:      c.Refusals(),
	}
}

// expectedMembers returns the other members that should be responding.
func (c *Connectivity) expectedMembers(members []cluster.Member) []cluster.Member {
	state := c.Ledger.State()

	return slices.DeleteFunc(slices.Clone(members), func(m cluster.Member) bool {
		return m.ID == c.Self || m.State == cluster.Left || m.State == cluster.Waiting ||
			state.Hosts[m.ID].Replaced != "" // the host that replaced it reports the leftovers
	})
}

var linkStates = map[kernel.LinkState]string{
	kernel.NoCarrier: "has no carrier",
	kernel.SetDown:   "is administratively down",
	kernel.Gone:      "no longer exists",
}

// linkProblems checks the current state of the underlay interface and its address.
func (c *Connectivity) linkProblems() (out []problem.Problem) {
	u := c.Underlay.Current()
	if state, err := c.LinkState(u.Name); err == nil && state != kernel.Running {
		out = append(out, problem.New(problem.LinkDown, problem.Facts{Link: u.Name, Seen: linkStates[state]}))
	}

	if err := c.Underlay.Problem(); err != nil {
		if u.Relayed() {
			u.Addr = u.Inside
		}
		out = append(out, problem.New(problem.AddressLost, problem.Facts{Link: u.Name, Address: u.Addr.String(), Seen: err.Error()}))
	}

	return out
}

// Probe probes the hosts. While the underlay interface has a problem it returns no results, because they would say
// nothing about the hosts and would linger after the interface has recovered.
func (c *Connectivity) Probe(ctx context.Context, hosts map[cluster.HostID]netip.AddrPort) underlay.ProbeResults {
	if len(c.linkProblems()) == 0 {
		if results := c.ProbeHosts(ctx, hosts); len(c.linkProblems()) == 0 {
			return results
		}
	}

	return underlay.ProbeResults{}
}

// Observe records whether the liveness results show that this host itself is isolated.
func (c *Connectivity) Observe(results underlay.ProbeResults) {
	c.wasIsolated.Store(len(c.clusterFacts(ledger.Status{}, c.Gossip.Members(), results).isolationProblems()) > 0)
}

// Unresponsive returns the hosts that are not responding, with their last known addresses.
func (c *Connectivity) Unresponsive(suspected []cluster.HostID) map[cluster.HostID]netip.AddrPort {
	out := map[cluster.HostID]netip.AddrPort{}
	if st := c.Ledger.Status(); st.Condition == ledger.NoQuorum {
		for _, v := range st.Missing() {
			out[v.Host] = v.Address
		}
		delete(out, c.Self)
	}

	for _, m := range c.expectedMembers(c.Gossip.Members()) {
		_, isMissingVoter := out[m.ID]
		isMissing := isMissingVoter || m.State == cluster.Failed || slices.Contains(suspected, m.ID)

		if isMissing && m.Address.IsValid() {
			out[m.ID] = m.Address
		}
	}

	return out
}

// MayBeLost reports whether all given voters have been probed and nothing suggests that this host itself is isolated.
// The result goes into an error that the driver may be waiting for, so MayBeLost uses the latest liveness results
// instead of probing.
func (c *Connectivity) MayBeLost(voters []cluster.HostID) bool {
	results := c.Liveness()
	if c.wasIsolated.Load() || len(c.linkProblems()) > 0 {
		return false
	}

	for _, id := range voters {
		if result, probed := results.Hosts[id]; !probed || result.Unroutable() {
			return false
		}
	}

	return true
}
