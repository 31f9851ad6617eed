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

// Answer is the response from one address, or the error of the query.
type Answer struct {
	Address netip.AddrPort
	Info    rpc.HostInfo
	Err     error
}

// JoinAnswer is the response from one entry of JOIN, which may resolve to several addresses. It comes from the first
// address whose cluster has networks, or else from the first address that responded.
type JoinAnswer struct {
	Answer
	Self  bool       // the entry is this host
	Other cluster.ID // a second cluster with networks, found at another address of the entry
}

// AskEntries queries the given entries of JOIN concurrently.
func (d *Directory) AskEntries(ctx context.Context, entries []string) []JoinAnswer {
	out := make([]JoinAnswer, len(entries))
	var asking sync.WaitGroup
	for i, entry := range entries {
		asking.Go(func() { out[i] = d.AskEntry(ctx, entry) })
	}
	asking.Wait()
	return out
}

// AskEntry resolves one entry of JOIN and queries its addresses.
func (d *Directory) AskEntry(ctx context.Context, entry string) JoinAnswer {
	addresses, err := transport.Resolve(ctx, []string{entry}, d.Port)
	d.mu.Lock()
	d.joined[entry] = addresses
	d.mu.Unlock()
	if len(addresses) == 0 {
		return JoinAnswer{Err: err}
	}
	if d.IsSelf(addresses) {
		return JoinAnswer{Address: addresses[0], Self: true}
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

// Down reports whether the query failed before a connection was established.
func (a Answer) Down() bool {
	if !a.Address.IsValid() {
		return true
	}

	dial, ok := errors.AsType[*transport.DialError](a.Err)

	return ok && dial.NoConnection()
}

// Ask queries all addresses concurrently, regardless of the cluster to which they belong. Successful answers come first
// in the result.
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

// request returns an Info request that identifies this host. This is how a reinstalled host learns of its former
// cluster.
func (d *Directory) request() rpc.InfoRequest {
	return rpc.InfoRequest{Cluster: d.Self.Cluster(), Empty: d.Cache.State().Empty(), Name: d.Self.Hello.Name, Address: d.Self.Hello.Address}
}

// IsSelf reports whether any of the addresses belongs to this host. Loopback addresses count, because a host's own name
// often resolves to one.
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
