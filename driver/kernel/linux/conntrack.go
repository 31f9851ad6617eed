package linux

import (
	"context"
	"errors"
	"net/netip"
	"slices"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/nft"
	"github.com/isthmus-net/isthmus/internal/conntrack"
	"github.com/isthmus-net/isthmus/internal/ipconv"
)

// flushPortFlows deletes the UDP and SCTP conntrack entries for published ports whose target has changed or was removed
// (a zero To). Otherwise, a client that keeps sending would keep reaching the old target or the host itself. TCP
// recovers without help.
func (fw *firewall) flushPortFlows(ports []kernel.PublishedPort) error {
	byFamily := map[bool][]kernel.PublishedPort{}
	for _, p := range ports {
		if p.Proto != "tcp" {
			byFamily[p.Host.Addr().Is4()] = append(byFamily[p.Host.Addr().Is4()], p)
		}
	}
	if len(byFamily) == 0 {
		return nil
	}
	own, err := retry(context.Background(), func() ([]netlink.Addr, error) { return fw.handle.AddrList(nil, netlink.FAMILY_ALL) })
	if err != nil {
		return err
	}
	local := map[netip.Addr]bool{}
	for _, a := range own {
		local[ipconv.Addr(a.IP)] = true
	}
	var errs []error
	for _, list := range byFamily {
		errs = append(errs, changedPorts{list, local}.flush())
	}
	return errors.Join(errs...)
}

// flushNATFlows deletes the conntrack entries of all connections opened from pools whose NAT setting has changed. The
// kernel decides only once per connection whether to translate it.
func flushNATFlows(before, after kernel.State) error {
	var errs []error
	for key, o := range after {
		p, _ := o.(kernel.Pool)
		if old, ok := before[key].(kernel.Pool); ok && (old.NAT != p.NAT || old.NATToHosts != p.NATToHosts || old.Source != p.Source) {
			errs = append(errs, conntrack.Delete(flowFamily(p.Prefix.Addr()), func(f conntrack.Flow) bool { return p.Prefix.Contains(f.Source) }))
		}
	}
	return errors.Join(errs...)
}

func flowFamily(a netip.Addr) uint8 {
	if a.Is4() {
		return unix.AF_INET
	}
	return unix.AF_INET6
}

// changedPorts matches flows to this host's published ports that do not lead to the port's current target.
type changedPorts struct {
	ports []kernel.PublishedPort
	local map[netip.Addr]bool // addresses of this host
}

// flush deletes the flows. A flow that is being deleted can still cause an early reply, so a second pass follows.
func (m changedPorts) flush() error {
	family, hasFlows := flowFamily(m.ports[0].Host.Addr()), false

	err := conntrack.Delete(family, func(f conntrack.Flow) bool {
		isStale := m.match(f)
		hasFlows = hasFlows || isStale

		return isStale || m.isEarlyReply(f)
	})
	if err != nil || !hasFlows {
		return err
	}

	return conntrack.Delete(family, m.isEarlyReply)
}

// isEarlyReply matches an unanswered flow from the new target of a port. A container's default route changes just before its
// ports follow, and a reply in between starts such a flow. The kernel would give the client another source port to avoid it.
func (m changedPorts) isEarlyReply(f conntrack.Flow) bool {
	return !f.IsAnswered && slices.ContainsFunc(m.ports, func(p kernel.PublishedPort) bool {
		return f.Protocol == nft.Protocols[p.Proto] && netip.AddrPortFrom(f.Source, f.SourcePort) == p.To
	})
}

func (m changedPorts) match(f conntrack.Flow) bool {
	for _, p := range m.ports {
		host := f.Dest.Addr()
		if f.Protocol != nft.Protocols[p.Proto] || f.Dest.Port() != p.Host.Port() || f.ReplySource == p.To {
			continue
		}
		// Keep flows that this host only forwards to the same port on another machine.
		if host == p.Host.Addr() {
			return true
		}
		if p.Host.Addr().IsUnspecified() && (m.local[host] || host.IsLoopback()) {
			return true
		}
	}
	return false
}
