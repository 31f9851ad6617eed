package sim

import (
	"math/rand/v2"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rules"
)

// eventKind describes one kind of event: the fields of its text form, its relative probability, the fault that enables
// it ("" for normal operation), and its effect.
type eventKind struct {
	fields string
	weight int
	fault  string
	do     func(s *simCluster, e event) bool
}

// on adapts a method of machine to the do function of an eventKind.
func on(do func(*machine) bool) func(*simCluster, event) bool {
	return func(s *simCluster, e event) bool { return do(s.machines[e.who]) }
}

func onN(do func(*machine, int) bool) func(*simCluster, event) bool {
	return func(s *simCluster, e event) bool { return do(s.machines[e.who], e.n) }
}

func on2(do func(*machine, *machine) bool) func(*simCluster, event) bool {
	return func(s *simCluster, e event) bool { return do(s.machines[e.who], s.machines[e.whom]) }
}

// eventKinds contains all events, by the name that they have in traces. The methods that implement them describe their
// effects.
var eventKinds = map[string]eventKind{
	// The plugin and its ledger client.
	"start":     {"who", 20, "", on((*machine).start)},
	"ask":       {"who whom", 14, "", on2((*machine).queryWitness)},
	"settle":    {"who", 14, "", on((*machine).finishStartupCheck)},
	"hello":     {"who", 24, "", on((*machine).hello)},
	"speak":     {"who", 60, "", on((*machine).sendNext)},
	"retry":     {"who", 6, "", on((*machine).retry)},
	"give-up":   {"who", 3, "", on((*machine).giveUp)},
	"flush":     {"who", 90, "", on((*machine).flush)},
	"follow":    {"who n", 30, "", onN((*machine).follow)},
	"reconcile": {"who", 30, "", on((*machine).reconcile)},
	"save":      {"who", 6, "", on((*machine).save)},
	"hear":      {"who whom", 12, "", on2((*machine).receiveClaims)},

	// Docker's calls and block management. The value n selects a pool, or an item such as an address or a container.
	"run":    {"who n", 70, "", onN((*machine).startContainer)},
	"run-at": {"who n", 14, "", func(s *simCluster, e event) bool { return s.machines[e.who].startAt(e.n/perPool, e.n%perPool) }},
	"stop":   {"who n", 34, "", onN((*machine).stop)},
	"sweep":  {"who", 4, "", on((*machine).sweep)},
	"grow":   {"who n", 16, "", func(s *simCluster, e event) bool { return s.machines[e.who].requestBlock(e.n/perPool, e.n%perPool) }},
	"want":   {"who n", 9, "", func(s *simCluster, e event) bool { return s.machines[e.who].requestExact(e.n/perPool, e.n%perPool) }},
	"drain":  {"who n", 36, "", onN((*machine).drain)},
	"carve":  {"who n", 14, "", func(s *simCluster, e event) bool { return s.machines[e.who].drainAddress(e.n/perPool, e.n%perPool) }},
	"remind": {"who", 16, "", on((*machine).resendRelease)},

	// The network.
	"deliver": {"what who n", 130, "", func(s *simCluster, e event) bool { return s.deliver(e.what, e.who, e.n, false) }},
	"repeat":  {"what who n", 30, "", func(s *simCluster, e event) bool { return s.deliver(e.what, e.who, e.n, true) }},
	"lose":    {"what who n", 10, "", (*simCluster).lose},
	"cut":     {"who whom", 2, "cut", func(s *simCluster, e event) bool { return s.partition(e.who, e.whom, true) }},
	"mend":    {"who whom", 4, "cut", func(s *simCluster, e event) bool { return s.partition(e.who, e.whom, false) }},

	// Machine faults.
	"crash":    {"who", 8, "crash", on((*machine).crash)},
	"off":      {"who", 2, "crash", on((*machine).powerOff)},
	"on":       {"who", 12, "crash", on((*machine).powerOn)},
	"snapshot": {"who", 2, "rollback", on((*machine).snapshot)},
	"set-back": {"who", 5, "rollback", func(s *simCluster, e event) bool { return s.machines[e.who].rollback(false) }},
	"restore":  {"who", 5, "rollback", func(s *simCluster, e event) bool { return s.machines[e.who].rollback(true) }},
	"clone":    {"who whom", 4, "clone", on2((*machine).clone)},
	"reset":    {"who", 4, "forget", on((*machine).reset)},
	"bury":     {"who", 1, "forget", on((*machine).destroy)},

	// Faults of the log. The value n is the number of entries that are lost.
	"amnesia": {"n", 2, "amnesia", (*simCluster).truncateLog},
	"rebuild": {"who", 2, "rebuild", on((*machine).rebuild)},

	// Operator commands. The value n is the index of a host identity, in order of creation.
	"forget":  {"who n", 8, "forget", func(s *simCluster, e event) bool { return s.machines[e.who].forget(e.n, false) }},
	"dead":    {"who n", 8, "forget", func(s *simCluster, e event) bool { return s.machines[e.who].forget(e.n, true) }},
	"confirm": {"who", 12, "forget", on((*machine).confirm)},
	"leave":   {"who", 6, "forget", on((*machine).leave)},
}

// perPool is the number of values of n per pool. An event addresses item n%perPool of pool n/perPool.
const perPool = 32

var allEventFields = func() eventFields {
	out := eventFields{}
	for _, all := range []map[string]eventKind{eventKinds, bootstrapEventKinds} {
		for op, h := range all {
			out[op] = h.fields
		}
	}
	return out
}()

// weightedOps contains the operations that a config allows, with their cumulative weights.
type weightedOps struct {
	ops        []string
	cumulative []int
}

// weights returns the weighted operations of a config. Operations in likely are three times as probable as usual, or a
// third as probable if they are prefixed with a minus sign.
func (c config) weights(likely []string) weightedOps {
	var d weightedOps
	sum := 0
	for _, op := range sortedKeys(eventKinds) {
		h := eventKinds[op]
		if h.fault != "" && !c.has(h.fault) {
			continue
		}
		switch {
		case slices.Contains(likely, op):
			sum += 3 * h.weight
		case slices.Contains(likely, "-"+op):
			sum += (h.weight + 2) / 3
		default:
			sum += h.weight
		}
		d.ops, d.cumulative = append(d.ops, op), append(d.cumulative, sum)
	}
	return d
}

func (d weightedOps) pick(rng *rand.Rand) string {
	i, _ := slices.BinarySearch(d.cumulative, rng.IntN(d.cumulative[len(d.cumulative)-1])+1)
	return d.ops[i]
}

func (s *simCluster) draw(rng *rand.Rand) event {
	e := event{op: s.ops.pick(rng)}
	switch e.op {
	case "deliver", "repeat", "lose":
		if len(s.net) == 0 {
			return e
		}
		i := rng.IntN(len(s.net))
		e.what, e.who, e.n = s.net[i].kind, s.net[i].machine, s.nth(i)
		return e
	case "cut", "mend":
		e.who, e.whom = rng.IntN(len(s.machines)+1), rng.IntN(len(s.machines)+1)
		return e
	}
	e.who, e.whom = rng.IntN(len(s.machines)), rng.IntN(len(s.machines))
	switch e.op {
	case "bury":
		if rng.IntN(8) > 0 {
			e.op = "off" // Permanent loss of a machine should be rare.
		}
	case "follow":
		e.n = rng.IntN(2)
	case "run":
		e.n = rng.IntN(len(s.pools))
	case "run-at", "want", "carve", "grow":
		e.n = rng.IntN(len(s.pools))*perPool + rng.IntN(s.largestPool)
	case "amnesia":
		e.n = 1 + rng.IntN(6)
	case "stop":
		e.n = rng.IntN(1 + len(s.machines[e.who].containers))
	case "drain":
		n := 1
		for _, stored := range s.machines[e.who].disk.lease.Pools {
			n += len(stored.Blocks)
		}
		e.n = rng.IntN(n)
	case "forget", "dead":
		e.n = rng.IntN(len(s.identities))
	}
	return e
}

func (s *simCluster) do(e event) bool {
	h, ok := eventKinds[e.op]
	isDisabled := h.fault != "" && !s.has(h.fault)
	if !ok || isDisabled || e.who >= len(s.cut) || e.whom >= len(s.cut) {
		return false
	}
	if e.op != "cut" && e.op != "mend" && (e.who >= len(s.machines) || e.whom >= len(s.machines)) {
		return false
	}
	return h.do(s, e)
}

func (s *simCluster) lose(e event) bool {
	i := s.find(e.what, e.who, e.n)
	if i >= 0 {
		s.net = slices.Delete(slices.Clone(s.net), i, i+1)
	}
	return i >= 0
}

// crash stops the plugin. Containers keep running.
func (b *machine) crash() bool {
	if b.run == nil {
		return false
	}
	b.run = nil
	return true
}

// powerOff cuts the power. After powerOn, Docker restarts the containers, but they are not yet attached to their
// networks.
func (b *machine) powerOff() bool {
	if !b.on {
		return false
	}
	b.on, b.run = false, nil
	b.containers = slices.Clone(b.containers)
	for i := range b.containers {
		b.containers[i].attached = false
	}
	return true
}

func (b *machine) powerOn() bool {
	if b.on || b.gone || !b.installed {
		return false
	}
	b.on = true
	return true
}

// destroy removes a machine permanently.
func (b *machine) destroy() bool {
	if b.gone || !b.installed {
		return false
	}
	b.powerOff()
	b.gone = true
	return true
}

func (b *machine) snapshot() bool {
	if !b.installed {
		return false
	}
	i := b.image.clone()
	b.snap = &i
	return true
}

// rollback restores the machine from its snapshot. If state is set, it restores only the plugin's state, and the
// containers keep running.
func (b *machine) rollback(state bool) bool {
	if b.snap == nil || b.run != nil || (b.on && !state) || b.snap.id != b.id {
		return false
	}
	i := b.snap.clone()
	b.snap = nil
	if state {
		i.containers = b.containers
	}
	for k := range i.containers {
		i.containers[k].attached = i.containers[k].attached && state
	}
	b.image, b.staleDisk = i, true
	return true
}

// clone copies a machine's disk to an empty machine.
func (b *machine) clone(to *machine) bool {
	if !b.installed || to.installed || to.gone {
		return false
	}
	to.image = b.image.clone()
	for k := range to.containers {
		to.containers[k].attached = false
	}
	to.installed, to.staleDisk, to.on = true, true, true
	return true
}

// reset deletes the plugin's state and detaches its containers.
func (b *machine) reset() bool {
	if b.run != nil || !b.on || !b.installed {
		return false
	}
	b.sim.install(b)
	return true
}

// partition creates or heals a partition between two machines, or between a machine and the log.
func (s *simCluster) partition(a, b int, apart bool) bool {
	if a == b || s.cut[a][b] == apart {
		return false
	}
	s.cut[a][b], s.cut[b][a] = apart, apart
	return true
}

// truncateLog silently drops the latest entries of the log.
func (s *simCluster) truncateLog(e event) bool {
	if e.n <= 0 || len(s.past)-e.n < s.initialEntries {
		return false
	}
	s.past = slices.Clone(s.past[:len(s.past)-e.n])
	s.log = s.past[len(s.past)-1]
	s.raft -= uint64(e.n)
	s.logDamaged = true
	return true
}

// rebuild simulates the loss of the log, and rebuilds the cluster state from the copies and claims of the reachable
// hosts.
func (b *machine) rebuild() bool {
	if b.run == nil {
		return false
	}
	s := b.sim
	base, gen := s.empty, uint64(0)
	var claims []rules.HostClaims
	for _, o := range s.machines {
		if o.run == nil || (o != b && !s.reaches(b.index, o.index)) || o.disk.forgotten {
			continue
		}
		if newer(o.run.copy, base) {
			base = o.run.copy
		}
		gen = max(gen, o.run.copy.Gen)
		h, ok := o.run.copy.Hosts[o.id]
		if !ok {
			h = cluster.Host{ID: o.id, Name: o.name(), PublicKey: o.key, VTEP: o.vtep, Address: o.address, Machine: o.machine}
		}
		claims = append(claims, rules.HostClaims{Host: h, Claims: o.run.keeper.Claims()})
	}
	if base.Cluster == "" {
		return false
	}
	next, _ := rules.Renew(base, gen+1, claims)
	s.log, s.past, s.raft, s.initialEntries, s.logDamaged = s.empty, nil, 1, 1, true
	if res := s.apply(cluster.Command{Rebuild: &cluster.Rebuild{State: next}}); res.Refused != nil {
		s.fail("rebuild: refused: %s", res.Refused.Text)
	}
	return true
}
