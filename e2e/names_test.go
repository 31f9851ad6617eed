//go:build e2e

package e2e

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/seed"
)

// nameTime is the time within which a change must be visible on all hosts.
const nameTime = 2 * time.Second

// TestNames checks that containers resolve each other by name across hosts, and that all other names resolve as they do
// without isthmus. One engine uses user namespace remapping, whose sandboxes reject some rules.
func TestNames(t *testing.T) { serviceDiscovery(t, newSite(t, lab.Config{Hosts: 3, Remapped: 3})) }

func serviceDiscovery(t *testing.T, s *site) {
	s.createNetwork(t, "app", []string{"--subnet", "10.90.0.0/24", "--ipv6", "--subnet", "fd90::/64"})
	defer s.removeNetwork(t, "app")
	runParts(t, []part{
		{"lookup", func(t *testing.T) { lookups(t, s) }},
		{"order", func(t *testing.T) { nameOrder(t, s) }},
		{"internal", func(t *testing.T) { internalNames(t, s) }},
		{"healthy", func(t *testing.T) { healthFiltering(t, s) }},
		{"plugin-killed", func(t *testing.T) { pluginKilled(t, s) }},
		{"plugin-stopped", func(t *testing.T) { pluginStopped(t, s) }},
		{"changes", func(t *testing.T) { nameChanges(t, s) }},
		{"live-restore", func(t *testing.T) { liveRestore(t, s) }},
		{"without-socket", func(t *testing.T) { withoutSocket(t, s) }},
		{"off", func(t *testing.T) { namesOff(t, s) }},
	})
}

// A lookupResult is the answer of the resolver in a container for one name.
type lookupResult struct {
	Name  string
	Time  time.Time
	Code  string
	Found []string
}

// is returns an error unless the result has exactly these sorted addresses. Without addresses, the name must not exist.
func (f lookupResult) is(addrs []string) error {
	if !slices.Equal(f.Found, addrs) || (f.Code == "NOERROR") != (len(addrs) > 0) {
		return fmt.Errorf("%s is %s %v, want %v", f.Name, f.Code, f.Found, addrs)
	}
	return nil
}

// awaitLookup waits until a container gets these answers for a name. Without answers, it waits until the name does not
// exist.
func (b *box) awaitLookup(t *testing.T, name string, answers ...string) {
	t.Helper()
	slices.Sort(answers)
	eventually(t, nameTime, func() error {
		out, err := b.exec(t.Context(), "box", "lookup", name)
		var f lookupResult
		if err == nil {
			err = decode(out, &f)
		}
		if err == nil {
			err = f.is(answers)
		}
		return err
	})
}

// A watcher continuously resolves names in a container.
type watcher struct {
	box *box
	*session
}

func (b *box) watch(t *testing.T, names ...string) watcher {
	t.Helper()
	return watcher{b, b.begin(t, append([]string{"box", "lookup", "--watch", "20ms"}, names...)...)}
}

// history returns each answer for a name that differed from the previous answer.
func (w watcher) history(name string) ([]lookupResult, error) {
	lines, err := w.lines()
	var out []lookupResult
	for _, line := range lines {
		var f lookupResult
		if err := decode(line, &f); err != nil {
			return nil, err
		}
		if f.Name == name {
			out = append(out, f)
		}
	}
	if len(out) == 0 {
		err = errors.Join(err, fmt.Errorf("no answer for %s yet", name))
	}
	return out, err
}

// now compares the latest answer for a name with the given answers.
func (w watcher) now(name string, answers ...string) error {
	all, err := w.history(name)
	if err != nil {
		return err
	}
	slices.Sort(answers)
	if err := all[len(all)-1].is(answers); err != nil {
		return fmt.Errorf("on %s %w", w.box.host.Name, err)
	}
	return nil
}

func lookups(t *testing.T, s *site) {
	s.createNetwork(t, "back", []string{"--subnet", "10.91.0.0/24"})
	host3 := s.Host(3)
	lab.Must(t)(host3.Docker(t.Context(), "network", "create", "local"))
	one := run(t, s.Host(1), "web1", "app", "--network-alias", "web")
	two := run(t, s.Host(2), "web2", "app", "--network-alias", "Web")
	near := run(t, host3, "near", "local")
	asker := run(t, host3, "asker", "app", "--add-host", "fixed:192.0.2.7")
	apart := run(t, host3, "apart", "back")
	defer func() {
		removeBoxes(t, one, two, near, asker, apart)
		s.removeNetwork(t, "back")
		lab.Must(t)(host3.Docker(t.Context(), "network", "rm", "local"))
	}()
	id := strings.TrimSpace(lab.Must(t)(s.Host(1).Docker(t.Context(), "inspect", "-f", "{{slice .Id 0 12}}", "web1")))
	asker.awaitLookup(t, "web1", one.ip4, one.ip6)
	asker.awaitLookup(t, "web", one.ip4, one.ip6, two.ip4, two.ip6)
	asker.awaitLookup(t, "WEB2.app", two.ip4, two.ip6)
	asker.awaitLookup(t, id, one.ip4, one.ip6)
	asker.awaitLookup(t, two.ip4, "web2.app.")
	asker.awaitLookup(t, two.ip6, "web2.app.")
	if resolverObjects(t, asker) == "" {
		t.Error("the plugin's sockets are not where the manual says")
	}
	apart.awaitLookup(t, "web1")
	asker.awaitLookup(t, "near")
	if out := asker.must(t, "box", "get", "http://web1/"); !strings.HasPrefix(out, "web1 ") {
		t.Errorf("http://web1/ answers %q", out)
	}
	if out := asker.must(t, "cat", "/etc/hosts"); !strings.Contains(out, "192.0.2.7\tfixed") {
		t.Errorf("--add-host: %s", out)
	}

	// Docker resolves a --link alias, even if other containers have the same name.
	linked := run(t, host3, "linked", "app", "--link", "asker:web")
	linked.awaitLookup(t, "web", asker.ip4, asker.ip6)
	linked.awaitLookup(t, "web2", two.ip4, two.ip6)
	removeBoxes(t, linked)

	// Names in a Docker bridge network come from Docker's resolver.
	lab.Must(t)(host3.Docker(t.Context(), "network", "connect", "local", "asker"))
	asker.awaitLookup(t, "near", near.ip4)
	asker.awaitLookup(t, "web1", one.ip4, one.ip6)
	// After the container leaves the isthmus network, nothing of isthmus remains in its sandbox.
	lab.Must(t)(host3.Docker(t.Context(), "network", "disconnect", "app", "asker"))
	asker.awaitLookup(t, "web1")
	asker.awaitLookup(t, "near", near.ip4)
	eventually(t, nameTime, func() error {
		if left := resolverObjects(t, asker); left != "" {
			return errors.New("left in the container: " + left)
		}
		return nil
	})
}

// nameOrder checks that two projects that share a network each resolve their own db, even in the first query of a new
// container.
func nameOrder(t *testing.T, s *site) {
	host := s.Host(3)
	s.createNetwork(t, "own", []string{"--subnet", "10.93.0.0/24"})
	s.createNetwork(t, "shared", []string{"--subnet", "10.94.0.0/24"})
	docker(t, host, "network", "create", "bridge1")
	theirs := run(t, s.Host(1), "theirs", "shared", "--network-alias", "db", "--network-alias", "other")
	ours := run(t, s.Host(2), "ours", "own", "--network-alias", "db")
	near := run(t, host, "near", "bridge1", "--network-alias", "db")
	defer func() {
		removeBoxes(t, theirs, ours, near)
		for _, name := range []string{"own", "shared"} {
			s.removeNetwork(t, name)
		}
		docker(t, host, "network", "rm", "bridge1")
	}()
	before := run(t, host, "before", "shared")
	before.awaitLookup(t, "db", theirs.ip4)
	removeBoxes(t, before)
	for network, db := range map[string]*box{"own": ours, "bridge1": near} {
		docker(t, host, "create", "--name", "web", "--network", "shared", lab.Image, "box", "lookup", "db", "other", "db.shared")
		docker(t, host, "network", "connect", network, "web")
		for range 5 {
			var got []string
			for line := range strings.Lines(docker(t, host, "start", "-a", "web")) {
				var f lookupResult
				if err := decode(line, &f); err != nil {
					t.Fatal(err)
				}
				got = append(got, strings.Join(f.Found, " "))
			}
			if want := []string{db.ip4, theirs.ip4, theirs.ip4}; !slices.Equal(got, want) {
				t.Errorf("on %s and shared: found %q, want %q", network, got, want)
			}
		}
		docker(t, host, "rm", "web")
	}
}

// internalNames checks that service discovery works in an internal network.
func internalNames(t *testing.T, s *site) {
	s.createNetwork(t, "inner", []string{"--subnet", "10.92.0.0/24", "--internal"})
	boxes := s.oneOnEach(t, "inner")
	boxes[0].awaitLookup(t, boxes[1].name, boxes[1].ip4)
	boxes[0].awaitLookup(t, "example.com")
	removeBoxes(t, boxes...)
	s.removeNetwork(t, "inner")
}

// healthFiltering checks that unhealthy containers are omitted from answers as long as a healthy container has the
// name.
func healthFiltering(t *testing.T, s *site) {
	check := []string{"--network-alias", "web", "--health-cmd", "test -e /well", "--health-interval", "500ms", "--health-retries", "1"}
	one, two := run(t, s.Host(1), "one", "app", check...), run(t, s.Host(2), "two", "app", check...)
	asker := run(t, s.Host(3), "asker", "app")
	defer removeBoxes(t, one, two, asker)
	all := []string{one.ip4, one.ip6, two.ip4, two.ip6}
	asker.awaitLookup(t, "web", all...)
	one.must(t, "touch", "/well")
	eventually(t, 10*time.Second, func() error { return isHealthy(t, one) })
	asker.awaitLookup(t, "web", one.ip4, one.ip6)
	two.must(t, "touch", "/well")
	eventually(t, 10*time.Second, func() error { return isHealthy(t, two) })
	asker.awaitLookup(t, "web", all...)
}

func isHealthy(t *testing.T, b *box) error {
	out, err := b.host.Docker(t.Context(), "inspect", "-f", "{{.State.Health.Status}}", b.name)
	if err == nil && strings.TrimSpace(out) != "healthy" {
		err = errors.New(b.name + " is " + out)
	}
	return err
}

// pluginStopped checks that the containers of a host whose plugin is stopped still resolve after the host is marked as
// failed, unless a container on a live host has the same name.
func pluginStopped(t *testing.T, s *site) {
	h := s.Host(1)
	far := run(t, h, "far", "app", "--network-alias", "web")
	other := run(t, s.Host(2), "other", "app", "--network-alias", "web")
	asker := run(t, s.Host(3), "asker", "app")
	defer removeBoxes(t, far, other, asker)
	asker.awaitLookup(t, "web", far.ip4, far.ip6, other.ip4, other.ip6)
	docker(t, h, "plugin", "disable", "-f", driverName)
	s.awaitMembers(t, len(s.Hosts())-1, asker.host)
	asker.awaitLookup(t, "web", other.ip4, other.ip6)
	asker.awaitLookup(t, "far", far.ip4, far.ip6)
	asker.must(t, "box", "tcp", "far")
	docker(t, h, "plugin", "enable", driverName)
	s.awaitMembers(t, len(s.Hosts()))
	asker.awaitLookup(t, "web", far.ip4, far.ip6, other.ip4, other.ip6)
}

// pluginKilled kills the plugin. Local names must keep resolving, with at most one retry by the client. Remote names
// must resolve again when the plugin is back.
func pluginKilled(t *testing.T, s *site) {
	far := run(t, s.Host(1), "far", "app")
	near := run(t, s.Host(3), "near", "app")
	asker := run(t, s.Host(3), "asker", "app")
	defer removeBoxes(t, far, near, asker)
	asker.awaitLookup(t, "far", far.ip4, far.ip6)
	w := asker.watch(t, "far", "near")
	kill(t, s.Host(3)) // returns when the new process responds
	back := time.Now()
	eventually(t, 2*nameTime, func() error { return w.now("far", far.ip4, far.ip6) })
	all, err := w.history("far")
	if err != nil {
		t.Fatal(err)
	}
	last := all[len(all)-1].Time
	t.Logf("the names of other hosts were back %s after the plugin answered", last.Sub(back).Round(10*time.Millisecond))
	if all, err = w.history("near"); err != nil {
		t.Fatal(err)
	}
	// A query that the plugin was handling is lost, and the client retries.
	lost := 0
	for _, f := range all {
		if strings.Contains(f.Code, "i/o timeout") {
			lost++
		} else if err := f.is(all[0].Found); err != nil {
			t.Errorf("the name of a container of this host changed while the plugin was away: %v", err)
		}
	}
	if lost > 1 {
		t.Errorf("%d queries in a row were lost: %+v", lost, all)
	}
}

// liveRestore checks that isthmus reconnects to the new socket of an engine that restarts while containers keep
// running.
func liveRestore(t *testing.T, s *site) {
	h := s.Host(2)
	const config = "/etc/docker/daemon.json"
	lab.Must(t)(h.Exec(t.Context(), "sed", "-i.before", `s/}$/, "live-restore": true}/`, config))
	restart := func() {
		t.Helper()
		if err := errors.Join(h.StopEngine(t.Context()), h.StartEngine(t.Context())); err != nil {
			t.Fatal(err)
		}
	}
	restart() // activates live-restore
	steady := run(t, h, "former", "app", "--hostname", "unchanged")
	steady.name = "steady"
	docker(t, h, "rename", "former", steady.name)
	asker := run(t, s.Host(1), "asker", "app")
	restart()
	late := run(t, h, "late", "app")
	defer func() {
		removeBoxes(t, steady, late, asker)
		lab.Must(t)(h.Exec(t.Context(), "mv", config+".before", config))
		restart()
	}()
	eventually(t, 30*time.Second, func() error { _, err := membersOf(t.Context(), h); return err })
	asker.awaitLookup(t, "steady", steady.ip4, steady.ip6)
	asker.awaitLookup(t, "former")
	asker.awaitLookup(t, "late", late.ip4, late.ip6)
	late.awaitLookup(t, "asker", asker.ip4, asker.ip6)
	steady.awaitLookup(t, "asker", asker.ip4, asker.ip6)
	steady.awaitLookup(t, "late", late.ip4, late.ip6)
}

// withoutSocket checks that a host without access to the engine's socket still resolves remote names. Engine 29 and
// later pass container names to the driver without the socket. With older engines, status must report the limitation.
func withoutSocket(t *testing.T, s *site) {
	h := s.Host(3)
	setPlugin(t, h, "docker.source=/dev/null")
	silent, far := run(t, h, "silent", "app"), run(t, s.Host(1), "far", "app")
	defer removeBoxes(t, silent, far)
	silent.awaitLookup(t, "far", far.ip4, far.ip6)
	revealsNames := engineRevealsNames(t, h)
	if revealsNames {
		far.awaitLookup(t, "silent", silent.ip4, silent.ip6)
	}
	const remedy = "docker plugin set isthmus docker.source=/var/run;"
	eventually(t, time.Minute, func() error {
		out, err := isthmus(t.Context(), h, "status")
		if err == nil && strings.Contains(out, remedy) == revealsNames {
			err = fmt.Errorf("the engine reveals names: %t, but the status is:\n%s", revealsNames, out)
		}
		return err
	})
	setPlugin(t, h, "docker.source=/var/run")
	far.awaitLookup(t, "silent", silent.ip4, silent.ip6)
}

// setPlugin changes a plugin setting in the way that the manual describes.
func setPlugin(t *testing.T, h *lab.Host, setting string) {
	t.Helper()
	lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", "docker plugin disable -f isthmus; docker plugin set isthmus "+setting+"; docker plugin enable isthmus"))
}

// namesOff checks that a host with NAMES=off neither publishes names nor puts a resolver in its containers.
func namesOff(t *testing.T, s *site) {
	h := s.Host(3)
	setPlugin(t, h, "NAMES=off")
	quiet, far := run(t, h, "quiet", "app"), run(t, s.Host(1), "far", "app")
	defer removeBoxes(t, quiet, far)
	quiet.awaitLookup(t, "far")
	far.awaitLookup(t, "quiet")
	if there := resolverObjects(t, quiet); there != "" {
		t.Errorf("in the container: %s", there)
	}
	setPlugin(t, h, "NAMES=on")
	far.awaitLookup(t, "quiet", quiet.ip4, quiet.ip6)
	quiet.awaitLookup(t, "far", far.ip4, far.ip6)
}

// resolverObjects lists what the plugin has created for DNS in the sandbox of a container: sockets and, on older
// kernels, rules.
func resolverObjects(t *testing.T, b *box) string {
	t.Helper()
	return strings.TrimSpace(lab.Must(t)(b.host.Exec(t.Context(), "sh", "-ec", `pid=$(docker inspect -f '{{.State.Pid}}' `+b.name+`)
		nsenter -t "$pid" -n ss -lntuH src 127.0.0.12
		nsenter -t "$pid" -n nft list tables | grep isthmus || true`)))
}

// nameChanges randomly starts, removes, renames and reconnects containers, and partitions hosts. After each change,
// every host must have exactly the right answer for all names.
func nameChanges(t *testing.T, s *site) {
	c := &changer{t: t, site: s, r: seed.Rand(t), longest: map[string]time.Duration{}}
	asked := slices.Concat(containerNames, aliases)
	// Docker's resolver forwards unknown names upstream, and does not reply if the upstream server is unreachable.
	for _, b := range s.oneOnEach(t, "app", "--dns", "127.0.0.1") {
		b.begin(t, "box", "dns", "--deny")
		c.watchers = append(c.watchers, b.watch(t, asked...))
	}
	defer func() {
		for _, w := range c.watchers {
			removeBoxes(t, w.box)
		}
		for _, b := range c.boxes {
			removeBoxes(t, b.box)
		}
	}()
	for range shortOrLong(25, 300) {
		what := c.change()
		c.settle(what)
		if t.Failed() {
			return
		}
	}
	t.Logf("longest until all hosts knew: %v", c.longest)

	// The sequence may end during a partition.
	lab.Must(t)("", s.Heal())
	s.awaitMembers(t, 3)
}

var (
	containerNames = []string{"c1", "c2", "c3", "c4", "c5", "c6"}
	aliases        = []string{"web", "db", "mail"}
)

// named is a container with its aliases.
type named struct {
	*box
	aliases []string
}

type changer struct {
	t           *testing.T
	site        *site
	r           *rand.Rand
	watchers    []watcher
	boxes       []*named
	partitioned *lab.Host // the partitioned host, if any
	longest     map[string]time.Duration
}

// change makes one random change and returns its description.
func (c *changer) change() string {
	t, s := c.t, c.site
	t.Helper()
	free := slices.DeleteFunc(slices.Clone(containerNames), func(name string) bool {
		return slices.ContainsFunc(c.boxes, func(b *named) bool { return b.name == name })
	})
	c.r.Shuffle(len(free), func(i, j int) { free[i], free[j] = free[j], free[i] })
	some := func() []string {
		return slices.DeleteFunc(slices.Clone(aliases), func(string) bool { return c.r.IntN(2) == 0 })
	}
	switch n := c.r.IntN(20); {
	case n == 0 && c.partitioned == nil:
		c.partitioned = s.Host(1 + c.r.IntN(3))
		if err := s.Isolate(c.partitioned.Index); err != nil {
			t.Fatal(err)
		}
		return "partition " + c.partitioned.Name
	case c.partitioned != nil && n < 8:
		was := c.partitioned
		c.partitioned = nil
		if err := s.Heal(); err != nil {
			t.Fatal(err)
		}
		return "connect " + was.Name
	case len(c.boxes) == 0, len(free) > 0 && n < 10:
		b := &named{aliases: some()}
		args := []string{"--hostname", "steady"} // otherwise the first name would remain as the host name
		for _, a := range b.aliases {
			args = append(args, "--network-alias", a)
		}
		b.box = run(t, s.Host(1+c.r.IntN(3)), free[0], "app", args...)
		c.boxes = append(c.boxes, b)
		return "start"
	case n < 15:
		i := c.r.IntN(len(c.boxes))
		removeBoxes(t, c.boxes[i].box)
		c.boxes = slices.Delete(c.boxes, i, i+1)
		return "remove"
	case n < 17 && len(free) > 0:
		b := c.boxes[c.r.IntN(len(c.boxes))]
		lab.Must(t)(b.host.Docker(t.Context(), "rename", b.name, free[0]))
		b.name = free[0]
		return "rename"
	default:
		b := c.boxes[c.r.IntN(len(c.boxes))]
		lab.Must(t)(b.host.Docker(t.Context(), "network", "disconnect", "app", b.name))
		b.aliases = some()
		args := []string{"network", "connect"}
		for _, a := range b.aliases {
			args = append(args, "--alias", a)
		}
		lab.Must(t)(b.host.Docker(t.Context(), append(args, "app", b.name)...))
		if err := b.inspect(t.Context()); err != nil {
			t.Fatal(err)
		}
		return "connect with other aliases"
	}
}

// settle waits until every host gives the expected answers. Detecting a partitioned host as failed takes longer than
// other changes.
func (c *changer) settle(what string) {
	t := c.t
	t.Helper()
	limit := nameTime
	if strings.Contains(what, " host") {
		limit = 30 * time.Second
	}
	took := eventually(t, limit, func() error {
		var errs []error
		for _, w := range c.watchers {
			for _, name := range slices.Concat(containerNames, aliases) {
				if err := w.now(name, c.want(w.box.host, name)...); err != nil {
					errs = append(errs, fmt.Errorf("after %s: %w", what, err))
				}
			}
		}
		return errors.Join(errs...)
	})
	c.longest[what] = max(c.longest[what], took.Round(10*time.Millisecond))
}

// want returns the addresses to which a name must resolve on a host.
func (c *changer) want(on *lab.Host, name string) (addrs []string) {
	for _, b := range c.boxes {
		if (b.host == c.partitioned) != (on == c.partitioned) {
			continue
		}
		if b.name == name || slices.Contains(b.aliases, name) {
			addrs = append(addrs, b.ip4, b.ip6)
		}
	}
	return addrs
}
