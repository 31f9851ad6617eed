//go:build e2e

package e2e

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// A manualStep is a numbered step of a procedure in the manual.
type manualStep struct {
	t        *testing.T
	commands string // the code blocks of the step
	used     bool
}

var (
	stepStart   = regexp.MustCompile(`(?m)^\d\. `)
	stepCommand = regexp.MustCompile(`(?m)^ {7,}\S.*\n`)
)

// follow performs the procedure under a heading of the manual, with one function for each numbered step. It fails if
// the procedure has other steps, or commands that no function runs.
func follow(t *testing.T, page, heading string, actions ...func(*manualStep)) {
	t.Helper()

	text, err := os.ReadFile("../docs/" + page)
	if err != nil {
		t.Fatal(err)
	}

	_, section, _ := strings.Cut(string(text), "# "+heading+"\n")
	section, _, _ = strings.Cut(section, "\n#")

	steps := stepStart.Split(section, -1)[1:]
	if len(steps) != len(actions) {
		t.Fatalf("%q in %s has %d steps, and the test has %d", heading, page, len(steps), len(actions))
	}

	for i, action := range actions {
		step := &manualStep{t: t, commands: strings.Join(stepCommand.FindAllString(steps[i], -1), "")}
		action(step)

		if step.used != (step.commands != "") {
			t.Fatalf("step %d of %q has the commands %q, and the test used them: %t", i+1, heading, step.commands, step.used)
		}
	}
}

// script returns the commands of the step. values contains pairs of a placeholder and its value.
func (s *manualStep) script(values ...string) string {
	s.used = true
	return "set -e\n" + strings.NewReplacer(values...).Replace(s.commands)
}

func (s *manualStep) run(h *lab.Host, values ...string) string {
	s.t.Helper()
	return runScript(s.t, h, s.script(values...), "", true)
}

// await repeats the commands of a step that checks something, until their output matches a pattern.
func (s *manualStep) await(h *lab.Host, pattern string) (out string) {
	s.t.Helper()

	eventually(s.t, 2*time.Minute, func() error {
		text, _ := h.Command(s.t.Context(), "sh", "-c", s.script()).CombinedOutput()
		if out = string(text); !regexp.MustCompile(pattern).MatchString(out) {
			return fmt.Errorf("the output on %s does not match %q:\n%s", h.Name, pattern, out)
		}
		return nil
	})

	return out
}

// A fullSite has a shared and a local network of every mode that the kernel supports. Each host runs a container with a
// fixed address in each network.
type fullSite struct {
	*site
	networks []fullNetwork
	want     []string // the result of describe before the first procedure
}

type fullNetwork struct {
	name    string
	number  int // selects the subnets
	shared  bool
	options []string
}

func (n fullNetwork) addresses(h *lab.Host) (ip4, ip6 string) {
	return fmt.Sprintf("10.70.%d.%d", n.number, 200+h.Index), fmt.Sprintf("fd70:%d::f:%d", n.number, h.Index)
}

func (n fullNetwork) arguments() []string {
	args := strings.Fields(fmt.Sprintf("--subnet 10.70.%[1]d.0/24 --gateway 10.70.%[1]d.100 --aux-address printer=10.70.%[1]d.99 "+
		"--ipv6 --subnet fd70:%[1]d::/64 --label team=%[1]d", n.number))

	for _, option := range n.options {
		args = append(args, "-o", option)
	}
	if n.shared {
		args = append(args, "-o", "everywhere=on")
	}

	return args
}

// newFullSite installs the plugin in dir on three hosts.
func newFullSite(t *testing.T, dir string) *fullSite {
	s := &fullSite{site: &site{Lab: lab.New(t, lab.Config{Hosts: 3})}}
	s.ref = lab.Must(t)(s.StorePluginAs(dir, "isthmus:OLD"))

	modes := []string{"mtu=1300", "encrypt=wireguard gateway=distributed", "mode=host-gw", "mode=routed encrypt=wireguard nat=off", "mode=macvlan parent=eth0"}
	if kernelSupports(t, s.Host(1), "link eth0 type ipvlan") {
		modes = append(modes, "mode=ipvlan parent=second0")
	}

	for i, options := range modes {
		s.networks = append(s.networks,
			fullNetwork{name: fmt.Sprint("shared", i), number: 10 + i, shared: true, options: strings.Fields(options)},
			fullNetwork{name: fmt.Sprint("local", i), number: 20 + i, options: strings.Fields(options)})
	}

	s.installWithKey(t, clusterKey, s.Hosts()...)
	s.awaitMembers(t, 3)

	for _, n := range s.networks {
		if n.shared {
			s.createNetwork(t, n.name, n.arguments(), s.Host(1))
		}
	}

	s.populate(t, s.Hosts()...)

	var err error
	if s.want, err = s.describe(t, s.Host(1)); err != nil {
		t.Fatal(err)
	}

	return s
}

// installWithKey installs the plugin. It also adds a parent for ipvlan, which cannot share eth0 with macvlan.
func (s *fullSite) installWithKey(t *testing.T, key string, hosts ...*lab.Host) {
	t.Helper()

	each(t, hosts, func(h *lab.Host) error {
		_, err := h.Exec(t.Context(), "sh", "-c", "ip link show second0 || ip link add second0 link eth0 up type macvlan mode bridge")

		return errors.Join(err,
			h.WriteFile("/etc/isthmus.key", key, 0o600),
			h.InstallPlugin(t.Context(), s.ref, "KEY_FILE=/etc/isthmus.key", "FORWARD=on", s.join()),
			linkBinary(t.Context(), h))
	})
}

// destroy deletes everything that Docker and isthmus have stored on the hosts, and powers the hosts off.
func (s *fullSite) destroy(t *testing.T, hosts ...*lab.Host) {
	t.Helper()

	each(t, hosts, func(h *lab.Host) error {
		errs := []error{h.PowerOff(t.Context())}
		for _, path := range []string{"/var/lib/docker/containers", "/var/lib/docker/network", "/var/lib/docker/plugins"} {
			_, missing := os.Stat(h.DiskPath(path))
			errs = append(errs, missing, os.RemoveAll(h.DiskPath(path)))
		}

		return errors.Join(errs...)
	})
}

// populate gives new hosts their networks and containers.
func (s *fullSite) populate(t *testing.T, hosts ...*lab.Host) {
	t.Helper()
	s.createLocal(t, hosts...)
	s.startContainers(t, hosts...)
}

func (s *fullSite) createLocal(t *testing.T, hosts ...*lab.Host) {
	t.Helper()

	for _, n := range s.networks {
		if !n.shared {
			s.createNetwork(t, n.name, n.arguments(), hosts...)
		}
	}
}

func (s *fullSite) startContainers(t *testing.T, hosts ...*lab.Host) {
	t.Helper()

	for _, h := range hosts {
		s.awaitShared(t, h)
	}

	each(t, hosts, func(h *lab.Host) error {
		for _, n := range s.networks {
			ip4, ip6 := n.addresses(h)
			if _, err := start(t.Context(), h, n.name, n.name, "--ip", ip4, "--ip6", ip6); err != nil {
				return err
			}
		}

		return nil
	})
}

// awaitShared waits until the driver of a host has all shared networks.
func (s *fullSite) awaitShared(t *testing.T, h *lab.Host) {
	t.Helper()

	eventually(t, 2*time.Minute, func() error {
		out, err := isthmus(t.Context(), h, "networks", "--json")
		for _, n := range s.networks {
			if n.shared && !strings.Contains(out, `"`+n.name+`"`) {
				status, _ := isthmus(t.Context(), h, "status")
				return fmt.Errorf("%s lacks %s: %v\n%s", h.Name, n.name, err, status)
			}
		}

		return nil
	})
}

func removeContainers(t *testing.T, hosts ...*lab.Host) {
	t.Helper()

	each(t, hosts, func(h *lab.Host) error {
		_, err := h.Exec(t.Context(), "sh", "-c", "docker ps -aq | xargs -r docker rm -f")
		return err
	})
}

// backupFile is the output of isthmus backup.
type backupFile struct {
	Checksum string
	State    cluster.State `json:"registry"`
}

func backupOf(t *testing.T, h *lab.Host) (b backupFile, err error) {
	out, err := isthmus(t.Context(), h, "backup")
	if err != nil {
		return b, err
	}

	err = decode(out, &b)

	return b, err
}

// describeNetwork returns the definition and the reservations of a network.
func describeNetwork(state *cluster.State, n cluster.Network) string {
	if n.Shared == nil {
		n.Def.VNI = 0 // A network that the user creates again may get another VNI.
	}

	parts := []any{n.Def, n.Shared}
	for _, key := range n.Pools {
		pool := state.Pools[key]
		parts = append(parts, key, pool.Gateway, pool.Reserved)
	}

	text, _ := json.Marshal(parts)

	return string(text)
}

// describe returns the networks as the cluster state and the engine of a host have them.
func (s *fullSite) describe(t *testing.T, h *lab.Host) ([]string, error) {
	const format = "{{.Name}} {{.Driver}} {{.IPAM.Driver}} {{.EnableIPv6}} {{.Options}} {{.Labels}} {{range .IPAM.Config}}{{.Subnet}} {{.AuxAddress}} {{end}}"

	args := []string{"network", "inspect", "-f", format}
	for _, n := range s.networks {
		args = append(args, n.name)
	}

	out, err := h.Docker(t.Context(), args...)
	if err != nil {
		return nil, err
	}

	lines := strings.Split(out, "\n")
	backup, err := backupOf(t, h)
	for _, n := range backup.State.Networks {
		lines = append(lines, describeNetwork(&backup.State, n))
	}

	slices.Sort(lines)

	return lines, err
}

// verify checks that the hosts are the only members, that they have the original networks and their fixed addresses,
// that their containers reach each other, and that they report no problem.
func (s *fullSite) verify(t *testing.T, hosts ...*lab.Host) {
	t.Helper()
	hosts = s.orAll(hosts)

	each(t, hosts, func(h *lab.Host) error {
		for _, check := range []func(*testing.T, *lab.Host, []*lab.Host) error{s.checkState, s.checkTraffic, checkHealthy} {
			if err := retry(2*time.Minute, time.Second, func() error { return check(t, h, hosts) }); err != nil {
				return err
			}
		}

		return nil
	})
}

func (s *fullSite) checkState(t *testing.T, h *lab.Host, hosts []*lab.Host) error {
	got, err := s.describe(t, h)
	if err != nil {
		return err
	}
	if difference := lab.Difference(s.want, got); difference != "" {
		return fmt.Errorf("the networks have changed:\n%s", difference)
	}

	backup, err := backupOf(t, h)
	if err != nil {
		return err
	}

	state := &backup.State
	for _, member := range state.Hosts {
		if !member.Tombstone && !slices.ContainsFunc(hosts, func(h *lab.Host) bool { return h.Name == member.Name }) {
			return fmt.Errorf("%s is still a member", member.Name)
		}
	}

	for _, n := range s.networks {
		ip4, _ := n.addresses(h)
		fixed := netip.MustParsePrefix(ip4 + "/24")

		lease, _ := state.Leases.Covering(cluster.PoolKey{Prefix: fixed.Masked()}, fixed.Addr())
		if state.HostName(lease.Holder) != h.Name {
			return fmt.Errorf("%s has the lease %+v", ip4, lease)
		}
	}

	first, err := backupOf(t, hosts[0])
	if err != nil || first.Checksum != backup.Checksum {
		return fmt.Errorf("%s has another cluster state: %v", hosts[0].Name, err)
	}

	return nil
}

func (s *fullSite) checkTraffic(t *testing.T, h *lab.Host, hosts []*lab.Host) error {
	for _, n := range s.networks {
		var targets []string
		for _, other := range hosts {
			ip4, ip6 := n.addresses(other)
			targets = append(targets, ip4, ip6)
		}

		from := &box{host: h, name: n.name}
		if err := execFunc(from.exec).reaches(t, targets...); err != nil {
			return err
		}
	}

	return nil
}

func checkHealthy(t *testing.T, h *lab.Host, _ []*lab.Host) error {
	if out, err := h.Exec(t.Context(), "isthmus", "status"); err != nil {
		return fmt.Errorf("%w: %s", err, out)
	}

	return nil
}
