package sim

import (
	"cmp"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/ipam/lease"
)

// attempt is a request that is waiting for its response.
type attempt struct {
	msg   lease.Message
	hello bool
	seq   uint64
}

// enqueue queues a command. The queue is short, and a command that does not fit is abandoned.
func (b *machine) enqueue(c cluster.Command) {
	m := b.run.keeper.BeginRequest(c)
	if len(b.run.queue) >= 3 {
		b.run.keeper.Abandon(m.Request)
		return
	}
	b.run.queue = append(b.run.queue, m)
}

// hello sends a Hello to open a session.
func (b *machine) hello() bool {
	r := b.run
	if r == nil || r.session != 0 || r.out != nil || b.disk.forgotten {
		return false
	}
	r.seq++
	r.out = &attempt{hello: true, seq: r.seq}
	b.transmit()
	return true
}

// sendNext sends the next queued command.
func (b *machine) sendNext() bool {
	r := b.run
	if r == nil || r.session == 0 || r.out != nil || len(r.queue) == 0 {
		return false
	}
	r.seq++
	r.out = &attempt{msg: r.queue[0], seq: r.seq}
	r.queue = r.queue[1:]
	b.transmit()
	return true
}

func (b *machine) transmit() {
	r := b.run
	m := message{machine: b.index, run: r.number, seq: r.out.seq}
	if r.out.hello {
		m.kind = "hello"
		m.cmd = cluster.Command{Host: b.id, Hello: &cluster.Hello{
			PublicKey: b.key, Nonce: r.nonce, Name: b.name(), VTEP: b.vtep, Address: b.address, Machine: b.machine, Gen: max(r.keeper.Generation.Seen, 1), Claims: r.keeper.Claims(),
		}}
	} else {
		m.cmd = r.out.msg.Command
		m.cmd.Host, m.cmd.Session, m.cmd.Request = b.id, r.session, r.out.msg.Request
		m.kind = kindOfCommand(m.cmd)
	}
	b.sim.send(m)
}

func kindOfCommand(c cluster.Command) string {
	switch {
	case c.Hello != nil:
		return "hello"
	case c.Grant != nil:
		return "grant"
	case c.GrantExact != nil:
		return "exact"
	case c.Release != nil && c.Release.Addr.IsValid():
		return "carve"
	case c.Release != nil:
		return "release"
	case c.Forget != nil:
		return "forget"
	case c.Confirm != nil:
		return "confirm"
	case c.Leave != nil:
		return "leave"
	}
	return "other"
}

// retry retransmits the outstanding request.
func (b *machine) retry() bool {
	if b.run == nil || b.run.out == nil {
		return false
	}
	b.transmit()
	return true
}

// giveUp abandons the outstanding request.
func (b *machine) giveUp() bool {
	r := b.run
	if r == nil || r.out == nil {
		return false
	}
	if !r.out.hello {
		r.keeper.Abandon(r.out.msg.Request)
	}
	r.out = nil
	return true
}

// handleResponse processes a response, which may be for an earlier run or an abandoned request.
func (b *machine) handleResponse(m message) {
	r := b.run
	if r == nil {
		return
	}
	request := m.cmd.Request
	if m.run != r.number || r.out == nil || m.seq != r.out.seq {
		if m.cmd.Hello != nil {
			return
		}
		// No request is waiting for this response. The keeper must detect that on its own.
		if b.sim.mutation == "stale answer" {
			for _, id := range sortedKeys(r.keeper.Outstanding) {
				if kindOfCommand(r.keeper.Outstanding[id]) == m.kindOfAnswer() {
					request = id
				}
			}
		}
		if b.sim.mutation == "stale answer" {
			clear(r.keeper.Released)
		}
		st, _ := r.keeper.HandleResponse(request, m.res, nil)
		b.queueStep(st, nil)
		return
	}
	out := r.out
	r.out = nil
	if out.hello {
		b.handleHelloResponse(m.res)
		return
	}
	if why := m.res.Refused; why != nil && (why.Code == cluster.StaleSession || why.Code == cluster.UnknownHost) {
		r.session = 0
		r.queue = slices.Concat([]lease.Message{out.msg}, r.queue)
		return
	}
	if why := m.res.Refused; why != nil && why.Code == cluster.Forgotten {
		r.refused = cluster.Forgotten
	}
	if out.msg.Command.Leave != nil && m.res.Refused == nil {
		b.wipe()
		return
	}
	if !b.awaitLease(m.res.Lease.ID) {
		r.keeper.Abandon(request)
		return
	}
	st, err := r.keeper.HandleResponse(request, m.res, b.findClaimConflict(m.res.Lease))
	if err == nil || len(st.Writes) > 0 {
		b.queueStep(st, nil)
	}
	b.updateTrust()
}

// awaitLease advances the local copy until it contains a lease, because a host may use a granted lease only from then
// on. It returns false if the log has lost the lease.
func (b *machine) awaitLease(id uint64) bool {
	past := b.sim.past
	i, _ := slices.BinarySearchFunc(past, id, func(p *cluster.State, at uint64) int { return cmp.Compare(p.Index, at) })
	switch {
	case b.run.copy.Index >= id:
		return true
	case i == len(past) || !newer(past[i], b.run.copy):
		return false
	}
	b.learn(past[i])
	return true
}

func (m message) kindOfAnswer() string { return kindOfCommand(m.cmd) }

// handleHelloResponse processes the response to a Hello.
func (b *machine) handleHelloResponse(res cluster.Result) {
	r := b.run
	if r.refused = ""; res.Refused != nil {
		r.refused = res.Refused.Code
		if r.refused == cluster.OtherGen {
			b.recordGeneration(res.Refused.Gen)
		}
	} else {
		r.session = res.Index
		b.disk.session, b.disk.machine = max(b.disk.session, res.Index), b.machine
	}
	b.updateTrust()
}

// findClaimConflict finds another host that claims a block that was granted to this host (rule H7). The claim must have
// been received through gossip, and its host must either confirm it or be unreachable.
func (b *machine) findClaimConflict(l cluster.Lease) *lease.ClaimConflict {
	if l.ID == 0 || b.sim.mutation == "claims" {
		return nil
	}
	if b.sim.has("gossip") {
		for _, o := range b.sim.machines {
			if b != o && o.run == nil {
				b.run.claims[o.index], b.run.claimOwners[o.index] = o.disk.claims(), o.id
			} else if b != o {
				b.run.claims[o.index], b.run.claimOwners[o.index] = o.run.keeper.Claims(), o.id
			}
		}
	}
	granted := l.Claim()
	for i, claims := range b.run.claims {
		host := b.run.claimOwners[i]
		if host == b.id || b.run.copy.Hosts[host].Tombstone {
			continue // A host that the local copy does not list yet is not skipped.
		}
		for _, c := range claims {
			if !c.Overlaps(granted) {
				continue
			}
			o := b.sim.machines[i]
			if o.run != nil && b.sim.reaches(b.index, i) && !o.run.keeper.OverlapsClaim(granted) {
				continue
			}
			b.sim.tally["contest"]++
			return &lease.ClaimConflict{Host: host, Claim: c}
		}
	}
	return nil
}

// fresh reports whether the local copy includes this run's Hello.
func (b *machine) fresh() bool {
	return b.run != nil && b.run.session != 0 && b.run.copy.Hosts[b.id].Session == b.run.session
}

// reconcile reconciles the stored blocks with a fresh copy of the cluster state.
func (b *machine) reconcile() bool {
	if !b.fresh() || b.disk.leaving {
		return false
	}
	r := b.run
	conflicts := map[uint64]lease.ClaimConflict{}
	for _, l := range r.keeper.UnknownLeases(r.copy) {
		if c := b.findClaimConflict(l); c != nil {
			conflicts[l.ID] = *c
		}
	}
	before := r.keeper.Confirmed
	st, _ := r.keeper.Reconcile(r.copy, conflicts)
	if before && len(st.Writes)+len(st.Send)+len(st.Lost) == 0 {
		return false // nothing to do
	}
	r.suspect = ""
	b.queueStep(st, nil)
	r.steps[len(r.steps)-1].reconciles = true
	return true
}
