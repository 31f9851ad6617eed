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

// Network is a local Docker network.
type Network struct {
	ID       string
	Template cluster.Template
	Ours     bool // the network's driver is isthmus
}

// shareable reports whether the network is an isthmus network with everywhere=on.
func (n Network) shareable() bool {
	word, _ := choice.Of(n.Template.Options["everywhere"], "off", "on")
	return n.Ours && word == "on"
}

// localState is the state that this host persists about its shared networks.
type localState struct {
	Networks map[string]localNetwork `json:"made"`    // keyed by Docker network ID
	Removed  map[string]removal      `json:"removed"` // removals by the user that the cluster has yet to process, keyed by Shared.ID

	Removing map[string]bool `json:"removing,omitempty"` // Docker networks that the loop has asked the engine to remove

	History map[string]History `json:"history,omitempty"` // keyed by network name
}

// localNetwork links a Docker network to a shared network.
type localNetwork struct {
	Shared    string           `json:"shared"` // Shared.ID
	Template  cluster.Template `json:"template"`
	Committed bool             `json:"agreed"` // the cluster state has contained it in this epoch; otherwise it must be proposed
	Epoch     string           `json:"era"`
}

type removal struct {
	Name      string `json:"name"`
	Docker    string `json:"docker"`
	Committed bool   `json:"agreed"` // the cluster state has contained it, so no pending proposal can add it again
}

func (m localState) clone() localState {
	return localState{maps.Clone(m.Networks), maps.Clone(m.Removed), maps.Clone(m.Removing), maps.Clone(m.History)}
}

// dockerIDs returns the sorted IDs of the Docker networks that the loop manages or is removing.
func (m localState) dockerIDs() []string {
	ids := slices.Collect(maps.Keys(m.Networks))
	ids = slices.AppendSeq(ids, maps.Keys(m.Removing))
	slices.Sort(ids)

	return slices.Compact(ids)
}

// epochOf returns a value that changes whenever the cluster state is rebuilt. A rebuild can lose recent changes, so a
// network that is missing in a new epoch must not be treated as removed.
func epochOf(r *cluster.State) string { return fmt.Sprintf("%s/%d", r.Cluster, r.Gen) }

// view is the input to a decision. Its cluster state is at least as new as this host's last proposal.
type view struct {
	host      cluster.HostID
	registry  *cluster.State
	networks  []Network         // as listed by the engine
	driver    map[string]bool   // Docker networks known to the driver; the engine omits those being created or removed
	inUse     map[uint32]bool   // cluster networks that have running containers on other hosts
	converged bool              // gossip has converged, so inUse is complete
	kept      map[string]string // Shared.ID of each Docker network that was kept because containers use it

	justRemoved map[string]bool // names of the networks that the user removed less than graceTime ago

	// See Driver for these functions.
	checkProtection func(network string, by cluster.Network) error
	currentOptions  func(network string, created map[string]string) map[string]string
}

// keptInUse reports whether removing the network failed because containers use it, while it was linked to the same
// shared network as now.
func (v view) keptInUse(n Network, own localNetwork) bool {
	shared, ok := v.kept[n.ID]
	return ok && shared == own.Shared
}

// decision lists the actions to perform. They can be performed in any order.
type decision struct {
	state      localState // must be stored before the actions run
	create     []cluster.Shared
	remove     []Network
	duplicates []Network // networks to remove because another network has the same name
	share      []cluster.Share
	unshare    []string
	problems   []problem.Problem
	pending    bool // further actions depend on updates to the cluster state or remote containers
}

func (d *decision) empty() bool {
	return len(d.create)+len(d.remove)+len(d.duplicates)+len(d.share)+len(d.unshare) == 0
}

// decide compares the shared networks in the cluster state with the local networks and returns the necessary actions.
func decide(v view, m localState) decision {
	d := decision{state: m.clone()}
	shared := v.registry.Shared()
	d.forgetVanished(v)
	d.decideRemoved(v, shared)
	present := map[string]bool{} // shared networks that exist locally, keyed by Shared.ID
	duplicated := d.decideDuplicates(v)
	for _, n := range v.networks {
		if n.shareable() && !duplicated[n.Template.Name] {
			d.decideNetwork(v, n, shared, present)
		}
	}
	for _, n := range shared {
		if _, removing := d.state.Removed[n.Shared.ID]; !removing && !present[n.Shared.ID] && !duplicated[n.Shared.Name] {
			d.decideMissing(v, n)
		}
	}
	return d
}

// forgetVanished drops networks that neither the engine nor the driver knows, because the loop has removed them or the
// engine's data directory was deleted. The networks that are still shared are then recreated.
func (d *decision) forgetVanished(v view) {
	for _, id := range d.state.dockerIDs() {
		if !v.driver[id] && !slices.ContainsFunc(v.networks, func(n Network) bool { return n.ID == id }) {
			delete(d.state.Networks, id)
			delete(d.state.Removing, id)
		}
	}
}

// decideRemoved unshares the networks that the user removed locally, unless they are in use on other hosts.
func (d *decision) decideRemoved(v view, shared []cluster.Network) {
	for _, id := range slices.Sorted(maps.Keys(d.state.Removed)) {
		i := slices.IndexFunc(shared, func(n cluster.Network) bool { return n.Shared.ID == id })
		switch {
		case i < 0 && d.state.Removed[id].Committed:
			delete(d.state.Removed, id)
		case i < 0:
			d.unshare = append(d.unshare, id) // ordered after the proposal to share it, which may still be in flight
		case !v.converged, v.inUse[shared[i].ID] && v.justRemoved[shared[i].Shared.Name]:
			d.pending = true
		case v.inUse[shared[i].ID]:
			delete(d.state.Removed, id)
		default:
			d.unshare = append(d.unshare, id)
		}
	}
}

// decideDuplicates handles networks that have the same name, which Docker Engine before 25 allows and which makes every
// command that uses the name fail. It removes one network for each such name, preferring a network that the loop
// created, and returns the set of duplicated names.
func (d *decision) decideDuplicates(v view) map[string]bool {
	byName, duplicated := map[string][]Network{}, map[string]bool{}
	for _, n := range v.networks {
		byName[n.Template.Name] = append(byName[n.Template.Name], n)
	}
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		all := byName[name]
		if len(all) == 1 || !slices.ContainsFunc(all, Network.shareable) {
			continue
		}
		duplicated[name] = true
		var ids []string
		var spare Network
		for _, n := range all {
			ids = append(ids, fmt.Sprintf("%.12s", n.ID))
			if own, known := d.state.Networks[n.ID]; n.shareable() && !v.keptInUse(n, own) && (known || spare.ID == "") {
				spare = n
			}
		}
		if spare.ID != "" {
			d.duplicates = append(d.duplicates, spare)
			continue
		}
		slices.Sort(ids)
		d.problems = append(d.problems, problem.New(problem.NetworkTwice, problem.Facts{Subject: name, Seen: strings.Join(ids, ", ")}))
	}
	return duplicated
}

// equivalent reports whether two templates describe the same network. It ignores the labels in which Compose records
// its version and project, and the options in which Docker Engine 28.0 and 28.1 record whether IPv4 and IPv6 are
// enabled.
func equivalent(a, b cluster.Template) bool {
	for _, t := range []*cluster.Template{&a, &b} {
		t.Labels, t.Options = maps.Clone(t.Labels), maps.Clone(t.Options)
		maps.DeleteFunc(t.Labels, func(key, _ string) bool { return strings.HasPrefix(key, "com.docker.compose.") })
		maps.DeleteFunc(t.Options, func(key, _ string) bool { return strings.HasPrefix(key, "com.docker.network.enable_ipv") })
	}
	return a.Equal(b)
}

// decideNetwork links a Docker network to the corresponding shared network, shares it, or removes it.
func (d *decision) decideNetwork(v view, n Network, shared []cluster.Network, present map[string]bool) {
	for _, r := range d.state.Removed {
		if r.Docker == n.ID {
			return // the network was removed after the engine listed it
		}
	}
	own, known := d.state.Networks[n.ID]
	if !known {
		own.Template = n.Template
	}
	own.Template.Options = v.currentOptions(n.ID, own.Template.Options)
	var same *cluster.Shared // shared network with the same name; names are unique
	var at cluster.Network
	for _, s := range shared {
		if s.Shared.Name == n.Template.Name {
			same, at = s.Shared, s
		}
	}
	switch {
	case d.state.Removing[n.ID] && !v.keptInUse(n, own):
		d.remove = append(d.remove, n) // An earlier request was interrupted, and Docker may still complete it.
	case !v.driver[n.ID]:
		// The network is left over from before this host was reset. It is unusable and blocks the creation of the
		// shared network.
		if same != nil {
			d.replace(v, n, at)
			present[same.ID] = true
		}
	case same != nil && (own.Shared == same.ID || equivalent(own.Template, same.Template)):
		present[same.ID] = true
		delete(d.state.Removed, same.ID) // the user has recreated the network
		d.state.Networks[n.ID] = localNetwork{Shared: same.ID, Template: same.Template, Committed: true, Epoch: epochOf(v.registry)}
	case same != nil:
		if _, removing := d.state.Removed[same.ID]; !removing { // otherwise the name will soon be free, and this network can be shared
			d.replace(v, n, at)
			present[same.ID] = true
		}
	case known && own.Committed && own.Epoch == epochOf(v.registry) && !v.keptInUse(n, own):
		d.remove = append(d.remove, n) // it was removed from the cluster
	default:
		d.shareNetwork(v, n, own)
	}
}

// replace removes a local network in favor of the shared network with the same name. If hosts concurrently create a
// network without specifying a subnet, they get different subnets, and the network that is shared first wins.
//
// A less secure network wins only if a user has removed the local network from the cluster.
func (d *decision) replace(v view, n Network, by cluster.Network) {
	own := d.state.Networks[n.ID]

	wasRemoved := own.Committed && own.Epoch == epochOf(v.registry)
	if err := v.checkProtection(n.ID, by); err != nil && !wasRemoved {
		d.problems = append(d.problems, unagreedNetwork(n, err))
		return
	}

	if !v.keptInUse(n, own) {
		d.remove = append(d.remove, n)
		return
	}
	d.problems = append(d.problems, otherNetwork(v.registry, by))
}

// keptSuffix ends the Shared.ID of a removed network that a host has shared again for its containers. It distinguishes
// that network from a network that a user has created again. A new field would change the checksum of the cluster state.
const keptSuffix = "-kept"

// shareNetwork proposes to share a network once the cluster state lists this host as one of its holders.
func (d *decision) shareNetwork(v view, n Network, own localNetwork) {
	at, ok := v.registry.NetworkOf(own.Template.Pools())
	if !ok || !at.HeldBy(v.host) {
		d.pending = true
		return
	}
	if at.Shared != nil {
		d.problems = append(d.problems, problem.New(problem.NetworkLocal, problem.Facts{
			Subject: n.Template.Name, Address: prefixes(at), Words: problem.Words{"other": at.Shared.Name},
		}))
		return
	}
	if v.checkProtection(n.ID, at) != nil { // The driver cannot replace the definition of a shared network.
		d.pending = true
		return
	}
	if own.Shared == "" || own.Committed {
		id := fmt.Sprintf("%.12s-%d", n.ID, v.registry.Index)
		if v.keptInUse(n, own) {
			id += keptSuffix
		}

		own = localNetwork{Shared: id, Template: own.Template, Epoch: epochOf(v.registry)}
		d.state.Networks[n.ID] = own
	}
	d.share = append(d.share, cluster.Share{Network: at.ID, ID: own.Shared, Template: own.Template})
}

// decideMissing creates a shared network locally, unless its name is already in use.
func (d *decision) decideMissing(v view, n cluster.Network) {
	for id, own := range d.state.Networks {
		if own.Shared == n.Shared.ID && v.driver[id] {
			d.pending = true // Docker is removing the network and will call the driver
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

// quoteName formats a user-supplied name for messages. It quotes names that contain special characters, because users
// may paste them into a shell.
func quoteName(name string) string {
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
	noAccess = "isthmus has no access to the Docker API on this host, which it needs to manage networks"
	// keptNoticeTime is how long Problems explains why a network that the user removed has been recreated.
	keptNoticeTime = 10 * time.Minute
)

// Problems returns the current problems with shared networks.
func (l *Loop) Problems() []problem.Problem {
	r := l.Ledger.State()
	shared := r.Shared()
	if !l.Engine.HasSocket() {
		var missing []string
		for _, n := range shared {
			if !l.Driver.UsesPool(n.Pools[0]) {
				missing = append(missing, quoteName(n.Shared.Name))
			}
		}
		if len(missing) == 0 {
			return nil
		}
		return []problem.Problem{problem.New(problem.EverywhereWithheld, problem.Facts{Seen: strings.Join(missing, ", "), Words: problem.Words{"how": l.Remedy}})}
	}
	users := l.users(r)
	lost := l.reportLost()
	l.mu.Lock()
	defer l.mu.Unlock()
	out := slices.Concat(l.problems, l.failures, lost)
	for _, n := range shared {
		last, removed := l.userRemovals[n.Shared.Name]
		_, removing := l.state.Removed[n.Shared.ID]
		if !removed || removing || time.Since(last.at) >= keptNoticeTime || l.uses(n.ID) {
			continue
		}

		isSuccessor := n.Shared.ID != last.shared
		if isSuccessor && !strings.HasSuffix(n.Shared.ID, keptSuffix) { // The removal has succeeded, and a user has created a new network.
			continue
		}

		seen := list(users[n.ID])
		if seen == "" && isSuccessor {
			seen = "stopped containers on " + r.HostName(n.Shared.Host)
		}

		if seen != "" {
			out = append(out, problem.New(problem.NetworkKept, problem.Facts{
				Subject: n.Shared.Name, Seen: seen, Words: problem.Words{"at": last.at.Format(time.TimeOnly)},
			}))
		}
	}
	return out
}

// users returns the containers on other hosts, keyed by cluster network ID. It includes containers on hosts that are
// not responding.
func (l *Loop) users(r *cluster.State) map[uint32][]string {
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
			out[record.Network] = append(out[record.Network], fmt.Sprintf("%s on %s", quoteName(name), h.Name))
		}
	}
	for _, names := range out {
		slices.Sort(names)
	}
	return out
}

// uses reports whether local containers are running on a network, which shows that the user wants the network after
// all.
func (l *Loop) uses(network uint32) bool {
	for key := range l.Gossip.LocalStream().Records {
		if key.Network == network && key.Endpoint != (cluster.EndpointID{}) {
			return true
		}
	}
	return false
}

// otherNetwork returns the problem for a host that has an unrelated network with the same name as a shared network.
func otherNetwork(r *cluster.State, shared cluster.Network) problem.Problem {
	return problem.New(problem.NetworkOther, problem.Facts{
		Subject: shared.Shared.Name, Address: prefixes(shared), Words: problem.Words{"by": r.HostName(shared.Shared.Host)},
	})
}

// unagreedNetwork returns the problem for a network that is more secure than the shared network of the same name. It
// names the network as the driver does, so that the status shows the problem only once.
func unagreedNetwork(n Network, why error) problem.Problem {
	var pools []string
	for _, p := range n.Template.Pools() {
		pools = append(pools, p.String())
	}

	return problem.New(problem.NetworkUnagreed, problem.Facts{Network: strings.Join(pools, " + "), Seen: why.Error()})
}

func list(names []string) string {
	const most = 5
	if more := len(names) - most; more > 0 {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:most], ", "), more)
	}
	return strings.Join(names, ", ")
}

var bucket, key = []byte("everywhere"), []byte("memory")

func load(db *bbolt.DB) (m localState, err error) {
	err = db.View(func(tx *bbolt.Tx) error {
		if b := tx.Bucket(bucket); b != nil && b.Get(key) != nil {
			return json.Unmarshal(b.Get(key), &m)
		}
		return nil
	})
	if err != nil {
		return m, fmt.Errorf("read bucket %s: %w", bucket, err)
	}
	if m.Networks == nil {
		m.Networks = map[string]localNetwork{}
	}
	if m.Removed == nil {
		m.Removed = map[string]removal{}
	}
	if m.Removing == nil {
		m.Removing = map[string]bool{}
	}
	if m.History == nil {
		m.History = map[string]History{}
	}
	return m, nil
}

func save(db *bbolt.DB, m localState) error {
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
