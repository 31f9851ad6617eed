package linux

import (
	"errors"
	"fmt"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

// A tcObject is a qdisc or a class. Its options stay in the kernel's format, because the library knows only some kinds.
type tcObject struct {
	request int // RTM_NEWQDISC or RTM_NEWTCLASS
	header  nl.TcMsg
	kind    string
	options *nl.RtAttr // nil if there are none
}

// listTC returns the configurable egress qdiscs or classes of an interface in the calling thread's network namespace.
func listTC(dump, reply, index int) (out []tcObject, err error) {
	req := nl.NewNetlinkRequest(dump, unix.NLM_F_DUMP)
	req.AddData(&nl.TcMsg{Ifindex: int32(index)})

	messages, err := req.Execute(unix.NETLINK_ROUTE, uint16(reply))
	if errors.Is(err, unix.EOPNOTSUPP) { // The kernel has no traffic control.
		return nil, nil
	}
	if err != nil {
		return nil, err
	}

	for _, m := range messages {
		o := tcObject{request: reply, header: *nl.DeserializeTcMsg(m)}

		isDefault := o.header.Handle == 0
		if int(o.header.Ifindex) != index || isDefault || o.header.Parent == netlink.HANDLE_INGRESS {
			continue
		}

		if err := o.parse(m[o.header.Len():]); err != nil {
			return nil, err
		}

		if o.options != nil || reply == unix.RTM_NEWQDISC { // A class without options is a fixed part of its qdisc.
			out = append(out, o)
		}
	}

	return out, nil
}

func (o *tcObject) parse(data []byte) error {
	attrs, err := nl.ParseRouteAttr(data)

	for _, a := range attrs {
		switch a.Attr.Type & nl.NLA_TYPE_MASK {
		case nl.TCA_KIND:
			o.kind = unix.ByteSliceToString(a.Value)
		case nl.TCA_OPTIONS:
			o.options = nl.NewRtAttr(int(a.Attr.Type), a.Value)
		}
	}

	if err != nil || o.kind != "htb" || o.options == nil {
		return err
	}

	return trimHTBVersion(o.options.Data)
}

// trimHTBVersion changes the options of HTB in place. A dump contains the full version, but a request must contain only the
// major version (htb_init in net/sched/sch_htb.c).
func trimHTBVersion(options []byte) error {
	attrs, err := nl.ParseRouteAttr(options)

	for _, a := range attrs {
		if a.Attr.Type == nl.TCA_HTB_INIT && len(a.Value) >= nl.SizeofTcHtbGlob {
			nl.DeserializeTcHtbGlob(a.Value).Version >>= 16
		}
	}

	return err
}

// addTC adds qdiscs and classes to an interface in the calling thread's network namespace. Parents come first, because HTB
// accepts a class with an unknown parent as a root class.
func addTC(index int, objects []tcObject) error {
	isMissing := map[uint32]bool{}
	for _, o := range objects {
		isMissing[o.header.Handle] = true
	}

	var steps []func() error
	for _, o := range objects {
		steps = append(steps, func() error {
			err := error(unix.ENOENT)
			if !isMissing[o.header.Parent] {
				err = o.add(index)
			}
			if err != nil {
				return fmt.Errorf("add %s %s: %w", o.kind, netlink.HandleStr(o.header.Handle), err)
			}

			delete(isMissing, o.header.Handle)

			return nil
		})
	}

	return runInAnyOrder(steps)
}

func (o tcObject) add(index int) error {
	o.header.Ifindex = int32(index)
	o.header.Info = 0

	req := nl.NewNetlinkRequest(o.request, unix.NLM_F_CREATE|unix.NLM_F_REPLACE|unix.NLM_F_ACK)
	req.AddData(&o.header)
	req.AddData(nl.NewRtAttr(nl.TCA_KIND, nl.ZeroTerminated(o.kind)))

	if o.options != nil {
		req.AddData(o.options)
	}

	_, err := req.Execute(unix.NETLINK_ROUTE, 0)

	return err
}
