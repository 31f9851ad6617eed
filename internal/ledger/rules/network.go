package rules

import (
	"cmp"
	"encoding/json"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func (d *draft) attachNetwork(host cluster.HostID, c cluster.AttachNetwork) cluster.Result {
	set := make([]cluster.PoolKey, len(c.Pools))
	for i, k := range c.Pools {
		set[i] = masked(k)
		if _, ok := d.Pools[set[i]]; !ok {
			return unknownPool(k)
		}
	}
	set = cluster.PoolSet(set)
	n, ok := d.NetworkOf(set)
	switch {
	case !ok:
		if why := d.checkPoolsAvailable(set); why != nil {
			return cluster.Result{Refused: why}
		}
		n = cluster.Network{ID: d.nextNetwork(), Pools: set}
		fallthrough
	case len(n.Holders) == 0:
		// A network without holders exists only because it still has leases. It keeps its ID, but its old definition no
		// longer applies.
		def, why := d.define(host, n, c.Def)
		if why != nil {
			return cluster.Result{Refused: why}
		}
		n.Def, n.Creator = def, host
	default:
		if why := d.checkCompatible(host, n, c.Def); why != nil {
			return cluster.Result{Refused: why}
		}
	}
	n.Holders = withHost(n.Holders, host)
	d.networks()[n.ID] = n
	return cluster.Result{Network: n}
}

// checkPoolsAvailable returns a refusal if any pool in set belongs to an existing network.
func (d *draft) checkPoolsAvailable(set []cluster.PoolKey) *cluster.Refusal {
	for _, n := range networksByID(d.State) {
		for _, k := range set {
			if !slices.Contains(n.Pools, k) {
				continue
			}
			held := n.Holders
			for _, other := range n.Pools {
				for _, id := range d.holdersOf(other) {
					held = withHost(held, id)
				}
			}
			why := cluster.Refuse(cluster.Overlap, "the subnets %s share %s with the network on %s, created on %s: use exactly its subnets to join it, or others",
				prefixes(set), k, prefixes(n.Pools), d.nameOf(n.Creator))
			why.Holders = held
			return why
		}
	}
	return nil
}

// define completes the definition of a new network with default values, and assigns a VNI if the network needs one.
func (d *draft) define(host cluster.HostID, n cluster.Network, def cluster.Definition) (cluster.Definition, *cluster.Refusal) {
	fill := func(s *string, v string) {
		if *s == "" {
			*s = v
		}
	}
	fill(&def.Mode, "vxlan")
	fill(&def.Encrypt, "off")
	def = def.WithDefaults()
	if def.Mode == "vxlan" {
		fill(&def.Underlay, "ipv4")
	} else {
		def.Underlay = "" // only vxlan is bound to an underlay IP family
	}
	if def.Mode != "vxlan" && def.Fallback != "vxlan" {
		return def, nil
	}
	used := map[uint32]cluster.Network{}
	for _, other := range d.Networks {
		if other.ID != n.ID && other.Def.VNI != 0 {
			used[other.Def.VNI] = other
		}
	}
	if other, ok := used[def.VNI]; ok {
		return def, cluster.Refuse(cluster.Contradiction, "VNI %d belongs to the network on %s, created on %s: choose another -o vni, or leave it out",
			def.VNI, prefixes(other.Pools), d.nameOf(other.Creator))
	}
	if def.VNI != 0 {
		return def, nil
	}
	if def.VNI = n.Def.VNI; def.VNI != 0 {
		return def, nil
	}
	for range len(used) + 1 {
		if _, ok := used[d.NextVNI]; !ok {
			def.VNI = d.NextVNI
		}
		if d.NextVNI++; d.NextVNI > MaxVNI {
			d.NextVNI = FirstVNI
		}
		if def.VNI != 0 {
			return def, nil
		}
	}
	return def, cluster.Refuse(cluster.Full, "no free VNI is left among %d networks: remove some", len(used))
}

// checkCompatible returns a refusal if the definition that a host requests conflicts with the existing network.
func (d *draft) checkCompatible(host cluster.HostID, n cluster.Network, ask cluster.Definition) *cluster.Refusal {
	var wants, has, remedies []string
	for _, c := range n.Def.Differences(ask) {
		wants, has, remedies = append(wants, c.Option+"="+c.Requested), append(has, c.Option+"="+c.Actual), append(remedies, c.Remedy())
	}
	if len(wants) > 0 {
		why := cluster.Refuse(cluster.Contradiction, "the network on %s was created on %s with %s, and this one asks for %s: %s",
			prefixes(n.Pools), d.nameOf(n.Creator), strings.Join(has, " "), strings.Join(wants, " "), strings.Join(remedies, ", "))
		why.Holders = n.Holders
		return why
	}
	if ask.VLAN != "" && n.Def.VLAN != "" && ask.VLAN != n.Def.VLAN {
		why := cluster.Refuse(cluster.Contradiction, "the network on %s, created on %s, is in VLAN %s, and the parent on host %s in VLAN %s: use a parent in VLAN %s here",
			prefixes(n.Pools), d.nameOf(n.Creator), n.Def.VLAN, d.nameOf(host), ask.VLAN, n.Def.VLAN)
		why.Holders = n.Holders
		return why
	}
	if n.Def.Underlay != "" && ask.Underlay != "" && ask.Underlay != n.Def.Underlay {
		why := cluster.Refuse(cluster.Contradiction, "the network on %s, created on %s, runs over %s, and host %s over %s: set ADVERTISE to an %s address here, or create the network anew",
			prefixes(n.Pools), d.nameOf(n.Creator), family(n.Def.Underlay), d.nameOf(host), family(ask.Underlay), family(n.Def.Underlay))
		why.Holders = n.Holders
		return why
	}
	return nil
}

func (d *draft) detachNetwork(host cluster.HostID, c cluster.DetachNetwork) cluster.Result {
	n, ok := d.Networks[c.Network]
	if !ok {
		return cluster.Result{}
	}
	n.Holders = withoutHost(n.Holders, host)
	d.networks()[n.ID] = n
	d.dropUnused(n.Pools...)
	return cluster.Result{Network: n}
}

func (d *draft) nextNetwork() uint32 {
	for {
		id := d.NextNet
		if d.NextNet++; d.NextNet == 0 {
			d.NextNet = 1
		}
		if _, used := d.Networks[id]; !used && id != 0 {
			return id
		}
	}
}

func networksByID(r *cluster.State) []cluster.Network {
	var out []cluster.Network
	for _, n := range r.Networks {
		out = append(out, n)
	}
	slices.SortFunc(out, func(a, b cluster.Network) int { return cmp.Compare(a.ID, b.ID) })
	return out
}

func prefixes(keys []cluster.PoolKey) string {
	var out []string
	for _, k := range keys {
		out = append(out, k.Prefix.String())
	}
	s := strings.Join(out, ", ")
	if len(keys) > 0 && keys[0].Space != "" {
		s += " in space " + keys[0].Space
	}
	return s
}

func family(s string) string {
	return strings.Replace(s, "ipv", "IPv", 1)
}

// templateMax is the maximum size of a shared network's template in bytes of JSON. Every host stores the template.
const templateMax = 64 << 10

func fitsState(t cluster.Template) bool {
	text, err := json.Marshal(t)

	return err == nil && len(text) <= templateMax
}

func (d *draft) share(host cluster.HostID, c cluster.Share) cluster.Result {
	n, ok := d.Networks[c.Network]
	switch {
	case !ok || !slices.Contains(n.Holders, host):
		return refused(cluster.UnknownNet, "host %s does not hold network %d, and cannot share it", d.nameOf(host), c.Network)
	case n.Shared != nil:
		return cluster.Result{Network: n}
	case !slices.Equal(c.Template.Pools(), n.Pools):
		return refused(cluster.Invalid, "the network on %s cannot be shared with the subnets %s", prefixes(n.Pools), prefixes(c.Template.Pools()))
	}
	for _, other := range networksByID(d.State) {
		if other.Shared != nil && other.Shared.Name == c.Template.Name {
			return refused(cluster.NameTaken, "all hosts have another network %s already, on %s, which host %s created",
				other.Shared.Name, prefixes(other.Pools), d.nameOf(other.Shared.Host))
		}
	}
	n.Shared = &cluster.Shared{ID: c.ID, Host: host, Template: c.Template}
	d.networks()[n.ID] = n
	return cluster.Result{Network: n}
}

func (d *draft) unshare(c cluster.Unshare) cluster.Result {
	for _, n := range networksByID(d.State) {
		if n.Shared != nil && n.Shared.ID == c.ID {
			n.Shared = nil
			d.networks()[n.ID] = n
			return cluster.Result{Network: n}
		}
	}
	return cluster.Result{}
}

func validShare(c cluster.Share) *cluster.Refusal {
	switch {
	case c.ID == "" || c.Template.Name == "":
		return cluster.Refuse(cluster.Invalid, "the network to share has no ID or no name")
	case !fitsState(c.Template):
		return cluster.Refuse(cluster.Invalid, "the options and labels of network %s are too large to replicate to all hosts; remove some of them", c.Template.Name)
	}
	return nil
}
