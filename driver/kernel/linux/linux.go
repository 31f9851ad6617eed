package linux

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net/netip"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/google/nftables"
	"github.com/google/nftables/userdata"
	"github.com/sirupsen/logrus"
	"github.com/vishvananda/netlink"
	"github.com/vishvananda/netlink/nl"
	"github.com/vishvananda/netns"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/sandbox"
)

// timeout limits a single netlink request. The kernel replies from memory, so a reply that takes longer will never
// arrive.
const timeout = 5 * time.Second

// Config configures Open.
type Config struct {
	Log       logrus.FieldLogger
	Sandboxes string // directory that contains the sandboxes; empty for Docker's default
	Keys      string // file that stores the keys of user-space WireGuard; if empty, they are lost on exit
	Observer  bool   // do not take over a user-space WireGuard device, which another process may be running
}

// Kernel implements kernel.Kernel. It operates on the network namespace of the thread that called Open, regardless of
// which threads call its methods.
type Kernel struct {
	*access
	*firewall // DroppedPackets
	sandboxes // InterfaceName, DefaultRouteElsewhere, Fence, Reconnect, SandboxChildren
	watcher   // Watch, WatchLinks
	fastLinks // SetFastLinks
	wg        wireGuardState
	autoconf  autoconf

	ruleWatchers ruleWatchers

	sent    atomic.Pointer[map[netip.Addr]time.Time] // see LastSent
	hasIPv6 atomic.Bool

	// mu serializes Dump and Do, so that a dump never sees a partly applied Do and two calls never create an interface
	// with the same name.
	mu sync.Mutex
}

// access holds the handles through which Kernel and its components access the network namespace.
type access struct {
	log     logrus.FieldLogger
	ns      netns.NsHandle
	handle  *netlink.Handle
	sockets map[int]*nl.SocketHandle // for requests that the library does not support, by netlink family
	queries *routeSocket

	additions ownAdditions
	linkDumps atomic.Uint64

	packetSocket int // sends announcements; bound to no protocol, so it receives nothing
}

var _ kernel.Kernel = (*Kernel)(nil)

// Open returns a Kernel for the calling thread's network namespace. It requires CAP_NET_ADMIN and CAP_NET_RAW, and
// CAP_SYS_ADMIN to enter sandboxes.
func Open(c Config) (*Kernel, error) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	a := &access{log: c.Log, ns: netns.None(), sockets: map[int]*nl.SocketHandle{}, packetSocket: -1}
	k := &Kernel{
		access: a, firewall: &firewall{access: a, nft: nftconn.Dialer{Timeout: nftTimeout}, accepted: map[kernel.Guard]bool{}, transit: guardSet{}}, sandboxes: sandboxes{a, cmp.Or(c.Sandboxes, sandbox.Dir)}, watcher: watcher{access: a},
		fastLinks: fastLinks{access: a},
		wg:        wireGuardState{access: a, file: c.Keys, observer: c.Observer},
	}
	k.autoconf.saved = map[autoconfKey]map[string]string{}
	k.ruleWatchers.stop = map[string]func(){}
	k.fastLinks.blocks = k.encryptedBlocks
	if err := k.open(); err != nil {
		k.Close()
		return nil, fmt.Errorf("open kernel sockets: %w", err)
	}
	return k, nil
}

func (k *Kernel) open() (err error) {
	if k.ns, err = netns.Get(); err != nil {
		return fmt.Errorf("open network namespace: %w", err)
	}
	if k.handle, err = netlink.NewHandle(unix.NETLINK_ROUTE, unix.NETLINK_GENERIC); err != nil {
		return fmt.Errorf("open netlink: %w", err)
	}
	if err = k.handle.SetSocketTimeout(timeout); err != nil {
		return fmt.Errorf("set netlink timeout: %w", err)
	}
	if k.queries, err = openRouteSocket(); err != nil {
		return fmt.Errorf("open netlink: %w", err)
	}
	tv := unix.NsecToTimeval(timeout.Nanoseconds())
	for _, family := range []int{unix.NETLINK_ROUTE, unix.NETLINK_NETFILTER, unix.NETLINK_GENERIC} {
		s, err := nl.GetNetlinkSocketAt(netns.None(), netns.None(), family)
		if err != nil {
			return fmt.Errorf("open netlink family %d: %w", family, err)
		}
		k.sockets[family] = &nl.SocketHandle{Socket: s}
		_ = s.SetSendTimeout(&tv)
		_ = s.SetReceiveTimeout(&tv)
		// Extended acknowledgments add the kernel's own explanation to errors.
		_ = s.SetExtAck(true)
	}
	if k.packetSocket, err = unix.Socket(unix.AF_PACKET, unix.SOCK_RAW|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0); err != nil {
		return fmt.Errorf("open packet socket: %w", err)
	}
	return k.resumeWireGuard()
}

// Close releases the sockets. It leaves the kernel configuration unchanged.
func (k *Kernel) Close() {
	_ = k.RankTableRoutes() // Stopping the watchers cannot fail.
	k.fastLinks.close()
	_ = k.wg.close(false) // keep the stored keys
	if k.handle != nil {
		k.handle.Close()
	}
	if k.queries != nil {
		k.queries.close()
	}
	for _, s := range k.sockets {
		s.Close()
	}
	if k.packetSocket >= 0 {
		_ = unix.Close(k.packetSocket)
		k.packetSocket = -1 // a second Close must not close a reused descriptor
	}
	if k.ns.IsOpen() {
		_ = k.ns.Close()
	}
}

// inHost calls fn on a thread in the host's network namespace. The plugin's threads are already there, so no thread has to be
// created. The thread is reused, so fn must not write sysctls; see sandbox.WriteSysctl.
func (a *access) inHost(fn func() error) error {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()

	here, err := netns.Get()
	if err != nil {
		return fmt.Errorf("open network namespace: %w", err)
	}
	defer here.Close()

	if !here.Equal(a.ns) {
		return sandbox.Enter(int(a.ns), fn)
	}

	return fn()
}

func isNotFound(err error) bool {
	var missing netlink.LinkNotFoundError
	return errors.As(err, &missing) || errors.Is(err, unix.ENODEV)
}

// namesOf maps the given interface indexes to names. Indexes that do not exist in this network namespace are omitted.
func (k *Kernel) namesOf(indexes ...int) (map[int]string, error) {
	names := map[int]string{}
	for _, i := range indexes {
		if i == 0 || names[i] != "" {
			continue
		}
		l, err := k.getLink(i)
		if isNotFound(err) {
			continue
		}
		if err != nil {
			return nil, err
		}
		names[i] = l.Attrs().Name
	}
	return names, nil
}

// The code below builds netlink requests that the libraries do not support.

func (a *access) request(typ, flags int) *nl.NetlinkRequest {
	r := nl.NewNetlinkRequest(typ, flags)
	r.Sockets = a.sockets
	return r
}

// requestFunc creates a netlink request for a particular network namespace. access.request uses the host's namespace,
// and nl.NewNetlinkRequest uses the calling thread's.
type requestFunc func(typ, flags int) *nl.NetlinkRequest

// changeMode changes the mode, flag and broadcast queue length of an existing macvlan or ipvlan interface. The
// library's LinkModify cannot be used because it includes the interface name. Kernels before 6.2 treat that as a
// rename, which they reject while the interface is up.
func changeMode(newRequest requestFunc, index int, l kernel.Link) error {
	req := newRequest(unix.RTM_NEWLINK, unix.NLM_F_ACK)
	msg := nl.NewIfInfomsg(unix.AF_UNSPEC)
	msg.Index = int32(index)
	req.AddData(msg)
	info := nl.NewRtAttr(unix.IFLA_LINKINFO, nil)
	info.AddRtAttr(nl.IFLA_INFO_KIND, nl.NonZeroTerminated(string(l.Kind)))
	data := info.AddRtAttr(nl.IFLA_INFO_DATA, nil)
	described, err := macvlanOf(kernel.Link{Kind: l.Kind, Mode: l.Mode, Flag: l.Flag}, netlink.LinkAttrs{})
	if err != nil {
		return err
	}
	switch d := described.(type) {
	case *netlink.IPVlan:
		data.AddRtAttr(nl.IFLA_IPVLAN_MODE, nl.Uint16Attr(uint16(d.Mode)))
		data.AddRtAttr(nl.IFLA_IPVLAN_FLAG, nl.Uint16Attr(uint16(d.Flag)))
	case *netlink.Macvlan:
		data.AddRtAttr(nl.IFLA_MACVLAN_MODE, nl.Uint32Attr(1<<(d.Mode-netlink.MACVLAN_MODE_PRIVATE)))
		data.AddRtAttr(nl.IFLA_MACVLAN_BC_QUEUE_LEN, nl.Uint32Attr(uint32(cmp.Or(l.BCQueue, kernel.DefaultBCQueue))))
	}
	req.AddData(info)
	_, err = req.Execute(unix.NETLINK_ROUTE, 0)
	return err
}

// setLocal changes the local VTEP address of a VXLAN device in place. The library cannot be used because it always
// sends attributes that the kernel rejects in a change request.
func (k *Kernel) setLocal(index int, local netip.Addr) error {
	req := k.request(unix.RTM_NEWLINK, unix.NLM_F_ACK)
	msg := nl.NewIfInfomsg(unix.AF_UNSPEC)
	msg.Index = int32(index)
	req.AddData(msg)
	info := nl.NewRtAttr(unix.IFLA_LINKINFO, nil)
	info.AddRtAttr(nl.IFLA_INFO_KIND, nl.NonZeroTerminated("vxlan"))
	attr := nl.IFLA_VXLAN_LOCAL
	if local.Is6() {
		attr = nl.IFLA_VXLAN_LOCAL6
	}
	info.AddRtAttr(nl.IFLA_INFO_DATA, nil).AddRtAttr(attr, local.AsSlice())
	req.AddData(info)
	_, err := req.Execute(unix.NETLINK_ROUTE, 0)
	return err
}

// querier reads nftables through the shared sockets of the host's network namespace.
func (fw *firewall) querier() nftconn.Querier { return nftconn.Querier{Sockets: fw.sockets} }

// chainPolicy reports whether a chain exists, and whether its policy is to drop. It queries that chain directly, because a
// list of all chains can be incomplete if nftables changes concurrently.
func (fw *firewall) chainPolicy(table *nftables.Table, chain string) (exists, drops bool, err error) {
	replies, err := fw.querier().Query(unix.NFT_MSG_GETCHAIN, 0, byte(table.Family), table.Name, chain)
	if errors.Is(err, unix.ENOENT) {
		return false, false, nil
	}

	for _, m := range replies {
		drops = isDrop(nested(m[nl.SizeofNfgenmsg:], unix.NFTA_CHAIN_POLICY))
	}

	return err == nil, drops, err
}

// rules lists the rules of an nftables chain. It returns no rules if the chain does not exist.
func (fw *firewall) rules(table *nftables.Table, chain string) ([]rawRule, error) {
	msgs, err := retry(context.Background(), func() ([][]byte, error) { // any change to nftables interrupts the dump
		return fw.querier().Query(unix.NFT_MSG_GETRULE, unix.NLM_F_DUMP, byte(table.Family), table.Name, chain)
	})
	if err != nil {
		return nil, err
	}
	var out []rawRule
	for _, m := range msgs {
		attrs, err := nl.ParseRouteAttr(m[nl.SizeofNfgenmsg:])
		if err != nil {
			return nil, err
		}
		var r rawRule
		for _, a := range attrs {
			switch a.Attr.Type &^ unix.NLA_F_NESTED {
			case unix.NFTA_RULE_HANDLE:
				r.handle = binary.BigEndian.Uint64(a.Value)
			case unix.NFTA_RULE_USERDATA:
				if comment, _ := userdata.GetString(a.Value, userdata.TypeComment); strings.HasPrefix(comment, commentPrefix) {
					r.comment = comment
				}
			case unix.NFTA_RULE_EXPRESSIONS:
				r.readExprs(a.Value)
				// iptables-save and iptables-restore convert our comment to a comment match.
				if comment, ok := attribute(a.Value, unix.NFTA_MATCH_INFO, xtComment-xtPart, commentPrefix); ok {
					r.comment = comment
				}
			}
		}
		out = append(out, r)
	}
	return out, nil
}

// attribute searches b, at any nesting depth, for a netlink attribute with the given type and size whose value starts
// with prefix, and returns the value as a string. Matching the attribute header ensures that the same text elsewhere in
// b is ignored.
func attribute(b []byte, typ uint16, size int, prefix string) (string, bool) {
	head := order.AppendUint16(order.AppendUint16(nil, uint16(unix.SizeofNlAttr+size)), typ)
	_, found, ok := bytes.Cut(b, append(head, prefix...))
	return prefix + text(found), ok
}

// probeKind sends a deliberately invalid request to create an interface of the given kind. The request has no lower
// device, no required properties and an invalid address, so the kernel rejects it. The error shows whether the kernel
// supports the kind.
func (k *Kernel) probeKind(kind kernel.Kind) error {
	req := k.request(unix.RTM_NEWLINK, unix.NLM_F_CREATE|unix.NLM_F_EXCL|unix.NLM_F_ACK)
	req.AddData(nl.NewIfInfomsg(unix.AF_UNSPEC))
	req.AddData(nl.NewRtAttr(unix.IFLA_IFNAME, nl.ZeroTerminated(kernel.Prefix+"probe")))
	req.AddData(nl.NewRtAttr(unix.IFLA_ADDRESS, []byte{0}))
	info := nl.NewRtAttr(unix.IFLA_LINKINFO, nil)
	info.AddRtAttr(nl.IFLA_INFO_KIND, nl.NonZeroTerminated(string(kind)))
	req.AddData(info)
	_, err := req.Execute(unix.NETLINK_ROUTE, 0)
	return err
}

// Constants from include/uapi/linux/nl80211.h.
const (
	nl80211GetInterface = 5 // NL80211_CMD_GET_INTERFACE
	nl80211Ifindex      = 3 // NL80211_ATTR_IFINDEX
)

// wireless returns the indexes of all wireless interfaces. The result is empty if no wireless driver is loaded.
func (k *Kernel) wireless() (map[int]bool, error) {
	families, err := k.handle.GenlFamilyList() // Asking for the family by name would load the module cfg80211.
	if err != nil {
		return nil, fmt.Errorf("find netlink family nl80211: %w", err)
	}
	i := slices.IndexFunc(families, func(f *netlink.GenlFamily) bool { return f.Name == "nl80211" })
	if i < 0 {
		return nil, nil
	}
	family := families[i]
	req := k.request(int(family.ID), unix.NLM_F_DUMP)
	req.AddData(&nl.Genlmsg{Command: nl80211GetInterface})
	msgs, err := req.Execute(unix.NETLINK_GENERIC, family.ID)
	if err != nil {
		return nil, fmt.Errorf("list wireless interfaces: %w", err)
	}
	out := map[int]bool{}
	for _, m := range msgs {
		attrs, err := nl.ParseRouteAttr(m[nl.SizeofGenlmsg:])
		if err != nil {
			return nil, fmt.Errorf("list wireless interfaces: %w", err)
		}
		for _, a := range attrs {
			if a.Attr.Type == nl80211Ifindex && len(a.Value) == 4 {
				out[int(nl.NativeEndian().Uint32(a.Value))] = true
			}
		}
	}
	return out, nil
}

// retry repeats a netlink dump if it was interrupted by a signal, or if the kernel reports that a concurrent change
// made it inconsistent.
func retry[T any](ctx context.Context, fn func() (T, error)) (T, error) {
	for n := 0; ; n++ {
		v, err := fn()
		again := errors.Is(err, netlink.ErrDumpInterrupted) || errors.Is(err, unix.EINTR)
		if !again || n == 50 || ctx.Err() != nil {
			return v, err
		}
	}
}

// Supports implements Kernel by interpreting the error from probeKind.
//
// A kernel that supports the kind returns EINVAL, or EEXIST if the request matches the wildcard fallback tunnel that a
// tunnel module creates for itself. Otherwise, the kernel tries to load the module and then returns EOPNOTSUPP
// (rtnl_newlink in net/core/rtnetlink.c). If fallback tunnels are disabled (net.core.fb_tunnels_only_for_init_net), the
// request succeeds, and the new interface is deleted immediately.
func (k *Kernel) Supports(_ context.Context, kind kernel.Kind) (bool, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.canCreate(kind)
}

// HasIPv6 implements Kernel.
func (k *Kernel) HasIPv6() bool {
	if !k.hasIPv6.Load() && readConf("ipv6", "default", "disable_ipv6") != "" {
		k.hasIPv6.Store(true) // The module cannot be unloaded.
	}

	return k.hasIPv6.Load()
}

func (k *Kernel) supports(kind kernel.Kind) (bool, error) {
	switch kind {
	case kernel.Bridge, kernel.Veth:
		return true, nil // Docker itself requires these
	}
	err := k.probeKind(kind)
	switch {
	case errors.Is(err, unix.EINVAL), errors.Is(err, unix.EEXIST):
		return true, nil
	case errors.Is(err, unix.EOPNOTSUPP):
		return false, nil
	case err == nil:
		err = k.handle.LinkDel(&netlink.Dummy{Name: kernel.Prefix + "probe"})
		if err == nil {
			return true, nil
		}
	}
	return false, fmt.Errorf("check kernel support for %s: %w", kind, err)
}

// explainCreateError adds the likely cause to an error from creating the interface l.
func (k *Kernel) explainCreateError(l kernel.Link, err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, unix.EOPNOTSUPP):
		kind := l.Kind.Over(l.Local)
		if supported, failed := k.supports(kind); failed == nil && !supported {
			return fmt.Errorf("%w (%w)", kernel.Unsupported(kind), err)
		}
	case l.Parent == "":
	case errors.Is(err, unix.EPERM) && l.BCQueue != 0:
		return fmt.Errorf("the kernel does not allow the option bcqueue in an unprivileged container; create the network without it (%w)", err)
	case errors.Is(err, unix.EBUSY):
		return fmt.Errorf("%s is busy: it is a port of a bridge or bond, or it would have both macvlan and ipvlan interfaces; use the bridge or bond as the parent, or choose another parent: %w", l.Parent, err)
	case errors.Is(err, unix.EINVAL) && l.Kind == kernel.Macvlan:
		return fmt.Errorf("cannot create a macvlan interface on %s: the parent is not an Ethernet interface, its MTU is too low, or a macvlan interface in passthru mode would have to share it: %w", l.Parent, err)
	}
	return err
}
