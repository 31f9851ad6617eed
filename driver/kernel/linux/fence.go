package linux

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// fenceMark is appended to the alias of an interface that Fence took down. Reconnect brings up only interfaces that
// have this mark.
const fenceMark = " isthmus: cut off"

// Fence implements Kernel. The mark is set first and removed last, so that the work can be resumed if the process is
// killed partway.
func (s sandboxes) Fence(ctx context.Context, h kernel.Interface) (bool, error) {
	changed, err := s.withInterface(ctx, h, func(in *netlink.Handle, l netlink.Link) (bool, error) {
		a := l.Attrs()
		up, marked := a.RawFlags&unix.IFF_UP != 0, strings.HasSuffix(a.Alias, fenceMark)
		isFenced := !up && marked
		if strings.HasPrefix(a.Name, kernel.Prefix) || isFenced {
			return false, nil
		}
		if err := in.LinkSetAlias(l, strings.TrimSuffix(a.Alias, fenceMark)+fenceMark); err != nil {
			return false, fmt.Errorf("mark interface as fenced: %w", err)
		}
		// Without this sysctl, the kernel removes the IPv6 addresses when the interface goes down. Reconnect restores
		// only the addresses passed to it, along with the routes, which are always removed.
		_ = setIPv6(a.Name, "keep_addr_on_down", "1")
		if err := in.LinkSetDown(l); err != nil {
			return false, fmt.Errorf("take interface down: %w", err)
		}
		return true, nil
	})
	if err != nil {
		return false, fmt.Errorf("fence %s in network namespace %s: %w", describeInterface(h), h.Sandbox, err)
	}
	return changed, nil
}

// Reconnect implements Kernel.
func (s sandboxes) Reconnect(ctx context.Context, h kernel.Interface) (bool, error) {
	changed, err := s.withInterface(ctx, h, func(in *netlink.Handle, l netlink.Link) (bool, error) {
		alias, marked := strings.CutSuffix(l.Attrs().Alias, fenceMark)
		if !marked {
			return false, nil
		}
		if err := recreateKeptAddrs(ctx, l); err != nil {
			return false, err
		}
		if err := addAddrs(in, l, l.Attrs().Name, h.Addrs); err != nil {
			return false, err
		}
		if err := in.LinkSetUp(l); err != nil {
			return false, fmt.Errorf("bring interface up: %w", err)
		}
		if err := addRoutes(in, l, h); err != nil {
			return false, err
		}
		if err := in.LinkSetAlias(l, alias); err != nil {
			return false, fmt.Errorf("remove fence mark: %w", err)
		}
		return true, nil
	})
	if err != nil {
		return false, fmt.Errorf("reconnect %s in network namespace %s: %w", describeInterface(h), h.Sandbox, err)
	}
	return changed, nil
}

// recreateKeptAddrs deletes the IPv6 addresses that an interface has kept while it was down, and adds them again. It must
// run inside the sandbox.
//
// The kernel activates an address asynchronously (addrconf_dad_work in net/ipv6/addrconf.c). If the interface goes down
// just before that step, a kept address counts as active but never gets its local route, so it receives no packets.
func recreateKeptAddrs(ctx context.Context, l netlink.Link) error {
	messages, err := retry(ctx, func() ([][]byte, error) {
		req := nl.NewNetlinkRequest(unix.RTM_GETADDR, unix.NLM_F_DUMP)
		req.AddData(nl.NewIfAddrmsg(unix.AF_INET6))

		return req.Execute(unix.NETLINK_ROUTE, unix.RTM_NEWADDR)
	})
	if err != nil {
		return fmt.Errorf("list IPv6 addresses: %w", err)
	}

	// The kernel lists the newest address first, and the order affects the choice of a source address.
	for _, m := range slices.Backward(messages) {
		a := nl.DeserializeIfAddrmsg(m)

		isKept := a.Family == unix.AF_INET6 && a.Flags&unix.IFA_F_PERMANENT != 0 && a.Scope != unix.RT_SCOPE_LINK
		if !isKept || int(a.Index) != l.Attrs().Index {
			continue
		}

		// The kernel's own message contains properties that netlink.Addr lacks, such as the metric.
		for _, action := range []int{unix.RTM_DELADDR, unix.RTM_NEWADDR} {
			req := nl.NewNetlinkRequest(action, unix.NLM_F_ACK)
			req.AddRawData(m)

			if _, err := req.Execute(unix.NETLINK_ROUTE, 0); err != nil {
				return fmt.Errorf("recreate an IPv6 address: %w", err)
			}
		}
	}

	return nil
}
