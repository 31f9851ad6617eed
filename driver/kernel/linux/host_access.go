package linux

import (
	"context"

	"github.com/vishvananda/netlink"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/ipconv"
)

// announceOwnAddrs makes an interface use its own address as the sender of ARP requests. By default, the kernel uses
// the source of the packet that caused the request, which can be any address of the host. The calling thread must be
// discarded afterward.
func announceOwnAddrs(dev string) error { return writeConf("ipv4", dev, "arp_announce", "2") }

// announcesOtherAddrs reports whether an interface exists and lacks the setting that announceOwnAddrs applies.
func announcesOtherAddrs(dev string) bool {
	value := readConf("ipv4", dev, "arp_announce")
	return value != "" && value != "2"
}

// repairHostLink corrects an interface that existed without an intact kernel.HostAccess guard. Devices on the LAN may
// have learned its MAC address for the parent's IP addresses, and the guard now drops their connections. Routers cache
// such an entry for hours, so the parent announces its addresses.
func (fw *firewall) repairHostLink(dev string) error {
	l, err := fw.handle.LinkByName(dev)
	if isNotFound(err) {
		return nil // addLink configures the interface before it is up
	}
	if err != nil {
		return err
	}
	if err := announceOwnAddrs(dev); err != nil {
		return err
	}
	if err := answerARP(dev); err != nil { // the guard keeps the answers for other addresses from the LAN
		return err
	}
	if l.Type() == string(kernel.Macvlan) { // ipvlan uses the parent's MAC
		if err := fw.announceAddrs(l.Attrs().ParentIndex); err != nil { // the parent may be down
			fw.log.WithError(err).WithField("interface", dev).Debug("cannot announce the addresses of the parent")
		}
	}
	return nil
}

// announceAddrs sends a gratuitous ARP packet for each IPv4 address of an interface.
func (fw *firewall) announceAddrs(index int) error {
	ctx := context.Background()
	l, err := fw.handle.LinkByIndex(index)
	if err != nil {
		return err
	}
	addrs, err := retry(ctx, func() ([]netlink.Addr, error) { return fw.handle.AddrList(l, netlink.FAMILY_V4) })
	if err != nil {
		return err
	}
	var list []kernel.Announcement
	for _, a := range addrs {
		list = append(list, kernel.Announcement{Dev: l.Attrs().Name, IP: ipconv.Addr(a.IP)})
	}
	return fw.Announce(ctx, list)
}
