package linux

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ipconv"
)

// clockTick is the unit of the times in struct nda_cacheinfo (USER_HZ).
const clockTick = 10 * time.Millisecond

// LastSent implements Kernel.
func (k *Kernel) LastSent() map[netip.Addr]time.Time {
	if sent := k.sent.Load(); sent != nil {
		return *sent
	}
	return nil
}

// ownIndex returns the index of one of our interfaces, or 0 if it does not exist or is not ours.
func (k *Kernel) ownIndex(name string) (int, error) {
	l, err := k.ownLink(name)
	if err != nil || l == nil {
		return 0, err
	}
	return l.Attrs().Index, nil
}

// dumpEntries adds the permanent neighbor entries of our interfaces and the FDB entries of our VXLAN devices to state,
// except for the interfaces in skip.
func (k *Kernel) dumpEntries(ctx context.Context, state kernel.State, links linkNames, skip map[string]bool) error {
	sent := map[netip.Addr]time.Time{}
	if len(skip) > 0 {
		maps.Copy(sent, k.LastSent())
	}
	defer func() { k.sent.Store(&sent) }()
	for family, on := range map[int]map[int]string{unix.AF_BRIDGE: links.tunnels, unix.AF_INET: links.ours, unix.AF_INET6: links.ours} {
		on = maps.Clone(on)
		if maps.DeleteFunc(on, func(_ int, dev string) bool { return skip[dev] }); len(on) == 0 {
			continue
		}
		// A dump of all forwarding entries includes several for each port of Docker's bridges.
		oneByOne := len(on) <= fewLinks && (len(skip) > 0 || family == unix.AF_BRIDGE)

		list, err := retry(ctx, func() ([]netlink.Neigh, error) { return k.entries(family, on, oneByOne) })
		if err != nil && !(family == unix.AF_INET6 && isNoFamily(err)) {
			return fmt.Errorf("list neighbors of address family %d: %w", family, err)
		}
		for _, n := range list {
			o := entryOf(n, on[n.LinkIndex])
			if o == nil {
				continue
			}

			state.Put(o)

			// Ignore flood entries, whose use says nothing about a particular host. The fast path does not hide
			// traffic here, because it sends a packet through the entry twice per second.
			if f, ok := o.(kernel.FDB); ok && !f.MAC.IsZero() {
				if used := time.Now().Add(-time.Duration(n.Used) * clockTick); used.After(sent[f.Dst]) {
					sent[f.Dst] = used
				}
			}
		}
	}
	return nil
}

// entryOf converts an entry of our interface dev, or returns nil if we do not manage the entry. A VXLAN device reports
// entries without a destination, and its bridge reports its own entries for the same device. The entry for a device's
// multicast group is created and deleted with the device.
func entryOf(n netlink.Neigh, dev string) kernel.Object {
	ip := ipconv.Addr(n.IP)

	switch {
	case n.State&netlink.NUD_PERMANENT == 0 || !ip.IsValid() || ip.IsMulticast() || len(n.HardwareAddr) != 6:
		return nil
	case n.Family != unix.AF_BRIDGE:
		return kernel.Neighbor{Dev: dev, IP: ip, MAC: cluster.MAC(n.HardwareAddr)}
	case n.Flags&netlink.NTF_SELF != 0:
		return kernel.FDB{Dev: dev, MAC: cluster.MAC(n.HardwareAddr), Dst: ip}
	}

	return nil
}

// fewLinks is the maximum number of interfaces for which separate requests are faster than one dump. For each request,
// the kernel scans all neighbor entries on the machine.
const fewLinks = 8

// entries lists the neighbor or FDB entries of the interfaces in on, which is keyed by index. It does not use the
// library, which would request and parse the entries of all interfaces.
func (k *Kernel) entries(family int, on map[int]string, oneByOne bool) (out []netlink.Neigh, err error) {
	indexes := []int{0} // index 0 requests all interfaces
	if oneByOne {
		indexes = slices.Collect(maps.Keys(on))
	}
	for _, index := range indexes {
		req := k.request(unix.RTM_GETNEIGH, unix.NLM_F_DUMP)
		if family == unix.AF_BRIDGE { // FDB dumps take an ifinfomsg header (valid_fdb_dump_legacy in net/core/rtnetlink.c)
			link := nl.NewIfInfomsg(family)
			link.Index = int32(index)
			req.AddData(link)
		} else {
			req.AddData(&netlink.Ndmsg{Family: uint8(family)})
			req.AddData(nl.NewRtAttr(unix.NDA_IFINDEX, nl.Uint32Attr(uint32(index))))
		}
		msgs, err := req.Execute(unix.NETLINK_ROUTE, unix.RTM_NEWNEIGH)
		if isNotFound(err) {
			continue // the interface has just been deleted
		}
		if err != nil {
			return nil, err
		}
		for _, m := range msgs {
			if len(m) < unix.SizeofNdMsg || int(m[0]) != family || on[int(nl.NativeEndian().Uint32(m[4:]))] == "" {
				continue
			}
			if n, err := netlink.NeighDeserialize(m); err == nil {
				out = append(out, *n)
			}
		}
	}
	return out, nil
}

// entry performs one operation on an FDB or neighbor entry of the interface with the given index.
func (k *Kernel) entry(op kernel.Op, index int) error {
	n := netlink.Neigh{LinkIndex: index, State: netlink.NUD_PERMANENT}
	put := k.handle.NeighSet
	switch o := op.Object.(type) {
	case kernel.FDB:
		n.Family = unix.AF_BRIDGE
		n.Flags = netlink.NTF_SELF
		n.IP = o.Dst.AsSlice()
		n.HardwareAddr = net.HardwareAddr(o.MAC[:])
		if o.MAC.IsZero() {
			put = k.handle.NeighAppend // there is one flood entry per VTEP
		}
	case kernel.Neighbor:
		n.IP = o.IP.AsSlice()
		n.HardwareAddr = net.HardwareAddr(o.MAC[:])
	}
	if op.Action != kernel.Remove {
		return put(&n)
	}
	if err := k.handle.NeighDel(&n); err != nil && !errors.Is(err, unix.ENOENT) && !errors.Is(err, unix.ENODEV) {
		return err
	}
	return nil
}

// isNoFamily reports whether err indicates a kernel that was booted without IPv6.
func isNoFamily(err error) bool {
	return errors.Is(err, unix.EAFNOSUPPORT) || errors.Is(err, unix.EOPNOTSUPP)
}
