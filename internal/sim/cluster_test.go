package sim

import (
	"cmp"
	"crypto/ed25519"
	"crypto/sha256"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
)

// config is the initial configuration of a simulation. Its text form is the header of a recording.
type config struct {
	hosts    int        // number of machines with a host installed; two spare machines are added
	pools    []poolSpec // events refer to pools by their index
	faults   []string   // faults that may occur; see eventKinds
	mutation string     // the disabled rule, or ""
}

// poolSpec is a pool together with the mode of its network.
type poolSpec struct {
	prefix netip.Prefix
	mode   string
}

const spares = 2

func (c config) has(fault string) bool { return slices.Contains(c.faults, fault) }

func (c config) keys() map[string]string {
	var pools []string
	for _, g := range c.pools {
		pools = append(pools, g.prefix.String()+" "+g.mode)
	}
	out := map[string]string{"hosts": strconv.Itoa(c.hosts), "pools": strings.Join(pools, ", "), "faults": strings.Join(c.faults, " ")}
	if c.mutation != "" {
		out["defeated"] = c.mutation
	}
	return out
}

func configOf(keys map[string]string) (config, error) {
	c := config{faults: strings.Fields(keys["faults"]), mutation: keys["defeated"]}
	var err error
	if c.hosts, err = strconv.Atoi(keys["hosts"]); err != nil {
		return c, fmt.Errorf("parse hosts: %w", err)
	}
	for s := range strings.SplitSeq(keys["pools"], ", ") {
		prefix, mode, _ := strings.Cut(s, " ")
		p, err := netip.ParsePrefix(prefix)
		if err != nil {
			return c, fmt.Errorf("parse pools: %w", err)
		}
		c.pools = append(c.pools, poolSpec{p, mode})
	}
	return c, nil
}

// simCluster is a simulated cluster, consisting of the machines, the log and the network between them.
type simCluster struct {
	config
	machines []*machine
	log      *cluster.State
	raft     uint64 // latest Raft index
	// past contains every cluster state since the last rebuild, oldest first. The local copy of each host is one of
	// them.
	past           []*cluster.State
	net            []message
	cut            [][]bool // partitions between machines; the last index stands for the log
	keys           []cluster.PoolKey
	runs           uint64
	identityCount  int // number of identities created
	identities     []cluster.HostID
	empty          *cluster.State
	initialEntries int  // number of initial entries of past that are never lost
	logDamaged     bool // the log has been truncated or rebuilt
	ops            weightedOps
	largestPool    int            // size of the largest pool
	tally          map[string]int // counts what has occurred, to verify coverage
	failure        string         // a violation that was detected during a step
	checked        *cluster.State
}

// message is a command in flight to the log, or a response in flight to a host.
type message struct {
	answer  bool
	kind    string
	machine int
	run     uint64
	seq     uint64 // identifies the client's attempt that a response belongs to
	cmd     cluster.Command
	res     cluster.Result
}

const inFlight = 10

func newSimCluster(c config) *simCluster {
	s := &simCluster{config: c, log: rules.New(), empty: rules.New(), tally: map[string]int{}, ops: c.weights(nil)}
	for i := range c.hosts + spares {
		b := &machine{sim: s, index: i}
		hw := sha256.Sum256([]byte("machine " + letter(i)))
		b.machine = cluster.Machine{ID: fmt.Sprintf("%x", hw[:4]), UUID: fmt.Sprintf("%x", hw[4:8]), MAC: fmt.Sprintf("02:00:00:00:00:%02x", i)}
		vtep := netip.AddrFrom4([4]byte{192, 0, 2, byte(i + 1)})
		b.vtep, b.address = vtep, netip.AddrPortFrom(vtep, 7950)
		if i < c.hosts {
			s.install(b)
			b.on = true
		}
		s.machines = append(s.machines, b)
	}
	s.cut = make([][]bool, len(s.machines)+1)
	for i := range s.cut {
		s.cut[i] = make([]bool, len(s.machines)+1)
	}
	// A passive host holds the networks so that they are never removed.
	keeper := identityOf("keeper")
	s.apply(cluster.Command{Bootstrap: &cluster.Bootstrap{Cluster: "00000000c0ffee00"}})
	session := s.apply(cluster.Command{Host: keeper.id, Hello: &cluster.Hello{
		PublicKey: keeper.key, Nonce: 1, Name: "keeper", VTEP: netip.MustParseAddr("192.0.2.250"),
		Address: netip.MustParseAddrPort("192.0.2.250:7950"), Machine: cluster.Machine{ID: "keeper"},
	}}).Index
	request := uint64(0)
	do := func(cmd cluster.Command) {
		request++
		cmd.Host, cmd.Session, cmd.Request = keeper.id, session, request
		if res := s.apply(cmd); res.Refused != nil {
			panic(fmt.Sprintf("make the networks: %v", res.Refused))
		}
	}
	for _, g := range c.pools {
		key := cluster.PoolKey{Prefix: g.prefix}
		s.keys = append(s.keys, key)
		s.largestPool = max(s.largestPool, 1<<(32-g.prefix.Bits()))
		do(cluster.Command{AttachPool: &cluster.AttachPool{Prefix: g.prefix}})
		do(cluster.Command{AttachNetwork: &cluster.AttachNetwork{Pools: []cluster.PoolKey{key}, Def: cluster.Definition{Mode: g.mode}}})
	}
	s.initialEntries = len(s.past)
	return s
}

// identity is the ID and public key of a host. The private key is not needed here.
type identity struct {
	id  cluster.HostID
	key ed25519.PublicKey
}

func identityOf(name string) identity {
	seed := sha256.Sum256([]byte(name))
	key := ed25519.NewKeyFromSeed(seed[:]).Public().(ed25519.PublicKey)
	return identity{cluster.HostIDOf(key), key}
}

// apply appends a command to the log and applies it.
func (s *simCluster) apply(c cluster.Command) cluster.Result {
	s.raft++
	next, res := rules.Apply(s.log, c, s.raft)
	s.log = next
	s.past = append(s.past, next)
	return res
}

func (s *simCluster) poolSpec(key cluster.PoolKey) poolSpec {
	return s.pools[slices.Index(s.keys, key)]
}

// send adds a message to the network. The message is lost if the network is full.
func (s *simCluster) send(m message) {
	if len(s.net) < inFlight {
		s.net = append(s.net, m)
	}
}

// reaches reports whether two machines can communicate.
func (s *simCluster) reaches(a, b int) bool { return !s.cut[a][b] }

func (s *simCluster) reachesLog(a int) bool { return !s.cut[a][len(s.machines)] }

// deliver delivers the nth in-flight message of the given kind and machine. If again is set, a duplicate stays in
// flight.
func (s *simCluster) deliver(kind string, at, n int, again bool) bool {
	i := s.find(kind, at, n)
	if i < 0 || !s.reachesLog(at) {
		return false
	}
	m := s.net[i]
	if again && m.answer {
		return false // Responses arrive on a connection and cannot be duplicated.
	}
	if !again {
		s.net = slices.Delete(slices.Clone(s.net), i, i+1)
	}
	if m.answer {
		s.machines[at].handleResponse(m)
		return true
	}
	res := s.commit(m)
	s.send(message{answer: true, kind: "answer", machine: m.machine, run: m.run, seq: m.seq, res: res, cmd: m.cmd})
	return true
}

func (s *simCluster) find(kind string, at, n int) int {
	for i, m := range s.net {
		if m.machine == at && m.kind == kind {
			if n == 0 {
				return i
			}
			n--
		}
	}
	return -1
}

// nth is the inverse of find.
func (s *simCluster) nth(i int) int {
	n := 0
	for _, m := range s.net[:i] {
		if m.machine == s.net[i].machine && m.kind == s.net[i].kind {
			n++
		}
	}
	return n
}

// commit handles a command as the leader would.
func (s *simCluster) commit(m message) cluster.Result {
	c := m.cmd
	if c.Hello != nil {
		// The leader first contacts the host's registered address. If a run with the same identity is alive there, a
		// new Hello must not end its session.
		if h, ok := s.log.Hosts[c.Host]; ok && h.Session != 0 && h.Nonce != c.Hello.Nonce && s.mutation != "clone check" {
			for _, b := range s.machines {
				if b.address == h.Address && b.run != nil && b.run.nonce == h.Nonce && b.id == c.Host && s.reachesLog(b.index) {
					s.tally["hello refused: alive"]++
					return cluster.Result{Refused: cluster.Refuse(cluster.Clone, "host %s is alive elsewhere", h.Name)}
				}
			}
		}
	}
	c = s.alter(c)
	before := s.log
	undo := s.mutateState(c)
	res := s.apply(c)
	undo()
	s.checkTransition(before, c, res)
	if why := res.Refused; why != nil {
		s.tally[kindOfCommand(c)+" refused: "+string(why.Code)]++
	} else {
		s.tally[kindOfCommand(c)]++
	}
	return res
}

// checkTransition checks the invariants on state transitions for one log entry. A lease may end only through its holder
// or the holder's removal (I4), and a removed host never returns (I5).
func (s *simCluster) checkTransition(before *cluster.State, c cluster.Command, res cluster.Result) {
	if s.mutation != "" {
		return // A mutation is detected by the duplicate address that it causes.
	}
	for id, l := range before.Leases.All() {
		if still := s.log.Leases.Has(id); still {
			continue
		}
		switch {
		case c.Release != nil && c.Release.Lease == id && c.Host == l.Holder && c.Session == before.Hosts[c.Host].Session:
		case c.Forget != nil && c.Forget.Host == l.Holder:
		case c.Confirm != nil && c.Host == l.Holder && before.Hosts[c.Host].Tombstone:
		case c.Leave != nil && c.Host == l.Holder:
		default:
			s.fail("I4: lease %d of %s ended by %+v", id, before.HostName(l.Holder), c)
		}
	}
	for id, h := range before.Hosts {
		if now, ok := s.log.Hosts[id]; h.Tombstone && (!ok || !now.Tombstone || now.Session != 0) {
			s.fail("I5: host %s was forgotten and came back", h.Name)
		}
	}
}

func (s *simCluster) fail(format string, args ...any) {
	if s.failure == "" {
		s.failure = fmt.Sprintf(format, args...)
	}
}

// violation checks all invariants. It runs after every step.
func (s *simCluster) violation() string {
	if s.failure != "" {
		return s.failure
	}
	if s.checked != s.log {
		s.checked = s.log
		if err := rules.Check(s.log); err != nil {
			return "I1, I2, I5: " + err.Error()
		}
	}
	if why := s.duplicate(); why != "" {
		return why
	}
	if s.mutation == "" {
		for _, b := range s.machines {
			if why := s.checkOwnership(b); why != "" {
				return why
			}
		}
	}
	return ""
}

type poolAddr struct {
	key  cluster.PoolKey
	addr netip.Addr
}

// duplicate looks for an address that two reachable endpoints use (I6).
func (s *simCluster) duplicate() string {
	var seen [16]poolAddr
	var where [16]int
	n := 0
	for _, b := range s.machines {
		for _, c := range b.containers {
			if !c.attached || !b.on || !s.isAccepted(b, c.key) {
				continue
			}
			p := poolAddr{c.key, c.addr}
			for i := range n {
				if seen[i] == p {
					return fmt.Sprintf("I6: %s is used on %s and on %s", c.addr, letter(where[i]), letter(b.index))
				}
			}
			if n < len(seen) {
				seen[n], where[n] = p, b.index
				n++
			}
		}
	}
	return ""
}

// isAccepted reports whether other hosts accept the traffic that a machine sends into a network. In a VXLAN network,
// hosts that the cluster state does not admit are fenced by their VTEP. On a plain LAN, all traffic is accepted.
func (s *simCluster) isAccepted(b *machine, key cluster.PoolKey) bool {
	if s.poolSpec(key).mode != "vxlan" {
		return true
	}
	h, ok := s.log.Hosts[b.id]
	return ok && !h.Tombstone && (h.Session != 0 || s.mutation == "rebuild fence")
}

// checkOwnership checks invariant I3 for a machine whose disk was neither rolled back nor cloned. Every active block
// must be leased to the host, and every attached container must use an address in such a block.
func (s *simCluster) checkOwnership(b *machine) string {
	if !b.installed || b.staleDisk || s.logDamaged || b.gone {
		return ""
	}
	if h, ok := s.log.Hosts[b.id]; ok && h.Tombstone {
		return ""
	}
	for key, stored := range b.disk.lease.Pools {
		for id, block := range stored.Blocks {
			l, ok := s.log.Leases.Get(id), s.log.Leases.Has(id)
			switch {
			case block.Draining:
			case !ok || l.Holder != b.id || l.Pool != key || l.Block != block.Prefix:
				return fmt.Sprintf("I3: %s keeps block %s of lease %d, which the registry has as %+v", letter(b.index), block.Prefix, id, l)
			default:
				for _, a := range l.Without {
					if block.Covers(a) {
						return fmt.Sprintf("I3: %s keeps %s of lease %d, which it gave back", letter(b.index), a, id)
					}
				}
			}
		}
	}
next:
	for _, c := range b.containers {
		if !c.attached {
			continue
		}
		if stored, ok := b.disk.lease.Pools[c.key]; ok {
			for _, block := range stored.Blocks {
				if !block.Draining && block.Covers(c.addr) {
					continue next
				}
			}
		}
		return fmt.Sprintf("I3: %s uses %s outside of its blocks", letter(b.index), c.addr)
	}
	return ""
}

// String returns the complete state in a deterministic order.
func (s *simCluster) String() string {
	var w strings.Builder
	r := s.log
	fmt.Fprintf(&w, "registry: gen %d index %d offset %d\n", r.Gen, r.Index, r.Offset)
	for _, id := range sortedKeys(r.Hosts) {
		h := r.Hosts[id]
		fmt.Fprintf(&w, "  host %s (%s): session %d nonce %d gen %d", h.Name, id.Short(), h.Session, h.Nonce, h.Gen)
		if h.Tombstone {
			fmt.Fprint(&w, " forgotten")
		}
		fmt.Fprintln(&w)
	}
	for _, id := range sortedKeys(maps.Collect(r.Leases.All())) {
		l := r.Leases.Get(id)
		fmt.Fprintf(&w, "  lease %d: %s of %s without %v\n", id, l.Block, r.HostName(l.Holder), l.Without)
	}
	for _, b := range s.machines {
		if !b.installed {
			continue
		}
		fmt.Fprintf(&w, "%s: identity %s, on %v, gone %v, older disk %v, stored session %d, forgotten %v\n", letter(b.index), b.id.Short(), b.on, b.gone, b.staleDisk, b.disk.session, b.disk.forgotten)
		if b.disk.copy != nil {
			fmt.Fprintf(&w, "  stored copy: gen %d index %d\n", b.disk.copy.Gen, b.disk.copy.Index)
		}
		for _, key := range s.keys {
			stored, ok := b.disk.lease.Pools[key]
			if !ok {
				continue
			}
			for _, id := range sortedKeys(stored.Blocks) {
				k := stored.Blocks[id]
				fmt.Fprintf(&w, "  block %d: %s draining %v exact %v holes %v\n", id, k.Prefix, k.Draining, k.Exact, k.Holes)
			}
			for _, a := range sortedAddrs(stored.Used) {
				fmt.Fprintf(&w, "  used %s\n", a)
			}
		}
		for _, c := range b.containers {
			fmt.Fprintf(&w, "  container %s attached %v\n", c.addr, c.attached)
		}
		if r := b.run; r != nil {
			fmt.Fprintf(&w, "  run %d: session %d, copy gen %d index %d, suspect %q, refused %q, steps %d, queue %d\n",
				r.number, r.session, r.copy.Gen, r.copy.Index, cmp.Or(r.keeper.UntrustedReason(), r.suspect), r.refused, len(r.steps), len(r.queue))
			for _, id := range sortedKeys(r.keeper.Outstanding) {
				fmt.Fprintf(&w, "  waits for %s %d\n", kindOfCommand(r.keeper.Outstanding[id]), id)
			}
		}
	}
	for _, m := range s.net {
		fmt.Fprintf(&w, "on its way: %s of %s run %d session %d request %d index %d\n", m.kind, letter(m.machine), m.run, m.cmd.Session, m.cmd.Request, m.res.Index)
	}
	return w.String()
}

func sortedAddrs[V any](m map[netip.Addr]V) []netip.Addr {
	return slices.SortedFunc(maps.Keys(m), netip.Addr.Compare)
}
