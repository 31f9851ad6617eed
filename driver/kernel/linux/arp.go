package linux

import "github.com/isthmus-net/isthmus/internal/problem"

// Hardening guides set arp_ignore=2, with which an interface answers only ARP requests from the subnet of the requested
// address. The host's addresses on our interfaces are /32, and a routed network has a link-local gateway, so no
// container would get an answer. The kernel uses the larger of the values for "all" and for the interface (arp_ignore in
// net/ipv4/arp.c). The next larger value lifts the restriction on one interface, and leaves the others as they are.
const (
	arpOnlyFromSubnet = "2"
	arpForAllButLocal = "3" // answer for all addresses except those with host scope, such as 127.0.0.1
	arpNever          = "8"
)

// ignoresARP reports whether an interface ignores some or all ARP requests for its own addresses.
func ignoresARP(dev string) bool {
	own := readConf("ipv4", dev, "arp_ignore")
	value := max(own, readConf("ipv4", "all", "arp_ignore"))

	return own != "" && (value == arpOnlyFromSubnet || value == arpNever)
}

// answerARP makes an interface answer ARP requests from any subnet. Use it only for interfaces on which the answers reach
// only containers. The calling thread must be discarded afterward.
func answerARP(dev string) error {
	if !ignoresARP(dev) {
		return nil
	}

	if err := writeConf("ipv4", dev, "arp_ignore", arpForAllButLocal); err != nil {
		return err
	}
	if ignoresARP(dev) {
		return problem.New(problem.ARPIgnored, problem.Facts{})
	}

	return nil
}
