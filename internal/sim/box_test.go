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

// box is a machine. What is installed on it may be copied to another one.
type box struct {
	site    *site
	at      int
	machine cluster.Machine
	vtep    netip.Addr
	address netip.AddrPort

	image
	installed bool
	on        bool   // has power
	gone      bool   // for ever
	older     bool   // its disk was set back, or comes from another machine
	snap      *image // of the machine at some time
	run       *run   // of the plugin; nil while it does not run
}

// image is what a snapshot of a machine holds.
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

// disk is what the plugin stores.
type disk struct {
	lease     lease.Disk
	session   uint64            // of the newest Hello that was answered
	machine   cluster.Machine   // that said it
	copy      *cluster.Registry // written now and then
	forgotten bool              // this identity has no right to anything any more
	leaving   bool              // it has given everything back
}

// claims lists the active blocks.
func (d disk) claims() []cluster.Claim {
	stored := d.lease.Clone()
	return lease.Load("", stored).Claims()
}

// container is one of Docker's, and outlives the plugin.
type container struct {
	key      cluster.PoolKey
	addr     netip.Addr
	attached bool // its endpoint takes part in the network
}

// run is one life of the plugin: what a crash loses.
type run struct {
	number  uint64
	nonce   uint64
	m       *lease.Keeper
	steps   []step // decided, not on disk yet
	copy    *cluster.Registry
	asked   []bool              // boxes that testified
	said    []*cluster.Registry // the copies that they did it from
	witness cluster.Witness
	suspect string
	session uint64
	doubted bool
	refused cluster.Code    // why the last Hello failed
	queue   []lease.Message // to be sent one after the other
	out     *attempt
	seq     uint64
	heard   [][]cluster.Claim // by box
	from    []cluster.HostID  // whose they are
}

// step is a decision of the lease machine on its way to the disk.
type step struct {
	lease.Step
	start   *container // that waits for the address
	settles bool       // it is a Reconcile
}

// The lease machine's clock: it decides nothing here.
var noon = time.Unix(0, 0)

// install makes a new host of the box.
func (s *site) install(b *box) {
	s.births++
	b.image = image{identity: identityOf(fmt.Sprint("host ", s.births))}
	s.born = append(s.born, b.id)
	b.installed, b.older = true, false
}

func (b *box) name() string { return "host-" + letter(b.at) }

// pend takes up a decision of the lease machine.
func (b *box) pend(st lease.Step, start *container) {
	if len(st.Send) > 0 && b.site.early(st.Send[0]) {
		for _, c := range st.Send {
			b.ask(c)
		}
		st.Send = nil
	}
	b.run.steps = append(b.run.steps, step{Step: st, start: start})
}

// write does one decision: disk, then machine, then the network and Docker.
func (b *box) write(st lease.Step) {
	b.disk.lease.Apply(st.Writes)
	b.run.m.Done(st, nil)
	for _, c := range st.Send {
		b.ask(c)
	}
	for _, a := range st.Lost {
		b.detach(a.Pool, a.Addr)
	}
}

func (b *box) detach(key cluster.PoolKey, a netip.Addr) {
	if b.site.mutation == "lost" {
		return
	}
	b.site.tally["lost"]++
	b.containers = slices.DeleteFunc(slices.Clone(b.containers), func(c container) bool { return c.key == key && c.addr == a })
}

// flush brings the oldest decision to disk.
func (b *box) flush() bool {
	r := b.run
	if r == nil || len(r.steps) == 0 {
		return false
	}
	st := r.steps[0]
	r.steps = r.steps[1:]
	b.write(st.Step)
	if st.settles {
		for _, key := range b.site.keys {
			for _, a := range r.m.Pool(key).Uncovered() {
				b.detach(key, a)
			}
		}
	}
	if st.start != nil {
		c := *st.start
		c.attached = r.m.UntrustedReason() == ""
		b.containers = append(slices.Clone(b.containers), c)
		b.site.tally["container"]++
	}
	b.believe()
	return true
}

// start begins a run.
func (b *box) start() bool {
	s := b.site
	if !b.on || !b.installed || b.run != nil {
		return false
	}
	s.runs++
	stored := b.disk.lease.Clone()
	if s.mutation == "readopt and session" {
		for _, shelf := range stored.Pools {
			for id, block := range shelf.Blocks {
				block.Draining = false
				shelf.Blocks[id] = block
			}
		}
	}
	r := &run{
		number: s.runs, nonce: s.runs, m: lease.Load(b.id, stored), copy: b.disk.copy,
		asked: make([]bool, len(s.boxes)), said: make([]*cluster.Registry, len(s.boxes)), heard: make([][]cluster.Claim, len(s.boxes)), from: make([]cluster.HostID, len(s.boxes)),
	}
	r.m.Request = s.runs * 1000
	b.run = r
	if r.copy == nil {
		r.copy = s.empty
	}
	b.told(r.copy.Gen)
	if s.has("strict") {
		r.suspect = "strict"
	}
	if otherMachine(b.disk.machine, b.machine) && s.mutation != "machine check" {
		r.suspect = "another machine"
	}
	// What runs in containers is the truth about addresses in use.
	for _, c := range b.containers {
		if s.mutation == "adopt and store" {
			break
		}
		if st, ok := r.m.Adopt(c.key, c.addr, "", noon); ok {
			b.write(st)
		}
	}
	b.believe()
	return true
}

// otherMachine compares as far as both are known.
func otherMachine(a, b cluster.Machine) bool {
	differ := func(x, y string) bool { return x != "" && y != "" && x != y }
	return differ(a.ID, b.ID) || differ(a.UUID, b.UUID) || differ(a.MAC, b.MAC)
}

// testify asks another host what it knows of this one.
func (b *box) testify(from *box) bool {
	r, o := b.run, from.run
	if r == nil || o == nil || b == from || r.asked[from.at] || r.m.Confirmed || !b.site.reaches(b.at, from.at) {
		return false
	}
	r.asked[from.at], r.said[from.at] = true, o.copy
	if b.site.mutation == "witness" || b.id == from.id {
		return true
	}
	c := o.copy
	w := cluster.Witness{Cluster: c.Cluster, Gen: c.Gen, Index: c.Index, Host: c.Hosts[b.id]}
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
	b.believe()
	return true
}

// settle ends the wait for testimony: those in reach have answered.
func (b *box) settle() bool {
	r := b.run
	if r == nil || r.m.BootChecked {
		return false
	}
	for _, o := range b.site.boxes {
		if o != b && o.run != nil && b.site.reaches(b.at, o.at) && !r.asked[o.at] {
			return false
		}
	}
	if b.older && b.site.mutation != "witness" && !b.evident() {
		return false
	}
	r.m.ApplyBoot(cluster.Boot{Settled: true, Suspect: r.suspect, Witness: r.witness})
	b.believe()
	return true
}

// evident is what is asked of the world, not of the rules: that a disk that was
// set back behind the end of a lease does not start where no host that saw that
// end can be asked. Without STRICT_BOOT nothing can be known then.
func (b *box) evident() bool {
	if b.site.has("strict") {
		return true
	}
	for _, m := range b.site.net {
		if m.cmd.Host == b.id && m.cmd.Release != nil && m.run != b.run.number {
			return false
		}
	}
	seen := func(id uint64, a netip.Addr) bool {
		for _, o := range b.site.boxes {
			if said := b.run.said[o.at]; said != nil && o.id != b.id && said.Index >= id {
				if l, ok := said.Leases.Get(id), said.Leases.Has(id); !ok || l.Holder != b.id || a.IsValid() && !l.Covers(a) {
					return true
				}
			}
		}
		return false
	}
	for _, shelf := range b.disk.lease.Pools {
		for id, block := range shelf.Blocks {
			l, ok := b.site.log.Leases.Get(id), b.site.log.Leases.Has(id)
			if ok = ok && l.Holder == b.id; block.Draining || !ok && seen(id, netip.Addr{}) {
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

// believe tells the lease machine what the ledger holds of the disk, and the
// driver what both hold of it.
func (b *box) believe() {
	r := b.run
	if r == nil {
		return
	}
	if h, ok := r.copy.Hosts[b.id]; ok && h.Tombstone || r.refused == cluster.Forgotten {
		b.disk.forgotten = true
	}
	r.m.ApplyBoot(cluster.Boot{Settled: r.m.BootChecked, Suspect: r.suspect, Witness: r.witness})
	if r.m.DistrustReason != "" && !r.doubted {
		r.doubted = true
		b.site.tally["doubt"]++
	}
	apart := r.suspect != "" && !r.m.Confirmed || r.m.DistrustReason != "" || r.refused == cluster.Clone ||
		b.disk.leaving || b.disk.forgotten && b.site.mutation != "confirm"
	for i := range b.containers {
		c := &b.containers[i]
		switch {
		case apart:
			c.attached = false
		case r.m.UntrustedReason() == "" && !c.attached:
			_, used := r.m.Pool(c.key).Used[c.addr]
			block, ok := r.m.Pool(c.key).Covering(c.addr)
			c.attached = used && ok && !block.Draining || b.site.mutation == "lost"
		}
	}
}

// told takes note of a generation of the registry, before the host can be let in
// by it.
func (b *box) told(gen uint64) {
	if b.site.mutation != "generation" {
		b.write(b.run.m.MarkRebuilt(b.site.log.Cluster, gen))
	}
}
