package driver

import (
	"fmt"
	"slices"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Only the option encrypt=off lets a network send plaintext between public addresses. A new network is encrypted by
// default, and a network that exists already does not spread to a host with a public address.

// publicHosts returns the members with a public underlay address. This host comes first, and counts even before the cluster
// state lists it.
func publicHosts(input plan.Input) []cluster.Host {
	hosts := slices.DeleteFunc(input.ClusterState.PublicHosts(), func(h cluster.Host) bool { return h.ID == input.Host })
	if !cluster.IsPublic(input.VTEP) {
		return hosts
	}

	return slices.Insert(hosts, 0, cluster.Host{ID: input.Host, Name: input.HostName(input.Host), VTEP: input.VTEP})
}

// describePublic returns a clause that says why the traffic of a host may cross the internet.
func describePublic(h cluster.Host) string {
	if cluster.Relayed(h.VTEP) {
		return h.Name + " is behind NAT"
	}

	return fmt.Sprintf("%s has the public address %s", h.Name, h.VTEP)
}

// encryptionReason returns why a network without the option encrypt is encrypted, or "" if it is not.
func (d *Driver) encryptionReason(n intent.Network, input plan.Input) string {
	if n.Options.Encrypt != "" || intent.KindOf(n.Options.Mode) == intent.LAN {
		return ""
	}
	if d.cfg.Encrypt {
		return "this host has the setting ENCRYPT=on"
	}
	if public := publicHosts(input); len(public) > 0 {
		return describePublic(public[0])
	}

	return ""
}

// defaultEncryption is like encryptionReason, but returns "" for a network that exists already and keeps its definition.
func (d *Driver) defaultEncryption(n intent.Network, input plan.Input) string {
	agreed, _ := input.ClusterState.NetworkOf(n.Pools)
	if d.registrar.neededByOthers(agreed) || d.store.Intent().HasNetwork(n.Pools) {
		return ""
	}

	return d.encryptionReason(n, input)
}

// explainEncryption adds the reason for a network's encryption to an error that the network would not have without it.
func explainEncryption(err error, reason string) error {
	return fmt.Errorf("%w; the network is encrypted by default because %s, so add -o encrypt=off only if plaintext is acceptable", err, reason)
}

// exposingHost returns a host whose public address exposes the traffic of a network that this host has or creates.
func exposingHost(public []cluster.Host, agreed cluster.Network, self cluster.HostID) (cluster.Host, bool) {
	hasOtherHolder := slices.ContainsFunc(agreed.Holders, func(h cluster.HostID) bool { return h != self })

	i := slices.IndexFunc(public, func(h cluster.Host) bool { return h.ID == self || agreed.HeldBy(h.ID) })
	if i < 0 || !hasOtherHolder {
		return cluster.Host{}, false
	}

	return public[i], true
}

// checkJoinsPlaintext refuses to extend an unencrypted network across the internet. A shared network is created all the same,
// so that the start of a container can name the command that encrypts it.
func (d *Driver) checkJoinsPlaintext(n intent.Network, input plan.Input) error {
	agreed, _ := input.ClusterState.NetworkOf(n.Pools)
	n.Def = agreed.Def

	isExempt := !n.RefusesExposure || n.Options.Everywhere || intent.KindOf(n.Options.Mode) == intent.LAN
	if isExempt || n.Options.Encrypt != "" || !n.IsPlaintextByDefault() {
		return nil
	}

	host, isExposed := exposingHost(publicHosts(input), agreed, input.Host)
	if !isExposed {
		return nil
	}

	return withUpdateRemedy(plaintextProblem(n, host, "It cannot be created here"), input)
}

// checkExposure refuses a container whose traffic would leave this host's public address in plaintext.
func (d *Driver) checkExposure(n intent.Network) error {
	if !n.RefusesContainers(d.underlay.address()) {
		return nil
	}

	input := d.planInput()

	return withUpdateRemedy(plaintextProblem(n, publicHosts(input)[0], noStarts), input)
}

// plaintextProblems reports the networks that are unencrypted merely by default, and have a host with a public address.
func (d *Driver) plaintextProblems(in *intent.Intent) (problems []problem.Problem) {
	input := plan.Input{Host: d.cfg.Host, ClusterState: d.cfg.Ledger.State(), VTEP: d.underlay.address()}

	public := publicHosts(input)
	if len(public) == 0 {
		return nil
	}

	for _, n := range in.Merged() {
		host, isExposed := exposingHost(public, input.ClusterState.Networks[n.Cluster], input.Host)

		switch {
		case n.RefusesContainers(input.VTEP):
			problems = append(problems, plaintextProblem(n.Network, public[0], noStarts))
		case isExposed && n.IsPlaintextByDefault():
			problems = append(problems, plaintextProblem(n.Network, host, "Its traffic may be readable on the internet"))
		}
	}

	return problems
}

const noStarts = "Its containers cannot start on this host"

func plaintextProblem(n intent.Network, public cluster.Host, effect string) problem.Problem {
	return problem.New(problem.PlaintextPublic, problem.Facts{
		Network:  intent.PoolText(n.Pools),
		Seen:     describePublic(public),
		Words:    problem.Words{"effect": effect},
		Settings: problem.EncryptionSettings(n.Def),
	})
}

func withUpdateRemedy(p problem.Problem, input plan.Input) problem.Problem {
	return problem.OfferUpdates([]problem.Problem{p}, input.ClusterState)[0]
}
