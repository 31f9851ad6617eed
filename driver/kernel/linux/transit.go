package linux

import (
	"errors"
	"fmt"
	"maps"
	"net"
	"os"
	"strings"

	"github.com/vishvananda/netlink"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// This file enables forwarding on third-party interfaces, and maintains the guards that keep it to the traffic of isthmus.
//
// Each guard stands for one sysctl that isthmus has enabled. The guard is installed before the sysctl is enabled, and
// removed after the sysctl is reverted. If Docker or the operator enables forwarding too, the sysctl becomes theirs: the
// guard is removed, and the sysctl is never reverted.
//
// net.ipv4.ip_forward is never written, because Docker sets its FORWARD policy to DROP only if it enables that sysctl.

// ownForwarding4 is the value with which isthmus enables IPv4 forwarding on a third-party interface. The kernel treats it
// like 1, which is the value that everyone else writes, either directly or through ip_forward.
const ownForwarding4 = "2"

// guardSet is a set of guards against transit traffic.
type guardSet map[kernel.Guard]bool

func transitGuardsIn(state kernel.State) guardSet {
	out := guardSet{}
	for _, o := range state {
		if g, ok := o.(kernel.Guard); ok && g.IsTransit() {
			g.Broken = false
			out[g] = true
		}
	}

	return out
}

// sysctlsFor returns the guards that stand for the third-party sysctls that a Gateway or an Uplink needs.
func (fw *firewall) sysctlsFor(dev string, ipv6 bool) (out []kernel.Guard) {
	isOurs := strings.HasPrefix(dev, kernel.Prefix)
	if !isOurs {
		out = append(out, kernel.Guard{Rule: kernel.DropTransit4, Dev: dev})
	}

	switch {
	case !ipv6:
	case !fw.hasForceForwarding():
		out = append(out, kernel.Guard{Rule: kernel.DropTransit6, Dev: kernel.AllLinks})
	case !isOurs:
		out = append(out, kernel.Guard{Rule: kernel.DropTransit6, Dev: dev})
	}

	return out
}

// hasForceForwarding reports whether the kernel can enable IPv6 forwarding for a single interface (Linux 6.17).
func (fw *firewall) hasForceForwarding() bool {
	return !fw.ignoresForceForwarding && readConf("ipv6", kernel.AllLinks, "force_forwarding") != ""
}

// isOff reports whether the sysctl of g exists and its packets are not forwarded.
func isOff(g kernel.Guard) bool {
	if g.Rule == kernel.DropTransit4 {
		return readConf("ipv4", g.Dev, "forwarding") == "0"
	}

	return readConf("ipv6", g.Dev, "forwarding") != "" && !forwards6(g.Dev)
}

// isTakenOver reports whether someone else has enabled the forwarding that isthmus enabled under g.
func isTakenOver(g kernel.Guard) bool {
	switch {
	case g.Rule == kernel.DropTransit4:
		return readConf("ipv4", g.Dev, "forwarding") == "1"
	case g.Dev == kernel.AllLinks: // see setGlobalForwarding6
		return readConf("ipv6", "default", "forwarding") == "1" && forwards6(kernel.AllLinks)
	}

	return forwards6(kernel.AllLinks)
}

// planTransit returns the guards that the Gateways and Uplinks in state need, and the guards whose sysctls must be
// reverted. It includes no KnownBridge guards.
func (fw *firewall) planTransit(state kernel.State, installed guardSet) (wanted, unused guardSet) {
	needed := guardSet{}
	need := func(dev string, ipv6 bool) {
		for _, g := range fw.sysctlsFor(dev, ipv6) {
			needed[g] = true
		}
	}

	gateway6 := "" // all gateways need the same sysctl, and a host can have thousands
	for _, o := range state {
		switch o := o.(type) {
		case kernel.Gateway:
			if o.IPv6 {
				gateway6 = o.Dev
			}
		case kernel.Uplink:
			need(o.Dev, o.IPv6)
		}
	}
	if gateway6 != "" {
		need(gateway6, true)
	}

	owned := maps.Clone(installed)
	maps.Copy(owned, fw.transit)
	maps.DeleteFunc(owned, func(g kernel.Guard, _ bool) bool { return g.Rule == kernel.KnownBridge || isTakenOver(g) })

	wanted = guardSet{}
	for g := range needed {
		if owned[g] || isOff(g) {
			wanted[g] = true
		}
		delete(owned, g)
	}

	return wanted, owned
}

// addKnownBridges adds a KnownBridge guard for each third-party bridge that is up, unless guards is empty.
//
// links must have been listed before the guards were planned. Docker enables forwarding before it brings a bridge up,
// so a bridge for which Docker has enabled forwarding is then never guarded.
func (guards guardSet) addKnownBridges(links []netlink.Link) {
	if len(guards) == 0 {
		return
	}

	for _, l := range links {
		a := l.Attrs()
		if l.Type() == "bridge" && a.Flags&net.FlagUp != 0 && !strings.HasPrefix(a.Name, kernel.Prefix) {
			guards[kernel.Guard{Rule: kernel.KnownBridge, Dev: a.Name}] = true
		}
	}
}

// checkTransit leaves only those transit guards in a dump that must change. Diff removes them because no plan contains
// them, which makes updateTransit run.
func (fw *firewall) checkTransit(state kernel.State, links []netlink.Link) {
	installed := transitGuardsIn(state)
	wanted, unused := fw.planTransit(state, installed)
	wanted.addKnownBridges(links)

	maps.Copy(fw.transit, installed)

	for g := range unused {
		state.Put(g)
	}
	for g := range wanted {
		switch {
		case !installed[g]:
			state.Put(g)
		case state[g.Key()] == kernel.Object(g): // it is not Broken
			delete(state, g.Key())
		}
	}
}

// updateTransit replaces the transit guards in want with those that its other objects need, and reverts the sysctls
// that are no longer needed. have is the current content of the tables. The guard of a sysctl that cannot be reverted stays.
func (fw *firewall) updateTransit(have, want kernel.State) error {
	installed := transitGuardsIn(have)
	wanted, unused := fw.planTransit(want, installed)

	var errs []error
	var links []netlink.Link
	if len(wanted)+len(unused) > 0 { // most hosts need no guard, and listing the interfaces is expensive
		var err error
		if links, err = fw.handle.LinkList(); err != nil && !errors.Is(err, netlink.ErrDumpInterrupted) {
			errs = append(errs, fmt.Errorf("list bridges: %w", err))
		}
		wanted, unused = fw.planTransit(want, installed)
	}

	for g := range unused {
		if err := setForwarding(g, false); err != nil {
			errs = append(errs, kernel.Failed(err, g.Key()))
			wanted[g] = true
		}
	}
	wanted.addKnownBridges(links)

	for g := range installed {
		delete(want, g.Key())
	}
	for g := range wanted {
		want.Put(g)
	}

	return errors.Join(errs...)
}

// enableForwarding enables forwarding of the packets that arrive on an interface.
func (fw *firewall) enableForwarding(dev string, ipv6 bool) error {
	if strings.HasPrefix(dev, kernel.Prefix) {
		if err := fw.enableOwnForwarding(dev, ipv6); err != nil {
			return err
		}
	}

	for _, g := range fw.sysctlsFor(dev, ipv6) {
		if !isOff(g) {
			continue
		}
		if !fw.transit[g] {
			return fmt.Errorf("enable forwarding: the firewall rule %s is not installed", g.Rule)
		}

		if err := setForwarding(g, true); err != nil {
			fw.log.WithError(err).Debug("cannot enable forwarding")
			return notForwarding(g, dev)
		}
	}

	return nil
}

// enableOwnForwarding sets the forwarding sysctls of one of our interfaces.
func (fw *firewall) enableOwnForwarding(dev string, ipv6 bool) error {
	if err := writeConf("ipv4", dev, "forwarding", "1"); err != nil {
		return err
	}
	if !ipv6 || forwards6(dev) {
		return nil
	}

	if err := allowIPv6(dev); err != nil || !fw.hasForceForwarding() {
		return err
	}

	return writeConf("ipv6", dev, "force_forwarding", "1")
}

// setForwarding enables or disables the sysctl of g. It does nothing if the interface is gone.
func setForwarding(g kernel.Guard, on bool) error {
	value4, value6 := "0", "0"
	if on {
		value4, value6 = ownForwarding4, "1"
	}

	var err error
	switch {
	case g.Rule == kernel.DropTransit4:
		err = writeConf("ipv4", g.Dev, "forwarding", value4)
	case g.Dev == kernel.AllLinks:
		err = setGlobalForwarding6(value6)
	default:
		err = writeConf("ipv6", g.Dev, "force_forwarding", value6)
	}

	if errors.Is(err, os.ErrNotExist) {
		return nil
	}

	return err
}

// setGlobalForwarding6 sets net.ipv6.conf.all.forwarding, and undoes the side effects.
//
// Only that sysctl decides whether packets are forwarded, but the kernel copies it to "default" and to each interface,
// where it selects the role of a router: the interface ignores router advertisements unless accept_ra is 2. Enabling any
// of these sysctls also deletes the routes learned from advertisements, again except with accept_ra=2
// (addrconf_fixup_forwarding in net/ipv6/addrconf.c, and rt6_purge_dflt_routers in net/ipv6/route.c).
//
// "default" is left at 0, so new interfaces accept advertisements. It becomes 1 if the operator enables forwarding, and
// also if Docker needs it. Docker then sets its FORWARD policy as if forwarding had been off (moby,
// daemon/libnetwork/drivers/bridge/setup_ip_forwarding.go).
func setGlobalForwarding6(value string) (err error) {
	if readConf("ipv6", kernel.AllLinks, "forwarding") == value {
		return nil
	}

	set := func(dev, name, value string) {
		if failed := setIPv6(dev, name, value); failed != nil {
			err = errors.Join(err, failed)
		}
	}

	devs, err := ipv6Links()
	isRouter := map[string]bool{}
	for _, dev := range devs {
		isRouter[dev] = readConf("ipv6", dev, "forwarding") == "1"
		if readConf("ipv6", dev, "accept_ra") == "1" {
			set(dev, "accept_ra", "2")
			defer set(dev, "accept_ra", "1")
		}
	}
	if err != nil {
		return err
	}

	set(kernel.AllLinks, "forwarding", value)
	set("default", "forwarding", "0")

	if now, failed := ipv6Links(); failed == nil { // includes the interfaces that were created in the meantime
		devs = now
	}
	for _, dev := range devs {
		role := "0"
		if isRouter[dev] {
			role = "1"
		}
		set(dev, "forwarding", role)
	}

	return err
}

// ipv6Links returns the interfaces that have IPv6 sysctls.
func ipv6Links() (devs []string, err error) {
	entries, err := os.ReadDir("/proc/sys/net/ipv6/conf")
	for _, e := range entries {
		if e.Name() != kernel.AllLinks && e.Name() != "default" {
			devs = append(devs, e.Name())
		}
	}

	return devs, err
}
