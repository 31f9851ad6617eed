package linux

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/fastpath"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// checkAgain is how long after a kernel failed the check it is checked again: it may have been busy.
const checkAgain = 10 * time.Minute

// fastLinks is the fast path of a Kernel.
type fastLinks struct {
	*access
	blocks   func() (map[netip.Prefix]netip.Addr, error) // Kernel.encryptedBlocks
	programs atomic.Pointer[fastpath.Programs]           // nil: none is in use; read without mu, which a check may hold for seconds

	mu       sync.Mutex
	failed   error // what the newest check found
	checked  time.Time
	attached map[int]bool // links, by index, that have programs; nil: those of an earlier process are unknown
}

// SetFastLinks implements Kernel.
func (f *fastLinks) SetFastLinks(ctx context.Context, links []kernel.FastLink) (out []kernel.FastLink, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if len(links) > 0 {
		if err = f.load(ctx); err != nil {
			links = nil
		}
	}
	if len(links) == 0 && f.attached != nil && len(f.attached) == 0 {
		return nil, err
	}
	failed := sandbox.Enter(int(f.ns), func() (err error) {
		out, err = f.attach(ctx, links)
		return err
	})
	if err == nil {
		err = failed
	}
	return out, err
}

// load brings the programs into the kernel once it proved that they work.
func (f *fastLinks) load(ctx context.Context) error {
	if f.programs.Load() != nil {
		return nil
	}
	if f.failed != nil && time.Since(f.checked) < checkAgain {
		return f.failed
	}
	err := checkFastPath(ctx, f.log)
	if ctx.Err() != nil {
		return ctx.Err() // that says nothing of the kernel
	}
	if f.failed, f.checked = err, time.Now(); err != nil {
		return err
	}
	return sandbox.Enter(int(f.ns), func() error {
		p, err := fastpath.Load(f.log)
		f.programs.Store(p)
		return err
	})
}

// attach gives the links their programs, unless something of others is there, and takes them off all others.
func (f *fastLinks) attach(ctx context.Context, links []kernel.FastLink) (out []kernel.FastLink, err error) {
	all, err := retry(ctx, netlink.LinkList)
	if err != nil {
		return nil, fmt.Errorf("list links: %w", err)
	}
	qdiscs, err := retry(ctx, fastpath.ListQdiscs)
	if err != nil {
		return nil, err
	}
	wanted := map[string]kernel.FastLink{}
	for _, l := range links {
		wanted[l.Dev] = l
	}
	attached, devices := map[int]bool{}, map[netip.Prefix]uint32{}
	var errs []error
	for _, link := range all {
		a := link.Attrs()
		if l, want := wanted[a.Name]; want {
			if l.Plain, err = inTheWay(qdiscs, a, fastKind(l)); err == nil && l.Plain == "" {
				attached[a.Index] = true
				err = f.programs.Load().Attach(a.Index, fastKind(l))
			}
			if err == nil {
				out = append(out, l)
			} else if gone(err) != nil {
				errs = append(errs, fmt.Errorf("%s: %w", a.Name, err))
			}
			for _, subnet := range l.Encrypted {
				devices[subnet] = uint32(a.Index)
			}
		}
		if !attached[a.Index] && (f.attached == nil || f.attached[a.Index]) {
			errs = append(errs, gone(fastpath.Detach(a.Index)))
		}
	}
	f.attached = attached
	if _, want := wanted[kernel.TunnelLink]; want {
		blocks, err := f.blocks()
		if err == nil {
			err = f.programs.Load().SetBlocks(blocks, devices)
		}
		errs = append(errs, err)
	}
	return out, errors.Join(errs...)
}

// inTheWay is FastLink.Plain.
func inTheWay(qdiscs fastpath.Qdiscs, link *netlink.LinkAttrs, kind fastpath.Kind) (string, error) {
	what, err := qdiscs.Bypassed(link.Index, kind)
	where := link.Name
	if err == nil && what == "" && kind == fastpath.Veth && link.MasterIndex != 0 {
		what, err = qdiscs.Bypassed(link.MasterIndex, fastpath.Bridge)
		where = "the bridge of " + link.Name
	}
	switch {
	case what != "":
		return what + " on " + where + " has to see each packet", err
	case kind == fastpath.Veth && peerMTU(link) < link.MTU: // a veth drops what is longer, bpf_redirect_peer does not
		return "the container at " + link.Name + " has a lower MTU than its network", err
	}
	return "", err
}

// peerMTU is that of the other end of a veth, in its namespace; that of this end if it has none.
func peerMTU(link *netlink.LinkAttrs) int {
	r := nl.NewNetlinkRequest(unix.RTM_GETLINK, unix.NLM_F_ACK)
	r.AddData(&nl.IfInfomsg{IfInfomsg: unix.IfInfomsg{Index: int32(link.ParentIndex)}})
	r.AddData(nl.NewRtAttr(unix.IFLA_TARGET_NETNSID, nl.Uint32Attr(uint32(link.NetNsID))))
	answers, _ := r.Execute(unix.NETLINK_ROUTE, 0)
	for _, answer := range answers {
		if peer, err := netlink.LinkDeserialize(nil, answer); err == nil {
			return peer.Attrs().MTU
		}
	}
	return link.MTU
}

func fastKind(l kernel.FastLink) fastpath.Kind {
	if len(l.Encrypted) > 0 {
		return fastpath.Inner
	}
	return fastKinds[l.Kind]
}

var fastKinds = map[kernel.Kind]fastpath.Kind{"": fastpath.Wire, kernel.Veth: fastpath.Veth, kernel.VXLAN: fastpath.VXLAN, kernel.WireGuard: fastpath.WireGuard}

// gone passes over that a link went meanwhile.
func gone(err error) error {
	if errors.Is(err, unix.ENODEV) {
		return nil
	}
	return err
}

// FastPackets implements Kernel.
func (f *fastLinks) FastPackets() (out, in uint64) {
	if p := f.programs.Load(); p != nil {
		return p.Carried()
	}
	return 0, 0
}

func (f *fastLinks) close() {
	f.mu.Lock()
	defer f.mu.Unlock()
	if p := f.programs.Load(); p != nil {
		p.Close()
	}
}
