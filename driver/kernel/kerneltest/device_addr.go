package kerneltest

import (
	"context"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

func (f *Fake) LinksWithAddr(ctx context.Context, addr netip.Addr) (out []kernel.Device, err error) {
	links, err := f.Links(ctx)

	for _, l := range links {
		if slices.ContainsFunc(l.Addrs, func(p netip.Prefix) bool { return p.Addr() == addr }) {
			out = append(out, l)
		}
	}

	return out, err
}
