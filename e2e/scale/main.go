// Scale measures the load that a cluster of a given size puts on one host. Run it with make bench-scale.
//
// Eight real hosts run the ledger and gossip, each in its own process so that the kernel accounts for its resource
// usage. Five are voters and three are followers. The remaining hosts are simulated: they exist in the cluster state
// and follow the leader over real connections, but keep no copy and do not gossip, because a thousand copies would not
// fit on one machine. All hosts communicate over loopback.
//
// The last host to join ("follower") is the measured host. It also runs the network driver and IPAM on a fake kernel
// (plugin.go), and sees the simulated hosts as members with gossip records (view.go, containers.go).
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/ledger/ledgertest"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/transport"
)

const (
	realHosts = 8
	changes   = 20          // per row
	apart     = time.Second // long enough that the measured host handles each change separately
)

// options are the flags that apply to every cluster size.
type options struct {
	networks, containers                    int
	joinOnly, changesOnly, drivers, records bool
	profiles                                string
}

func main() {
	sizes := flag.String("hosts", "10,30,100,1000", "comma-separated cluster sizes, each at least 9")
	var o options
	flag.IntVar(&o.networks, "networks", 380, "number of networks on each host")
	flag.IntVar(&o.containers, "containers", 5, "number of containers on each simulated host, spread over its networks")
	flag.BoolVar(&o.joinOnly, "join", false, "stop after the first hosts have joined")
	flag.BoolVar(&o.changesOnly, "changes", false, "stop after measuring the changes, before the leader fails")
	flag.BoolVar(&o.drivers, "drivers", true, "the measured host runs the network driver and IPAM")
	flag.BoolVar(&o.records, "records", true, "the simulated hosts publish a gossip record for each network and block")
	flag.StringVar(&o.profiles, "profiles", "", "write a CPU profile of the measured host for each row to this `directory`")
	if flag.Parse(); flag.Arg(0) == "host" {
		check(serve(flag.Args()[1:]))
		return
	}
	if most := (blockSize - 2) * o.networks; o.containers < 0 || o.containers > most {
		check(fmt.Errorf("-containers: %d is not between 0 and %d; add networks for more containers", o.containers, most))
	}
	for text := range strings.SplitSeq(*sizes, ",") {
		hosts, err := strconv.Atoi(text)
		if err != nil || hosts <= realHosts {
			check(fmt.Errorf("-hosts: %q is not a number greater than %d", text, realHosts))
		}
		check(measure(hosts, o))
	}
}

func check(err error) {
	if err != nil {
		fmt.Fprintln(os.Stderr, "scale:", err)
		os.Exit(1)
	}
}

// run is the benchmark of one cluster. After the first error, its methods do nothing.
type run struct {
	options
	hosts, voters []*process
	follower      *process
	idle          map[*process]cost // per second
	err           error
}

func measure(hosts int, o options) error {
	networks, joinOnly := o.networks, o.joinOnly
	dir, err := os.MkdirTemp("", "isthmus-scale")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	r := &run{options: o}
	defer func() {
		for _, p := range r.hosts {
			p.kill()
		}
	}()
	fmt.Printf("\n%d hosts, each with %d networks\n", hosts, networks)
	r.assemble(dir, hosts-realHosts, networks+1, joinOnly) // The measured host lacks the last network.
	if joinOnly || r.err != nil {
		return r.err
	}

	// The networks are created first, so that the leader need not send their commands to each simulated host.
	r.follower = r.add(dir)
	r.await(func() bool { return r.call(r.follower, request{}).Status.Fresh })
	r.await(func() bool { return r.call(r.follower, request{}).Converged })
	if o.drivers {
		r.call(r.follower, request{Create: networks, Containers: o.containers, Records: o.records})
	}

	for _, p := range r.voters {
		r.call(p, request{SimulatedAddrs: hosts - realHosts})
	}
	ctx, cancel := context.WithCancel(context.Background())
	simulated, err := startSimulated(ctx, hosts-realHosts, r.call(r.hosts[0], request{}).Status)
	defer simulated.Wait()
	defer cancel()
	if r.err = errors.Join(r.err, err); r.await(func() bool { return simulated.following() == hosts-realHosts }) {
		r.costs(simulated, networks)
	}
	return r.err
}

func (r *run) add(dir string) *process {
	p := &process{dir: dir, index: len(r.hosts)}
	r.hosts, r.err = append(r.hosts, p), errors.Join(r.err, p.start())
	return p
}

// assemble makes the first host restore a cluster state, and makes the other hosts join.
func (r *run) assemble(dir string, others, networks int, joinOnly bool) {
	first := r.add(dir)
	size := r.call(first, request{Restore: &[2]int{others, networks}}).Size
	begun := time.Now()
	p := r.add(dir)
	r.await(func() bool { return r.call(p, request{}).Status.Fresh })
	follows := time.Since(begun)
	r.network(p, networks)
	made := time.Since(begun)
	r.add(dir) // a cluster of two hosts has only one voter
	r.await(func() bool { return r.call(p, request{}).Status.Role == ledger.Voter })
	fmt.Printf("  the cluster state is %.1f MB; a new host has a copy after %.1f s, creates a network after %.1f s, and becomes a voter after %.0f s\n",
		float64(size)/1e6, follows.Seconds(), made.Seconds(), time.Since(begun).Seconds())
	if joinOnly {
		return
	}
	for len(r.hosts) < realHosts-1 {
		r.add(dir)
	}
	r.await(func() bool { return r.call(first, request{}).Status.Quorum.Reachable == 5 })
	for _, p := range r.hosts {
		if r.call(p, request{}).Status.Role == ledger.Voter {
			r.voters = append(r.voters, p)
		}
	}
}

// costs measures and prints the table. A voter other than the leader proposes the changes.
func (r *run) costs(simulated *simulatedHosts, networks int) {
	leader := r.leader()
	voters := slices.DeleteFunc(r.voters, func(p *process) bool { return p == leader })
	fmt.Printf("  %-24s %-9s %12s %10s %10s %12s %10s\n", "", "", "CPU ms", "disk kB", "sent kB", "received kB", "memory MB")
	time.Sleep(5 * time.Second) // wait for the activity from joining to end
	r.row("idle, per minute", 0.5, leader, func() { time.Sleep(30 * time.Second) })
	if r.drivers {
		r.gossipCosts()
	}
	r.row("new lease", changes, leader, func() {
		for i := range changes {
			r.call(voters[0], request{Propose: []cluster.Command{{Grant: &cluster.Grant{Pool: ledgertest.PoolOf(i % networks)}}}})
			time.Sleep(apart)
		}
	})
	r.row("new network", changes, leader, func() {
		for i := range changes {
			r.network(voters[0], networks+2+i)
			time.Sleep(apart)
		}
	})
	if r.changesOnly {
		return
	}
	r.row("leader change", 1, nil, func() {
		leader.kill()
		r.await(func() bool { return r.leader() != leader && simulated.following() == simulated.size })
	})
	leader = r.leader()
	voters = slices.DeleteFunc(voters, func(p *process) bool { return p == leader })
	r.idle = nil
	r.row("no leader, first minute", 1, nil, func() {
		leader.kill()
		voters[0].kill()
		time.Sleep(time.Minute)
	})
	r.row("no leader, second minute", 1, nil, func() { time.Sleep(time.Minute) })
	r.err = errors.Join(r.err, voters[0].start())
	r.await(func() bool {
		return slices.ContainsFunc(voters, func(p *process) bool { s := r.call(p, request{}).Status; return s.Leader == p.id() })
	})
	begun := time.Now()
	r.call(r.follower, request{Propose: []cluster.Command{{Grant: &cluster.Grant{Pool: ledgertest.PoolOf(0)}}}})
	fmt.Printf("  after a leader is elected again, the follower gets a lease in %.2f s\n", time.Since(begun).Seconds())
}

// gossipCosts measures the changes that only gossip reports.
func (r *run) gossipCosts() {
	row := func(what string, change func(i int) request) {
		r.row(what, changes, nil, func() {
			for i := range changes {
				r.call(r.follower, change(i))
				time.Sleep(apart)
			}
		})
	}

	row("start, shared network", func(i int) request { return request{Start: &start{Host: i}} })
	row("start, other network", func(i int) request { return request{Start: &start{Host: i, Network: r.networks}} })
	row("changed member", func(int) request { return request{ToggleMember: true} })
}

// row runs do, which performs count operations, and prints the cost per operation for the follower and, if leader is
// not nil, for the leader. The first row measures idle hosts, and later rows subtract that cost.
func (r *run) row(what string, count float64, leader *process, do func()) {
	who := []*process{r.follower}
	if leader != nil {
		who = append(who, leader)
	}
	var before []cost
	for _, p := range who {
		o := request{Collect: true}
		if p == r.follower && r.profiles != "" {
			o.Profile = filepath.Join(r.profiles, strings.NewReplacer(" ", "-", ",", "").Replace(what)+".pprof")
		}
		before = append(before, r.call(p, o).Cost)
	}
	begun := time.Now()
	do()
	seconds, first := time.Since(begun).Seconds(), strings.HasPrefix(what, "idle")
	if first {
		r.idle = map[*process]cost{}
	}
	for i, p := range who {
		after := r.call(p, request{StopProfile: true})
		c := after.Cost.plus(before[i], -1).plus(r.idle[p], -seconds)
		if first {
			r.idle[p] = cost{}.plus(c, 1/seconds)
		}
		if c = (cost{}).plus(c, 1/count); r.err == nil {
			fmt.Printf("  %-24s %-9s %12.1f %10.1f %10.1f %12.1f %10.0f\n", what, []string{"follower", "leader"}[i], c[0]*1e3, c[1]/1e3, c[2]/1e3, c[3]/1e3, after.Memory/1e6)
		}
	}
}

// network makes a host create a new network and lease its first block.
func (r *run) network(p *process, number int) {
	pool := ledgertest.PoolOf(number)
	r.call(p, request{Propose: []cluster.Command{
		{AttachPool: &cluster.AttachPool{Prefix: pool.Prefix}}, {SetGateway: &cluster.SetGateway{Pool: pool}},
		{AttachNetwork: &cluster.AttachNetwork{Pools: []cluster.PoolKey{pool}}}, {Grant: &cluster.Grant{Pool: pool}},
	}})
}

// leader returns the leader according to the measured host.
func (r *run) leader() (leader *process) {
	r.await(func() bool {
		id := r.call(r.follower, request{}).Status.Leader
		i := slices.IndexFunc(r.hosts, func(p *process) bool { return p.id() == id })
		if i >= 0 {
			leader = r.hosts[i]
		}
		return i >= 0
	})
	return leader
}

func (r *run) call(p *process, o request) (a reply) {
	if r.err == nil {
		a, r.err = p.call(o)
	}
	return a
}

func (r *run) await(ok func() bool) bool {
	for begun := time.Now(); r.err == nil && !ok(); time.Sleep(100 * time.Millisecond) {
		if time.Since(begun) > 10*time.Minute {
			r.err = fmt.Errorf("timed out waiting for the cluster: %+v", r.call(r.hosts[len(r.hosts)-1], request{}).Status)
		}
	}
	return r.err == nil
}

// simulatedHosts are the hosts that exist only to put load on the voters.
type simulatedHosts struct {
	sync.WaitGroup
	size   int
	served atomic.Int64
}

func (c *simulatedHosts) following() int { return int(c.served.Load()) }

// startSimulated starts simulated hosts that follow the cluster's leader until ctx is canceled.
func startSimulated(ctx context.Context, size int, of ledger.Status) (*simulatedHosts, error) {
	c := &simulatedHosts{size: size}
	for i := range size {
		t, err := transport.Listen(transport.Config{
			Address: addressOf(os.Getpid(), realHosts+i), Secret: secret, Identity: ledgertest.KeyOf(i), Log: discardLogger(),
			Cluster: transport.OpenCluster(of.Cluster),
		})
		if err != nil {
			return c, err
		}
		c.Go(func() { _ = t.Run(ctx) })
		c.Go(func() { c.follow(ctx, &rpc.Client{Transport: t}, of) })
	}
	return c, nil
}

// follow waits until a voter knows the leader, and then follows that leader, claiming to be up to date.
func (c *simulatedHosts) follow(ctx context.Context, client *rpc.Client, of ledger.Status) {
	req := rpc.FollowRequest{Cluster: of.Cluster, Gen: of.Gen, Index: of.Index, Version: rules.Version, Pieces: true, Incremental: true}
	for ; ctx.Err() == nil; time.Sleep(rand.N(time.Second)) {
		var leader netip.AddrPort
		_ = rpc.AwaitLeader.Call(ctx, client, of.Voters[rand.N(len(of.Voters))].Address, rpc.InfoRequest{}, func(info rpc.HostInfo) error {
			for _, v := range info.Servers {
				if v.Host == info.Leader {
					leader, req.Index = v.Address, info.Index
					return context.Canceled
				}
			}
			return nil
		})
		if !leader.IsValid() {
			continue
		}
		counted := int64(0)
		_ = rpc.Follow.Call(ctx, client, leader, req, func(rpc.Update) error {
			c.served.Add(1 - counted)
			counted = 1
			return nil
		})
		c.served.Add(-counted)
	}
}
