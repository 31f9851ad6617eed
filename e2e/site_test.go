//go:build e2e

package e2e

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// driverName is the value that users pass to -d and --ipam-driver.
const driverName = "isthmus:latest"

// A site is a lab with the managed plugin installed on every host.
type site struct {
	*lab.Lab
	ref string
}

// pluginDir returns the path of build/plugin, which scripts/test builds.
func pluginDir(t *testing.T) string {
	t.Helper()
	dir, err := filepath.Abs("../build/plugin")
	if err == nil {
		_, err = os.Stat(filepath.Join(dir, "config.json"))
	}
	if err != nil {
		t.Fatalf("find the plugin to install: %v: run scripts/plugin first", err)
	}
	return dir
}

// newSite starts a lab and installs the plugin from the lab's registry on each host. All hosts get the same JOIN list,
// and a KEY_FILE as in the README.
func newSite(t *testing.T, c lab.Config, settings ...string) *site {
	t.Helper()
	s := &site{Lab: lab.New(t, c)}
	ref, err := s.StorePlugin(pluginDir(t))
	if err != nil {
		t.Fatal(err)
	}
	s.ref = ref
	each(t, s.Hosts(), func(h *lab.Host) error { return s.install(t.Context(), h, settings...) })
	s.awaitMembers(t, len(s.Hosts()))
	return s
}

const clusterKey = "correct horse battery staple"

// keySetting returns the setting that gives a plugin the cluster key. Releases before 0.4.0 lack KEY_FILE, and their
// references contain their commits.
func keySetting(ref string) string {
	if slices.ContainsFunc(releases[:3], func(commit string) bool { return strings.Contains(ref, commit) }) {
		return "key.source=/etc/isthmus.key"
	}
	return "KEY_FILE=/etc/isthmus.key"
}

// install installs the plugin on a host, with the cluster key and all hosts in JOIN.
func (s *site) install(ctx context.Context, h *lab.Host, settings ...string) error {
	if err := h.WriteFile("/etc/isthmus.key", clusterKey+"\n", 0o600); err != nil {
		return err
	}
	all := append([]string{keySetting(s.ref), s.join()}, settings...)
	if err := h.InstallPlugin(ctx, s.ref, all...); err != nil {
		return err
	}
	return linkBinary(ctx, h)
}

// join returns a JOIN setting that lists all hosts.
func (s *site) join() string {
	var names []string
	for _, h := range s.Hosts() {
		names = append(names, h.Name)
	}
	return "JOIN=" + strings.Join(names, ",")
}

// linkBinary puts the isthmus command on the PATH as the README describes, or with the method of release 0.1.0 if the
// plugin is that old.
func linkBinary(ctx context.Context, h *lab.Host) error {
	_, err := h.Exec(ctx, "sh", "-c",
		`[ ! -e /run/docker/isthmus ] || exec /run/docker/isthmus install
		ln -sf "$(docker plugin inspect -f '/var/lib/docker/plugins/{{.Id}}/rootfs/isthmus' `+driverName+`)" /usr/local/bin/isthmus`)
	return err
}

// awaitMembers waits until each of the given hosts, or every host, counts n members that are alive or waiting for the
// first network.
func (s *site) awaitMembers(t *testing.T, n int, hosts ...*lab.Host) {
	t.Helper()
	for _, h := range s.orAll(hosts) {
		eventually(t, 30*time.Second, func() error {
			members, err := membersOf(t.Context(), h)
			if err != nil {
				return err
			}
			alive := 0
			for _, m := range members {
				if m.State == "alive" || m.State == "waiting" {
					alive++
				}
			}
			if alive != n {
				return fmt.Errorf("%s counts %d of %d members alive: %+v", h.Name, alive, n, members)
			}
			return nil
		})
	}
}

type member struct {
	ID    string
	State string
	Info  struct{ Name string }
}

func membersOf(ctx context.Context, h *lab.Host) ([]member, error) {
	out, err := isthmus(ctx, h, "members", "--json")
	if err != nil {
		return nil, err
	}
	var members []member
	return members, decode(out, &members)
}

// isthmus runs the CLI on a host. A nonzero exit status is not an error if the command printed something, because
// reports exit that way when they contain problems.
func isthmus(ctx context.Context, h *lab.Host, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, timeoutFor(20*time.Second))
	defer cancel()
	cmd := h.Command(ctx, append([]string{"isthmus"}, args...)...)
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil && len(out) == 0 {
		return "", fmt.Errorf("isthmus %s on %s: %w: %s", strings.Join(args, " "), h.Name, err, stderr.String())
	}
	return string(out), nil
}

func decode(out string, into any) error {
	if err := json.Unmarshal([]byte(out), into); err != nil {
		return fmt.Errorf("decode %.300q: %w", out, err)
	}
	return nil
}

// createNetwork creates a network on the given hosts, or on all.
func (s *site) createNetwork(t *testing.T, name string, args []string, hosts ...*lab.Host) {
	t.Helper()
	each(t, s.orAll(hosts), func(h *lab.Host) error {
		for started := time.Now(); ; {
			_, err := createNetwork(t.Context(), h, name, args...)
			if err == nil || time.Since(started) > timeoutFor(2*time.Minute) || !mayRetry(err) {
				return err
			}
		}
	})
}

// mayRetry reports whether creating the first network merely exceeded the timeout of a call. That network bootstraps
// the cluster. In an emulated machine, where tests run with -short, it also waits for kernel modules to load.
func mayRetry(err error) bool {
	return strings.Contains(err.Error(), "networks and address blocks must wait until") ||
		strings.Contains(err.Error(), "networks and blocks wait until") || // releases up to 0.4.0
		(testing.Short() && strings.Contains(err.Error(), "timed out"))
}

func createNetwork(ctx context.Context, h *lab.Host, name string, args ...string) (string, error) {
	all := append([]string{"network", "create", "-d", driverName, "--ipam-driver", driverName}, args...)
	return h.Docker(ctx, append(all, name)...)
}

func (s *site) removeNetwork(t *testing.T, name string, hosts ...*lab.Host) {
	t.Helper()
	each(t, s.orAll(hosts), func(h *lab.Host) error { return removeNetwork(h, name) })
}

// removeNetwork removes a network whose containers have been removed, and works around two engine bugs. Engines up to
// 20.10 report a container as gone before they remove its endpoints (daemon/monitor.go: SetStopped comes before
// Cleanup), so removeNetwork retries. They also miscount a network's endpoints under concurrent changes
// (libnetwork/endpoint_cnt.go reads and writes without a common lock; moby issue 42119). If no container explains the
// count, removeNetwork restarts the engine.
func removeNetwork(h *lab.Host, name string) error {
	ctx, restarted := context.Background(), false
	for started := time.Now(); ; time.Sleep(200 * time.Millisecond) {
		err := h.Request(ctx, http.MethodDelete, "/networks/"+name, nil, nil)
		if err == nil || !strings.Contains(err.Error(), "has active endpoints") {
			return err
		}
		if time.Since(started) < timeoutFor(20*time.Second) {
			continue
		}
		left, _ := h.Docker(ctx, "network", "inspect", "-f", "{{json .Containers}}", name)
		if restarted || strings.TrimSpace(left) != "{}" {
			return fmt.Errorf("%w: %s", err, left)
		}
		restarted, started = true, time.Now()
		if err := h.StopEngine(ctx); err != nil {
			return err
		}
		if err := h.StartEngine(ctx); err != nil {
			return err
		}
	}
}

func (s *site) orAll(hosts []*lab.Host) []*lab.Host {
	if len(hosts) == 0 {
		return s.Hosts()
	}
	return hosts
}

// A box is a running container of the lab's image.
type box struct {
	host     *lab.Host
	name     string
	id       string // set only if the test needs it
	network  string
	ip4, ip6 string
	mac      string
}

// run starts a container that serves every kind of traffic.
func run(t *testing.T, h *lab.Host, name, network string, args ...string) *box {
	t.Helper()
	b, err := start(t.Context(), h, name, network, args...)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func start(ctx context.Context, h *lab.Host, name, network string, args ...string) (*box, error) {
	all := append([]string{"run", "-d", "--name", name, "--hostname", name, "--network", network}, args...)
	if _, err := h.Docker(ctx, append(all, lab.Image, "box", "serve")...); err != nil {
		return nil, fmt.Errorf("run %s on %s: %w", name, h.Name, err)
	}
	b := &box{host: h, name: name, network: network}
	return b, b.inspect(ctx)
}

// inspect reads the current addresses of the container.
func (b *box) inspect(ctx context.Context) error {
	c, err := b.host.Inspect(ctx, b.name)
	if err != nil {
		return err
	}

	n := c.NetworkSettings.Networks[b.network]
	b.ip4, b.ip6, b.mac = n.IPAddress, n.GlobalIPv6Address, n.MacAddress
	return nil
}

// pid returns the PID of the container's init process on its host, for commands such as nsenter.
func (b *box) pid(t *testing.T) string {
	t.Helper()

	c, err := b.host.Inspect(t.Context(), b.name)
	if err != nil {
		t.Fatal(err)
	}

	return strconv.Itoa(c.State.Pid)
}

// exec runs a command in the container. [lab.Host.ExecIn] describes how this differs from docker exec.
func (b *box) exec(ctx context.Context, args ...string) (string, error) {
	out, err := b.host.ExecIn(ctx, b.name, args...)
	if err != nil {
		err = fmt.Errorf("in %s on %s: %w", b.name, b.host.Name, err)
		if strings.Contains(err.Error(), "is not running") {
			state, _ := b.host.Docker(ctx, "inspect", "-f", "{{json .State}}", b.name)
			last, _ := b.host.Exec(ctx, "sh", "-c", "docker logs --tail 3 "+b.name+" 2>&1")
			err = fmt.Errorf("%w; its state: %s; its last output: %s", err, strings.TrimSpace(state), last)
		}
		return out, err
	}
	return out, nil
}

func (b *box) must(t *testing.T, args ...string) string {
	t.Helper()
	out, err := b.exec(t.Context(), args...)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// A session is a command that runs in the background on a host or in a container.
type session struct {
	cmd    *exec.Cmd
	cancel context.CancelFunc
	mu     sync.Mutex
	out    []string
	stderr bytes.Buffer
	done   chan struct{}
}

// begin starts a command in the container. It uses docker exec, so that the command is in the container's cgroup and is
// paused with the container.
func (b *box) begin(t *testing.T, args ...string) *session {
	t.Helper()
	return begin(t, b.host, append([]string{"docker", "exec", b.name}, args...)...)
}

// A commander is a host or a station.
type commander interface {
	Command(ctx context.Context, args ...string) *exec.Cmd
}

// begin starts a command on a host and waits for its first line of output, which signals that it is ready.
func begin(t *testing.T, h commander, args ...string) *session {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	s := &session{cancel: cancel, done: make(chan struct{})}
	s.cmd = h.Command(ctx, args...)
	stdout, err := s.cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	s.cmd.Stderr = &s.stderr
	if err := s.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	first := make(chan struct{})
	go func() {
		defer close(s.done)
		scan := bufio.NewScanner(stdout)
		once := sync.OnceFunc(func() { close(first) })
		defer once()
		for scan.Scan() {
			s.mu.Lock()
			s.out = append(s.out, scan.Text())
			s.mu.Unlock()
			once()
		}
	}()
	t.Cleanup(cancel)
	select {
	case <-first:
	case <-time.After(timeoutFor(20 * time.Second)):
		t.Fatalf("%v printed nothing: %s", s.cmd.Args, s.stderr.String())
	}
	return s
}

// lines returns the output so far. It returns an error if the command has exited.
func (s *session) lines() ([]string, error) {
	select {
	case <-s.done:
		return nil, fmt.Errorf("%v ended: %v: %s", s.cmd.Args, s.cmd.Wait(), s.stderr.String())
	default:
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.out), nil
}

// wait waits for the command to exit and returns its last line of output.
func (s *session) wait(within time.Duration) (string, error) {
	select {
	case <-s.done:
	case <-time.After(timeoutFor(within)):
		s.cancel()
		<-s.done
		return "", fmt.Errorf("%v does not end within %s", s.cmd.Args, timeoutFor(within))
	}
	err := s.cmd.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.out) == 0 {
		return "", fmt.Errorf("%v printed nothing: %v: %s", s.cmd.Args, err, s.stderr.String())
	}
	if err != nil {
		err = fmt.Errorf("%v: %w: %s", s.cmd.Args, err, s.stderr.String())
	}
	return s.out[len(s.out)-1], err
}

// oneOnEach runs a container of the network on every host.
func (s *site) oneOnEach(t *testing.T, network string, args ...string) []*box {
	t.Helper()
	boxes := make([]*box, len(s.Hosts()))
	each(t, s.Hosts(), func(h *lab.Host) (err error) {
		boxes[h.Index-1], err = start(t.Context(), h, network+"-"+h.Name, network, args...)
		return err
	})
	return boxes
}

func removeBoxes(t *testing.T, boxes ...*box) {
	t.Helper()
	var wait sync.WaitGroup
	for _, b := range boxes {
		wait.Go(func() {
			if err := b.host.Remove(context.Background(), b.name); err != nil {
				t.Error(err)
			}
		})
	}
	wait.Wait()
}

// each runs do on all hosts concurrently, and stops the test if any call fails.
func each(t *testing.T, hosts []*lab.Host, do func(*lab.Host) error) {
	t.Helper()
	errs := make([]error, len(hosts))
	var wait sync.WaitGroup
	for i, h := range hosts {
		wait.Go(func() { errs[i] = do(h) })
	}
	wait.Wait()
	failed := false
	for i, err := range errs {
		if err != nil {
			failed = true
			t.Errorf("%s: %v", hosts[i].Name, err)
		}
	}
	if failed {
		t.FailNow()
	}
}

// eventually waits until check succeeds. On timeout, it stops the test with the last error.
func eventually(t *testing.T, within time.Duration, check func() error) time.Duration {
	t.Helper()
	started := time.Now()
	if err := retry(within, 50*time.Millisecond, check); err != nil {
		t.Fatalf("not within %s: %v", timeoutFor(within), err)
	}
	return time.Since(started)
}

// retry calls check until it succeeds. On timeout, it returns the last error. Most checks start processes, which
// take CPU time from the hosts, so the interval grows during a long wait.
func retry(within, every time.Duration, check func() error) error {
	started := time.Now()

	for {
		err := check()

		waited := time.Since(started)
		if err == nil || waited > timeoutFor(within) {
			return err
		}

		backoff := min(waited/8, time.Second)
		time.Sleep(max(every, backoff))
	}
}

// timeoutFor returns how long to wait for something that takes at most expected on an idle machine. The timeout only ends a
// test that has failed. It proves nothing about speed, which e2e/bench measures.
func timeoutFor(expected time.Duration) time.Duration {
	return expected + min(3*expected, 5*time.Minute) + 20*time.Second
}
