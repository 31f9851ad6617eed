//go:build e2e

package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// A part is a subtest. The parts of a test run sequentially in the same lab.
type part struct {
	name string
	do   func(*testing.T)
}

// part returns a part for a function that needs only the site.
func (s *site) part(name string, do func(*testing.T, *site)) part {
	return part{name, func(t *testing.T) { do(t, s) }}
}

// runParts runs parts in order. It stops at the first failure, because each part depends on the previous one.
func runParts(t *testing.T, parts []part) {
	t.Helper()
	for _, p := range parts {
		if !t.Run(p.name, p.do) {
			return
		}
	}
}

// runAllParts runs parts in order and continues after failures. Each part must leave the lab unchanged.
func runAllParts(t *testing.T, parts []part) {
	t.Helper()
	for _, p := range parts {
		t.Run(p.name, p.do)
	}
}

// findProblem returns the problem on a host that has the given code and contains all the words. It may be a root cause
// or a consequence.
func findProblem(ctx context.Context, h *lab.Host, code problem.Code, words ...string) (problem.Problem, error) {
	var st struct{ Problems []problem.Problem }
	out, err := isthmus(ctx, h, "status", "--json")
	if err == nil {
		err = decode(out, &st)
	}
	if err != nil {
		return problem.Problem{}, err
	}
	for _, p := range st.Problems {
		if p.Code == code && !slices.ContainsFunc(words, func(word string) bool { return !strings.Contains(p.String(), word) }) {
			return p, nil
		}
	}
	return problem.Problem{}, fmt.Errorf("%s has no %s with %q: %v", h.Name, code, words, st.Problems)
}

// awaitProblem waits until findProblem succeeds.
func awaitProblem(t *testing.T, h *lab.Host, code problem.Code, words ...string) (p problem.Problem) {
	t.Helper()
	eventually(t, time.Minute, func() (err error) {
		p, err = findProblem(t.Context(), h, code, words...)
		return err
	})
	return p
}

// runStatusRemedy waits until the status of h contains a text. It then takes the remedy that starts with command from
// that line, runs it on the host on, and waits until the text is gone. remedies_test.go lists the callers and their
// commands.
func runStatusRemedy(ctx context.Context, h *lab.Host, wants, command string, on *lab.Host) error {
	line := ""
	look := func(want bool) error {
		return retry(30*time.Second, time.Second, func() error {
			out, err := isthmus(ctx, h, "status")
			if err != nil {
				return err
			}
			i := strings.Index(out, wants)
			if i >= 0 != want {
				return fmt.Errorf("status of %s says %q: %t, want %t:\n%s", h.Name, wants, !want, want, out)
			}
			if want {
				line, _, _ = strings.Cut(out[i:], "\n")
			}
			return nil
		})
	}
	if err := look(true); err != nil {
		return err
	}
	if err := runRemedy(ctx, line, command, on); err != nil {
		return err
	}
	return look(false)
}

// runRemedy runs a command verbatim from a message. The command starts with the given text and ends at the closing
// backquote, or at the end of the line if it is not quoted.
func runRemedy(ctx context.Context, message, command string, on *lab.Host) error {
	i := strings.Index(message, command)
	if i < 0 {
		return fmt.Errorf("no %q in: %s", command, message)
	}
	end := "\n"
	if i > 0 && message[i-1] == '`' {
		end = "`"
	}
	commands, _, _ := strings.Cut(message[i:], end)
	if out, err := on.Exec(ctx, "sh", "-c", commands); err != nil {
		return fmt.Errorf("run remedy on %s: %s: %w: %s", on.Name, commands, err, out)
	}
	return nil
}

// A target is a destination for box spray. box sniff prints the label and the kind of each packet that arrives.
type target struct {
	Label  string
	To     netip.AddrPort
	Kinds  []string
	Forged netip.Addr
	Head   []byte
}

// withTargets is the docker run option that mounts the files of writeTargets.
const withTargets = "--volume=/var/aims:/var/aims"

// writeTargets writes targets to a file on a host and returns its path.
func writeTargets(t *testing.T, h *lab.Host, name string, targets []target) string {
	t.Helper()
	file := "/var/aims/" + name
	text, err := json.Marshal(targets)
	if err == nil {
		err = h.WriteFile(file, string(text), 0o644)
	}
	if err != nil {
		t.Fatal(err)
	}
	return file
}

// echoAt returns the address of the echo service of box serve.
func echoAt(ip string) netip.AddrPort { return netip.AddrPortFrom(netip.MustParseAddr(ip), 7000) }

// sniff starts box sniff in the sandbox of the container.
func (b *box) sniff(t *testing.T, args ...string) *session {
	t.Helper()
	return begin(t, b.host, append([]string{"nsenter", "-n", "-t", b.pid(t), "box", "sniff"}, args...)...)
}

// sniffed lists what box sniff has printed so far.
func (s *session) sniffed(t *testing.T) []string {
	t.Helper()
	lines, err := s.lines()
	if err != nil {
		t.Fatal(err)
	}
	return lines[1:]
}

// stateDir returns the state directory of the managed plugin on a host.
func stateDir(ctx context.Context, h *lab.Host) (string, error) {
	var plugin struct{ ID string }
	if err := h.Request(ctx, http.MethodGet, "/plugins/"+driverName+"/json", nil, &plugin); err != nil {
		return "", err
	}

	return "/var/lib/docker/plugins/" + plugin.ID + "/propagated-mount", nil
}

// saveState takes a consistent copy of a host's state, like a virtual machine snapshot, and returns its path.
func saveState(ctx context.Context, h *lab.Host, name string) (string, error) {
	dir, err := stateDir(ctx, h)
	if err != nil {
		return "", err
	}
	to := "/var/tmp/state-" + name
	_, err = h.Exec(ctx, "sh", "-c", fmt.Sprintf(
		`rm -rf %[1]s; pid=$(pidof isthmus); kill -STOP $pid; cp -a %[2]s %[1]s; result=$?; kill -CONT $pid; exit $result`, to, dir))
	return to, err
}

// putState replaces a host's state with a copy. The plugin must be stopped.
func putState(ctx context.Context, h *lab.Host, from string) error {
	dir, err := stateDir(ctx, h)
	if err != nil {
		return err
	}
	_, err = h.Exec(ctx, "sh", "-c", fmt.Sprintf("find %[1]s -mindepth 1 -delete && cp -a %[2]s/. %[1]s/", dir, from))
	return err
}

// loseState deletes a host's state. The plugin must be stopped.
func loseState(ctx context.Context, h *lab.Host) error {
	dir, err := stateDir(ctx, h)
	if err != nil {
		return err
	}
	_, err = h.Exec(ctx, "find", dir, "-mindepth", "1", "-delete")
	return err
}

// copyState installs the saved state of one host, which may be powered off, on another host.
func copyState(ctx context.Context, from *lab.Host, saved string, to *lab.Host) error {
	const landed = "/var/tmp/state-landed"
	if _, err := to.Exec(ctx, "rm", "-rf", landed); err != nil {
		return err
	}
	if err := to.CopyDir(from.DiskPath(saved), landed); err != nil {
		return err
	}
	return putState(ctx, to, landed)
}

// swapState disables a host's plugin, calls change to modify its state or settings, and enables the plugin again.
func swapState(ctx context.Context, h *lab.Host, change func() error) error {
	if _, err := h.Docker(ctx, "plugin", "disable", "-f", driverName); err != nil {
		return err
	}
	if err := change(); err != nil {
		return err
	}
	_, err := h.Docker(ctx, "plugin", "enable", driverName)
	return err
}

// An addrUse is an address of a running container, as reported by its engine.
type addrUse struct {
	host      *lab.Host
	container string // container ID
	name      string
	network   string
	ip        string
}

func (h addrUse) String() string { return fmt.Sprintf("%s on %s", h.name, h.host.Name) }

// addrsInUse queries the engines of all hosts concurrently for the addresses of their running containers. It skips
// engines that do not respond.
func addrsInUse(ctx context.Context, hosts []*lab.Host) []addrUse {
	all := make([][]addrUse, len(hosts))
	var wait sync.WaitGroup
	for i, h := range hosts {
		wait.Go(func() { all[i], _ = addrsInUseOn(ctx, h) })
	}
	wait.Wait()
	return slices.Concat(all...)
}

func addrsInUseOn(ctx context.Context, h *lab.Host) ([]addrUse, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://docker/containers/json", nil)
	if err != nil {
		return nil, err
	}
	res, err := h.Client().Do(req)
	if err != nil {
		return nil, err
	}
	defer res.Body.Close()
	var list []struct {
		ID              string `json:"Id"`
		Names           []string
		NetworkSettings struct {
			Networks map[string]struct{ IPAddress, GlobalIPv6Address string }
		}
	}
	if err := json.NewDecoder(res.Body).Decode(&list); err != nil {
		return nil, fmt.Errorf("list containers of %s: %w", h.Name, err)
	}
	var out []addrUse
	for _, c := range list {
		for network, n := range c.NetworkSettings.Networks {
			for _, ip := range []string{n.IPAddress, n.GlobalIPv6Address} {
				if ip != "" {
					out = append(out, addrUse{h, c.ID, fmt.Sprint(c.Names), network, ip})
				}
			}
		}
	}
	return out, nil
}

// duplicateAddrs returns the addresses of a network that two containers use at the same time. The engines respond at
// different times, so an address that moved in between can appear twice. A duplicate therefore counts only if a second
// query confirms both containers.
func duplicateAddrs(ctx context.Context, hosts []*lab.Host, network string) []string {
	first := addrsInUse(ctx, hosts)
	byIP := map[string][]addrUse{}
	for _, h := range first {
		if h.network == network {
			byIP[h.ip] = append(byIP[h.ip], h)
		}
	}
	var found []string
	for ip, all := range byIP {
		if len(all) < 2 {
			continue
		}
		again := addrsInUse(ctx, hosts)
		still := slices.DeleteFunc(slices.Clone(all), func(h addrUse) bool {
			return !slices.ContainsFunc(again, func(a addrUse) bool { return a.container == h.container && a.ip == ip && a.network == network })
		})
		if len(still) > 1 {
			found = append(found, fmt.Sprintf("%s is held by %v", ip, still))
		}
	}
	return found
}

// poolReport is the output of isthmus ipam for one pool.
type poolReport struct {
	Pool   string
	Blocks []struct {
		Block      string
		Holder     string // host ID
		Host       string
		Here       bool
		Used, Free int
	}
	Used   []struct{ Addr, Name string }
	Shares []struct {
		Name      string
		Addresses int
	}
}

func poolOf(ctx context.Context, h *lab.Host, subnet string) (poolReport, error) {
	out, err := isthmus(ctx, h, "ipam", "--json")
	if err != nil {
		return poolReport{}, err
	}
	var all []poolReport
	if err := decode(out, &all); err != nil {
		return poolReport{}, err
	}
	for _, p := range all {
		if p.Pool == subnet {
			return p, nil
		}
	}
	return poolReport{}, fmt.Errorf("%s has no pool %s: %s", h.Name, subnet, out)
}

// nothingLeft checks that the kernel state after removing the last network equals the state before creating the first
// one.
func nothingLeft(t *testing.T, s *site, before map[string][]string) {
	for _, h := range s.Hosts() {
		eventually(t, 20*time.Second, func() error { return unchanged(t.Context(), h, before[h.Name]) })
	}
}

func unchanged(ctx context.Context, h *lab.Host, before []string) error {
	after, err := h.Snapshot(ctx)
	if err != nil {
		return err
	}
	if d := lab.Difference(withoutGateway(before), withoutGateway(after)); d != "" {
		return fmt.Errorf("%s differs from before:\n%s", h.Name, d)
	}
	return nil
}

var randomMAC = regexp.MustCompile(`\b[0-9a-f][26ae](:[0-9a-f]{2}){5}\b`)

// withoutGateway removes the lines that Docker itself causes, mostly for containers that need docker_gwbridge:
//
//   - the bridge, which Docker keeps
//   - veth pairs, whose link-local addresses appear late
//   - the raw table, which engine 28 and later leave behind
//   - the MAC of docker0, which is random at each boot
//   - further jumps to DOCKER-USER, which Docker inserts if it creates networks concurrently (EnsureJumpRule in
//     libnetwork/iptables checks, deletes and inserts in separate steps)
func withoutGateway(lines []string) []string {
	var kept []string
	for _, line := range lines {
		if strings.HasSuffix(line, " DOCKER-USER") && slices.Contains(kept, line) {
			continue
		}

		if strings.Contains(line, " docker0 ") {
			line = randomMAC.ReplaceAllString(line, "drawn")
		}
		if !strings.Contains(line, "docker_gwbridge") && !strings.Contains(line, "172.18.0.") && !strings.Contains(line, " veth") &&
			!strings.HasPrefix(line, "nft table ip raw") && !strings.HasPrefix(line, "nft table ip6 raw") {
			kept = append(kept, line)
		}
	}
	return kept
}

// removedWhileDisabled removes a network while the plugin is disabled, so that Docker cannot notify it. The network
// must be completely gone once both are running again.
func removedWhileDisabled(t *testing.T, s *site) {
	h := s.Host(3)
	before := snapshot(t, h)
	if _, err := createNetwork(t.Context(), h, "orphan", "--subnet", "10.46.0.0/24"); err != nil {
		t.Fatal(err)
	}
	b := run(t, h, "orphan-box", "orphan")
	removeBoxes(t, b)
	docker(t, h, "plugin", "disable", "-f", driverName)
	removeNetwork(h, "orphan") // hides the network even if the engine returns an error
	docker(t, h, "plugin", "enable", driverName)
	if err := h.StopEngine(t.Context()); err != nil {
		t.Fatal(err)
	}
	if err := h.StartEngine(t.Context()); err != nil {
		t.Fatal(err)
	}
	eventually(t, 30*time.Second, func() error {
		out, err := isthmus(t.Context(), h, "networks", "--json")
		if err != nil {
			return err
		}
		if strings.Contains(out, "10.46.0.0/24") {
			// Remove the network manually, since Docker did not report the removal.
			if _, err := isthmus(t.Context(), h, "networks", "forget", "10.46.0.0/24"); err != nil {
				return err
			}
			return fmt.Errorf("%s still holds 10.46.0.0/24: %s", h.Name, out)
		}
		return unchanged(t.Context(), h, before)
	})
	// The subnet is available for another network again.
	if _, err := createNetwork(t.Context(), h, "next", "--subnet", "10.46.0.0/25"); err != nil {
		t.Fatal(err)
	}
	s.removeNetwork(t, "next", h)
}

// reset checks that isthmus reset refuses while a container is running, and otherwise removes the networks of a host.
func reset(t *testing.T, s *site) {
	h := s.Host(3)
	before := snapshot(t, h)
	if _, err := createNetwork(t.Context(), h, "doomed", "--subnet", "10.47.0.0/24", "--ipv6", "--subnet", "fd47::/64", "-o", "attach=bridge"); err != nil {
		t.Fatal(err)
	}
	b := run(t, h, "doomed-box", "doomed")
	if out, err := h.Exec(t.Context(), "isthmus", "reset"); err == nil {
		t.Errorf("reset with a running container succeeds: %s", out)
	}
	removeBoxes(t, b)
	if out, err := h.Exec(t.Context(), "isthmus", "reset"); err != nil {
		t.Fatalf("reset: %v: %s", err, out)
	}
	eventually(t, 20*time.Second, func() error { return unchanged(t.Context(), h, before) })
	// The host rejoins the same cluster as a new member.
	s.awaitMembers(t, len(s.Hosts()), h)
	s.removeNetwork(t, "doomed", h)
}

func docker(t *testing.T, h *lab.Host, args ...string) string {
	t.Helper()
	out, err := h.Docker(t.Context(), args...)
	if err != nil {
		t.Fatal(err)
	}
	return strings.TrimSpace(out)
}
