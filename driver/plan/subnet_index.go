package plan

import (
	"net/netip"
	"slices"
)

// subnetIndex finds the host subnets that overlap a network. Most host subnets are single addresses, one for each host of the
// cluster, so comparing each with each network would be slow.
type subnetIndex struct {
	all    []hostSubnet
	single []int // indexes in all of the single addresses, sorted by address
	wider  []int // indexes in all of the other subnets
}

func indexSubnets(all []hostSubnet) subnetIndex {
	x := subnetIndex{all: all}
	for i, h := range all {
		if h.IsSingleIP() {
			x.single = append(x.single, i)
		} else {
			x.wider = append(x.wider, i)
		}
	}
	slices.SortFunc(x.single, func(i, j int) int { return all[i].Addr().Compare(all[j].Addr()) })
	return x
}

// overlapping lists the host subnets that overlap one of the prefixes, in their original order.
func (x subnetIndex) overlapping(prefixes []netip.Prefix) (out []hostSubnet) {
	var found []int
	for _, p := range prefixes {
		for _, i := range x.wider {
			if x.all[i].Overlaps(p) {
				found = append(found, i)
			}
		}
		first, _ := slices.BinarySearchFunc(x.single, p.Masked().Addr(), func(i int, a netip.Addr) int { return x.all[i].Addr().Compare(a) })
		for _, i := range x.single[first:] {
			if !x.all[i].Overlaps(p) {
				break
			}
			found = append(found, i)
		}
	}
	slices.Sort(found)
	for _, i := range slices.Compact(found) {
		out = append(out, x.all[i])
	}
	return out
}
