package driver

import (
	"context"
	"fmt"
	"strings"
	"sync"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// protection is a kind of rules inside a container, without which that container must not run.
type protection interface {
	// options names the options for which an endpoint needs the rules. It returns "" if the endpoint does not need them.
	options(intent.Network, intent.Endpoint) string
	// check rejects an endpoint that needs the rules, if they could not work.
	check(intent.Network, intent.Endpoint) error
	// checkSandbox rejects an endpoint that conflicts with the other endpoints in a sandbox. Either side may need the rules.
	checkSandbox(in *intent.Intent, e intent.Endpoint, sandbox string) error
	// apply updates the rules in all sandboxes. It also reports the containers from which Docker has dropped the options.
	apply(plan.Input, []*plan.Segment) []problem.Problem
	// inForce returns an error unless the last apply has written the rules of an endpoint.
	inForce(endpoint string) (hasSandbox bool, err error)
	// tablePrefix is the start of the names of the nftables tables. The short ID of the endpoint follows.
	tablePrefix() string
	// release removes the rules of an endpoint that has ended without the knowledge of apply.
	release(context.Context, kernel.SandboxTable) error
}

// Processes examines the processes in a sandbox. See sandbox.Processes for its methods.
type Processes interface {
	ContainersIn(sandbox string) ([]string, error)
	HasGVisor(sandbox string) (bool, error)
}

// protections returns all protections.
func (d *Driver) protections() []protection { return []protection{allowLists{d}, vpnRules{d}} }

// checkProtections rejects an endpoint that this host cannot protect.
func (d *Driver) checkProtections(n intent.Network, e intent.Endpoint) error {
	for _, p := range d.protections() {
		options := p.options(n, e)
		if options == "" {
			continue
		}
		if err := p.check(n, e); err != nil {
			return err
		}
		if d.cfg.SandboxProblems == nil {
			continue
		}
		if found := d.cfg.SandboxProblems(); len(found) > 0 {
			return fmt.Errorf("cannot enforce %s, because isthmus cannot access the network namespaces of containers. %s", options, found[0].Remedy)
		}
	}

	return nil
}

// checkDefaultProtections rejects a network if this host cannot protect an endpoint that has no options of its own.
func (d *Driver) checkDefaultProtections(n intent.Network) error {
	return d.checkProtections(n, intent.Endpoint{Allow: n.Options.Allow})
}

// applyProtections runs before the plan is applied, so an address loses its rights before this host learns the path to the
// address's next owner.
func (d *Driver) applyProtections(input plan.Input, segments []*plan.Segment) (problems []problem.Problem) {
	for _, p := range d.protections() {
		problems = append(problems, p.apply(input, segments)...)
	}

	return problems
}

// checkInForce returns an error unless all rules that an endpoint needs are in its sandbox, and apply to its container.
func (d *Driver) checkInForce(n intent.Network, e intent.Endpoint, sandbox string) error {
	hasGVisor := sync.OnceValues(func() (bool, error) { return d.cfg.Processes.HasGVisor(sandbox) })

	for _, p := range d.protections() {
		options := p.options(n, e)
		if options == "" {
			continue
		}

		switch hasSandbox, err := p.inForce(e.ID); {
		case !hasSandbox:
			return fmt.Errorf("the rules for %s require Docker Engine 28 or later, because earlier versions create the container's network namespace too late; "+
				"upgrade Docker, or run isthmus doctor if this host already has such a version", options)
		case err != nil:
			return fmt.Errorf("cannot enforce %s: %w", options, err)
		}

		switch isBypassed, err := hasGVisor(); {
		case err != nil:
			return fmt.Errorf("cannot enforce %s: find the container's runtime: %w", options, err)
		case isBypassed:
			return fmt.Errorf("cannot enforce %s, because gVisor has its own network stack, which bypasses the rules; create the container with --runtime runc", options)
		}
	}

	return nil
}

// protectionOf returns the protection to which a table belongs, and the short ID of its endpoint. The ID of any other table is "".
func (d *Driver) protectionOf(t kernel.SandboxTable) (_ protection, endpoint string) {
	for _, p := range d.protections() {
		if id, hasPrefix := strings.CutPrefix(t.Name, p.tablePrefix()); hasPrefix {
			return p, id
		}
	}

	return nil, ""
}
