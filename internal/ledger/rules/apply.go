package rules

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"slices"
	"sort"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// First values of a founded cluster. The numbers below FirstVNI are left to
// users who choose their own.
const (
	FirstVNI = 4096
	MaxVNI   = 1<<24 - 1
)

// New returns the registry before the first command.
func New() *cluster.Registry {
	return &cluster.Registry{
		Hosts:    map[cluster.HostID]cluster.Host{},
		Pools:    map[cluster.PoolKey]cluster.Pool{},
		Networks: map[uint32]cluster.Network{},
		Requests: map[cluster.HostID]*cluster.Answered{},
	}
}

// Decode reads a registry that was written as JSON.
func Decode(b []byte) (*cluster.Registry, error) {
	r := New()
	if err := json.Unmarshal(b, r); err != nil {
		return nil, fmt.Errorf("decode cluster state: %w", err)
	}
	return whole(r), nil
}

// whole returns a registry that has all its maps.
func whole(r *cluster.Registry) *cluster.Registry {
	next, empty := *r, New()
	if next.Hosts == nil {
		next.Hosts = empty.Hosts
	}
	if next.Pools == nil {
		next.Pools = empty.Pools
	}
	if next.Networks == nil {
		next.Networks = empty.Networks
	}
	if next.Requests == nil {
		next.Requests = empty.Requests
	}
	return &next
}

// Apply does the command that stands at index in the log, and returns the next
// registry and the answer. The registry that was passed in is not changed; the
// two share what did not change. A nil registry is New().
//
// The index is the log's own. All numbers that come of it, in the registry and
// in the answer, are index + Registry.Offset: edit adds it, and nothing else
// does.
func Apply(r *cluster.Registry, c cluster.Command, index uint64) (*cluster.Registry, cluster.Result) {
	if r == nil {
		r = New()
	}
	d := edit(r, index)
	res, remember := d.run(c)
	if res.Refused != nil {
		d = edit(r, index) // nothing of a refused command stays
		res = cluster.Result{Index: res.Index, Refused: res.Refused}
	}
	d.Version = max(d.Version, c.Version)
	if res.Index == 0 {
		res.Index = d.Index
	}
	if _, stays := d.Hosts[c.Host]; remember && stays {
		kept := res // without what each host would remember of all others
		kept.Pool.Holders, kept.Network.Holders, kept.Network.Shared = nil, nil, nil
		d.requests()[c.Host] = &cluster.Answered{Request: c.Request, Result: kept}
	}
	return d.Registry, res
}

// run does a command, and says whether its answer is to be remembered.
func (d *draft) run(c cluster.Command) (cluster.Result, bool) {
	if why := Validate(c); why != nil {
		return cluster.Result{Refused: why}, false
	}
	why := d.admit(c)
	last := d.Answered(c.Host)
	switch {
	case c.Rebuild != nil:
		return d.rebuild(c.Rebuild.Registry), false
	case !sessionless(c) && why == nil && c.Request == last.Request:
		return d.again(last.Result), false
	case d.Dissolved != "":
		return refused(cluster.Dissolved, "cluster %s was dissolved into cluster %s%s; its hosts join that cluster", d.Cluster, d.Dissolved, places(d.Members)), false
	case c.Found != nil:
		return d.found(*c.Found), false
	case d.Cluster == "":
		return refused(cluster.Invalid, "this Raft log has no cluster yet; the cluster must be bootstrapped first"), false
	case c.Hello != nil:
		return d.hello(c.Host, *c.Hello), false
	case c.Confirm != nil:
		return d.confirm(c.Host, *c.Confirm), false
	case c.Leave != nil && !d.known(c.Host):
		return cluster.Result{}, false
	case why != nil:
		return cluster.Result{Refused: why}, false
	case c.Request < last.Request:
		return refused(cluster.StaleSession, "request %d of host %s arrived late: request %d was already answered", c.Request, d.nameOf(c.Host), last.Request), false
	}
	return d.do(c), true
}

// again is an answer that was remembered, with what its pool and its network are now in the registry's own words.
func (d *draft) again(res cluster.Result) cluster.Result {
	res.Pool.Holders = d.Pools[res.Pool.Key].Holders
	res.Network.Holders, res.Network.Shared = d.Networks[res.Network.ID].Holders, d.Networks[res.Network.ID].Shared
	return res
}

// sessionless reports a command that is not part of a session.
func sessionless(c cluster.Command) bool {
	return c.Found != nil || c.Hello != nil || c.Confirm != nil || c.Rebuild != nil
}

// admit checks that the command comes from the newest session of a host that
// is in the cluster.
func (d *draft) admit(c cluster.Command) *cluster.Refusal {
	h, ok := d.Hosts[c.Host]
	switch {
	case !ok:
		return cluster.Refuse(cluster.UnknownHost, "host %s is not registered in cluster %s; it must open a session first", c.Host.Short(), d.Cluster)
	case h.Tombstone:
		return Forgotten(h)
	case c.Session == 0 || c.Session != h.Session:
		return cluster.Refuse(cluster.StaleSession, "session %d of host %s has ended; the current session is %d", c.Session, h.Name, h.Session)
	}
	return nil
}

func (d *draft) do(c cluster.Command) cluster.Result {
	switch {
	case c.AttachPool != nil:
		return d.attachPool(c.Host, *c.AttachPool)
	case c.DetachPool != nil:
		return d.detachPool(c.Host, *c.DetachPool)
	case c.SetGateway != nil:
		return d.setGateway(c.Host, *c.SetGateway)
	case c.Reserve != nil:
		return d.reserve(c.Host, *c.Reserve)
	case c.Grant != nil:
		return d.grant(c.Host, *c.Grant)
	case c.GrantExact != nil:
		return d.grantExact(c.Host, *c.GrantExact)
	case c.Release != nil:
		return d.release(c.Host, *c.Release)
	case c.AttachNetwork != nil:
		return d.attachNetwork(c.Host, *c.AttachNetwork)
	case c.DetachNetwork != nil:
		return d.detachNetwork(c.Host, *c.DetachNetwork)
	case c.Forget != nil:
		return d.forget(c.Host, *c.Forget)
	case c.Leave != nil:
		return d.leave(c.Host)
	case c.Dissolve != nil:
		return d.dissolve(*c.Dissolve)
	case c.Share != nil:
		return d.share(c.Host, *c.Share)
	case c.Unshare != nil:
		return d.unshare(*c.Unshare)
	}
	return refused(cluster.Invalid, "the command is empty or unknown to this version: upgrade isthmus on all hosts")
}

func refused(code cluster.Code, format string, args ...any) cluster.Result {
	return cluster.Result{Refused: cluster.Refuse(code, format, args...)}
}

// draft is a registry under change. Its maps are shared with the registry that
// it came from until one of the methods below is asked for a map to write to.
type draft struct {
	*cluster.Registry
	at  uint64 // the command's index in the log; Index is its number
	own struct{ hosts, pools, networks, requests bool }
}

// edit begins the registry that follows r with the command at an index of the
// log.
func edit(r *cluster.Registry, index uint64) *draft {
	next := *r
	next.Index = index + next.Offset
	return &draft{Registry: &next, at: index}
}

func writable[K comparable, V any](m *map[K]V, own *bool) map[K]V {
	if !*own {
		*m, *own = maps.Clone(*m), true
	}
	return *m
}

func (d *draft) hosts() map[cluster.HostID]cluster.Host { return writable(&d.Hosts, &d.own.hosts) }
func (d *draft) pools() map[cluster.PoolKey]cluster.Pool {
	return writable(&d.Pools, &d.own.pools)
}
func (d *draft) networks() map[uint32]cluster.Network {
	return writable(&d.Networks, &d.own.networks)
}
func (d *draft) requests() map[cluster.HostID]*cluster.Answered {
	return writable(&d.Requests, &d.own.requests)
}

// Entry is one committed command as it stands in the log.
type Entry struct {
	Index   uint64          `json:"index"`
	Command json.RawMessage `json:"command"`
}

// Apply runs the entry on a registry, on a host that understands the log up to a version.
// It fails with ErrLaterRelease. A command that cannot be read is refused as an empty one
// is, so that the result is the same on all hosts.
func (e Entry) Apply(r *cluster.Registry, version uint64) (*cluster.Registry, cluster.Result, error) {
	var c cluster.Command
	if err := json.Unmarshal(e.Command, &c); err != nil {
		c = cluster.Command{}
	}
	if c.Version > version || orders(c) == 0 && e.isLater(version) {
		return r, cluster.Result{}, ErrLaterRelease
	}
	next, res := Apply(r, c, e.Index)
	return next, res, nil
}

// isLater reports whether an entry, in which this release finds no command, has one of a
// later release.
func (e Entry) isLater(version uint64) bool {
	var fields map[string]json.RawMessage
	if json.Unmarshal(e.Command, &fields) != nil {
		return false
	}
	for name := range fields {
		if !commandFields[name] {
			return true
		}
	}
	var of uint64
	return json.Unmarshal(fields["version"], &of) == nil && of > version
}

// commandFields are the fields of a command that this release knows.
var commandFields = func() map[string]bool {
	known := map[string]bool{}
	for _, f := range reflect.VisibleFields(reflect.TypeFor[cluster.Command]()) {
		name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
		known[name] = true
	}
	return known
}()

// Newer reports whether registry a includes more than b.
func Newer(a, b *cluster.Registry) bool {
	return a.Gen > b.Gen || a.Gen == b.Gen && a.Index > b.Index
}

// Version is the version of the log that this release understands. A release that adds a
// command, or a field that changes what a command does, raises it, and sets it in
// these commands (cluster.Command.Version).
const Version = cluster.ShareVersion

// ErrLaterRelease is met in a log, or a registry, that has commands of a later version. A
// host that went on without them would have another registry than the others.
var ErrLaterRelease = errors.New("the cluster runs a later release than this host: upgrade this host")

// EarlierRelease refuses a command that a host, which it names, does not understand.
const EarlierRelease = "%s runs an earlier release; upgrade it first"

// Sum tells registries apart: hosts compare it before one goes on from its own copy. It does not look at each lease.
func Sum(r *cluster.Registry) uint64 {
	h := xxhash.New()
	write := func(v any, holders []cluster.HostID) {
		_ = json.NewEncoder(h).Encode(v) // a registry can always be written
		for _, id := range holders {     // of which there are as many as leases
			_, _ = h.WriteString(string(id))
		}
	}
	head := *whole(r)
	head.Pools, head.Networks, head.Leases = nil, nil, cluster.Leases{}
	write(&head, nil)
	for _, key := range poolsByKey(r) {
		p := r.Pools[key]
		p.Holders = nil
		write([]any{p, r.Leases.Sum(key)}, r.Pools[key].Holders)
	}
	for _, id := range slices.Sorted(maps.Keys(r.Networks)) {
		n := r.Networks[id]
		n.Holders = nil
		write(n, r.Networks[id].Holders)
	}
	return h.Sum64()
}

// Size is how many bytes of JSON a registry has at least. It does not look at each lease.
func Size(r *cluster.Registry) int {
	const lease, holder, host = 100, 35, 200
	size := lease*r.Leases.Len() + host*len(r.Hosts)
	for _, p := range r.Pools {
		size += holder * len(p.Holders)
	}
	for _, n := range r.Networks {
		size += holder * len(n.Holders)
	}
	return size
}

// Recent has the newest entries by which a registry came to be, for hosts whose copies lack them.
type Recent struct {
	begin   uint64 // index of the registry before the first one
	entries []Entry
}

// RecentAfter begins behind a whole copy.
func RecentAfter(r *cluster.Registry) Recent { return Recent{begin: r.Index} }

// Kept is how many entries a Recent has at least. A larger registry takes longer to send, and the log goes on meanwhile.
func Kept(r *cluster.Registry) int { return max(1024, r.Leases.Len()/16) }

// Add takes an entry that made one registry of another.
func (l *Recent) Add(e Entry, before, after *cluster.Registry) {
	if before.Gen != after.Gen {
		*l = RecentAfter(after)
		return
	}
	if old := len(l.entries) - Kept(after); old >= Kept(after) {
		*l = Recent{l.entries[old-1].Index + after.Offset, slices.Clone(l.entries[old:])}
	}
	l.entries = append(l.entries, e)
}

// Behind returns the entries by which a copy comes to now, the registry that the last one made; false if they are not here.
func (l *Recent) Behind(now *cluster.Registry, gen, index uint64) ([]Entry, bool) {
	if gen != now.Gen || index < l.begin || index > now.Index {
		return nil, false
	}
	first := sort.Search(len(l.entries), func(i int) bool { return l.entries[i].Index+now.Offset > index })
	return slices.Clip(l.entries[first:]), true
}
