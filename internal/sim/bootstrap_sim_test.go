package sim

import (
	"fmt"
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/bootstrap"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
)

// bootstrapSim simulates hosts that are looking for a cluster, over a network that delays, reorders and loses messages.
type bootstrapSim struct {
	hosts    []*bootstrapHost
	cut      [][]bool
	calls    []*call
	logs     []*clusterLog // one per cluster, in the order in which they were bootstrapped
	ids      int
	mutation string
	many     bool // several clusters are allowed
	failure  string
	ops      weightedOps
}

// bootstrapHost is one host of a bootstrapSim.
type bootstrapHost struct {
	n      *bootstrapSim
	at     int
	join   []string
	id     cluster.HostID
	seeker *bootstrap.Machine // nil while the host is not running
	run    int

	// State that is stored on disk.
	member  cluster.ID
	promise bootstrap.Promise
	wrote   cluster.ID // the cluster whose log this host created
	known   []netip.AddrPort
}

// clusterLog is the log of a cluster that has been bootstrapped.
type clusterLog struct {
	by  int
	log *cluster.State
}

// call is a request or a response in flight, or a pending local action of a host.
type call struct {
	from, run int
	effect    any             // a bootstrap.Effect or a dissolve
	response  bootstrap.Event // the response; nil until the request is served
	asked     bool            // the request has arrived, and its response is deferred
}

func (n *bootstrapSim) address(i int) netip.AddrPort {
	return netip.AddrPortFrom(netip.AddrFrom4([4]byte{192, 0, 2, byte(i + 1)}), 7950)
}

func newBootstrapSim(joins [][]int, mutation string) *bootstrapSim {
	n := &bootstrapSim{mutation: mutation, ops: bootstrapWeights()}
	for i, join := range joins {
		f := &bootstrapHost{n: n, at: i, id: cluster.HostID("host-" + letter(i))}
		for _, j := range join {
			f.join = append(f.join, letter(j))
		}
		n.hosts = append(n.hosts, f)
	}
	n.cut = make([][]bool, len(joins))
	for i := range n.cut {
		n.cut[i] = make([]bool, len(joins))
	}
	return n
}

// indexOf returns the index of the host with the given JOIN entry or address, or -1.
func (n *bootstrapSim) indexOf(peer string) int {
	for i := range n.hosts {
		if peer == letter(i) || peer == n.address(i).String() {
			return i
		}
	}
	return -1
}

func (n *bootstrapSim) logOf(id cluster.ID) *clusterLog {
	i := slices.IndexFunc(n.logs, func(b *clusterLog) bool { return b.log.Cluster == id })
	if i < 0 {
		return nil
	}
	return n.logs[i]
}

func (n *bootstrapSim) fresh() cluster.ID {
	n.ids++
	// Real IDs are random, so scramble the counter to make their order unpredictable.
	return cluster.ID(fmt.Sprintf("%016x", uint64(n.ids)*0x9e3779b97f4a7c15))
}

func (f *bootstrapHost) start() bool {
	if f.seeker != nil {
		return false
	}
	f.run++
	if f.wrote != "" && f.member == "" { // The stored log identifies the cluster.
		f.member, f.promise = f.wrote, bootstrap.Promise{}
	}
	f.seeker = bootstrap.New(bootstrap.Config{Host: f.id, Join: f.join, Known: f.known, Promise: f.promise})
	return true
}

func (f *bootstrapHost) crash() bool {
	if f.seeker == nil {
		return false
	}
	f.seeker = nil
	return true
}

func (f *bootstrapHost) step(e bootstrap.Event) bool {
	if f.seeker == nil || f.member != "" {
		return false
	}
	for _, effect := range f.seeker.Step(e) {
		f.do(effect)
	}
	return true
}

func (f *bootstrapHost) do(effect any) {
	n := f.n
	switch e := effect.(type) {
	case bootstrap.SavePromise:
		if n.mutation != "promise" {
			f.promise = e.Promise
		}
	case bootstrap.AnswerPromise:
		*e.Token.(*bool) = e.OK
	default:
		if len(n.calls) < 24 {
			n.calls = append(n.calls, &call{from: f.at, run: f.run, effect: effect})
		} else {
			n.failCall(&call{from: f.at, run: f.run, effect: effect}, "too busy")
		}
	}
}

// answer returns the status that a host reports about itself.
func (f *bootstrapHost) answer() bootstrap.Answer {
	a := bootstrap.Answer{Host: f.id, Name: letter(f.at), Cluster: f.member, Promise: f.promise}
	if f.member != "" {
		a.Empty = f.n.logOf(f.member).log.Empty()
	} else {
		a.Bootstrapping = f.seeker.Bootstrapping()
	}
	return a
}

// serve executes a request on its target host. It returns false if that host is not running or is unreachable.
func (n *bootstrapSim) serve(c *call) bool {
	ask := func(peer string) *bootstrapHost {
		if i := n.indexOf(peer); i >= 0 && n.hosts[i].seeker != nil && !n.cut[c.from][i] {
			return n.hosts[i]
		}
		return nil
	}
	asker := n.hosts[c.from]
	switch e := c.effect.(type) {
	case bootstrap.Ask:
		to := ask(e.Peer)
		if to == nil {
			return false
		}
		if asker.member != "" {
			to.step(bootstrap.MemberSeen{At: n.address(c.from)})
		}
		c.response = bootstrap.Answered{Peer: e.Peer, At: n.address(to.at), Self: to.at == c.from, Answer: to.answer()}
	case bootstrap.AskPromise:
		to := ask(e.Peer)
		if to == nil {
			return false
		}
		var ok bool
		to.step(bootstrap.PromiseAsked{Promise: bootstrap.Promise{Cluster: e.Cluster, Bootstrapper: asker.id, Name: letter(c.from), At: n.address(c.from)}, Force: e.Force, Token: &ok})
		c.response = bootstrap.PromiseAnswered{Peer: e.Peer, Cluster: e.Cluster, OK: ok, Answer: to.answer()}
	case bootstrap.AskToBootstrap:
		to := ask(e.Peer)
		if to == nil {
			return false
		}
		if to.member == "" { // The host responds only once it has a cluster.
			again := c.asked
			c.asked = true
			return !again && to.step(bootstrap.Wanted{})
		}
		c.response = bootstrap.BootstrapAnswered{Peer: e.Peer, Answer: to.answer()}
	case dissolve:
		if b := n.logOf(e.own); b.log.Dissolved == "" {
			b.propose(cluster.Command{Dissolve: &cluster.Dissolve{Into: e.into, At: []netip.AddrPort{e.at}}})
		}
	case bootstrap.CreateCluster:
		log, res := rules.Apply(nil, cluster.Command{Bootstrap: &cluster.Bootstrap{Cluster: e.Cluster}}, 1)
		if res.Refused != nil {
			n.failure = "founding: " + res.Refused.Text
		}
		n.logs = append(n.logs, &clusterLog{c.from, log})
		asker.wrote, asker.member, asker.promise = e.Cluster, e.Cluster, bootstrap.Promise{}
	case bootstrap.JoinCluster:
		for _, peer := range e.Peers {
			if to := ask(peer); to != nil && to.member == e.Cluster {
				asker.member, asker.promise = e.Cluster, bootstrap.Promise{}
				return true
			}
		}
		return false
	}
	return true
}

// failCall completes a call with an error.
func (n *bootstrapSim) failCall(c *call, why string) {
	switch e := c.effect.(type) {
	case bootstrap.Ask:
		c.response = bootstrap.Answered{Peer: e.Peer, Self: n.indexOf(e.Peer) == c.from, Err: why}
	case bootstrap.AskPromise:
		c.response = bootstrap.PromiseAnswered{Peer: e.Peer, Cluster: e.Cluster, Err: why}
		if n.mutation == "majority" { // Treat a missing response as a promise.
			c.response = bootstrap.PromiseAnswered{Peer: e.Peer, Cluster: e.Cluster, OK: true, Answer: bootstrap.Answer{Host: cluster.HostID("host-" + e.Peer)}}
		}
	case bootstrap.AskToBootstrap:
		c.response = bootstrap.BootstrapAnswered{Peer: e.Peer, Err: why}
	case bootstrap.CreateCluster:
		c.response = bootstrap.ClusterCreated{Err: why}
	case bootstrap.JoinCluster:
		c.response = bootstrap.Joined{Err: why}
	case dissolve:
		return
	}
	n.calls = append(n.calls, c)
}

// advance delivers the request or the response of the ith call. If lost is set, the request fails instead.
func (n *bootstrapSim) advance(i int, lost bool) bool {
	if i >= len(n.calls) {
		return false
	}
	c := n.calls[i]
	f := n.hosts[c.from]
	drop := func() { n.calls = slices.Delete(slices.Clone(n.calls), i, i+1) }
	switch {
	case f.seeker == nil || f.run != c.run || (f.member != "") != isDissolve(c.effect):
		drop() // the caller is no longer waiting
	case c.response != nil:
		drop()
		f.step(c.response)
	case lost:
		drop()
		n.failCall(c, "no answer")
	case !n.serve(c):
		return false
	case c.response == nil && !c.asked:
		drop()
	}
	return true
}

// creator is a host that creates and removes networks.
var creator = identityOf("creator")

// propose applies a command to the cluster's log and reports whether it was accepted.
func (b *clusterLog) propose(c cluster.Command) bool {
	apply := func(c cluster.Command) cluster.Result {
		next, res := rules.Apply(b.log, c, b.log.Index+1)
		b.log = next
		return res
	}
	if _, known := b.log.Hosts[creator.id]; !known {
		apply(cluster.Command{Host: creator.id, Hello: &cluster.Hello{
			PublicKey: creator.key, Nonce: 1, Name: "creator", VTEP: netip.MustParseAddr("192.0.2.99"), Address: netip.MustParseAddrPort("192.0.2.99:7950"),
		}})
	}
	c.Host, c.Session, c.Request = creator.id, b.log.Hosts[creator.id].Session, b.log.Index+1
	return apply(c).Refused == nil
}

var somePool = cluster.PoolKey{Prefix: netip.MustParsePrefix("10.0.0.0/24")}

// network creates a network in the host's cluster or, if exists is false, removes it.
func (f *bootstrapHost) network(exists bool) bool {
	if f.seeker == nil || f.member == "" {
		return false
	}
	b := f.n.logOf(f.member)
	if b.log.Empty() != exists || b.log.Dissolved != "" {
		return false
	}
	if exists {
		return b.propose(cluster.Command{AttachPool: &cluster.AttachPool{Prefix: somePool.Prefix}})
	}
	return b.propose(cluster.Command{DetachPool: &cluster.DetachPool{Pool: somePool}})
}

func isDissolve(effect any) bool { _, is := effect.(dissolve); return is }

// dissolve is a pending proposal to dissolve a cluster, made by a host that has discovered another cluster. Either
// cluster may change before the proposal reaches the log.
type dissolve struct {
	own, into cluster.ID
	at        netip.AddrPort
}

func (f *bootstrapHost) meet(o *bootstrapHost) bool {
	n := f.n
	if f.seeker == nil || o.seeker == nil || n.cut[f.at][o.at] || f.member == "" || o.member == "" || f.member == o.member || len(n.calls) >= 24 {
		return false
	}
	own, other := n.logOf(f.member).log, n.logOf(o.member).log
	verdict := bootstrap.Compare(f.member, own.Empty(), o.member, other.Empty())
	back := bootstrap.Compare(o.member, other.Empty(), f.member, own.Empty())
	switch fits := map[bootstrap.Verdict]bootstrap.Verdict{bootstrap.Remain: bootstrap.Dissolve, bootstrap.Dissolve: bootstrap.Remain, bootstrap.Conflict: bootstrap.Conflict}; {
	case fits[verdict] != back:
		n.failure = fmt.Sprintf("meeting: one cluster is to %s, the other to %s", verdict, back)
	case verdict == bootstrap.Dissolve && !own.Empty():
		n.failure = "meeting: a cluster with networks is to dissolve"
	}
	if verdict != bootstrap.Dissolve {
		return true
	}
	n.calls = append(n.calls, &call{from: f.at, run: f.run, effect: dissolve{f.member, o.member, n.address(o.at)}})
	return true
}

// learn lets a host discover that its cluster has been dissolved.
func (f *bootstrapHost) learn() bool {
	if f.seeker == nil || f.member == "" {
		return false
	}
	b := f.n.logOf(f.member)
	if b.log.Dissolved == "" {
		return false
	}
	f.member, f.wrote, f.promise, f.known = "", "", bootstrap.Promise{}, b.log.Members
	f.seeker = nil
	return f.start()
}

// quiesce ends all faults and runs the hosts until they are stable. Afterward, there must be at most one cluster
// without networks, and none if another cluster has networks.
func (n *bootstrapSim) quiesce() string {
	for i := range n.cut {
		clear(n.cut[i])
	}
	for range 60 {
		for _, f := range n.hosts {
			f.start()
			f.learn()
			f.step(bootstrap.Wanted{})
			f.step(bootstrap.Tick{NextID: n.fresh()})
			for _, o := range n.hosts {
				f.meet(o)
			}
		}
		for i := 0; i < len(n.calls); {
			if !n.advance(i, false) && !n.advance(i, true) {
				i++
			}
		}
		if n.failure != "" {
			return n.failure
		}
	}
	empty, full := map[cluster.ID]bool{}, map[cluster.ID]bool{}
	for _, f := range n.hosts {
		switch {
		case f.member == "":
			return fmt.Sprintf("quiet: %s comes to no cluster\n%s", letter(f.at), n)
		case n.logOf(f.member).log.Empty():
			empty[f.member] = true
		default:
			full[f.member] = true
		}
	}
	if len(empty) > 1 || (len(empty) > 0 && len(full) > 0) {
		return fmt.Sprintf("quiet: clusters %v without networks beside %v with some\n%s", sortedKeys(empty), sortedKeys(full), n)
	}
	return ""
}
