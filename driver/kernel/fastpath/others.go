package fastpath

import (
	"errors"
	"fmt"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// Qdiscs are those of a namespace, by the index of their link.
type Qdiscs map[int][]netlink.Qdisc

// ListQdiscs returns those of the calling thread's namespace.
func ListQdiscs() (Qdiscs, error) {
	all, err := netlink.QdiscList(nil)
	if err != nil {
		return nil, fmt.Errorf("list qdiscs: %w", err)
	}
	q := Qdiscs{}
	for _, qdisc := range all {
		q[qdisc.Attrs().LinkIndex] = append(q[qdisc.Attrs().LinkIndex], qdisc)
	}
	return q, nil
}

// Bypassed names something that others have at a link, and that carried packets would pass by: a qdisc, a filter or a program. It
// is empty if there is nothing. What leaves by a wire meets all that is there, carried or not.
func (q Qdiscs) Bypassed(index int, kind Kind) (string, error) {
	wire, filters := kind == Wire || kind == WireGuard, false
	for _, qdisc := range q[index] {
		switch name := qdisc.Type(); {
		case name == "clsact":
			filters = true
		case name == "ingress", name != "noqueue" && !wire:
			return "the qdisc " + name, nil
		}
	}
	for _, h := range hooks {
		if wire && h.tc == netlink.HANDLE_MIN_EGRESS {
			continue
		}
		programs, _, err := list(index, h)
		if err != nil {
			return "", err
		}
		for _, a := range programs {
			if !a.isOurs() {
				return fmt.Sprintf("the program %q", a.name), nil
			}
		}
		if filters {
			if found, err := hasFilter(index, h); found || err != nil {
				return "a filter of tc", err
			}
		}
	}
	return "", nil
}

// hasFilter reports whether others have one at a hook. netlink.FilterList leaves out the kinds that it does not know.
func hasFilter(index int, h hook) (bool, error) {
	r := nl.NewNetlinkRequest(unix.RTM_GETTFILTER, unix.NLM_F_DUMP)
	r.AddData(&nl.TcMsg{Ifindex: int32(index), Parent: h.tc})
	filters, err := r.Execute(unix.NETLINK_ROUTE, unix.RTM_NEWTFILTER)
	if err != nil && !errors.Is(err, nl.ErrDumpInterrupted) {
		return false, fmt.Errorf("list filters: %w", err)
	}
	for _, f := range filters {
		if nl.DeserializeTcMsg(f).Info>>16 != priority {
			return true, nil
		}
	}
	return false, nil
}
