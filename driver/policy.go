package driver

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Enforcer enforces the options allow_from and allow_to in the sandboxes. See enforce.Enforcer for its methods.
type Enforcer interface {
	Apply(map[string]policy.Endpoint)
	Refresh(endpoint string)
	Status(endpoint string) policy.Status
	Denials(endpoint string) ([]policy.Denial, error)
}

// Names provides the names of local containers.
type Names interface {
	// Records returns the records that this host publishes, including the names. The result must not be modified.
	Records() map[cluster.RecordKey]cluster.Record
	// Subscribe returns a new channel with a buffer of one that is signaled when the result of Records may have changed.
	Subscribe() <-chan struct{}
}

// allowLists is the protection for the options allow_from and allow_to.
type allowLists struct{ *Driver }

func (allowLists) tablePrefix() string { return policy.TablePrefix }

func (allowLists) options(_ intent.Network, e intent.Endpoint) string {
	if e.Allow.IsZero() {
		return ""
	}
	return "allow_from and allow_to"
}

func (d allowLists) check(n intent.Network, e intent.Endpoint) error {
	switch names := e.Allow.Names(); {
	case bypassesPolicy(n.Def):
		return errors.New("options allow_from and allow_to do not work with ipvlan_mode=l3s, in which packets bypass the container's firewall; use ipvlan_mode=l3 or l2")
	case len(names) > 0 && d.cfg.Names == nil:
		return fmt.Errorf("the network policy contains the name %s, but this host has the setting NAMES=off; use addresses or prefixes, or set NAMES=on", names[0])
	}
	return nil
}

// bypassesPolicy reports whether the packets that arrive from a network skip the netfilter hooks of the container. In
// mode l3s, they pass the hooks of the host instead (ipvlan_l3_rcv in drivers/net/ipvlan/ipvlan_l3s.c).
func bypassesPolicy(def cluster.Definition) bool {
	return def.Mode == intent.ModeIPvlan && def.Submode == "l3s"
}

// checkSandbox rejects an endpoint if its container would have both a list and a network that bypasses the list.
func (allowLists) checkSandbox(in *intent.Intent, e intent.Endpoint, sandbox string) error {
	for _, other := range in.Endpoints {
		if !other.Joined() || other.Sandbox != sandbox {
			continue
		}

		isBypassed := !e.Allow.IsZero() && bypassesPolicy(in.Networks[other.Network].Def)
		bypassesOther := !other.Allow.IsZero() && bypassesPolicy(in.Networks[e.Network].Def)
		if isBypassed || bypassesOther {
			return errors.New("a container with allow_from or allow_to cannot be in a network with ipvlan_mode=l3s, whose packets bypass the container's firewall; use ipvlan_mode=l3 or l2")
		}
	}
	return nil
}

func (d allowLists) apply(input plan.Input, segments []*plan.Segment) (problems []problem.Problem) {
	var local map[cluster.RecordKey]cluster.Record
	if d.cfg.Names != nil {
		local = d.cfg.Names.Records()
	}
	protected := d.protectedAddrs(input, segments)
	want := input.Policies(segments, local, protected)
	d.cfg.Enforcer.Apply(want)
	d.storeGuarded(segments, protected)
	d.owners.update(segments, time.Now())

	problems = append(lostListProblems(d.store.Intent()), d.domains.update(input, segments, want, time.Now())...)
	unguarded := map[string][]string{} // container names, by cause
	for _, id := range slices.Sorted(maps.Keys(want)) {
		name := func() string { return input.ContainerName(intent.Endpoint{ID: id, Sandbox: want[id].Sandbox}) }
		switch s := d.cfg.Enforcer.Status(id); {
		case want[id].Sandbox == "", errors.Is(s.Err, policy.ErrNoSandbox): // the container is not running, or Join is about to fail
		case s.Err != nil:
			problems = append(problems, problem.New(problem.PolicyStale, problem.Facts{Container: name(), Seen: s.Err.Error()}))
		case s.Unguarded != nil:
			unguarded[s.Unguarded.Error()] = append(unguarded[s.Unguarded.Error()], name())
		}
	}
	for _, cause := range slices.Sorted(maps.Keys(unguarded)) {
		names := slices.Compact(slices.Sorted(slices.Values(unguarded[cause])))
		problems = append(problems, problem.New(problem.PolicyUnguarded, problem.Facts{Subject: cause, Words: problem.Words{"containers": cluster.FormatList(names)}}))
	}
	return problems
}

func (d allowLists) inForce(endpoint string) (hasSandbox bool, err error) {
	err = d.cfg.Enforcer.Status(endpoint).Err
	return !errors.Is(err, policy.ErrNoSandbox), err
}

func (d allowLists) release(ctx context.Context, t kernel.SandboxTable) error {
	return d.cfg.Kernel.RemoveSandboxTable(ctx, t)
}

// forwardNameChanges notifies the loop when the names of local containers change, but only if this host has a list.
func (d *Driver) forwardNameChanges(ctx context.Context, changed <-chan struct{}) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-changed:
		}
		if d.store.Intent().HasPolicy() {
			d.loop.NotifyChange()
		}
	}
}

// PolicyStatus describes the network policy of a local endpoint.
type PolicyStatus struct {
	From      policy.List     `json:"allowFrom,omitempty"`
	To        policy.List     `json:"allowTo,omitempty"`
	Unmatched []string        `json:"unmatched,omitempty"` // names in the lists that no container has
	Denied    []policy.Denial `json:"denied,omitempty"`    // newest first
}

// Policies returns the status of each local endpoint that has a list, keyed by EndpointStatus.ID. It enters the sandbox
// of each such endpoint.
func (d *Driver) Policies() map[string]*PolicyStatus {
	out := map[string]*PolicyStatus{}
	in := d.store.Intent()
	for id, e := range in.Endpoints {
		if e.Allow.IsZero() {
			continue
		}
		s := &PolicyStatus{From: e.Allow.From, To: e.Allow.To}
		status := d.cfg.Enforcer.Status(id)
		if status.Err == nil {
			s.Unmatched = slices.DeleteFunc(e.Allow.Names(), func(name string) bool { return len(status.Table.Members[name]) > 0 })
		}
		var err error
		if s.Denied, err = d.cfg.Enforcer.Denials(id); err != nil {
			d.log.WithError(err).WithField("endpoint", cluster.ShortID(id)).Warn("cannot list the connections that a network policy has denied")
		}

		s.Denied = slices.DeleteFunc(s.Denied, status.Table.AllowsNow)
		for i, denial := range s.Denied {
			s.Denied[i].Endpoint = d.owners.at(plan.Address{Network: in.Networks[e.Network].Cluster, IP: denial.Peer}, denial.Last)
		}

		out[cluster.EndpointIDOf(id).String()] = s
	}
	return out
}

// PolicyTable is the table of one endpoint of a container.
type PolicyTable struct {
	policy.Table
	Network uint32 // cluster network ID
	Pools   string
	Own     policy.Lists // the lists that do not come from the network
}

// PolicyTables returns the tables that are in force in a sandbox, sorted by network.
func (i *Inspector) PolicyTables(sandbox string) (out []PolicyTable) {
	in := i.store.Intent()

	for _, n := range in.Merged() {
		for _, e := range n.Endpoints {
			if e.Joined() && e.Sandbox == sandbox && !e.Allow.IsZero() {
				t := i.enforcer.Status(e.ID).Table
				t.Lists = e.Allow // the table is empty until the first reconcile
				out = append(out, PolicyTable{t, n.Cluster, intent.PoolText(n.Pools), in.OwnLists(e)})
			}
		}
	}
	return out
}
