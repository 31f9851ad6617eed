package fastpath

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/problem"
)

// Kind is the role of an interface, which determines the programs that are attached to it.
type Kind string

const (
	Veth   Kind = "veth"   // host end of a container's veth pair
	Wire   Kind = "wire"   // interface that leads to other hosts
	VXLAN  Kind = "vxlan"  // VXLAN device
	Bridge Kind = "bridge" // container bridge; it has no programs, but the fast path bypasses it
	// Kinds used by encrypted overlays.
	Inner     Kind = "inner" // VXLAN device whose tunnels run inside WireGuard
	WireGuard Kind = "wg"
)

// symbolOf returns the name of a program in the object file.
func symbolOf(kind Kind, h hook) string { return "is_" + string(kind) + "_" + h.name }

// nameOf returns the name of a program in the kernel, which other processes use to recognize it. Inner and WireGuard
// programs reuse the VXLAN and Wire names. Programs outlast the plugin, so their names must not change in an upgrade.
func nameOf(kind Kind, h hook) string {
	switch kind {
	case Inner:
		kind = VXLAN
	case WireGuard:
		kind = Wire
	}
	return symbolOf(kind, h)
}

// hook is a tc attach point (ingress or egress) of an interface.
type hook struct {
	name string
	tcx  ebpf.AttachType
	tc   uint32 // parent handle for tc filters, used if the kernel lacks tcx
}

var hooks = []hook{{"in", ebpf.AttachTCXIngress, netlink.HANDLE_MIN_INGRESS}, {"out", ebpf.AttachTCXEgress, netlink.HANDLE_MIN_EGRESS}}

// priority is the priority of our tc filters.
const priority = 26995

// attached describes a program that is attached to a hook.
type attached struct {
	id     ebpf.ProgramID
	name   string             // may be empty if own is set
	own    bool               // this process loaded the program
	filter *netlink.BpfFilter // set only if the kernel lacks tcx
}

// isOurs reports whether a is a fast path program, regardless of which process loaded it.
func (a attached) isOurs() bool {
	return a.own || slices.ContainsFunc(hooks, func(h hook) bool {
		return a.name == nameOf(Veth, h) || a.name == nameOf(Wire, h) || a.name == nameOf(VXLAN, h)
	})
}

// loaded maps the IDs of this process's programs to their symbols. It saves asking the kernel to describe the same
// programs for each interface, which would cost more than all other work for a container start.
type loaded map[ebpf.ProgramID]string

func loadedFrom(c *ebpf.Collection) (loaded, error) {
	own := loaded{}
	for symbol, program := range c.Programs {
		info, err := program.Info()
		if err != nil {
			return nil, fmt.Errorf("identify BPF program %s: %w", symbol, err)
		}

		id, _ := info.ID()
		own[id] = symbol
	}
	return own, nil
}

// Attach attaches the programs for kind to an interface in the calling thread's network namespace. It replaces programs
// that an earlier process attached.
func (p *Programs) Attach(index int, kind Kind) error {
	if port := map[Kind]string{VXLAN: "vxlan_port", Inner: "inner_port"}[kind]; port != "" {
		if err := p.setPort(port, index); err != nil {
			return err
		}
	}
	if kind == Wire {
		if err := p.noteBridge(index); err != nil {
			return err
		}
	}

	for _, h := range hooks {
		all, tcx, err := listPrograms(index, h, p.own)
		if err != nil {
			return err
		}
		var previous []attached // our programs that must be replaced
		program, present := p.Programs[symbolOf(kind, h)], false
		for _, a := range all {
			switch {
			case p.own[a.id] == symbolOf(kind, h):
				present = true
			case a.isOurs():
				previous = append(previous, a)
				p.inherit(a.id)
			}
		}
		if program != nil && !present {
			if err := attachProgram(index, h, tcx, program, nameOf(kind, h)); err != nil {
				return err
			}
		}
		if err := detachPrograms(index, h, tcx, previous); err != nil {
			return err
		}
	}
	return nil
}

// setPort stores the UDP port of a VXLAN device in the given BPF variable, so that the programs can recognize tunnel
// packets. All devices of the same Kind use the same port.
func (p *Programs) setPort(variable string, index int) error {
	l, err := netlink.LinkByIndex(index)
	if err != nil {
		return err
	}
	device, ok := l.(*netlink.Vxlan)
	if !ok {
		return fmt.Errorf("%s is not a VXLAN device", l.Attrs().Name)
	}
	return p.Variables[variable].Set(binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, uint16(device.Port))))
}

// noteBridge sets the BPF variable bridged if an uplink receives its packets from a bridge.
func (p *Programs) noteBridge(index int) error {
	l, err := netlink.LinkByIndex(index)
	if err != nil {
		return err
	}

	switch l := l.(type) {
	case *netlink.Bridge:
		return p.Variables["bridged"].Set(true)
	case *netlink.Vlan:
		if l.NetNsID < 0 { // otherwise, the parent is in another namespace
			return p.noteBridge(l.ParentIndex)
		}
	}
	return nil
}

// Detach removes the fast path programs from an interface in the calling thread's network namespace, regardless of
// which process attached them.
func Detach(index int) error {
	for _, h := range hooks {
		all, tcx, err := listPrograms(index, h, nil)
		if err != nil {
			return err
		}
		ours := slices.DeleteFunc(all, func(a attached) bool { return !a.isOurs() })
		if err := detachPrograms(index, h, tcx, ours); err != nil {
			return err
		}
	}
	return nil
}

// oldKernel is set by tests to exercise the code for kernels before 6.6, which lack tcx.
var oldKernel = false

// listPrograms returns the programs that are attached to a hook, and reports whether the kernel supports tcx.
func listPrograms(index int, h hook, own loaded) (all []attached, tcx bool, err error) {
	if !oldKernel {
		found, err := link.QueryPrograms(link.QueryOptions{Target: index, Attach: h.tcx})
		switch {
		case errors.Is(err, unix.ENOENT): // no program is attached
			return nil, true, nil
		case errors.Is(err, unix.ENODEV):
			return nil, true, err
		case err == nil:
			for _, p := range found.Programs {
				if own[p.ID] != "" {
					all = append(all, attached{id: p.ID, own: true})
					continue
				}

				a, err := describeProgram(p.ID)
				if errors.Is(err, unix.ENOENT) {
					continue // unloaded since the query
				}
				if err != nil {
					return nil, true, err
				}
				all = append(all, a)
			}
			return all, true, nil
		}
	}
	filters, err := netlink.FilterList(&netlink.Dummy{LinkAttrs: netlink.LinkAttrs{Index: index}}, h.tc)
	if err != nil && !errors.Is(err, unix.EINVAL) && !errors.Is(err, unix.ENOENT) { // the interface has no clsact qdisc
		return nil, false, fmt.Errorf("list tc filters: %w", err)
	}
	for _, f := range filters {
		if b, ok := f.(*netlink.BpfFilter); ok {
			all = append(all, attached{id: ebpf.ProgramID(b.Id), name: b.Name, filter: b})
		}
	}
	return all, false, nil
}

func describeProgram(id ebpf.ProgramID) (attached, error) {
	program, err := ebpf.NewProgramFromID(id)
	if err != nil {
		return attached{}, err
	}
	defer program.Close()
	info, err := program.Info()
	if err != nil {
		return attached{}, err
	}
	return attached{id: id, name: info.Name}, nil
}

func clsact(index int) *netlink.Clsact {
	return &netlink.Clsact{QdiscAttrs: netlink.QdiscAttrs{LinkIndex: index, Handle: netlink.MakeHandle(0xffff, 0), Parent: netlink.HANDLE_CLSACT}}
}

func attachProgram(index int, h hook, tcx bool, program *ebpf.Program, name string) error {
	if tcx {
		return link.RawAttachProgram(link.RawAttachProgramOptions{Target: index, Program: program, Attach: h.tcx})
	}
	err := netlink.QdiscAdd(clsact(index))
	if err != nil && !errors.Is(err, unix.EEXIST) {
		return fmt.Errorf("add clsact qdisc: %w", explainNoModule(err, "sch_ingress"))
	}
	err = netlink.FilterAdd(&netlink.BpfFilter{
		FilterAttrs: netlink.FilterAttrs{LinkIndex: index, Parent: h.tc, Priority: priority, Protocol: unix.ETH_P_ALL},
		Fd:          program.FD(), Name: name, DirectAction: true,
	})
	return explainNoModule(err, "cls_bpf")
}

// explainNoModule explains ENOENT, with which the kernel rejects an unknown kind of qdisc or filter.
func explainNoModule(err error, module string) error {
	if errors.Is(err, unix.ENOENT) {
		return problem.LacksModules(err, module)
	}
	return err
}

// removeEmptyClsact deletes the interface's clsact qdisc if no filters are left on it.
func removeEmptyClsact(index int) {
	link := &netlink.Dummy{LinkAttrs: netlink.LinkAttrs{Index: index}}
	for _, h := range hooks {
		if filters, err := netlink.FilterList(link, h.tc); err != nil || len(filters) > 0 {
			return
		}
	}
	_ = netlink.QdiscDel(clsact(index))
}

func detachPrograms(index int, h hook, tcx bool, ours []attached) error {
	if len(ours) > 0 && !tcx {
		defer removeEmptyClsact(index)
	}
	for _, a := range ours {
		if !tcx {
			if err := netlink.FilterDel(a.filter); err != nil && !errors.Is(err, unix.ENOENT) {
				return fmt.Errorf("remove tc filter %s: %w", a.name, err)
			}
			continue
		}
		program, err := ebpf.NewProgramFromID(a.id)
		if errors.Is(err, unix.ENOENT) {
			continue
		}
		if err != nil {
			return err
		}
		err = link.RawDetachProgram(link.RawDetachProgramOptions{Target: index, Program: program, Attach: h.tcx})
		program.Close()
		if err != nil && !errors.Is(err, unix.ENOENT) {
			return err
		}
	}
	return nil
}

// Qdiscs holds the qdiscs of a network namespace, keyed by interface index.
type Qdiscs map[int][]netlink.Qdisc

// ListQdiscs returns the qdiscs in the calling thread's network namespace.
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

// FindConflict describes a third-party qdisc, filter or program on an interface that fast path packets would bypass. It
// returns "" if there is none. The egress side of Wire and WireGuard interfaces never conflicts, because fast path
// packets still pass through it.
func (p *Programs) FindConflict(q Qdiscs, index int, kind Kind) (string, error) {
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
		programs, _, err := listPrograms(index, h, p.own)
		if err != nil {
			return "", err
		}
		for _, a := range programs {
			if !a.isOurs() {
				return fmt.Sprintf("the BPF program %q", a.name), nil
			}
		}
		if filters {
			if found, err := hasFilter(index, h); found || err != nil {
				return "a tc filter", err
			}
		}
	}
	return "", nil
}

// hasFilter reports whether a third-party tc filter is attached to a hook. It does not use netlink.FilterList, which
// omits filter types that the library does not know.
func hasFilter(index int, h hook) (bool, error) {
	r := nl.NewNetlinkRequest(unix.RTM_GETTFILTER, unix.NLM_F_DUMP)
	r.AddData(&nl.TcMsg{Ifindex: int32(index), Parent: h.tc})
	filters, err := r.Execute(unix.NETLINK_ROUTE, unix.RTM_NEWTFILTER)
	if err != nil && !errors.Is(err, nl.ErrDumpInterrupted) {
		return false, fmt.Errorf("list tc filters: %w", err)
	}
	for _, f := range filters {
		if nl.DeserializeTcMsg(f).Info>>16 != priority {
			return true, nil
		}
	}
	return false, nil
}
