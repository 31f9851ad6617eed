package sim

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

// machine is a physical or virtual machine. Its installation can be cloned to another machine.
type machine struct {
	sim     *simCluster
	index   int
	machine cluster.Machine
	vtep    netip.Addr
	address netip.AddrPort

	image
	installed bool
	on        bool   // powered on
	gone      bool   // permanently destroyed
	staleDisk bool   // the disk was rolled back or cloned from another machine
	snap      *image // the most recent snapshot
	run       *run   // the running plugin, or nil
}

// image is the content of a machine snapshot.
type image struct {
	identity
	disk       disk
	containers []container
}

func (i image) clone() image {
	i.disk.lease = i.disk.lease.Clone()
	i.containers = slices.Clone(i.containers)
	return i
}

// disk is the state that the plugin stores.
type disk struct {
	lease     lease.Disk
	session   uint64          // session of the latest acknowledged Hello
	machine   cluster.Machine // the machine that sent that Hello
	copy      *cluster.State  // copy of the cluster state, written occasionally
	forgotten bool            // this identity was removed from the cluster
	leaving   bool            // the host has released everything in order to leave
}

// claims returns the claims of the active blocks.
func (d disk) claims() []cluster.Claim {
	stored := d.lease.Clone()
	return lease.Load("", stored).Claims()
}

// container is a Docker container. It outlives the plugin.
type container struct {
	key      cluster.PoolKey
	addr     netip.Addr
	attached bool // its endpoint is connected to the network
}

// run is the in-memory state of one run of the plugin, which a crash loses.
type run struct {
	number        uint64
	nonce         uint64
	keeper        *lease.Keeper
	steps         []step // steps that have not been written to disk yet
	copy          *cluster.State
	queried       []bool           // machines that have acted as a witness
	witnessStates []*cluster.State // the cluster state that each witness reported from
	witness       cluster.PeerReport
	suspect       string
	session       uint64
	distrusted    bool
	refused       cluster.Code    // why the last Hello failed
	queue         []lease.Message // commands to send, one at a time
	out           *attempt
	seq           uint64
	claims        [][]cluster.Claim // gossiped claims, by machine
	claimOwners   []cluster.HostID  // the host that published each of those lists
}

// step is a step of the lease.Keeper that is waiting to be written to disk.
type step struct {
	lease.Step
	start      *container // the container that is waiting for the address
	reconciles bool       // the step is from Keeper.Reconcile
}

// noon is the constant time that is passed to the keeper. Time has no effect on safety.
var noon = time.Unix(0, 0)

// install gives the machine a new host identity and an empty disk.
func (s *simCluster) install(b *machine) {
	s.identityCount++
	b.image = image{identity: identityOf(fmt.Sprint("host ", s.identityCount))}
	s.identities = append(s.identities, b.id)
	b.installed, b.staleDisk = true, false
}

func (b *machine) name() string { return "host-" + letter(b.index) }

// queueStep queues a step of the keeper for writing to disk.
func (b *machine) queueStep(st lease.Step, start *container) {
	if len(st.Send) > 0 && b.sim.sendsEarly(st.Send[0]) {
		for _, c := range st.Send {
			b.enqueue(c)
		}
		st.Send = nil
	}
	b.run.steps = append(b.run.steps, step{Step: st, start: start})
}

// write executes a step. It writes to the disk, updates the keeper, sends the commands, and detaches the containers
// whose addresses were lost.
func (b *machine) write(st lease.Step) {
	b.disk.lease.Apply(st.Writes)
	b.run.keeper.Done(st, nil)
	for _, c := range st.Send {
		b.enqueue(c)
	}
	for _, a := range st.Lost {
		b.detach(a.Pool, a.Addr)
	}
}

func (b *machine) detach(key cluster.PoolKey, a netip.Addr) {
	if b.sim.mutation == "lost" {
		return
	}
	b.sim.tally["lost"]++
	b.containers = slices.DeleteFunc(slices.Clone(b.containers), func(c container) bool { return c.key == key && c.addr == a })
}

// flush executes the oldest queued step.
func (b *machine) flush() bool {
	r := b.run
	if r == nil || len(r.steps) == 0 {
		return false
	}
	st := r.steps[0]
	r.steps = r.steps[1:]
	b.write(st.Step)
	if st.reconciles {
		for _, key := range b.sim.keys {
			for _, a := range r.keeper.Pool(key).Uncovered() {
				b.detach(key, a)
			}
		}
	}
	if st.start != nil {
		c := *st.start
		c.attached = r.keeper.UntrustedReason() == ""
		b.containers = append(slices.Clone(b.containers), c)
		b.sim.tally["container"]++
	}
	b.updateTrust()
	return true
}

// start starts the plugin.
func (b *machine) start() bool {
	s := b.sim
	if !b.on || !b.installed || b.run != nil {
		return false
	}
	s.runs++
	stored := b.disk.lease.Clone()
	if s.mutation == "readopt and session" {
		for _, stored := range stored.Pools {
			for id, block := range stored.Blocks {
				block.Draining = false
				stored.Blocks[id] = block
			}
		}
	}
	r := &run{
		number: s.runs, nonce: s.runs, keeper: lease.Load(b.id, stored), copy: b.disk.copy,
		queried: make([]bool, len(s.machines)), witnessStates: make([]*cluster.State, len(s.machines)), claims: make([][]cluster.Claim, len(s.machines)), claimOwners: make([]cluster.HostID, len(s.machines)),
	}
	r.keeper.Request = s.runs * 1000
	b.run = r
	if r.copy == nil {
		r.copy = s.empty
	}
	b.recordGeneration(r.copy.Gen)
	if s.has("strict") {
		r.suspect = "strict"
	}
	if otherMachine(b.disk.machine, b.machine) && s.mutation != "machine check" {
		r.suspect = "another machine"
	}
	// Running containers are the source of truth for the addresses in use.
	for _, c := range b.containers {
		if s.mutation == "adopt and store" {
			break
		}
		if st, ok := r.keeper.Adopt(c.key, c.addr, "", noon); ok {
			b.write(st)
		}
	}
	b.updateTrust()
	return true
}

// otherMachine reports whether two machines differ in any identifier that is known for both.
func otherMachine(a, b cluster.Machine) bool {
	differ := func(x, y string) bool { return x != "" && y != "" && x != y }
	return differ(a.ID, b.ID) || differ(a.UUID, b.UUID) || differ(a.MAC, b.MAC)
}

// queryWitness asks another host what its copy of the cluster state says about this host.
func (b *machine) queryWitness(from *machine) bool {
	r, o := b.run, from.run
	if r == nil || o == nil || b == from || r.queried[from.index] || r.keeper.Confirmed || !b.sim.reaches(b.index, from.index) {
		return false
	}
	r.queried[from.index], r.witnessStates[from.index] = true, o.copy
	if b.sim.mutation == "witness" || b.id == from.id {
		return true
	}
	c := o.copy
	w := cluster.PeerReport{Cluster: c.Cluster, Gen: c.Gen, Index: c.Index, Host: c.Hosts[b.id]}
	for _, l := range c.Leases.All() {
		if l.Holder == b.id {
			w.Leases = append(w.Leases, l)
		}
	}
	slices.SortFunc(w.Leases, func(a, b cluster.Lease) int { return cmp.Compare(a.ID, b.ID) })
	if cmp.Or(cmp.Compare(w.Gen, r.witness.Gen), cmp.Compare(w.Index, r.witness.Index)) >= 0 {
		r.witness = w
	}
	switch {
	case r.suspect != "":
	case w.Host.Tombstone:
		r.suspect = "forgotten according to another host"
	case w.Host.Session > b.disk.session:
		r.suspect = "another host knows a later run"
	}
	b.updateTrust()
	return true
}

// finishStartupCheck completes the startup check once all reachable hosts have been queried.
func (b *machine) finishStartupCheck() bool {
	r := b.run
	if r == nil || r.keeper.BootChecked {
		return false
	}
	for _, o := range b.sim.machines {
		if o != b && o.run != nil && b.sim.reaches(b.index, o.index) && !r.queried[o.index] {
			return false
		}
	}
	if b.staleDisk && b.sim.mutation != "witness" && !b.rollbackDetectable() {
		return false
	}
	r.keeper.ApplyBoot(cluster.Boot{Settled: true, Suspect: r.suspect, PeerReport: r.witness})
	b.updateTrust()
	return true
}

// rollbackDetectable reports whether a witness could reveal every lease that has ended since the state on disk. The
// simulation assumes that a rolled-back host starts only in that case. This is an assumption about the environment, not
// a rule, because without STRICT_BOOT the host has no way to detect the rollback otherwise.
func (b *machine) rollbackDetectable() bool {
	if b.sim.has("strict") {
		return true
	}
	for _, m := range b.sim.net {
		if m.cmd.Host == b.id && m.cmd.Release != nil && m.run != b.run.number {
			return false
		}
	}
	seen := func(id uint64, a netip.Addr) bool {
		for _, o := range b.sim.machines {
			if said := b.run.witnessStates[o.index]; said != nil && o.id != b.id && said.Index >= id {
				l, ok := said.Leases.Get(id), said.Leases.Has(id)
				if !ok || l.Holder != b.id || (a.IsValid() && !l.Covers(a)) {
					return true
				}
			}
		}
		return false
	}
	for _, stored := range b.disk.lease.Pools {
		for id, block := range stored.Blocks {
			l, ok := b.sim.log.Leases.Get(id), b.sim.log.Leases.Has(id)
			ok = ok && l.Holder == b.id
			if block.Draining || (!ok && seen(id, netip.Addr{})) {
				continue
			}
			if !ok {
				return false
			}
			for _, a := range l.Without {
				if block.Covers(a) && !seen(id, a) {
					return false
				}
			}
		}
	}
	return true
}

// updateTrust passes the result of the startup check to the keeper. It then attaches or fences the containers, as the
// network driver would.
func (b *machine) updateTrust() {
	r := b.run
	if r == nil {
		return
	}
	if h, ok := r.copy.Hosts[b.id]; (ok && h.Tombstone) || r.refused == cluster.Forgotten {
		b.disk.forgotten = true
	}
	r.keeper.ApplyBoot(cluster.Boot{Settled: r.keeper.BootChecked, Suspect: r.suspect, PeerReport: r.witness})
	if r.keeper.DistrustReason != "" && !r.distrusted {
		r.distrusted = true
		b.sim.tally["doubt"]++
	}
	isSuspect := r.suspect != "" && !r.keeper.Confirmed
	isRemoved := b.disk.forgotten && b.sim.mutation != "confirm"
	fenced := isSuspect || r.keeper.DistrustReason != "" || r.refused == cluster.Clone || b.disk.leaving || isRemoved
	for i := range b.containers {
		c := &b.containers[i]
		switch {
		case fenced:
			c.attached = false
		case r.keeper.UntrustedReason() == "" && !c.attached:
			_, used := r.keeper.Pool(c.key).Used[c.addr]
			block, ok := r.keeper.Pool(c.key).Covering(c.addr)
			isLeased := used && ok && !block.Draining
			c.attached = isLeased || b.sim.mutation == "lost"
		}
	}
}

// recordGeneration records a generation of the cluster state. It must be called before that generation can admit the
// host.
func (b *machine) recordGeneration(gen uint64) {
	if b.sim.mutation != "generation" {
		b.write(b.run.keeper.MarkRebuilt(b.sim.log.Cluster, gen))
	}
}
