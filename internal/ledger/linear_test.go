package ledger

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"golang.org/x/sync/semaphore"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/seed"
)

// This file checks the cluster state for linearizability under faults, against a sequential model. Each operation
// affects one of three kinds of object, and each object is checked separately:
//
//   - a single address that is leased and released;
//   - a network to which hosts attach and from which they detach;
//   - the set of blocks of one pool, in which no two held blocks may overlap.
//
// A read calls Sync and then reads the local copy. An operation without a response may have taken effect at any time
// after its call, or not at all.
type input struct {
	object string
	op     string
	host   cluster.HostID
	id     uint64       // ID of the lease or network to release
	block  netip.Prefix // block to release
}

type output struct {
	unknown bool
	id      uint64
	block   netip.Prefix
	holders string // holders of the network or address
	refused bool
}

// object is the model state of an address, a network or a set of blocks. For an address, id is the lease ID. An id of 0
// with holders means that no client has seen the ID yet.
type object struct {
	id      uint64
	holders string
	blocks  string
}

const (
	opAcquire = "take"
	opRelease = "give"
	opRead    = "look"
)

var model = porcupine.Model{
	Partition: func(history []porcupine.Operation) [][]porcupine.Operation {
		by := map[string][]porcupine.Operation{}
		for _, op := range history {
			name := op.Input.(input).object
			by[name] = append(by[name], op)
		}
		return slices.Collect(maps.Values(by))
	},
	Init: func() any { return object{} },
	Step: func(state, in, out any) (bool, any) {
		s, i, o := state.(object), in.(input), out.(output)
		switch {
		case strings.HasPrefix(i.object, "block"):
			return s.stepBlock(i, o)
		case strings.HasPrefix(i.object, "address"):
			return s.stepAddress(i, o)
		default:
			return s.stepNetwork(i, o)
		}
	},
	DescribeOperation: func(in, out any) string { return fmt.Sprintf("%+v -> %+v", in, out) },
}

// known reports whether id is consistent with the ID seen so far, and records it.
func (s object) known(id uint64) (bool, object) {
	if s.id == 0 {
		s.id = id
	}
	return s.id == id, s
}

func (s object) stepAddress(i input, o output) (bool, object) {
	free := s.holders == ""
	switch i.op {
	case opAcquire:
		switch {
		case free && o.unknown:
			return true, object{holders: string(i.host)}
		case free:
			return !o.refused, object{id: o.id, holders: string(i.host)}
		case o.unknown:
			return true, s
		case s.holders != string(i.host):
			return o.refused && o.holders == s.holders, s
		case o.refused:
			return false, s
		}
		return s.known(o.id)
	case opRelease:
		if !free && s.id == i.id {
			s = object{}
		}
		return !o.refused, s
	default:
		if free || o.holders == "" {
			return free && o.holders == "", s
		}
		ok, next := s.known(o.id)
		return ok && o.holders == s.holders, next
	}
}

func (s object) stepNetwork(i input, o output) (bool, object) {
	hosts := strings.Fields(s.holders)
	switch i.op {
	case opAcquire:
		if len(hosts) == 0 {
			return o.unknown || !o.refused, object{id: o.id, holders: string(i.host)}
		}
		if !slices.Contains(hosts, string(i.host)) {
			hosts = append(hosts, string(i.host))
			slices.Sort(hosts)
		}
		s.holders = strings.Join(hosts, " ")
		if o.unknown {
			return true, s
		}
		return s.known(o.id)
	case opRelease:
		if s.id != i.id {
			return !o.refused, s // the request targeted an earlier network with the same pools
		}
		hosts = slices.DeleteFunc(hosts, func(h string) bool { return h == string(i.host) })
		if s.holders = strings.Join(hosts, " "); len(hosts) == 0 {
			s = object{}
		}
		return !o.refused, s
	default:
		if len(hosts) == 0 || o.holders == "" {
			return len(hosts) == 0 && o.holders == "", s
		}
		ok, next := s.known(o.id)
		return ok && o.holders == s.holders, next
	}
}

func (s object) stepBlock(i input, o output) (bool, object) {
	held := strings.Fields(s.blocks)
	switch {
	case i.op == opAcquire && !o.unknown: // a block that no client knows of cannot cause a conflict
		for _, h := range held {
			if netip.MustParsePrefix(h).Overlaps(o.block) {
				return false, s
			}
		}
		held = append(held, o.block.String())
		slices.Sort(held)
	case i.op == opRelease:
		held = slices.DeleteFunc(held, func(h string) bool { return h == i.block.String() })
	}
	s.blocks = strings.Join(held, " ")
	return true, s
}

// history records all operations. Its clock counts events, because virtual time gives many events the same timestamp.
type history struct {
	mu    sync.Mutex
	clock atomic.Int64
	ops   []porcupine.Operation
}

// note runs and records an operation. If the outcome is unknown, the operation may have taken effect at any later time.
func (h *history) note(client int, in input, do func() (output, error)) output {
	call := h.clock.Add(1)
	out, err := do()
	end := h.clock.Add(1)
	if err != nil {
		if in.op == opRead {
			return out // a failed read carries no information
		}
		out, end = output{unknown: true}, math.MaxInt64
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	h.ops = append(h.ops, porcupine.Operation{ClientId: client, Input: in, Call: call, Output: out, Return: end})
	return out
}

// restartable is a host that can be restarted while clients use it.
type restartable struct {
	node  *node
	join  []string
	users *semaphore.Weighted // a reader-writer lock that, unlike a mutex, lets virtual time pass
}

// allUsers is the weight that excludes all clients of a restartable.
const allUsers = 16

// lock waits for the given share of the host, and returns the function that releases it.
func (s *restartable) lock(weight int64) (unlock func()) {
	_ = s.users.Acquire(context.Background(), weight) // fails only if the context ends
	return func() { s.users.Release(weight) }
}

func (s *restartable) restart(meanwhile func()) {
	defer s.lock(allUsers)()
	s.node.kill()
	meanwhile()
	s.node.startFast(s.join...)
}

func (s *restartable) leads() bool {
	defer s.lock(1)()
	return s.node.self.IsLeader()
}

func (s *restartable) propose(ctx context.Context, c cluster.Command) (cluster.Result, error) {
	defer s.lock(1)()
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	return s.node.Propose(ctx, c)
}

func (s *restartable) read(ctx context.Context) (*cluster.State, error) {
	defer s.lock(1)()
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	if err := s.node.Sync(ctx); err != nil {
		return nil, err
	}
	return s.node.State(), nil
}

var (
	exactPool = netip.MustParsePrefix("10.1.0.0/24")
	blockPool = netip.MustParsePrefix("10.2.0.0/22")
	netPools  = []netip.Prefix{netip.MustParsePrefix("10.3.0.0/24"), netip.MustParsePrefix("10.4.0.0/24")}
)

func key(p netip.Prefix) cluster.PoolKey { return cluster.PoolKey{Prefix: p} }

// think pauses a client between two operations, which lets virtual time pass. The few possible durations make clients
// resume at the same instant. It returns false once ctx is done.
func think(ctx context.Context, random *rand.Rand) bool {
	const step = 10 * time.Millisecond

	next := time.Now().Truncate(step).Add(time.Duration(1+random.IntN(3)) * step)
	return notify.Wait(ctx, nil, time.Until(next))
}

// client performs random host operations until ctx is done.
func (s *restartable) client(ctx context.Context, id int, h *history, random *rand.Rand) {
	host := s.node.id()
	blocks := map[netip.Prefix]uint64{}
	exact := map[netip.Addr]uint64{}
	nets := map[netip.Prefix]uint64{}
	for think(ctx, random) {
		switch random.IntN(6) {
		case 0:
			out := h.note(id, input{object: "blocks", op: opAcquire, host: host}, func() (output, error) {
				res, err := s.propose(ctx, cluster.Command{Grant: &cluster.Grant{Pool: key(blockPool), Want: 8}})
				if why := (*cluster.Refusal)(nil); errors.As(err, &why) {
					return output{refused: true}, err
				}
				return output{id: res.Lease.ID, block: res.Lease.Block}, err
			})
			if !out.unknown {
				blocks[out.block] = out.id
			}
		case 1:
			for _, block := range slices.SortedFunc(maps.Keys(blocks), netip.Prefix.Compare) {
				lease := blocks[block]
				delete(blocks, block)
				h.note(id, input{object: "blocks", op: opRelease, host: host, id: lease, block: block}, func() (output, error) {
					_, err := s.propose(ctx, cluster.Command{Release: &cluster.Release{Lease: lease}})
					return output{}, err
				})
				break
			}
		case 2, 3:
			addr := exactPool.Addr().Next().Next()
			for range random.IntN(4) {
				addr = addr.Next()
			}
			in := input{object: "address " + addr.String(), host: host}
			if lease, held := exact[addr]; held {
				delete(exact, addr)
				in.op, in.id = opRelease, lease
				h.note(id, in, func() (output, error) {
					_, err := s.propose(ctx, cluster.Command{Release: &cluster.Release{Lease: lease}})
					return output{}, err
				})
				continue
			}
			in.op = opAcquire
			out := h.note(id, in, func() (output, error) {
				res, err := s.propose(ctx, cluster.Command{GrantExact: &cluster.GrantExact{Pool: key(exactPool), Addr: addr}})
				if why := (*cluster.Refusal)(nil); errors.As(err, &why) && why.Code == cluster.Held && len(why.Holders) == 1 {
					return output{refused: true, holders: string(why.Holders[0])}, nil
				}
				return output{id: res.Lease.ID}, err
			})
			if !out.unknown && !out.refused {
				exact[addr] = out.id
			}
		case 4:
			pool := netPools[random.IntN(len(netPools))]
			in := input{object: "network " + pool.String(), host: host}
			if n, held := nets[pool]; held {
				delete(nets, pool)
				in.op, in.id = opRelease, n
				h.note(id, in, func() (output, error) {
					_, err := s.propose(ctx, cluster.Command{DetachNetwork: &cluster.DetachNetwork{Network: uint32(n)}})
					return output{}, err
				})
				continue
			}
			in.op = opAcquire
			out := h.note(id, in, func() (output, error) {
				res, err := s.propose(ctx, cluster.Command{AttachNetwork: &cluster.AttachNetwork{Pools: []cluster.PoolKey{key(pool)}}})
				return output{id: uint64(res.Network.ID)}, err
			})
			if !out.unknown {
				nets[pool] = out.id
			}
		case 5:
			s.readRandom(ctx, id, h, random)
		}
	}
}

// readRandom reads one address or network from the local copy.
func (s *restartable) readRandom(ctx context.Context, id int, h *history, random *rand.Rand) {
	if random.IntN(2) == 0 {
		pool := netPools[random.IntN(len(netPools))]
		h.note(id, input{object: "network " + pool.String(), op: opRead}, func() (output, error) {
			r, err := s.read(ctx)
			if err != nil {
				return output{}, err
			}
			n, _ := r.NetworkOf([]cluster.PoolKey{key(pool)})
			var hosts []string
			for _, id := range n.Holders {
				hosts = append(hosts, string(id))
			}
			return output{id: uint64(n.ID), holders: strings.Join(hosts, " ")}, nil
		})
		return
	}
	addr := exactPool.Addr().Next().Next()
	h.note(id, input{object: "address " + addr.String(), op: opRead}, func() (output, error) {
		r, err := s.read(ctx)
		if err != nil {
			return output{}, err
		}
		for _, l := range r.LeasesOf(key(exactPool), "") {
			if l.Block.Contains(addr) {
				return output{id: l.ID, holders: string(l.Holder)}, nil
			}
		}
		return output{}, nil
	})
}

// nemesisTime returns how long faults are injected. It is short except in nightly runs.
func nemesisTime() time.Duration {
	if os.Getenv("ISTHMUS_NIGHTLY") != "" {
		return 3 * time.Minute
	}
	return 10 * time.Second
}

func TestLinearizable(t *testing.T) {
	h := &history{}
	defer h.check(t) // The timeout of the checker needs real time.

	simulate(t, func(t *testing.T) {
		nodes, w := assembleIn(t, 5)
		var join []string
		for _, n := range nodes {
			join = append(join, n.addr.String())
		}
		for _, n := range nodes {
			for _, p := range append([]netip.Prefix{exactPool, blockPool}, netPools...) {
				n.must(attach(p.String()))
			}
		}
		ctx, cancel := context.WithTimeout(t.Context(), nemesisTime())
		defer cancel()
		var members []*restartable
		for _, n := range nodes {
			members = append(members, &restartable{node: n, join: join, users: semaphore.NewWeighted(allUsers)})
		}
		random := seed.Rand(t)

		var wg sync.WaitGroup
		for i, s := range members {
			writes := rand.New(rand.NewPCG(random.Uint64(), 0))
			wg.Go(func() { s.client(ctx, 2*i, h, writes) })

			reads := rand.New(rand.NewPCG(random.Uint64(), 0))
			wg.Go(func() {
				for think(ctx, reads) {
					s.readRandom(ctx, 2*i+1, h, reads)
				}
			})
		}
		w.injectFaults(ctx, nodes, members, random)
		wg.Wait()

		// The cluster recovers without intervention.
		awaitVoters(t, nodes, 3)
		last := nodes[0].must(attach("10.5.0.0/24"))
		for _, n := range nodes {
			n.fresh()
			n.await("it has all", func() bool { return n.State().Index >= last.Index })
			if err := rules.Check(n.State()); err != nil {
				t.Error(err)
			}
		}
	})
}

func (h *history) check(t *testing.T) {
	t.Helper()
	lost := 0
	for _, op := range h.ops {
		if op.Output.(output).unknown {
			lost++
		}
	}
	t.Logf("%d operations, of which %d have an unknown outcome", len(h.ops), lost)

	if answered := len(h.ops) - lost; answered < 500 {
		t.Errorf("only %d operations were answered", answered)
	}

	slices.SortFunc(h.ops, func(a, b porcupine.Operation) int { return cmp.Compare(a.Call, b.Call) })
	verdict, info := porcupine.CheckOperationsVerbose(model, h.ops, time.Minute)
	if verdict != porcupine.Ok {
		file, err := os.CreateTemp("", "linearizable-*.html")
		if err == nil {
			err = porcupine.Visualize(model, info, file)
			file.Close()
		}
		t.Errorf("the history is not linearizable (%s): see %s (%v)", verdict, file.Name(), err)
	}
}

// The model must reject histories that are not linearizable.
func TestModelRejectsInvalidHistories(t *testing.T) {
	a, b := cluster.HostID("a"), cluster.HostID("b")
	at := func(call, end int64, in input, out output) porcupine.Operation {
		return porcupine.Operation{Input: in, Output: out, Call: call, Return: end}
	}
	block := func(p string) netip.Prefix { return netip.MustParsePrefix(p) }
	for name, test := range map[string]struct {
		ops []porcupine.Operation
		ok  bool
	}{
		"one address, two hosts": {[]porcupine.Operation{
			at(0, 1, input{object: "address x", op: opAcquire, host: a}, output{id: 5}),
			at(2, 3, input{object: "address x", op: opAcquire, host: b}, output{id: 6}),
		}, false},
		"released in between": {[]porcupine.Operation{
			at(0, 1, input{object: "address x", op: opAcquire, host: a}, output{id: 5}),
			at(2, 3, input{object: "address x", op: opRelease, host: a, id: 5}, output{}),
			at(4, 5, input{object: "address x", op: opAcquire, host: b}, output{id: 6}),
		}, true},
		"an old read": {[]porcupine.Operation{
			at(0, 1, input{object: "address x", op: opAcquire, host: a}, output{id: 5}),
			at(2, 3, input{object: "address x", op: opRead}, output{}),
		}, false},
		"an answer that was lost": {[]porcupine.Operation{
			at(0, math.MaxInt64, input{object: "address x", op: opAcquire, host: a}, output{unknown: true}),
			at(2, 3, input{object: "address x", op: opRead}, output{}),
			at(4, 5, input{object: "address x", op: opRead}, output{id: 7, holders: "a"}),
			at(6, 7, input{object: "address x", op: opRead}, output{id: 8, holders: "a"}),
		}, false},
		"blocks overlap": {[]porcupine.Operation{
			at(0, 1, input{object: "blocks", op: opAcquire, host: a}, output{block: block("10.0.0.0/29")}),
			at(0, 1, input{object: "blocks", op: opAcquire, host: b}, output{block: block("10.0.0.0/30")}),
		}, false},
		"two networks on one pool": {[]porcupine.Operation{
			at(0, 1, input{object: "network x", op: opAcquire, host: a}, output{id: 1}),
			at(2, 3, input{object: "network x", op: opAcquire, host: b}, output{id: 2}),
		}, false},
		"a network that was dropped": {[]porcupine.Operation{
			at(0, 1, input{object: "network x", op: opAcquire, host: a}, output{id: 1}),
			at(2, 3, input{object: "network x", op: opRelease, host: a, id: 1}, output{}),
			at(4, 5, input{object: "network x", op: opAcquire, host: b}, output{id: 2}),
			at(6, 7, input{object: "network x", op: opRead}, output{id: 2, holders: "b"}),
		}, true},
	} {
		if got := porcupine.CheckOperations(model, test.ops); got != test.ok {
			t.Errorf("%s: linearizable %v", name, got)
		}
	}
}
