package linux

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// bridgeFiltered reports whether br_netfilter passes bridged IPv4 or IPv6 frames to the firewall in the calling
// thread's network namespace.
func bridgeFiltered(v6 bool) bool {
	name := "iptables"
	if v6 {
		name = "ip6tables"
	}
	b, err := os.ReadFile("/proc/sys/net/bridge/bridge-nf-call-" + name)
	return err == nil && strings.TrimSpace(string(b)) == "1"
}

// portFlags holds the flags of a bridge port, with one bit for each IFLA_BRPORT_* type. A flag that the kernel does not
// support is neither on nor off.
type portFlags struct{ on, off uint64 }

// SlaveType implements netlink.LinkSlave.
func (portFlags) SlaveType() string { return "bridge" }

func decodePortFlags(attrs []byte) (flags portFlags) {
	for typ, value := range attributes(attrs) {
		switch {
		case len(value) != 1:
		case value[0] == 0:
			flags.off |= 1 << typ
		default:
			flags.on |= 1 << typ
		}
	}

	return flags
}

// portFlagsOf returns the flags of an interface from decodeLink. An interface that is not a bridge port has none.
func portFlagsOf(l netlink.Link) portFlags {
	flags, _ := l.Attrs().Slave.(portFlags)
	return flags
}

// has reports whether a flag has the given value.
func (flags portFlags) has(flag uint16, on bool) bool {
	if on {
		return flags.on&(1<<flag) != 0
	}

	return flags.off&(1<<flag) != 0
}

// defaultPortFlags lists flags of a bridge port with their default values. Changing any of them blocks frames to a
// container.
var defaultPortFlags = []struct {
	flag  uint16
	on    bool
	other string // the non-default value, in the syntax of "bridge link set"
}{
	{unix.IFLA_BRPORT_ISOLATED, false, "isolated on"},
	{unix.IFLA_BRPORT_LOCKED, false, "locked on"},
	{unix.IFLA_BRPORT_UNICAST_FLOOD, true, "flood off"},
	{unix.IFLA_BRPORT_MCAST_FLOOD, true, "mcast_flood off"},
	{unix.IFLA_BRPORT_BCAST_FLOOD, true, "bcast_flood off"},
}

// blocking returns the Link.BlockingFlags of the port.
func (flags portFlags) blocking() string {
	var found []string
	for _, want := range defaultPortFlags {
		if flags.has(want.flag, !want.on) {
			found = append(found, want.other)
		}
	}

	return strings.Join(found, " ")
}

// resetPortFlags resets a bridge port to defaultPortFlags.
func (k *Kernel) resetPortFlags(index int) error {
	msg := nl.NewIfInfomsg(unix.AF_BRIDGE)
	msg.Index = int32(index)
	flags := nl.NewRtAttr(unix.IFLA_PROTINFO|unix.NLA_F_NESTED, nil)
	for _, want := range defaultPortFlags {
		value := []byte{0}
		if want.on {
			value[0] = 1
		}
		flags.AddRtAttr(int(want.flag), value)
	}
	req := k.request(unix.RTM_SETLINK, unix.NLM_F_ACK)
	req.AddData(msg)
	req.AddData(flags)
	_, err := req.Execute(unix.NETLINK_ROUTE, 0)
	return err
}

// needsHairpin reports whether the container ports of gateways need hairpin mode. With br_netfilter, a container's
// connection to its own published port is translated back to the container while the frames are still being bridged. The
// bridge delivers such frames only if the port is in hairpin mode.
func needsHairpin() bool { return bridgeFiltered(false) || bridgeFiltered(true) }

// portsWithoutHairpin returns the container ports that are not in hairpin mode, keyed by the name of their bridge.
func portsWithoutHairpin(links []netlink.Link) map[string][]netlink.Link {
	names := namesByIndex(links)

	out := map[string][]netlink.Link{}
	for _, l := range links {
		// Never use hairpin mode on a tunnel, because two hosts would reflect each other's frames forever.
		if l.Type() == string(kernel.Veth) && portFlagsOf(l).has(unix.IFLA_BRPORT_MODE, false) {
			bridge := names[l.Attrs().MasterIndex]
			out[bridge] = append(out[bridge], l)
		}
	}

	return out
}

// enableHairpin sets hairpin mode on the container ports of a gateway that need it.
func (fw *firewall) enableHairpin(gateway string) error {
	if !needsHairpin() {
		return nil
	}

	bridge, err := fw.handle.LinkByName(gateway)
	if err != nil || bridge.Type() != string(kernel.Bridge) {
		return err
	}

	links, err := fw.listLinks(context.Background())
	if err != nil {
		return fmt.Errorf("list the ports of %s: %w", gateway, err)
	}

	for _, port := range portsWithoutHairpin(links)[gateway] {
		err := fw.handle.LinkSetHairpin(port, true)

		wasRemoved := errors.Is(err, unix.ENODEV) || errors.Is(err, unix.EOPNOTSUPP)
		if err != nil && !wasRemoved {
			return fmt.Errorf("set hairpin mode on a port of %s: %w", gateway, err)
		}
	}

	return nil
}
