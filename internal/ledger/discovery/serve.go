package discovery

import (
	"context"
	"errors"
	"net/netip"
	"reflect"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/bootstrap"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// Handle registers the RPC handlers for hosts that are searching for a cluster or for its leader.
func (d *Discovery) Handle(t *transport.Transport) {
	rpc.Info.Handle(t, d.serveInfo)
	rpc.AwaitLeader.Handle(t, d.serveAwait)
	rpc.Bootstrap.Handle(t, d.serveBootstrap)
	rpc.RecordPromise.Handle(t, d.serveRecord)
}

func (d *Discovery) serveInfo(ctx context.Context, _ cluster.HostID, req rpc.InfoRequest) (rpc.HostInfo, error) {
	info, err := d.info(req.Cluster)
	if err == nil {
		d.noteCaller(ctx, req)
	}
	return info, err
}

// serveAwait sends the same information as serveInfo, and sends it again whenever it changes.
func (d *Discovery) serveAwait(ctx context.Context, _ cluster.HostID, req rpc.InfoRequest, send func(any) error) error {
	var sent rpc.HostInfo
	for {
		changed := d.Self.Changed()
		info, err := d.info(req.Cluster)
		if err == nil && !reflect.DeepEqual(info, sent) {
			err, sent = send(info), info
		}
		if err != nil || !notify.Wait(ctx, changed, time.Minute) {
			return err
		}
	}
}

// info returns this host's description of itself for a member of the cluster asking.
func (d *Discovery) info(asking cluster.ID) (rpc.HostInfo, error) {
	state, id, search := d.Cache.State(), d.Self.Cluster(), d.Status()
	info := rpc.HostInfo{
		Host: d.Self.Host, Name: d.Self.Hello.Name, Cluster: id,
		Nonce: d.Self.Hello.Nonce, Gen: state.Gen, Index: state.Index, Dissolved: d.dissolved[asking], Version: d.Self.Version,
	}
	switch {
	case id != "":
		info.Empty, info.Servers = state.Empty(), slices.Clone(d.Peers.LatestServers())
	case search.Running:
		info.Bootstrapping, info.Promise = search.Bootstrapping, search.Promise
	default:
		return rpc.HostInfo{}, errors.New("the host is starting")
	}
	addresses := d.Peers.Addresses()
	for i, s := range info.Servers {
		if at, ok := addresses[s.Host]; ok {
			info.Servers[i].Address = at
		}
	}
	if r := d.Self.Replica(); r != nil {
		info.IsLeader, info.Leader, info.Term = d.Self.IsLeader(), r.Leader(), r.Committed().Term
		if !info.IsLeader && r.IsSoleVoter() {
			_, info.Error = d.Self.Available.Get()
		}
	}
	return info, nil
}

// noteCaller records the sender of an Info request.
func (d *Discovery) noteCaller(ctx context.Context, req rpc.InfoRequest) {
	switch joined := d.Self.Cluster() != ""; {
	case joined && req.Cluster != "":
		d.add(req.Cluster, otherCluster{rpc.Server{Name: req.Name, Address: req.Address}.String(), []netip.AddrPort{req.Address}, req.Empty, time.Now()})
	case joined:
	case req.Cluster != "":
		d.post(ctx, bootstrap.MemberSeen{At: req.Address})
	default:
		d.mu.Lock()
		changed := req.Address.IsValid() && d.callers.add(req.Name, req.Address, time.Now())
		d.mu.Unlock()
		if changed {
			d.Self.Notify()
		}
	}
}

func (d *Discovery) serveBootstrap(ctx context.Context, from cluster.HostID, _ rpc.BootstrapRequest) (rpc.HostInfo, error) {
	ctx, cancel := context.WithTimeout(ctx, bootstrapTimeout-250*time.Millisecond)
	defer cancel()
	if d.Status().First == from {
		return rpc.HostInfo{}, errors.New("its own JOIN setting makes it wait for the requesting host; set the same JOIN on all hosts, or leave JOIN empty on the host that should bootstrap the cluster")
	}
	if _, err := d.Self.WantCluster(ctx); err != nil {
		_, reason := d.Self.Available.Get()
		return rpc.HostInfo{}, errors.New(reason)
	}
	return d.info("")
}

func (d *Discovery) serveRecord(ctx context.Context, from cluster.HostID, req rpc.RecordPromiseRequest) (rpc.RecordPromiseReply, error) {
	if req.Promise.Bootstrapper != from || req.Promise.Cluster == "" {
		return rpc.RecordPromiseReply{}, cluster.Refuse(cluster.Invalid, "host %s may not send requests on behalf of host %s", from.Short(), req.Promise.Bootstrapper.Short())
	}
	var out rpc.RecordPromiseReply
	token := make(chan bool, 1)
	if d.post(ctx, bootstrap.PromiseAsked{Promise: req.Promise, Force: req.Force, Token: token}) {
		select {
		case out.OK = <-token:
		case <-ctx.Done():
			return rpc.RecordPromiseReply{}, ctx.Err()
		}
	}
	var err error
	out.Host, err = d.info("")
	return out, err
}
