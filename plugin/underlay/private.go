package underlay

import (
	"context"
	"net/netip"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/transport"
)

const (
	// advertisedAddrMethod is the RPC that asks another host for its underlay address.
	advertisedAddrMethod = "host.address"
	privateLinkTimeout   = 3 * time.Second
)

// HandleAdvertisedAddr registers the handler for Host.QueryAdvertisedAddr.
func HandleAdvertisedAddr(t *transport.Transport) {
	t.Handle(advertisedAddrMethod, func(context.Context, cluster.HostID, struct{}) (netip.AddrPort, error) {
		return t.Addr(), nil
	})
}

// QueryAdvertisedAddr implements Joiner.
func (h *Host) QueryAdvertisedAddr(ctx context.Context, to netip.AddrPort) (netip.AddrPort, error) {
	return h.Transport.Call[struct{}, netip.AddrPort](ctx, to, advertisedAddrMethod, struct{}{})
}

// Joiner is a host that has not joined a cluster yet.
type Joiner interface {
	Now() kernel.UnderlayLink
	QueryAdvertisedAddr(ctx context.Context, to netip.AddrPort) (netip.AddrPort, error)
	Reaches(ctx context.Context, from netip.Addr, to netip.AddrPort) bool
}

// PrivateLink returns the change from the address of the default route to the address on a private link, if the given
// hosts have their underlay on that link. The route to those hosts is not enough evidence, because JOIN may contain any of
// their addresses.
func PrivateLink(ctx context.Context, k LinkFinder, h Joiner, hosts []netip.AddrPort) (Change, bool) {
	ctx, cancel := context.WithTimeout(ctx, privateLinkTimeout)
	defer cancel()

	now := h.Now()
	if byDefault, err := k.LinkTowards(ctx, netip.Addr{}); err != nil || byDefault.Addr != now.Addr {
		return Change{}, false
	}

	private, found := linkToAll(ctx, k, hosts)
	if !found || private.Addr == now.Addr || strings.HasPrefix(private.Name, kernel.Prefix) {
		return Change{}, false
	}

	for _, to := range hosts {
		advertised, err := h.QueryAdvertisedAddr(ctx, to)
		if err == nil && advertised == to && h.Reaches(ctx, private.Addr, to) {
			return Change{From: now, To: private, Why: "the other hosts use the private link of the new address"}, true
		}
	}

	return Change{}, false
}

// linkToAll returns the underlay from which all hosts are reached, provided that their addresses are private.
func linkToAll(ctx context.Context, k LinkFinder, hosts []netip.AddrPort) (common kernel.UnderlayLink, found bool) {
	for _, to := range hosts {
		if cluster.Relayed(to.Addr()) || to.Addr().IsLoopback() { // The name of this host may resolve to a loopback address.
			continue
		}

		u, err := k.LinkTowards(ctx, to.Addr())
		differs := found && u.Addr != common.Addr
		if err != nil || differs || cluster.IsPublic(to.Addr()) {
			return kernel.UnderlayLink{}, false
		}

		common = u
		found = true
	}

	return common, found
}
