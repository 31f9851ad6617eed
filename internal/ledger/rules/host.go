package rules

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func (d *draft) bootstrap(c cluster.Bootstrap) cluster.Result {
	switch d.Cluster {
	case "":
		d.Cluster, d.Gen, d.NextVNI, d.NextNet = c.Cluster, 1, FirstVNI, 1
	case c.Cluster:
	default:
		return refused(cluster.Contradiction, "this Raft log already belongs to cluster %s, not to %s", d.Cluster, c.Cluster)
	}
	return cluster.Result{}
}

// hello opens a session. The Index of the result is the session number.
func (d *draft) hello(id cluster.HostID, c cluster.Hello) cluster.Result {
	old, known := d.Hosts[id]
	if known && old.Tombstone {
		return cluster.Result{Refused: Forgotten(old)}
	}
	if why := OtherMachine(old, c.Machine); why != "" {
		res := refused(cluster.Clone,
			"the identity %s (host %s) belongs to a machine with %s, so this host's state was copied from that machine. Run `isthmus reset` on a copy, so that it joins as a new host, or `isthmus adopt` if this is the same host on new hardware",
			id.Short(), old.Name, why)
		res.Refused.Holders = []cluster.HostID{id}
		return res
	}
	if max(c.Gen, 1) != d.Gen {
		return cluster.Result{Refused: otherGen(d.Gen, max(c.Gen, 1), c.Name)}
	}
	if known && old.Session != 0 && old.Nonce == c.Nonce {
		return cluster.Result{Index: old.Session, Leases: leasesOfHost(d.State, id)}
	}
	for _, other := range hostsByID(d.State) {
		if other.ID == id || other.Tombstone || other.Name != c.Name {
			continue
		}
		// Two hosts cannot listen on the same address, so an equal address means that the host was reinstalled with a
		// new identity. The new identity takes over the name. The old identity keeps its leases, because its containers
		// may still be running.
		if !c.Address.IsValid() || other.Address != c.Address {
			return cluster.Result{Refused: nameTaken(other)}
		}
		d.retire(other, id)
	}
	if d.Gen > 1 && old.Gen < d.Gen {
		d.leaseClaims(id, c.Claims)
	}
	d.hosts()[id] = cluster.Host{
		ID: id, Name: c.Name, PublicKey: c.PublicKey, Session: d.Index, Gen: d.Gen, Nonce: c.Nonce,
		VTEP: c.VTEP, Address: c.Address, Machine: mergeMachine(old.Machine, c.Machine),
	}
	delete(d.requests(), id)
	return cluster.Result{Leases: leasesOfHost(d.State, id)}
}

// OtherMachine describes how m differs from the machine on which host old was registered. It returns "" if they may be
// the same machine. The MAC address changes when a network card is replaced, so it is compared only if a UUID is
// missing.
func OtherMachine(old cluster.Host, m cluster.Machine) string {
	differ := func(a, b string) bool { return a != "" && b != "" && a != b }
	was := old.Machine
	switch {
	case differ(was.ID, m.ID):
		return fmt.Sprintf("the machine ID %s, not %s", was.ID, m.ID)
	case differ(was.UUID, m.UUID):
		return fmt.Sprintf("the product UUID %s, not %s", was.UUID, m.UUID)
	case (was.UUID == "" || m.UUID == "") && differ(was.MAC, m.MAC):
		return fmt.Sprintf("the MAC address %s, not %s", was.MAC, m.MAC)
	}
	return ""
}

// mergeMachine keeps the previous value of each field that can no longer be read, so that clones are still detected.
func mergeMachine(was, is cluster.Machine) cluster.Machine {
	return cluster.Machine{ID: cmp.Or(is.ID, was.ID), UUID: cmp.Or(is.UUID, was.UUID), MAC: cmp.Or(is.MAC, was.MAC)}
}

// retire clears the address and session of a host identity that was replaced by a reinstallation, and renames it.
// Without a session, its VTEP is no longer admitted. Its leases remain until it is removed under its new name.
func (d *draft) retire(h cluster.Host, by cluster.HostID) {
	name := h.Name + "-" + h.ID.Short()
	for len(d.HostsByName(name)) > 0 {
		name += "-" + string(h.ID)
	}
	h.Name, h.Address, h.Session, h.Replaced = name, netip.AddrPort{}, 0, by
	d.hosts()[h.ID] = h
	delete(d.requests(), h.ID)
}

func (d *draft) known(id cluster.HostID) bool {
	_, ok := d.Hosts[id]
	return ok
}

// nameOf returns the display name of a host. It returns the short ID if the name is ambiguous because a removed host
// had the same name.
func (d *draft) nameOf(id cluster.HostID) string {
	name := d.HostName(id)
	if len(d.HostsByName(name)) > 1 {
		return id.Short()
	}
	return name
}

// remedies returns advice for the operator about each host in ids that cannot release its own leases. A non-empty
// result starts with "; ".
func (d *draft) remedies(ids []cluster.HostID) string {
	var out strings.Builder
	for _, id := range ids {
		h, name := d.Hosts[id], d.nameOf(id)
		switch {
		case h.Tombstone:
			fmt.Fprintf(&out, "; host %s was removed, but its containers may still use its addresses: once it is off for good, `isthmus node rm %s --dead` frees them", name, name)
		case h.Replaced != "":
			fmt.Fprintf(&out, "; %s is the former installation of host %s: `isthmus node rm %s --dead` frees its addresses, once none of its containers runs", name, d.nameOf(h.Replaced), name)
		case h.Session == 0:
			fmt.Fprintf(&out, "; host %s was not heard since the registry was rebuilt: start it, or free its addresses with `isthmus node rm %s`", name, name)
		}
	}
	return out.String()
}

func nameTaken(h cluster.Host) *cluster.Refusal {
	why := cluster.Refuse(cluster.NameTaken,
		"the name %s is already used by host %s at %s; set a different NODE_NAME on one of the two hosts", h.Name, h.ID.Short(), h.Address)
	why.Holders = []cluster.HostID{h.ID}
	return why
}

// otherGen returns the refusal for a host that is not prepared for generation gen. If the host is prepared for a later
// generation, it has seen a rebuild that this log missed.
func otherGen(gen, prepared uint64, name string) *cluster.Refusal {
	var why *cluster.Refusal
	if prepared < gen {
		why = cluster.Refuse(cluster.OtherGen,
			"the cluster state was rebuilt (generation %d), but host %s is prepared for generation %d; it is admitted once it has stopped using the leases of the lost Raft log; if that takes long, see `isthmus status` on it", gen, name, prepared)
	} else {
		why = cluster.Refuse(cluster.OtherGen,
			"this Raft log has generation %d, but host %s has seen generation %d, so the cluster state was rebuilt elsewhere; reconnect a host that has the newer log, or run `isthmus recover` on host %s if none is left", gen, name, prepared, name)
	}
	why.Gen = gen
	return why
}

// Forgotten returns the refusal for a host that was removed from the cluster.
func Forgotten(h cluster.Host) *cluster.Refusal {
	return cluster.Refuse(cluster.Forgotten,
		"host %s (%s) was removed from the cluster; run `isthmus reset` on it, so that it joins as a new host", h.Name, h.ID.Short())
}

func hostsByID(r *cluster.State) []cluster.Host {
	return slices.SortedFunc(maps.Values(r.Hosts), func(a, b cluster.Host) int { return cmp.Compare(a.ID, b.ID) })
}

// leasesOfHost returns the leases of a host, sorted by ID.
func leasesOfHost(r *cluster.State, id cluster.HostID) []cluster.Lease {
	return slices.Collect(r.Leases.OfHost(id))
}

// withHost and withoutHost add a host to a sorted set and remove it. They do not modify their argument. The empty set
// is nil.
func withHost(set []cluster.HostID, id cluster.HostID) []cluster.HostID {
	at, found := slices.BinarySearch(set, id)
	if found {
		return set
	}
	return slices.Insert(slices.Clone(set), at, id)
}

func withoutHost(set []cluster.HostID, id cluster.HostID) []cluster.HostID {
	at, found := slices.BinarySearch(set, id)
	if !found {
		return set
	}
	if len(set) == 1 {
		return nil
	}
	return slices.Delete(slices.Clone(set), at, at+1)
}

// formatHosts returns the sorted display names of the hosts as an English list.
func (d *draft) formatHosts(ids []cluster.HostID) string {
	var out []string
	for _, id := range ids {
		out = append(out, d.nameOf(id))
	}
	slices.Sort(out)
	return formatList(out)
}

func formatList(out []string) string {
	switch n := len(out); n {
	case 0:
		return "no host"
	case 1:
		return out[0]
	default:
		return fmt.Sprintf("%s and %s", strings.Join(out[:n-1], ", "), out[n-1])
	}
}

// fencedModes lists the network modes in which the other hosts can drop the frames of a removed host by its VTEP
// address.
var fencedModes = []string{"vxlan"}

func (d *draft) forget(by cluster.HostID, c cluster.Forget) cluster.Result {
	h, ok := d.Hosts[c.Host]
	switch {
	case !ok:
		return refused(cluster.Invalid, "the cluster knows no host %s: `isthmus status` names those that it knows", c.Host.Short())
	case c.Host == by:
		return refused(cluster.Invalid, "host %s cannot remove itself: run `isthmus leave` on it, or `isthmus node rm %s` on another host", d.nameOf(by), d.nameOf(by))
	}
	// Decide now which leases stay in quarantine. Later, the same subnets may belong to a different network.
	if !h.Tombstone || c.Dead {
		d.removeHost(c.Host, func(l cluster.Lease) bool { return !c.Dead && d.unfenced(l.Pool) })
	}

	isMemberOfOlderGen := !h.Tombstone && h.Gen < d.Gen
	h.MissedRebuild = !c.Dead && (h.MissedRebuild || isMemberOfOlderGen)
	h.Tombstone, h.Session = true, 0
	d.hosts()[h.ID] = h
	delete(d.requests(), h.ID)
	return cluster.Result{Leases: leasesOfHost(d.State, h.ID)}
}

// unfenced reports whether the network of a pool would still receive the frames of a removed host.
func (d *draft) unfenced(key cluster.PoolKey) bool {
	for _, n := range d.Networks {
		if slices.Contains(n.Pools, key) {
			return !slices.Contains(fencedModes, n.Def.Mode)
		}
	}
	return false
}

// checkAwaitingHello rejects a lease from an unfenced pool while any host has not sent Hello since the state was
// rebuilt. The leases that the lost log granted to that host are unknown, and its containers may still be using them.
func (d *draft) checkAwaitingHello(key cluster.PoolKey) *cluster.Refusal {
	if d.Gen <= 1 || !d.unfenced(key) {
		return nil
	}
	var ids []cluster.HostID
	for id, h := range d.Hosts {
		if h.Gen < d.Gen && (!h.Tombstone || h.MissedRebuild) {
			ids = append(ids, id)
		}
	}
	if len(ids) == 0 {
		return nil
	}
	slices.Sort(ids)
	var remedies []string
	for _, id := range ids {
		remedies = append(remedies, fmt.Sprintf("`isthmus node rm %s --dead`", d.nameOf(id)))
	}
	why := cluster.Refuse(cluster.AwaitingHello,
		"nothing new is leased of pool %s: %s %s not heard since the registry was rebuilt, and may use addresses of it that the lost log leased. Start %s, or say that %s off for good: %s",
		key, d.formatHosts(ids), plural(ids, "was", "were"), plural(ids, "that host", "those hosts"), plural(ids, "it is", "they are"), formatList(remedies))
	why.Holders = ids
	return why
}

func (d *draft) confirm(id cluster.HostID, c cluster.Confirm) cluster.Result {
	switch h, ok := d.Hosts[id]; {
	case !ok:
		return cluster.Result{}
	case !h.Tombstone:
		return refused(cluster.Invalid, "host %s was not removed from the cluster, so there is nothing to confirm; to remove it, run `isthmus leave` on it", d.nameOf(id))
	}
	if why := OtherMachine(d.Hosts[id], c.Machine); why != "" {
		return refused(cluster.Clone, "host %s was removed, but the confirmation comes from a different machine; the host belongs to a machine with %s, which may still be running", d.nameOf(id), why)
	}
	d.removeHost(id, nil)
	if h := d.Hosts[id]; h.MissedRebuild {
		h.MissedRebuild = false
		d.hosts()[id] = h
	}
	return cluster.Result{}
}

func (d *draft) leave(id cluster.HostID) cluster.Result {
	var held []string
	for _, n := range networksByID(d.State) {
		if slices.Contains(n.Holders, id) {
			held = append(held, prefixes(n.Pools))
		}
	}
	if len(held) > 0 {
		res := refused(cluster.InUse, "host %s still holds the network on %s: remove it there with `docker network rm`, then leave", d.nameOf(id), strings.Join(held, "; and the one on "))
		res.Refused.Holders = []cluster.HostID{id}
		return res
	}
	d.removeHost(id, nil)
	delete(d.hosts(), id)
	delete(d.requests(), id)
	return cluster.Result{}
}

// removeHost detaches a host from all pools and networks. It releases the host's leases, except those for which keep
// returns true. If keep is nil, all leases are released.
func (d *draft) removeHost(id cluster.HostID, keep func(cluster.Lease) bool) {
	var touched []cluster.PoolKey
	for _, l := range leasesOfHost(d.State, id) {
		if keep == nil || !keep(l) {
			d.Leases = d.Leases.Without(l.ID)
			touched = append(touched, l.Pool)
		}
	}
	for _, key := range poolsByKey(d.State) {
		if p := d.Pools[key]; slices.Contains(p.Holders, id) {
			p.Holders = withoutHost(p.Holders, id)
			d.pools()[key] = p
			touched = append(touched, key)
		}
	}
	for _, n := range networksByID(d.State) {
		if slices.Contains(n.Holders, id) {
			n.Holders = withoutHost(n.Holders, id)
			d.networks()[n.ID] = n
			touched = append(touched, n.Pools...)
		}
	}
	slices.SortFunc(touched, cluster.ComparePools)
	d.dropUnused(slices.Compact(touched)...)
}

func (d *draft) dissolve(c cluster.Dissolve) cluster.Result {
	if c.Into == d.Cluster {
		return refused(cluster.Invalid, "cluster %s cannot be dissolved into itself", d.Cluster)
	}
	if !d.Empty() {
		var holders []cluster.HostID
		keys := poolsByKey(d.State)
		for _, key := range keys {
			for _, id := range d.holdersOf(key) {
				holders = withHost(holders, id)
			}
		}
		res := refused(cluster.InUse, "cluster %s cannot be dissolved into cluster %s: %s still %s the networks on %s: remove them there, or run `isthmus reset` on the hosts that are to change sides",
			d.Cluster, c.Into, d.formatHosts(holders), plural(holders, "holds", "hold"), prefixes(keys))
		res.Refused.Holders = holders
		return res
	}
	d.Dissolved, d.Members = c.Into, slices.Clone(c.At)
	return cluster.Result{}
}

func formatAddresses(at []netip.AddrPort) string {
	if len(at) == 0 {
		return ""
	}
	var out []string
	for _, a := range at {
		out = append(out, a.String())
	}
	return ", which is at " + formatList(out)
}
