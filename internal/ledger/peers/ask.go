package peers

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"sync"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// Answer is what one address said of itself, or why it said nothing.
type Answer struct {
	Address netip.AddrPort
	Info    rpc.HostInfo
	Err     error
}

// JoinAnswer is what an entry of JOIN said: the first of its addresses that
// answered, unless a later one belongs to a cluster with networks.
type JoinAnswer struct {
	Answer
	Self  bool       // the entry is this host
	Other cluster.ID // a second cluster with networks at another address of the entry
}

// AskEntries asks entries of JOIN at the same time.
func (d *Directory) AskEntries(ctx context.Context, entries []string) []JoinAnswer {
	out := make([]JoinAnswer, len(entries))
	var asking sync.WaitGroup
	for i, entry := range entries {
		asking.Go(func() { out[i] = d.AskEntry(ctx, entry) })
	}
	asking.Wait()
	return out
}

// AskEntry asks one entry of JOIN.
func (d *Directory) AskEntry(ctx context.Context, entry string) JoinAnswer {
	addresses, err := transport.Resolve(ctx, []string{entry}, d.Port)
	d.mu.Lock()
	d.joined[entry] = addresses
	d.mu.Unlock()
	if len(addresses) == 0 {
		return JoinAnswer{Answer: Answer{Err: err}}
	}
	if d.IsSelf(addresses) {
		return JoinAnswer{Answer: Answer{Address: addresses[0]}, Self: true}
	}
	out := summarize(d.Ask(ctx, addresses))
	out.Self = out.Err == nil && out.Info.Host == d.Self.Host
	return out
}

// summarize combines the answers from all addresses of one entry.
func summarize(all []Answer) JoinAnswer {
	hasNetworks := func(a Answer) bool { return a.Err == nil && a.Info.Cluster != "" && !a.Info.Empty }
	out := JoinAnswer{Answer: all[max(0, slices.IndexFunc(all, hasNetworks))]}
	for _, a := range all {
		if hasNetworks(a) && a.Info.Cluster != out.Info.Cluster {
			out.Other = a.Info.Cluster
		}
	}
	return out
}

// Down reports whether the question failed before a connection was open.
func (a Answer) Down() bool {
	dial, ok := errors.AsType[*transport.DialError](a.Err)
	return !a.Address.IsValid() || ok && dial.NoConnection()
}

// Ask asks all addresses at the same time, whatever cluster they are in. Those that
// answered come first.
func (d *Directory) Ask(ctx context.Context, addresses []netip.AddrPort) []Answer {
	ctx = transport.Anonymous(ctx)
	req := d.request()
	all := make([]Answer, len(addresses))
	var asking sync.WaitGroup
	for i, at := range addresses {
		asking.Go(func() {
			info, err := rpc.Info.Call(ctx, d.Client, at, req)
			all[i] = Answer{at, info, err}
		})
	}
	asking.Wait()
	var good, bad []Answer
	for _, a := range all {
		if a.Err == nil {
			good = append(good, a)
		} else {
			bad = append(bad, a)
		}
	}
	return append(good, bad...)
}

// request tells who asks: a host that was installed anew learns of its former cluster so.
func (d *Directory) request() rpc.InfoRequest {
	return rpc.InfoRequest{Cluster: d.Self.Cluster(), Empty: d.Cache.Registry().Empty(), Name: d.Self.Hello.Name, Address: d.Self.Hello.Address}
}

// IsSelf reports whether one of the addresses of an entry is this host's own. Hosts
// often find their own name at a loopback address.
func (d *Directory) IsSelf(addresses []netip.AddrPort) bool {
	own := map[netip.Addr]bool{d.Self.Hello.Address.Addr().Unmap(): true}
	if local, err := net.InterfaceAddrs(); err == nil {
		for _, a := range local {
			if p, err := netip.ParsePrefix(a.String()); err == nil {
				own[p.Addr().Unmap()] = true
			}
		}
	}
	for _, a := range addresses {
		if a.Port() == d.Self.Hello.Address.Port() && (own[a.Addr().Unmap()] || a.Addr().IsLoopback()) {
			return true
		}
	}
	return false
}
