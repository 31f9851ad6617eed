package everywhere

import (
	"cmp"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"

	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/internal/choice"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Network is a Docker network of this host.
type Network struct {
	ID       string
	Template cluster.Template
	Ours     bool // isthmus is its driver
}

// shareable reports whether the user wants the network on all hosts.
func (n Network) shareable() bool {
	word, _ := choice.Of(n.Template.Options["everywhere"], "off", "on")
	return n.Ours && word == "on"
}

// memory is what this host remembers of its networks.
type memory struct {
	Made    map[string]made    `json:"made"`    // by Docker id
	Removed map[string]removed `json:"removed"` // by Shared.ID: what the user removed here, and the cluster must hear of
}

// made says which shared network a Docker network is.
type made struct {
	Shared   string           `json:"shared"` // Shared.ID
	Template cluster.Template `json:"template"`
	Agreed   bool             `json:"agreed"` // the registry had it, in this era; else it is to be proposed
	Era      string           `json:"era"`
}

type removed struct {
	Name   string `json:"name"`
	Docker string `json:"docker"`
	Agreed bool   `json:"agreed"` // the registry had it: nothing that was proposed can add it any more
}

func (m memory) clone() memory { return memory{maps.Clone(m.Made), maps.Clone(m.Removed)} }

// eraOf changes when a registry is rebuilt, perhaps without what it had last. What is missing then was not removed.
func eraOf(r *cluster.Registry) string { return fmt.Sprintf("%s/%d", r.Cluster, r.Gen) }

// view is all that a decision depends on. The registry is as new as this host's own last change.
type view struct {
	host     cluster.HostID
	registry *cluster.Registry
	networks []Network         // of the engine
	driver   map[string]bool   // Docker networks that the driver has. The engine lists none while it makes or removes it
	inUse    map[uint32]bool   // cluster networks in which containers of other hosts run
	settled  bool              // inUse is complete
	kept     map[string]string // made.Shared of Docker networks that were not removed, since containers use them

	justRemoved map[string]bool // names of networks that the user removed here less than graceTime ago
}

// keeps reports whether containers kept the engine from removing a network, as which it was shared then.
func (v view) keeps(n Network, own made) bool {
	shared, ok := v.kept[n.ID]
	return ok && shared == own.Shared
}

// decision is what to do now. All steps can be done in any order.
type decision struct {
	memory   memory // to be stored before the steps
	create   []cluster.Shared
	remove   []Network
	doubles  []Network // to remove, since another network has their name
	share    []cluster.Share
	unshare  []string
	problems []problem.Problem
	waits    bool // for news of the registry, or of other hosts' containers
}

func (d *decision) empty() bool {
	return len(d.create)+len(d.remove)+len(d.doubles)+len(d.share)+len(d.unshare) == 0
}

// decide compares what the cluster agreed about with what this host has.
func decide(v view, m memory) decision {
	d := decision{memory: m.clone()}
	shared := v.registry.Shared()
	d.forgetVanished(v)
	d.decideRemoved(v, shared)
	there := map[string]bool{} // by Shared.ID
	doubled := d.decideDoubles(v)
	for _, n := range v.networks {
		if n.shareable() && !doubled[n.Template.Name] {
			d.decideNetwork(v, n, shared, there)
		}
	}
	for _, n := range shared {
		if _, going := d.memory.Removed[n.Shared.ID]; !going && !there[n.Shared.ID] && !doubled[n.Shared.Name] {
			d.decideMissing(v, n)
		}
	}
	return d
}

// forgetVanished drops what neither the engine nor the driver has, though nobody removed it, as after somebody deleted
// the engine's files. It is made again.
func (d *decision) forgetVanished(v view) {
	for id := range d.memory.Made {
		if !v.driver[id] && !slices.ContainsFunc(v.networks, func(n Network) bool { return n.ID == id }) {
			delete(d.memory.Made, id)
		}
	}
}

// decideRemoved tells the cluster what the user removed here, unless it is in use elsewhere.
func (d *decision) decideRemoved(v view, shared []cluster.Network) {
	for _, id := range slices.Sorted(maps.Keys(d.memory.Removed)) {
		i := slices.IndexFunc(shared, func(n cluster.Network) bool { return n.Shared.ID == id })
		switch {
		case i < 0 && d.memory.Removed[id].Agreed:
			delete(d.memory.Removed, id)
		case i < 0:
			d.unshare = append(d.unshare, id) // comes after the proposal to share it, which may be under way yet
		case !v.settled, v.inUse[shared[i].ID] && v.justRemoved[shared[i].Shared.Name]:
			d.waits = true
		case v.inUse[shared[i].ID]:
			delete(d.memory.Removed, id)
		default:
			d.unshare = append(d.unshare, id)
		}
	}
}

// decideDoubles removes one of the networks that have the same name, which engines before 25 allow, and returns these names.
// Each command that has such a name fails. What the loop made goes first.
func (d *decision) decideDoubles(v view) map[string]bool {
	byName, doubled := map[string][]Network{}, map[string]bool{}
	for _, n := range v.networks {
		byName[n.Template.Name] = append(byName[n.Template.Name], n)
	}
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		all := byName[name]
		if len(all) == 1 || !slices.ContainsFunc(all, Network.shareable) {
			continue
		}
		doubled[name] = true
		var ids []string
		var spare Network
		for _, n := range all {
			ids = append(ids, fmt.Sprintf("%.12s", n.ID))
			if own, known := d.memory.Made[n.ID]; n.shareable() && !v.keeps(n, own) && (known || spare.ID == "") {
				spare = n
			}
		}
		if spare.ID != "" {
			d.doubles = append(d.doubles, spare)
			continue
		}
		slices.Sort(ids)
		d.problems = append(d.problems, problem.New(problem.NetworkTwice, problem.Facts{Subject: name, Seen: strings.Join(ids, ", ")}))
	}
	return doubled
}

// alike reports whether two templates make the same network. Compose labels one with its own version and project, and
// engines 28.0 and 28.1 add whether it has IPv4 and IPv6 to its options.
func alike(a, b cluster.Template) bool {
	for _, t := range []*cluster.Template{&a, &b} {
		t.Labels, t.Options = maps.Clone(t.Labels), maps.Clone(t.Options)
		maps.DeleteFunc(t.Labels, func(key, _ string) bool { return strings.HasPrefix(key, "com.docker.compose.") })
		maps.DeleteFunc(t.Options, func(key, _ string) bool { return strings.HasPrefix(key, "com.docker.network.enable_ipv") })
	}
	return a.Equal(b)
}

// decideNetwork finds the shared network that a Docker network is, or shares it, or removes it.
func (d *decision) decideNetwork(v view, n Network, shared []cluster.Network, there map[string]bool) {
	for _, r := range d.memory.Removed {
		if r.Docker == n.ID {
			return // it went after the engine was asked
		}
	}
	own, known := d.memory.Made[n.ID]
	if !known {
		own.Template = n.Template
	}
	var same *cluster.Shared // by name, which is unique
	var at cluster.Network
	for _, s := range shared {
		if s.Shared.Name == n.Template.Name {
			same, at = s.Shared, s
		}
	}
	switch {
	case !v.driver[n.ID]:
		// A former self of this host had it, before a reset. It is of no use, and in the way of the shared one.
		if same != nil {
			d.replace(v, n, at)
			there[same.ID] = true
		}
	case same != nil && (own.Shared == same.ID || alike(own.Template, same.Template)):
		there[same.ID] = true
		delete(d.memory.Removed, same.ID) // the user wants it again
		d.memory.Made[n.ID] = made{Shared: same.ID, Template: same.Template, Agreed: true, Era: eraOf(v.registry)}
	case same != nil:
		if _, going := d.memory.Removed[same.ID]; !going { // else this one can be shared soon
			d.replace(v, n, at)
			there[same.ID] = true
		}
	case known && own.Agreed && own.Era == eraOf(v.registry) && !v.keeps(n, own):
		d.remove = append(d.remove, n) // as everywhere
	default:
		d.shareNetwork(v, n, own)
	}
}

// replace removes a network in favour of the shared one of its name. Hosts that create a network at once without a
// subnet have different ones, of which the first one stays.
func (d *decision) replace(v view, n Network, by cluster.Network) {
	if !v.keeps(n, d.memory.Made[n.ID]) {
		d.remove = append(d.remove, n)
		return
	}
	d.problems = append(d.problems, otherNetwork(v.registry, by))
}

// shareNetwork proposes a network once the registry has it, with this host.
func (d *decision) shareNetwork(v view, n Network, own made) {
	at, ok := v.registry.NetworkOf(own.Template.Pools())
	if !ok || !at.HeldBy(v.host) {
		d.waits = true
		return
	}
	if at.Shared != nil {
		d.problems = append(d.problems, problem.New(problem.NetworkLocal, problem.Facts{
			Subject: n.Template.Name, Address: prefixes(at), Words: problem.Words{"other": at.Shared.Name},
		}))
		return
	}
	if own.Shared == "" || own.Agreed {
		own = made{Shared: fmt.Sprintf("%.12s-%d", n.ID, v.registry.Index), Template: own.Template, Era: eraOf(v.registry)}
		d.memory.Made[n.ID] = own
	}
	d.share = append(d.share, cluster.Share{Network: at.ID, ID: own.Shared, Template: own.Template})
}

// decideMissing creates a shared network, unless its name is taken.
func (d *decision) decideMissing(v view, n cluster.Network) {
	for id, own := range d.memory.Made {
		if own.Shared == n.Shared.ID && v.driver[id] {
			d.waits = true // Docker is about to remove it, and will tell
			return
		}
	}
	for _, other := range v.networks {
		if other.Template.Name != n.Shared.Name {
			continue
		}
		if !other.Ours || !slices.Equal(other.Template.Pools(), n.Pools) {
			d.problems = append(d.problems, otherNetwork(v.registry, n))
		}
		return
	}
	d.create = append(d.create, *n.Shared)
}

// text is a name of a user for people, who may type it into a shell: one that could be taken for something else is quoted.
func text(name string) string {
	if strings.ContainsFunc(name, func(r rune) bool { return !unicode.IsPrint(r) }) {
		name = strconv.Quote(name)
	}
	if strings.ContainsFunc(name, func(r rune) bool {
		return !unicode.IsLetter(r) && !unicode.IsDigit(r) && !strings.ContainsRune("_.-", r)
	}) {
		return "'" + strings.ReplaceAll(name, "'", `'\''`) + "'"
	}
	return name
}

func prefixes(n cluster.Network) string {
	var out []string
	for _, p := range n.Pools {
		out = append(out, p.String())
	}
	return strings.Join(out, ", ")
}

const (
	notGiven = "isthmus has no access to the Docker API on this host, which it needs to manage networks"
	// remindTime is for how long a user may wonder why a network is back.
	remindTime = 10 * time.Minute
)

// Problems says what is not as users want it.
func (l *Loop) Problems() []problem.Problem {
	r := l.Ledger.Registry()
	shared := r.Shared()
	if !l.Engine.Given() {
		var missing []string
		for _, n := range shared {
			if !n.HeldBy(l.Host) {
				missing = append(missing, text(n.Shared.Name))
			}
		}
		if len(missing) == 0 {
			return nil
		}
		return []problem.Problem{problem.New(problem.EverywhereWithheld, problem.Facts{Seen: strings.Join(missing, ", "), Words: problem.Words{"how": l.Remedy}})}
	}
	users := l.users(r)
	l.mu.Lock()
	defer l.mu.Unlock()
	out := slices.Concat(l.problems, l.failures)
	for _, n := range shared {
		when, removed := l.lately[n.Shared.Name]
		if _, going := l.memory.Removed[n.Shared.ID]; removed && !going && time.Since(when) < remindTime && len(users[n.ID]) > 0 && !l.uses(n.ID) {
			out = append(out, problem.New(problem.NetworkKept, problem.Facts{
				Subject: n.Shared.Name, Seen: list(users[n.ID]), Words: problem.Words{"at": when.Format(time.TimeOnly)},
			}))
		}
	}
	return out
}

// users lists the containers of other hosts, by cluster network. Those of a host that does not answer are among them.
func (l *Loop) users(r *cluster.Registry) map[uint32][]string {
	out := map[uint32][]string{}
	for _, s := range l.Gossip.Streams() {
		h, known := r.Hosts[s.Owner]
		if s.Owner == l.Host || !known || h.Tombstone {
			continue
		}
		for _, record := range s.Records {
			if record.Endpoint == (cluster.EndpointID{}) {
				continue
			}
			name := cmp.Or(record.Name, cmp.Or(record.IPv4, record.IPv6).String())
			out[record.Network] = append(out[record.Network], fmt.Sprintf("%s on %s", text(name), h.Name))
		}
	}
	for _, names := range out {
		slices.Sort(names)
	}
	return out
}

// uses reports whether containers of this host run in a network, so that its user wants it again.
func (l *Loop) uses(network uint32) bool {
	for _, s := range l.Gossip.Streams() {
		for key := range s.Records {
			if s.Owner == l.Host && key.Network == network && key.Endpoint != (cluster.EndpointID{}) {
				return true
			}
		}
	}
	return false
}

// otherNetwork is the problem of a host that has a network of its own under the name of a shared one.
func otherNetwork(r *cluster.Registry, shared cluster.Network) problem.Problem {
	return problem.New(problem.NetworkOther, problem.Facts{
		Subject: shared.Shared.Name, Address: prefixes(shared), Words: problem.Words{"by": r.HostName(shared.Shared.Host)},
	})
}

func list(names []string) string {
	const most = 5
	if more := len(names) - most; more > 0 {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:most], ", "), more)
	}
	return strings.Join(names, ", ")
}

var bucket, key = []byte("everywhere"), []byte("memory")

func load(db *bbolt.DB) (m memory, err error) {
	err = db.View(func(tx *bbolt.Tx) error {
		if b := tx.Bucket(bucket); b != nil && b.Get(key) != nil {
			return json.Unmarshal(b.Get(key), &m)
		}
		return nil
	})
	if err != nil {
		return m, fmt.Errorf("read bucket %s: %w", bucket, err)
	}
	if m.Made == nil {
		m.Made = map[string]made{}
	}
	if m.Removed == nil {
		m.Removed = map[string]removed{}
	}
	return m, nil
}

func save(db *bbolt.DB, m memory) error {
	text, err := json.Marshal(m)
	if err != nil {
		return err
	}
	return db.Update(func(tx *bbolt.Tx) error {
		b, err := tx.CreateBucketIfNotExists(bucket)
		if err != nil {
			return err
		}
		return b.Put(key, text)
	})
}
