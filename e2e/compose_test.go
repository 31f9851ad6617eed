//go:build e2e

package e2e

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/e2e/lab/tree"
)

// A project is a file in testdata/compose and the checks to run in its containers. Services with the profile "one" run
// on the first host, services with "two" on the second host, and the others on both. With Docker's bridge, one host
// runs all services.
type project struct {
	name     string
	external bool // needs the external network "shared"
	checks   []composeCheck
}

// A composeCheck is a shell command and its expected output.
type composeCheck struct {
	host          int
	service       string // empty to run the command on the host
	command, want string
	only          func(setup) bool // nil to run the check in every setup
	once          bool             // do not retry
}

// A setup is the environment in which a project runs.
type setup struct {
	engine, mode string // mode is empty for Docker's bridge
	order        string // start order of the hosts: 12, 21, or empty for concurrent
}

func onBridge(s setup) bool   { return s.mode == "" }
func onIsthmus(s setup) bool  { return s.mode != "" }
func hostRoutes(s setup) bool { return onIsthmus(s) && notOverlay(s) }

func overlay(s setup) bool    { return s.mode == "vxlan" }
func notOverlay(s setup) bool { return !overlay(s) }

// namesInterfaces reports whether users can choose interface names. Older engines do not accept a complete interface
// name from a plugin.
func namesInterfaces(s setup) bool { return onBridge(s) || s.engine == "moby" }

// Shell functions for the checks.
const (
	addressesOf = `addresses() { nslookup -type=$1 $2 | awk '/^Name:/ { getline; print $2 }' | sort; }; `
	reaches     = `reaches() { for a; do box tcp --timeout 3s $a >/dev/null 2>&1 && echo yes || echo no; done; }; `
	ownOn       = `own() { ip -o addr show dev $1 | awk '$4 !~ /^fe80/ { sub("/.*", "", $4); print $4 }' | sort; }; `
)

var projects = []project{
	{name: "shop", checks: []composeCheck{
		{host: 1, service: "proxy", command: "addresses a worker | wc -l", want: "2", only: onBridge},
		{host: 1, service: "proxy", command: "addresses a worker | wc -l", want: "4", only: onIsthmus},
		{host: 1, service: "proxy", command: "reaches $(addresses a worker) | uniq; addresses a db | wc -l", want: "yes 0"},
		{host: 1, service: "worker", command: "reaches db postgres db.shop.internal shop-db-1 proxy", want: "yes yes yes yes yes"},
		{host: 2, service: "db", command: "reaches 10.99.0.254; ip route | grep -c default", want: "no 0"},
		{host: 2, command: `docker network inspect -f '{{.Attachable}} {{index .Labels "com.example.team"}}' shop-front`, want: "true web shop"},
		{host: 2, command: "docker run --rm --network shop-front lab/box box get http://proxy/ | wc -l", want: "1"},
		{host: 2, command: "box get http://10.99.0.1:8080/ | wc -l", want: "1"},
		{host: 1, command: "docker port shop-proxy-1 | head -1", want: "80/tcp -> 0.0.0.0:8080", only: onBridge},
		{host: 1, command: "isthmus endpoints | grep -o 'shop-proxy-1 publishes [^,]*/tcp'", want: "shop-proxy-1 publishes 0.0.0.0:8080->80/tcp", only: hostRoutes},
	}},
	{name: "fixed", checks: []composeCheck{
		{host: 1, service: "dns", command: "own lan5; cat /sys/class/net/lan5/address", want: "10.48.0.7 169.254.8.7 fd48::7 02:42:0a:30:00:07", only: namesInterfaces},
		{host: 1, service: "mail", command: "own wan; cat /proc/sys/net/ipv4/conf/wan/log_martians", want: "10.48.0.15 fd48::f 1", only: namesInterfaces},
		{host: 1, service: "dns", command: "addresses a cache; addresses aaaa cache; reaches 10.48.0.2 fd48::2 mail", want: "10.48.0.2 fd48::2 yes yes yes"},
		{host: 2, service: "cache", command: "addresses a dns; addresses aaaa mail; reaches 10.48.0.7 fd48::7 10.48.0.15", want: "10.48.0.7 fd48::f yes yes yes"},
		{host: 1, service: "job", command: "own eth0 | grep -v '[.][01]$' | cut -d. -f1-3; reaches cache", want: "10.49.5 yes"},
		{host: 1, service: "job", command: "cat /sys/class/net/eth0/mtu", want: "1400", only: notOverlay},
		{host: 1, service: "job", command: "cat /sys/class/net/eth0/mtu", want: "1350", only: overlay}, // as in Docker's overlay driver
		{host: 2, service: "job", command: "ip route | awk '/default/ { print $3 }'", want: "10.49.5.254", only: func(s setup) bool { return onBridge(s) || s.mode == "host-gw" }},
	}},
	{name: "ipv6", checks: []composeCheck{
		{host: 2, service: "client", command: "for n in a b c named six; do reaches $(addresses aaaa server.ipv6_$n); done", want: "yes yes yes yes yes"},
		{host: 1, service: "server", command: "for n in a b c named six; do reaches $(addresses a client.ipv6_$n); done", want: "yes yes yes yes"},
	}},
	{name: "beside", external: true, checks: []composeCheck{
		{host: 1, service: "app", command: "own eth1 | cut -d. -f1-3; ip route | awk '/default/ { print $5 }'; reaches gateway.shared", want: "10.47.0 eth0 yes"},
		{host: 2, service: "gateway", command: "own eth1 | cut -d. -f1-3; reaches app.shared", want: "10.47.0 yes"},
		{host: 2, service: "gateway", command: "ip route | awk '/default/ { print $5 }'", want: "eth1", only: notOverlay},
		// The engine connects the networks in a different order at each start.
		{host: 1, command: "for i in 1 2 3 4 5 6; do docker restart -t 0 beside-app-1; done 2>&1 | uniq", want: "beside-app-1", once: true},
	}},
}

// composeSite starts two hosts with the given engine and the newest Compose.
func composeSite(t *testing.T, engine string) *site {
	s := newSite(t, lab.Config{Hosts: 2, Engine: engine})
	if err := s.InstallCompose(t.Context()); err != nil {
		t.Fatal(err)
	}
	if got := docker(t, s.Host(1), "compose", "version"); !strings.Contains(got, tree.ComposeVersion) {
		t.Fatalf("the hosts have %s", got)
	}
	files, err := os.ReadDir("testdata/compose")
	for _, f := range files {
		text, failed := os.ReadFile("testdata/compose/" + f.Name())
		each(t, s.Hosts(), func(h *lab.Host) error {
			return errors.Join(failed, h.WriteFile("/srv/"+f.Name(), string(text), 0o644))
		})
	}
	if err != nil {
		t.Fatal(err)
	}
	var first []string // options of the network that bootstraps the cluster
	if engine != tree.OldEngine(t.Context()) {
		first = []string{"--ipv4=false", "--ipv6"}
	}
	s.createNetwork(t, "first", first, s.Host(1))
	s.createNetwork(t, "first", first, s.Host(2))
	s.removeNetwork(t, "first")
	return s
}

// runCompose runs docker compose on a file with the given environment variables.
func runCompose(ctx context.Context, h *lab.Host, file string, variables []string, args ...string) error {
	_, err := h.Exec(ctx, slices.Concat([]string{"env"}, variables, []string{"docker", "compose", "--progress", "quiet", "-f", "/srv/" + file + ".yml"}, args)...)
	return err
}

// TestCompose runs the projects on engine 29, with Docker's bridge and in two modes, followed by a few rounds of up and
// down.
func TestCompose(t *testing.T) {
	s := composeSite(t, "moby")
	s.runProjects(t, projects, setup{"moby", "", "1"}, setup{"moby", "vxlan", ""}, setup{"moby", "host-gw", "21"})
	t.Run("rounds", func(t *testing.T) { s.rounds(t, 2, true) })
	t.Run("changed", s.changedMTU)
}

// TestComposeOrders covers the remaining start orders, the third mode, and engine 28.
func TestComposeOrders(t *testing.T) {
	t.Run("29", func(t *testing.T) {
		composeSite(t, "moby").runProjects(t, projects, setup{"moby", "vxlan", "21"}, setup{"moby", "host-gw", ""}, setup{"moby", "routed", "12"})
	})
	t.Run("28", func(t *testing.T) {
		// Engine 28 names both interfaces eth0 if it connects the isthmus network first.
		able := slices.DeleteFunc(slices.Clone(projects), func(p project) bool { return p.name == "beside" })
		composeSite(t, "sid").runProjects(t, able, setup{"sid", "vxlan", "12"}, setup{"sid", "host-gw", ""})
	})
}

func (s *site) runProjects(t *testing.T, list []project, setups ...setup) {
	for _, p := range list {
		for _, with := range setups {
			t.Run(fmt.Sprintf("%s-%s-%s", p.name, cmp.Or(with.mode, "bridge"), cmp.Or(with.order, "at-once")), func(t *testing.T) { s.runProject(t, p, with) })
		}
	}
}

func (s *site) runProject(t *testing.T, p project, with setup) {
	hosts, profiles := s.Hosts(), []string{"one", "two"}
	variables := []string{"DRIVER=" + driverName, "IPAM=" + driverName, "MODE=" + with.mode}
	if onBridge(with) {
		hosts, profiles, variables = hosts[:1], []string{"*"}, []string{"DRIVER=bridge", "IPAM=default", "MODE=none"}
	}
	do := func(h *lab.Host, args ...string) error {
		return runCompose(uncanceled, h, p.name, variables, append([]string{"-p", p.name, "--profile", profiles[h.Index-1]}, args...)...)
	}
	if p.external {
		if onBridge(with) {
			docker(t, hosts[0], "network", "create", "--subnet", "10.47.0.0/24", "shared")
		} else {
			s.createNetwork(t, "shared", []string{"--subnet", "10.47.0.0/24", "-o", "mode=" + with.mode})
		}
		defer s.removeNetwork(t, "shared", hosts...)
	}
	defer each(t, hosts, func(h *lab.Host) error { return do(h, "down") })
	up := func(h *lab.Host) error { return do(h, "up", "--wait") }
	if with.order == "" {
		each(t, hosts, up)
	}
	for _, number := range with.order {
		each(t, []*lab.Host{s.Host(int(number - '0'))}, up)
	}
	for _, q := range p.checks {
		if q.only != nil && !q.only(with) {
			continue
		}
		command := []string{"sh", "-c", addressesOf + reaches + ownOn + q.command + "; true"}
		if q.service != "" {
			command = append([]string{"docker", "exec", p.name + "-" + q.service + "-1"}, command...)
		}
		check := awaitOutput
		if q.once {
			check = checkOutput
		}
		if err := check(hosts[min(q.host, len(hosts))-1], q.want, command...); err != nil {
			t.Errorf("%s on host%d: %s: %v", q.service, q.host, q.command, err)
		}
	}
}

// awaitOutput waits until a command prints the wanted words.
func awaitOutput(h *lab.Host, want string, command ...string) error {
	return retry(10*time.Second, 500*time.Millisecond, func() error { return checkOutput(h, want, command...) })
}

func checkOutput(h *lab.Host, want string, command ...string) error {
	out, err := h.Exec(uncanceled, command...)
	if got := strings.Join(strings.Fields(out), " "); err == nil && got != want {
		err = fmt.Errorf("got %q, want %q", got, want)
	}
	return err
}

// TestComposeRounds runs thirty rounds on engine 29 and on engine 20.10, because engines before 25 allow two
// networks with the same name. Those engines also list a configured IPv6 gateway with its prefix length, which Compose
// v5 cannot parse with any driver.
func TestComposeRounds(t *testing.T) {
	for name, engine := range map[string]string{"29": "moby", "20.10": tree.OldEngine(t.Context())} {
		t.Run(name, func(t *testing.T) { composeSite(t, engine).rounds(t, 30, engine == "moby") })
	}
}

// A stack is the project rounds.yml, deployed on both hosts.
type stack struct {
	*site
	everywhere string // on or off
	subnet     int
	ipv6       bool
	variables  []string
}

func (k *stack) name() string { return "everywhere-" + k.everywhere }

// address returns the last octet of a host's static address: the last address in the first block of either that host or
// the other one.
func (k *stack) address(h *lab.Host) int { return 8*h.Index - 1 }

func (k *stack) compose(h *lab.Host, args ...string) error {
	variables := append([]string{
		"DRIVER=" + driverName, "IPAM=" + driverName, "EVERYWHERE=" + k.everywhere, fmt.Sprint("IPV6=", k.ipv6),
		fmt.Sprint("SUBNET=", k.subnet), fmt.Sprint("HOST=", h.Index), fmt.Sprint("ADDRESS=", k.address(h)),
	}, k.variables...)
	return runCompose(uncanceled, h, "rounds", variables, append([]string{"-p", k.name()}, args...)...)
}

// composeOnBoth runs the same Compose command on both hosts concurrently.
func (k *stack) composeOnBoth(args ...string) error {
	errs := make([]error, len(k.Hosts()))
	var all sync.WaitGroup
	for i, h := range k.Hosts() {
		all.Go(func() { errs[i] = k.compose(h, args...) })
	}
	all.Wait()
	return errors.Join(errs...)
}

// running checks that each host has exactly one network, and that its container resolves and reaches the other
// container at the address from the Compose file.
func (k *stack) running() error {
	for _, h := range k.Hosts() {
		other := k.Host(3 - h.Index)
		want := fmt.Sprintf("1 10.%d.0.%d yes", k.subnet, k.address(other))
		if k.ipv6 {
			want += " yes"
		}
		err := awaitOutput(h, want, "sh", "-c", fmt.Sprintf(
			`docker network ls -q -f name=%[1]s_app | wc -l; docker exec %[1]s-web-1 sh -c "$0"`, k.name()),
			fmt.Sprintf("%s%s addresses a web%[3]d; reaches web%[3]d $(addresses aaaa web%[3]d)", addressesOf, reaches, other.Index))
		if err != nil {
			return fmt.Errorf("%s: %w", h.Name, err)
		}
	}
	return nil
}

// gone checks that the engines and the plugins have no trace of the project.
func (k *stack) gone() error {
	for _, h := range k.Hosts() {
		if err := awaitOutput(h, "", "sh", "-c", fmt.Sprintf("docker network ls -q -f name=%s_app; isthmus networks | grep -F 10.%d.0.0; true", k.name(), k.subnet)); err != nil {
			return fmt.Errorf("%s: %w", h.Name, err)
		}
	}
	return nil
}

// round runs the common Compose commands in one mode.
func (k *stack) round(n int) error {
	k.variables = []string{"MODE=" + []string{"vxlan", "host-gw"}[n/2%2]}
	h := k.Host(1 + n%2)
	for _, step := range []struct {
		name      string
		do, check func() error
	}{
		{"up on both", func() error { return k.composeOnBoth("up", "-d") }, k.running},
		{"up again", func() error { return k.composeOnBoth("up", "-d") }, k.running},
		{"recreate", func() error { return k.composeOnBoth("up", "-d", "--force-recreate") }, k.running},
		{"down and up on " + h.Name, func() error { return errors.Join(k.compose(h, "down"), k.compose(h, "up", "-d")) }, k.running},
		{"down on both", func() error { return k.composeOnBoth("down") }, k.gone},
	} {
		err := step.do()
		if err == nil {
			err = step.check()
		}
		if err != nil {
			return fmt.Errorf("%s, round %d, %s: %w", k.name(), n+1, step.name, err)
		}
	}
	return nil
}

// rounds runs one project with everywhere=on and one without it concurrently.
func (s *site) rounds(t *testing.T, count int, ipv6 bool) {
	before := snapshots(t, s)
	var both sync.WaitGroup
	for i, everywhere := range []string{"on", "off"} {
		both.Go(func() {
			k := &stack{site: s, everywhere: everywhere, subnet: 50 + i, ipv6: ipv6}
			for n := 0; n < count && !t.Failed(); n++ {
				if err := k.round(n); err != nil {
					t.Error(err)
				}
			}
		})
	}
	if both.Wait(); !t.Failed() {
		nothingLeft(t, s, before)
	}
}

// changedMTU checks that a Compose file with a different MTU is rejected while another host runs the previous version,
// and that the remedy in the error works.
func (s *site) changedMTU(t *testing.T) {
	for i, everywhere := range []string{"on", "off"} {
		k := &stack{site: s, everywhere: everywhere, subnet: 52 + i}
		first, second := s.Host(1), s.Host(2)
		must := func(err error) {
			t.Helper()
			if err != nil {
				t.Fatalf("%s: %v", k.name(), err)
			}
		}
		with := func(mtu string) { k.variables = []string{"MODE=vxlan", "MTU=" + mtu} }
		has := func(mtu string) error {
			return awaitOutput(first, mtu, "docker", "exec", k.name()+"-web-1", "cat", "/sys/class/net/eth0/mtu")
		}
		refused := func() (remedy []string) {
			t.Helper()
			with("1300")
			err := k.compose(first, "up", "-d")
			_, rest, _ := strings.Cut(fmt.Sprint(err), "uses mtu=1400 on host2, but this request specifies mtu=1300")
			_, rest, found := strings.Cut(rest, "`docker compose ")
			if !found {
				t.Fatalf("%s: with another MTU: %v", k.name(), err)
			}
			rest, _, _ = strings.Cut(rest, "`")
			return strings.Fields(strings.Replace(rest, "SERVICE...", "web", 1))
		}
		with("1400")
		must(k.compose(first, "up", "-d"))
		must(k.compose(second, "up", "-d"))
		remedy := refused()
		with("1400")
		must(k.compose(first, remedy...))
		must(k.running())

		remedy = refused()
		must(k.compose(second, "down"))
		must(k.compose(first, remedy...))
		must(k.compose(second, "up", "-d"))
		must(k.running())
		must(has("1300"))

		must(k.compose(second, "down"))
		with("1350") // accepted, because no other host has a container
		must(k.compose(first, "up", "-d"))
		must(has("1350"))
		must(k.composeOnBoth("down"))
		must(k.gone())
	}
}
