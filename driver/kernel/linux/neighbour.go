package linux

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"strings"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// clockTick is the unit of struct nda_cacheinfo (USER_HZ).
const clockTick = 10 * time.Millisecond

// Sent implements Kernel.
func (k *Kernel) Sent() map[netip.Addr]time.Time {
	if sent := k.sent.Load(); sent != nil {
		return *sent
	}
	return nil
}

// ownIndex finds a link of ours by name; 0 when there is none.
func (k *Kernel) ownIndex(name string) (int, error) {
	l, err := k.ownLink(name)
	if err != nil || l == nil {
		return 0, err
	}
	return l.Attrs().Index, nil
}

// dumpEntries adds the permanent neighbours on our links to state, and the forwarding
// entries of our VXLAN devices.
func (k *Kernel) dumpEntries(ctx context.Context, state kernel.State, links indexed) error {
	sent := map[netip.Addr]time.Time{}
	defer func() { k.sent.Store(&sent) }()
	for family, on := range map[int]map[int]string{unix.AF_BRIDGE: links.tunnels, unix.AF_INET: links.ours, unix.AF_INET6: links.ours} {
		if len(on) == 0 {
			continue
		}
		list, err := retry(ctx, func() ([]netlink.Neigh, error) {
			return k.handle.NeighList(0, family)
		})
		if err != nil && !(family == unix.AF_INET6 && isNoFamily(err)) {
			return fmt.Errorf("neighbours of family %d: %w", family, err)
		}
		for _, n := range list {
			dev, ok := on[n.LinkIndex]
			ip := addrOf(n.IP)
			// A VXLAN device reports entries without a destination, and its
			// bridge reports entries of its own for the same device. The one that
			// leads to a device's group comes and goes with the device.
			if !ok || n.State&netlink.NUD_PERMANENT == 0 || !ip.IsValid() || ip.IsMulticast() || len(n.HardwareAddr) != 6 {
				continue
			}
			mac := cluster.MAC(n.HardwareAddr)
			switch {
			case family != unix.AF_BRIDGE:
				state.Put(kernel.Neighbour{Dev: dev, IP: ip, MAC: mac})
			case n.Flags&netlink.NTF_SELF != 0:
				state.Put(kernel.FDB{Dev: dev, MAC: mac, Dst: ip})
				// The entry that floods says nothing of one host. The fast path has a packet use the entry twice a second.
				if used := time.Now().Add(-time.Duration(n.Used) * clockTick); !mac.IsZero() && used.After(sent[ip]) {
					sent[ip] = used
				}
			}
		}
	}
	return nil
}

// entry does one operation on an FDB or neighbour entry of the link at index.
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
			put = k.handle.NeighAppend // one of many
		}
	case kernel.Neighbour:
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

// isNoFamily recognises a kernel that was booted without IPv6.
func isNoFamily(err error) bool {
	return errors.Is(err, unix.EAFNOSUPPORT) || errors.Is(err, unix.EOPNOTSUPP)
}

// bridgeFiltered reports whether br_netfilter shows bridged frames of a family to the
// firewall of the calling thread's network namespace.
func bridgeFiltered(v6 bool) bool {
	name := "iptables"
	if v6 {
		name = "ip6tables"
	}
	b, err := os.ReadFile("/proc/sys/net/bridge/bridge-nf-call-" + name)
	return err == nil && strings.TrimSpace(string(b)) == "1"
}

// portsWithoutHairpin lists the ports, by their bridges, that send nothing back to where it came
// from. With br_netfilter, a container that asks for its own published port is led
// back to itself while its frames are still bridged, which only a port in hairpin
// mode lets happen.
func (fw *firewall) portsWithoutHairpin() (map[int][]int, error) {
	req := fw.request(unix.RTM_GETLINK, unix.NLM_F_DUMP)
	req.AddData(nl.NewIfInfomsg(unix.AF_BRIDGE))
	msgs, err := req.Execute(unix.NETLINK_ROUTE, unix.RTM_NEWLINK)
	if err != nil {
		return nil, fmt.Errorf("list bridge ports: %w", err)
	}
	out := map[int][]int{}
	for _, m := range msgs {
		attrs, err := nl.ParseRouteAttr(m[unix.SizeofIfInfomsg:])
		if err != nil {
			return nil, fmt.Errorf("list bridge ports: %w", err)
		}
		master, hairpin := 0, true
		for _, a := range attrs {
			switch a.Attr.Type &^ unix.NLA_F_NESTED {
			case unix.IFLA_MASTER:
				master = int(nl.NativeEndian().Uint32(a.Value))
			case unix.IFLA_PROTINFO:
				inner, err := nl.ParseRouteAttr(a.Value)
				if err != nil {
					return nil, fmt.Errorf("list bridge ports: %w", err)
				}
				for _, i := range inner {
					if i.Attr.Type == nl.IFLA_BRPORT_MODE {
						hairpin = i.Value[0] == 1
					}
				}
			}
		}
		if index := int(nl.DeserializeIfInfomsg(m).Index); master != 0 && master != index && !hairpin {
			out[master] = append(out[master], index)
		}
	}
	return out, nil
}

// needHairpin lists the ports to containers that are not in hairpin mode although they
// need to be (see portsWithoutHairpin): their link indexes, by the name of their gateway.
func (fw *firewall) needHairpin(gateways []kernel.Gateway) (map[string][]int, error) {
	if len(gateways) == 0 || !bridgeFiltered(false) && !bridgeFiltered(true) {
		return nil, nil
	}
	ports, err := fw.portsWithoutHairpin()
	if err != nil {
		return nil, err
	}
	out := map[string][]int{}
	for _, g := range gateways {
		l, err := fw.handle.LinkByName(g.Dev)
		if err != nil {
			continue
		}
		for _, index := range ports[l.Attrs().Index] {
			// Not a tunnel: two hosts would return each other's frames for ever.
			if port, err := fw.handle.LinkByIndex(index); err == nil && port.Type() == string(kernel.Veth) {
				out[g.Dev] = append(out[g.Dev], index)
			}
		}
	}
	return out, nil
}
