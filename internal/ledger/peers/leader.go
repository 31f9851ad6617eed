package peers

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger/rpc"
	"github.com/isthmus-net/isthmus/internal/ledger/storage"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/transport"
)

// graceTime is how long a search for the leader goes on after one host said that it
// leads, while less than a majority of the voters have answered (a leader that was
// cut off may not know yet that it lost its office), or after a majority answered
// and nobody leads (an election may be under way).
const graceTime = 200 * time.Millisecond

// MaxPause is the longest pause before a question is asked again. With rpc.Timeout it
// stays below 2 s.
const MaxPause = 500 * time.Millisecond

// Pause is how long to wait before the next try. It spreads the tries of many hosts.
func Pause() time.Duration { return MaxPause/2 + rand.N(MaxPause/2) }

// LeaderAddress is where the leader was last met; zero when that is not known.
func (d *Directory) LeaderAddress() netip.AddrPort {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.leader
}

// SetLeader notes where the leader is.
func (d *Directory) SetLeader(at netip.AddrPort) {
	d.mu.Lock()
	d.doubtful = false
	changed := d.leader != at
	d.leader = at
	d.mu.Unlock()
	if changed {
		d.Self.Notify()
	}
}

// ForgetLeader notes that the leader is not at an address.
func (d *Directory) ForgetLeader(at netip.AddrPort) {
	d.mu.Lock()
	was := d.leader == at && at.IsValid()
	if was {
		d.leader = netip.AddrPort{}
	}
	d.mu.Unlock()
	if was {
		d.Self.Notify()
	}
}

// DoubtLeader has the next FindLeader search. The leader may only be slow.
func (d *Directory) DoubtLeader() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.doubtful = true
}

func (d *Directory) doubts() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.doubtful
}

// LeadsItself notes that this host leads.
func (d *Directory) LeadsItself() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.leader, d.answered, d.refused = netip.AddrPort{}, nil, false
}

// Answered are the hosts with a log that answered when the leader was last searched for;
// nil when it was not.
func (d *Directory) Answered() map[cluster.HostID]bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return maps.Clone(d.answered)
}

// Refused reports whether a host answered, if only to turn this one away, when the leader was last searched for. The log
// may be well then.
func (d *Directory) Refused() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.refused
}

// FindLeader returns where the leader of a cluster is. It searches only when that
// is in doubt, and for at most rpc.Timeout.
func (d *Directory) FindLeader(ctx context.Context, id cluster.ID) (netip.AddrPort, error) {
	return d.findLeader(ctx, id, d.askInfo)
}

// asker asks the host at an address who leads.
type asker func(context.Context, netip.AddrPort) (rpc.HostInfo, error)

func (d *Directory) askInfo(ctx context.Context, at netip.AddrPort) (rpc.HostInfo, error) {
	return rpc.Info.Call(ctx, d.Client, at, d.request())
}

func (d *Directory) findLeader(ctx context.Context, id cluster.ID, ask asker) (netip.AddrPort, error) {
	d.mu.Lock()
	at, sure := d.leader, !d.doubtful
	d.mu.Unlock()
	if at.IsValid() && sure {
		return at, nil
	}
	at, err := d.search(ctx, id, ask)
	if err == nil {
		d.SetLeader(at)
	}
	return at, err
}

// search asks all servers of a cluster, wherever they may be, which of them leads.
func (d *Directory) search(ctx context.Context, id cluster.ID, ask asker) (netip.AddrPort, error) {
	addresses := d.Candidates()
	if len(addresses) == 0 {
		return netip.AddrPort{}, errors.New("no reachable host knows the addresses of the voters")
	}
	caller := ctx
	ctx, cancel := context.WithTimeout(ctx, rpc.Timeout)
	answers := make(chan Answer, len(addresses))
	var asking sync.WaitGroup
	defer asking.Wait()
	defer cancel()
	for _, at := range addresses {
		asking.Go(func() {
			info, err := ask(ctx, at)
			if err == nil && info.Cluster != id {
				err = fmt.Errorf("it belongs to cluster %q, not to %q", info.Cluster, id)
			}
			answers <- Answer{at, info, err}
		})
	}
	var all []Answer
	var enough <-chan time.Time
	for led, done := false, false; !done && len(all) < len(addresses); {
		select {
		case a := <-answers:
			all = append(all, a)
			answered, voters := d.count(d.responders(all))
			majority := answered > voters/2
			led = led || a.Err == nil && a.Info.IsLeader
			if done = led && majority; (led || majority) && enough == nil {
				enough = time.After(graceTime)
			}
		case <-enough:
			done = true
		}
	}
	end, bounded := caller.Deadline()
	d.record(all, caller.Err() == nil && (!bounded || time.Now().Before(end)))
	return d.choose(all)
}

// isRefusal reports whether a host answered with another key, or another release.
func isRefusal(a Answer) bool {
	dial, ok := errors.AsType[*transport.DialError](a.Err)
	return ok && (dial.Cause == transport.OtherKey || dial.Cause == transport.OtherVersion)
}

// responders returns whether each host that answered has a log. It includes this host.
func (d *Directory) responders(all []Answer) map[cluster.HostID]bool {
	out := map[cluster.HostID]bool{}
	if d.Self.Replica() != nil {
		out[d.Self.Host] = true
	}
	for _, a := range all {
		if a.Err == nil {
			out[a.Info.Host] = a.Info.Term > 0 // else it has lost its log
		}
	}
	return out
}

// record stores the result of a search. A search that its caller cut short only adds to the previous result, since the other hosts
// had no time to answer.
func (d *Directory) record(all []Answer, complete bool) {
	responders := d.responders(all)
	d.mu.Lock()
	defer d.mu.Unlock()
	if complete {
		d.answered, d.refused = responders, false
	} else if d.answered != nil {
		maps.Copy(d.answered, responders)
	}
	d.refused = d.refused || slices.ContainsFunc(all, isRefusal)
}

// count returns how many voters are among the responders, and how many voters there are.
func (d *Directory) count(responders map[cluster.HostID]bool) (answered, voters int) {
	for _, s := range d.Servers() {
		if s.Suffrage == rpc.Voting {
			if voters++; responders[s.Host] {
				answered++
			}
		}
	}
	return answered, voters
}

// choose takes the newest of those who say that they lead, else whom the newest
// server follows. That one may have been asked, and have said nothing yet: it may only be slow, or far away.
func (d *Directory) choose(all []Answer) (netip.AddrPort, error) {
	answered, voters := d.count(d.responders(all))
	slices.SortStableFunc(all, func(a, b Answer) int {
		return cmp.Or(cmp.Compare(b.Info.Gen, a.Info.Gen), cmp.Compare(b.Info.Term, a.Info.Term))
	})
	asked := map[netip.AddrPort]error{}
	var first error
	for _, a := range all {
		if asked[a.Address] = a.Err; a.Err == nil && a.Info.IsLeader {
			return a.Address, nil
		}
		if a.Err == nil && a.Info.Error != "" {
			a.Err = errors.New(a.Info.Error)
		}
		if a.Err != nil && first == nil {
			first = fmt.Errorf("%s: %w", a.Address, rpc.Explain(a.Err))
		}
	}
	var unreachable error
	for _, a := range all {
		for _, s := range a.Info.Servers {
			switch err, done := asked[s.Address]; {
			case a.Err != nil || s.Host != a.Info.Leader || s.Host == d.Self.Host:
			case !done:
				return s.Address, nil
			case err != nil && unreachable == nil:
				unreachable = fmt.Errorf("this host cannot reach the leader %s: %w", s, rpc.Explain(err))
			}
		}
	}
	if unreachable != nil {
		return netip.AddrPort{}, unreachable
	}
	if first == nil || voters > 1 && answered > voters/2 {
		first = errors.New("the voters have not elected a leader yet")
	}
	return netip.AddrPort{}, first
}

// Candidates lists where to look for a server.
func (d *Directory) Candidates() []netip.AddrPort {
	var all []netip.AddrPort
	var hosts []cluster.HostID
	if r := d.Self.Replica(); r != nil {
		for _, id := range r.Voters() {
			hosts = append(hosts, storage.HostOf(id))
		}
	}
	for _, s := range d.Servers() {
		hosts = append(hosts, s.Host)
	}
	for _, host := range hosts {
		if host != d.Self.Host {
			all = append(all, d.AddressesOf(host)...)
		}
	}
	d.mu.Lock()
	all = append(all, d.hints...)
	d.mu.Unlock()
	return slices.DeleteFunc(distinct(all), func(a netip.AddrPort) bool { return a == d.Self.Hello.Address })
}

// HasResigned reports whether a leader, as another host names it, says that it leads no
// more: a host that was cut off takes ten seconds to notice that. A leader that does not
// answer may still lead those who reach it.
func (d *Directory) HasResigned(ctx context.Context, leader rpc.Server) bool {
	if !leader.Address.IsValid() {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, rpc.Timeout)
	defer cancel()
	info, err := rpc.Info.Call(ctx, d.Client, leader.Address, rpc.InfoRequest{})
	return err == nil && !info.IsLeader
}

const (
	// electionTime is how long a host asks for a leader as if one were about to be elected.
	electionTime = 2 * time.Second
	// MaxKnock is the longest time between two tries of a voter that does not answer, which cost no handshake. One that comes back
	// without its state must hear of its cluster within two seconds, or it may found another (see package bootstrap).
	MaxKnock = 1500 * time.Millisecond
)

// Backoff is the pause before a question is asked again that has had no good answer for so long. It grows from Pause to most.
func Backoff(lasts, most time.Duration) time.Duration {
	grown := min(lasts/4, most)
	return max(Pause(), grown-rand.N(grown/8+1))
}

// Vigil waits for a leader. It keeps a connection to each voter that answers, by which that says what changes: asking again and
// again, a thousand hosts would keep the voters busy with handshakes. One goroutine may use it.
type Vigil struct {
	d     *Directory
	ctx   context.Context
	end   context.CancelFunc
	began time.Time
	tasks sync.WaitGroup

	mu        sync.Mutex
	kept      map[netip.AddrPort]*rpc.HostInfo // the newest word of each; nil: its release cannot tell, and is asked
	interrupt context.CancelFunc               // ends the search that is under way
}

// Vigil begins one.
func (d *Directory) Vigil(ctx context.Context) *Vigil {
	v := &Vigil{d: d, began: time.Now(), kept: map[netip.AddrPort]*rpc.HostInfo{}, interrupt: func() {}}
	v.ctx, v.end = context.WithCancel(ctx)
	return v
}

// End closes the connections.
func (v *Vigil) End() {
	v.end()
	v.tasks.Wait()
}

// FindLeader is that of the Directory, but asks only those of which it has no word.
func (v *Vigil) FindLeader(id cluster.ID) (netip.AddrPort, error) {
	ctx, cancel := context.WithCancel(v.ctx)
	defer cancel()
	v.mu.Lock()
	v.interrupt = cancel
	v.mu.Unlock()
	at, err := v.d.findLeader(ctx, id, v.ask)
	if told := v.d.LeaderAddress(); err != nil && ctx.Err() != nil && told.IsValid() {
		return told, nil
	}
	return at, err
}

// Rest waits until it is time for the next try, after one that began at some time, or until something changes.
func (v *Vigil) Rest(tried time.Time) {
	changed := v.d.Self.Changed()
	if !v.d.LeaderAddress().IsValid() || v.d.doubts() {
		notify.Wait(v.ctx, changed, max(MaxPause/8, Backoff(time.Since(v.began), MaxKnock)-time.Since(tried)))
	}
}

func (v *Vigil) ask(ctx context.Context, at netip.AddrPort) (rpc.HostInfo, error) {
	v.mu.Lock()
	word, known := v.kept[at]
	v.mu.Unlock()
	if word != nil {
		return *word, nil
	}
	info, err := v.d.askInfo(ctx, at)
	if err == nil && !known && info.Cluster == v.d.Self.Cluster() && time.Since(v.began) > electionTime {
		v.note(at, info)
		v.tasks.Go(func() { v.listen(at) })
	}
	return info, err
}

// listen takes in what a voter says of its leader, until the connection ends.
func (v *Vigil) listen(at netip.AddrPort) {
	err := rpc.AwaitLeader.Call(v.ctx, v.d.Client, at, v.d.request(), func(info rpc.HostInfo) error {
		v.note(at, info)
		if info.IsLeader && info.Cluster == v.d.Self.Cluster() {
			v.d.SetLeader(at)
			v.mu.Lock()
			defer v.mu.Unlock()
			v.interrupt() // it may wait for a silent one
		}
		return nil
	})
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.kept[at] = nil; !errors.Is(err, transport.ErrNoMethod) {
		delete(v.kept, at)
	}
}

func (v *Vigil) note(at netip.AddrPort, info rpc.HostInfo) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.kept[at] = &info
}
