package driver

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// A request must not cause a plan.RouteConflict. A conflict that the cluster state already contains is accepted, so that
// its networks can be created again and on further hosts. The plan reports it.

// networkPair identifies two networks by their subnets, in sorted order.
type networkPair [2]string

func pairOf(a, b cluster.Network) networkPair {
	first := intent.PoolText(a.Pools)
	second := intent.PoolText(b.Pools)

	return networkPair{min(first, second), max(first, second)}
}

// checkNewRoutes returns an error if creating a network would cause a conflict. before is the network's earlier entry in
// the cluster state, if any.
func (r *registrar) checkNewRoutes(before, next cluster.Network) error {
	if r.isInUse(before) { // The network keeps its definition.
		return nil
	}

	other, found := r.findNewConflict(before, next)
	if !found {
		return nil
	}
	if plan.ConflictBetween(next, other) == plan.SingleGateway {
		return singleGatewayError(next, other)
	}

	value := "off"
	if intent.Encrypted(other.Def) {
		value = intent.EncryptWireGuard
	}

	return fmt.Errorf("%s; to match the existing network, add -o encrypt=%s; to change both networks, first remove both on all hosts, "+
		"for example with `docker compose down`", describeMixedEncryption(next, other), value)
}

// checkUpdatedRoutes returns an error if an update of a shared network would cause a conflict.
func (r *registrar) checkUpdatedRoutes(current, proposed cluster.Network) error {
	other, found := r.findNewConflict(current, proposed)
	if !found {
		return nil
	}

	// The advice ends the encryption only if the user has asked for that.
	encrypts := intent.Encrypted(proposed.Def) || !intent.Encrypted(current.Def)

	group := r.connectedTo(proposed)
	if err := checkEncryptable(group); err != nil && encrypts {
		return err
	}

	return fmt.Errorf("%s; %s", describeMixedEncryption(proposed, other), switchProcedure(current, group, encrypts))
}

// findNewConflict returns a network that conflicts with next, but not with its earlier definition.
func (r *registrar) findNewConflict(before, next cluster.Network) (cluster.Network, bool) {
	networks := r.ledger.State().Networks

	for _, id := range slices.Sorted(maps.Keys(networks)) {
		other := networks[id]

		conflict := plan.ConflictBetween(next, other)
		if conflict == plan.NoConflict {
			continue
		}

		// The cluster state keeps unused networks for a day. They must not prevent a change of the other network, but
		// they must not return unchanged afterwards either.
		_, isNew := r.newConflicts.Load(pairOf(next, other))
		mayExist := !isNew || r.isInUse(before)

		if mayExist && plan.ConflictBetween(before, other) == conflict {
			continue
		}

		r.newConflicts.Store(pairOf(next, other), true)

		if r.isInUse(other) || r.isCreating(other) {
			return other, true
		}
	}

	return cluster.Network{}, false
}

func (r *registrar) isInUse(n cluster.Network) bool {
	return r.neededByOthers(n) || r.store.Intent().HasNetwork(n.Pools)
}

// isCreating reports whether a Docker call has registered a network, but has not stored it yet.
func (r *registrar) isCreating(n cluster.Network) bool {
	r.mu.Lock()
	defer r.mu.Unlock()

	return r.creating[n.Pools[0]] > 0 && n.HeldBy(r.host)
}

// connectedTo returns n, followed by the networks in use that route_to connects to n directly or through other networks.
func (r *registrar) connectedTo(n cluster.Network) []cluster.Network {
	networks := r.ledger.State().Networks
	ids := slices.Sorted(maps.Keys(networks))

	group := []cluster.Network{n}
	isMember := map[uint32]bool{n.ID: true}

	for i := 0; i < len(group); i++ {
		for _, id := range ids {
			if other := networks[id]; !isMember[id] && plan.Connected(group[i], other) && r.isInUse(other) {
				group = append(group, other)
				isMember[id] = true
			}
		}
	}

	return group
}

// checkEncryptable returns an error if connected networks would still conflict after all of them are encrypted.
func checkEncryptable(group []cluster.Network) error {
	for _, a := range group {
		for _, b := range group {
			a.Def.Encrypt = intent.EncryptWireGuard
			b.Def.Encrypt = intent.EncryptWireGuard

			if plan.ConflictBetween(a, b) == plan.SingleGateway {
				return singleGatewayError(a, b)
			}
		}
	}

	return nil
}

func singleGatewayError(overlay, routed cluster.Network) error {
	if intent.GatewayHost(overlay.Def) == "" {
		overlay, routed = routed, overlay
	}

	return fmt.Errorf("route_to cannot connect network %s, which has gateway=%s, to the encrypted %s network %s, because WireGuard would drop the packets "+
		"that the gateway forwards for other hosts; create the overlay with -o gateway=distributed",
		intent.PoolText(overlay.Pools), overlay.Def.Gateway, routed.Def.Mode, intent.PoolText(routed.Pools))
}

func describeMixedEncryption(encrypted, plain cluster.Network) string {
	if intent.Encrypted(plain.Def) {
		encrypted, plain = plain, encrypted
	}

	return fmt.Sprintf("route_to cannot connect the encrypted network %s to the unencrypted network %s, because their packets would be dropped or sent in plaintext",
		intent.PoolText(encrypted.Pools), intent.PoolText(plain.Pools))
}

// switchProcedure explains how to enable or disable the encryption of connected networks. They are disconnected while their
// encryption differs, so no step sends plaintext from an encrypted network. The first network of the group has the
// proposed options, and current has its present options.
func switchProcedure(current cluster.Network, group []cluster.Network, encrypts bool) string {
	value := "off"
	if encrypts {
		value = intent.EncryptWireGuard
	}

	var disconnect, change, connect, subnets []string
	canUpdate := true

	for i, wanted := range group {
		subnets = append(subnets, intent.PoolText(wanted.Pools))

		n := wanted
		if i == 0 {
			n = current
		}

		if !n.IsUpdatable() || n.Shared.Internal { // See checkInternalRoutes.
			canUpdate = false
			continue
		}

		if n.Def.RouteTo != "" {
			disconnect = append(disconnect, problem.UpdateCommand(n, problem.Setting("route_to", "")))
		}
		if encrypts && !intent.Encrypted(n.Def) {
			change = append(change, problem.UpdateCommand(n, problem.EncryptionSettings(n.Def)))
		}
		if !encrypts && intent.Encrypted(n.Def) {
			change = append(change, problem.UpdateCommand(n, "encrypt=off"))
		}
		if wanted.Def.RouteTo != "" {
			connect = append(connect, problem.UpdateCommand(n, problem.Setting("route_to", wanted.Def.RouteTo)))
		}
	}

	if !canUpdate {
		return fmt.Sprintf("only if their containers can be stopped, remove the networks %s on all hosts, and create them again with -o encrypt=%s",
			strings.Join(subnets, ", "), value)
	}

	return fmt.Sprintf("to set encrypt=%s on all connected networks, which stops the traffic between them until the last command, run %s",
		value, strings.Join(slices.Concat(disconnect, change, connect), ", then "))
}
