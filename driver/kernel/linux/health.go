package linux

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/google/nftables"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/portmap"
	"github.com/isthmus-net/isthmus/internal/nftconn"
)

// CheckHealth implements Kernel.
func (k *Kernel) CheckHealth(ctx context.Context, uplink string) (h kernel.Health, err error) {
	h.ClockUnsynced = clockUnsynced()
	if err := k.inHost(func() error {
		h.NotForwarding, h.IPv6, h.Neighbors = hostForwardingOff(uplink), readConf("ipv6", "all", "forwarding") == "1", neighborTables()
		h.Tracked, _ = strconv.Atoi(readSysctl(unix.AT_FDCWD, "/proc/sys/net/netfilter/nf_conntrack_count"))
		h.TrackingLimit, _ = strconv.Atoi(readSysctl(unix.AT_FDCWD, "/proc/sys/net/netfilter/nf_conntrack_max"))
		return nil
	}); err != nil {
		return h, err
	}
	if h.Links, err = k.uplinkDevices(ctx, uplink); err != nil {
		return h, err
	}
	h.Chains, err = k.ForwardChains(ctx)
	return h, err
}

// hostForwardingOff is like forwardingOff, but reports ip_forward if the uplink forwards only for isthmus and Docker has
// bridges that need it too.
func hostForwardingOff(uplink string) string {
	hasDockerBridge := readConf("ipv4", "docker0", "forwarding") != "" || readConf("ipv4", kernel.Gwbridge, "forwarding") != ""
	if hasDockerBridge && readConf("ipv4", uplink, "forwarding") == ownForwarding4 {
		return forwardingOff(kernel.AllLinks)
	}

	return forwardingOff(uplink)
}

// forwardingOff returns the name of the sysctl that disables IPv4 forwarding on an interface, or "" if forwarding is
// not disabled.
func forwardingOff(dev string) string {
	switch {
	case dev == "" || readConf("ipv4", dev, "forwarding") != "0":
		return ""
	case readConf("ipv4", "all", "forwarding") == "0":
		return "net.ipv4.ip_forward" // this sysctl sets forwarding on all interfaces
	}
	return confName("ipv4", dev, "forwarding")
}

// uplinkDevices returns the uplink and any interfaces that may be its lower devices. It lists all interfaces only if
// the uplink can have lower devices, because that is expensive on a host with one interface per container.
func (k *Kernel) uplinkDevices(ctx context.Context, uplink string) ([]kernel.Device, error) {
	k.mu.Lock()
	l, err := k.handle.LinkByName(uplink)
	k.mu.Unlock()
	switch {
	case err != nil:
		return nil, nil // a missing uplink is reported elsewhere
	case l.Type() == "device", l.Type() == "veth":
		return []kernel.Device{{Name: uplink, Kind: kernel.Kind(l.Type()), MTU: l.Attrs().MTU}}, nil
	}
	return k.Links(ctx)
}

// clockUnsynced reports whether the clock is not synchronized, using the same test as timedatectl. An NTP client keeps
// the kernel's maximum error estimate low; without one, the estimate grows to 16 s (NTP_PHASE_LIMIT in
// kernel/time/ntp.c). The flag STA_UNSYNC is unsuitable because it also concerns the hardware clock.
func clockUnsynced() bool {
	var now unix.Timex
	_, err := unix.Adjtimex(&now)
	return err != nil || now.Maxerror >= 16_000_000
}

// neighborTables reads the kernel's neighbor table statistics, which have one line per CPU. The files exist only in the
// initial network namespace.
func neighborTables() (out []kernel.NeighborTable) {
	for _, of := range []struct{ family, file string }{{"ipv4", "arp_cache"}, {"ipv6", "ndisc_cache"}} {
		limit, err := os.ReadFile("/proc/sys/net/" + of.family + "/neigh/default/gc_thresh3")
		if err != nil {
			continue
		}
		counts, err := os.ReadFile("/proc/thread-self/net/stat/" + of.file)
		if err != nil {
			continue
		}
		t := parseNeighborStats(string(counts))
		t.Sysctl = "net." + of.family + ".neigh.default.gc_thresh3"
		if t.Limit, err = strconv.Atoi(strings.TrimSpace(string(limit))); err == nil {
			out = append(out, t)
		}
	}
	return out
}

func parseNeighborStats(text string) (t kernel.NeighborTable) {
	lines := strings.Split(strings.TrimSpace(text), "\n")
	head := strings.Fields(lines[0])
	refused := slices.Index(head, "table_fulls")
	for _, line := range lines[1:] {
		f := strings.Fields(line)
		number := func(i int) int {
			if i < 0 || i >= len(f) {
				return 0
			}
			n, _ := strconv.ParseUint(f[i], 16, 32)
			return int(n)
		}
		t.Entries, t.Overflows = number(0), t.Overflows+number(refused)
	}
	return t
}

// ForwardChains lists the iptables FORWARD chains in both nftables and iptables-legacy.
func (fw *firewall) ForwardChains(context.Context) (out []kernel.ForwardChain, err error) {
	err = fw.read(func(conn *nftconn.Conn) error {
		chains, err := conn.ListChains()
		if err != nil {
			return fmt.Errorf("list nftables chains: %w", err)
		}
		docker := map[bool]bool{} // whether Docker has rules in any backend; the key is true for IPv6
		for _, c := range chains {
			if c.Table.Name == "docker-bridges" { // moby, daemon/libnetwork/drivers/bridge/internal/nftabler
				docker[c.Table.Family == nftables.TableFamilyIPv6] = true
			}
		}
		for _, at := range []struct {
			backend
			chain kernel.ForwardChain
		}{
			{nftFilter{fw, nftables.TableFamilyIPv4}, kernel.ForwardChain{Program: "iptables-nft"}},
			{nftFilter{fw, nftables.TableFamilyIPv6}, kernel.ForwardChain{Program: "ip6tables-nft", IPv6: true}},
			{legacyFilter{fw, xtables4}, kernel.ForwardChain{Program: "iptables-legacy"}},
			{legacyFilter{fw, xtables6}, kernel.ForwardChain{Program: "ip6tables-legacy", IPv6: true}},
		} {
			c, exists, err := at.list(forwardChain)
			if err != nil {
				return err
			}
			if !exists {
				continue
			}
			for _, r := range c.rules {
				if r.comment == "" {
					at.chain.Rules++
				}
				if strings.HasPrefix(r.jump, "DOCKER") {
					docker[at.chain.IPv6] = true
				}
			}
			at.chain.Drops = c.policyDrops
			out = append(out, at.chain)
		}
		for i, c := range out {
			out[i].DockerElsewhere = c.Rules == 0 && docker[c.IPv6]
		}
		return nil
	})
	return out, err
}

// explainSocket adds the cause and a remedy to errors from the UDP socket that the kernel opens when a tunnel is
// brought up.
func (k *Kernel) explainSocket(l kernel.Link, err error) error {
	switch {
	case errors.Is(err, unix.EADDRINUSE) && l.Port != 0:
		remedy := "set a different VXLAN_PORT on all hosts"
		if l.Learning {
			remedy = "use a different port on all VTEPs (on this host with -o port=)"
		}
		return fmt.Errorf("UDP port %d is in use %s; free the port, or %s: %w", l.Port, k.portOwner(l), remedy, err)
	// All VXLAN devices with the same port share one socket, which joins all their groups (ip_mc_join_group,
	// ipv6_sock_mc_join).
	case errors.Is(err, unix.ENOBUFS) && l.Group.Is4():
		return fmt.Errorf("the VXLAN devices on port %d have joined the maximum number of multicast groups (20 by default); raise the limit (sysctl -w net.ipv4.igmp_max_memberships=1024), or share one group among several networks: %w", l.Port, err)
	}
	return err
}

// portOwner describes the device or program that uses the UDP port of tunnel l, as a phrase that starts with "by".
// VXLAN devices can share a port only if their flags match (vxlan_find_sock in drivers/net/vxlan/vxlan_core.c).
func (k *Kernel) portOwner(l kernel.Link) (owner string) {
	links, _ := k.listLinks(context.Background())
	for _, other := range links {
		v, ok := other.(*netlink.Vxlan)
		if !ok || v.Port != int(l.Port) || v.Name == l.Name || v.RawFlags&unix.IFF_UP == 0 {
			continue
		}
		if v.Name == fmt.Sprint("vxlan_sys_", l.Port) {
			return "by Open vSwitch (" + v.Name + ")"
		}
		if owner == "" || v.FlowBased || v.GBP {
			owner = "by the VXLAN device " + v.Name
		}
	}
	all := netip.IPv4Unspecified()
	if l.Local.Is6() {
		all = netip.IPv6Unspecified()
	}
	_ = k.inHost(func() error {
		owner = cmp.Or(owner, portmap.DescribeOwner("udp", netip.AddrPortFrom(all, l.Port)))
		return nil
	})
	return owner
}
