//go:build e2e

package lab_test

import (
	"bufio"
	"context"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

func within(t *testing.T, limit time.Duration, what string, cond func() bool) {
	t.Helper()
	deadline := time.Now().Add(limit)
	for !cond() {
		if time.Now().After(deadline) {
			t.Fatalf("%s: not within %s", what, limit)
		}
	}
}

// TestHosts checks the lab features that other tests rely on. It uses a single lab because starting one is slow.
func TestHosts(t *testing.T) {
	var made stackTrace
	t.Run("lab", func(t *testing.T) {
		l := lab.New(t, lab.Config{Hosts: 3})
		made.note(t, l)
		t.Run("host", func(t *testing.T) { testHost(t, l) })
		t.Run("links", func(t *testing.T) { testLinks(t, l) })
		t.Run("station", func(t *testing.T) { testStation(t, l) })
		t.Run("engine", func(t *testing.T) { testEngine(t, l) })
		t.Run("reboot", func(t *testing.T) { testReboot(t, l) })
		t.Run("snapshot", func(t *testing.T) { testSnapshot(t, l) })
		t.Run("capture", func(t *testing.T) { testCapture(t, l) })
		t.Run("traffic", func(t *testing.T) { testTraffic(t, l) })
		t.Run("plugin", func(t *testing.T) { testPlugin(t, l) })
		t.Run("compose", func(t *testing.T) { testCompose(t, l) })
		t.Run("swarm", func(t *testing.T) { testSwarm(t, l) })
		made.note(t, l)
	})
	made.gone(t)
}

func testHost(t *testing.T, l *lab.Lab) {
	ctx, must := t.Context(), lab.Must(t)
	for _, h := range l.Hosts() {
		if got := must(h.Exec(ctx, "cat", "/etc/hostname")); got != h.Name {
			t.Errorf("%s has the name %q in /etc/hostname", h.Name, got)
		}
		if got := must(h.Exec(ctx, "hostname")); got != h.Name {
			t.Errorf("%s calls itself %q", h.Name, got)
		}
		if policy := must(h.Exec(ctx, "iptables", "-S", "FORWARD")); !strings.HasPrefix(policy, "-P FORWARD DROP") {
			t.Errorf("%s: the engine left the FORWARD policy at %q", h.Name, policy)
		}
		must(h.Exec(ctx, "test", "-d", "/lib/modules"))
		must(h.Exec(ctx, "mountpoint", "-q", "/run"))
		if got := must(h.Exec(ctx, "findmnt", "-n", "-o", "PROPAGATION", "/run")); got != "shared" {
			t.Errorf("%s: /run is %s: plugins would not see sandboxes", h.Name, got)
		}
	}
	one, two := must(l.Host(1).Exec(ctx, "cat", "/etc/machine-id")), must(l.Host(2).Exec(ctx, "cat", "/etc/machine-id"))
	if one == two {
		t.Errorf("host1 and host2 have the same machine id %s", one)
	}
	if _, err := l.Host(1).Exec(ctx, "false"); err == nil {
		t.Error("a command that failed was reported as a success")
	}
	if _, err := l.Host(1).Exec(ctx, "no-such-program"); err == nil || !strings.Contains(err.Error(), "no-such-program") {
		t.Errorf("running a missing program said: %v", err)
	}
	short, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
	defer cancel()
	if _, err := l.Host(1).Exec(short, "sleep", "4242"); err == nil {
		t.Error("a command outlived its context")
	}
	if out, err := l.Host(1).Exec(ctx, "pgrep", "-f", "sleep 4242"); err == nil {
		t.Errorf("a cancelled command is still there: process %s", out)
	}
}

func testSnapshot(t *testing.T, l *lab.Lab) {
	ctx, must, h := t.Context(), lab.Must(t), l.Host(1)
	take := func() []string {
		t.Helper()
		s, err := h.Snapshot(ctx)
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
	must(h.Exec(ctx, "iptables-legacy", "-t", "mangle", "-S")) // listing a table creates it permanently
	before := take()
	must(h.Docker(ctx, "network", "create", "passing"))
	must(h.Docker(ctx, "run", "--rm", "--network", "passing", lab.Image, "true"))
	must(h.Docker(ctx, "network", "rm", "passing"))
	if d := lab.Difference(before, take()); d != "" {
		t.Errorf("a Docker network that came and went changed:\n%s", d)
	}
	for _, c := range []struct{ do, undo, want string }{
		{"ip link add x0 type vxlan id 7 dstport 8475", "ip link del x0", "link x0 vxlan"},
		{"ip addr add 10.1.1.1/32 dev eth0", "ip addr del 10.1.1.1/32 dev eth0", "address eth0 10.1.1.1/32"},
		{"ip addr add fd43::1/128 dev eth0", "ip addr del fd43::1/128 dev eth0", "route local fd43::1 dev eth0"},
		{"ip route add 10.2.0.0/16 dev eth0 table 77 proto 201", "ip route del 10.2.0.0/16 table 77", "route 10.2.0.0/16 dev eth0 table 77 proto 201"},
		{"ip -6 route add fd42::/64 dev eth0", "ip -6 route del fd42::/64 dev eth0", "route fd42::/64 dev eth0"},
		{"ip rule add pref 99 lookup 77", "ip rule del pref 99", "rule -4 99: from all lookup 77"},
		{"ip neigh add 10.99.0.77 lladdr 02:00:00:00:00:01 dev eth0 nud permanent", "ip neigh del 10.99.0.77 dev eth0", "neighbour eth0 10.99.0.77 02:00:00:00:00:01"},
		{"nft add table inet left", "nft delete table inet left", "nft table inet left"},
		{"iptables -A DOCKER-USER -s 10.9.9.9 -j ACCEPT", "iptables -D DOCKER-USER -s 10.9.9.9 -j ACCEPT", "10.9.9.9"},
		{"iptables-legacy -t mangle -N LEFT", "iptables-legacy -t mangle -X LEFT", "iptables mangle: :LEFT"},
		{"sysctl -q -w net.ipv4.conf.all.arp_ignore=1", "sysctl -q -w net.ipv4.conf.all.arp_ignore=0", "sysctl net.ipv4.conf.all.arp_ignore = 1"},
	} {
		must(h.Exec(ctx, "sh", "-c", c.do))
		if d := lab.Difference(before, take()); !strings.Contains(d, "+ ") || !strings.Contains(d, c.want) {
			t.Errorf("after %q the snapshot differs by %q, want a line with %q", c.do, d, c.want)
		}
		must(h.Exec(ctx, "sh", "-c", c.undo))
		if d := lab.Difference(before, take()); d != "" {
			t.Errorf("after %q the snapshot still differs:\n%s", c.undo, d)
		}
	}
}

// TestOwner kills and interrupts a process that created a lab. The lab must stop, and Sweep must remove its leftovers.
func TestOwner(t *testing.T) {
	if id := os.Getenv("LAB_TEST_OWN"); id != "" {
		l := lab.New(t, lab.Config{ID: id, Hosts: 1})
		os.Stdout.WriteString("owned\n" + strings.Join(namespaces(t, l), "\n") + "\n\n")
		<-t.Context().Done()
	}
	for _, c := range []struct {
		id     string
		signal os.Signal
	}{{"owner-killed", os.Kill}, {"owner-interrupted", os.Interrupt}} {
		t.Run(c.id, func(t *testing.T) {
			cmd := exec.Command("/proc/self/exe", "-test.run=^TestOwner$", "-test.v")
			cmd.Env = append(os.Environ(), "LAB_TEST_OWN="+c.id)
			stdout, err := cmd.StdoutPipe()
			if err != nil {
				t.Fatal(err)
			}
			if err := cmd.Start(); err != nil {
				t.Fatal(err)
			}
			made := stackTrace{ids: []string{c.id}}
			owned := false
			lines := bufio.NewScanner(stdout)
			for lines.Scan() && !(owned && lines.Text() == "") {
				if owned {
					made.namespaces = append(made.namespaces, lines.Text())
				}
				owned = owned || lines.Text() == "owned"
			}
			if len(made.namespaces) == 0 {
				t.Fatal("the owner made no lab")
			}
			cmd.Process.Signal(c.signal)
			go io.Copy(io.Discard, stdout)
			if cmd.Wait() == nil {
				t.Error("the owner exited with status 0")
			}
			within(t, 10*time.Second, "namespaces are gone", func() bool { return len(made.left()) == 0 })
			if c.signal == os.Kill {
				if _, err := lab.Sweep(t.Context()); err != nil {
					t.Fatal(err)
				}
			}
			made.gone(t)
		})
	}
}

// TestTwoLabs runs two labs with the same addresses at the same time.
func TestTwoLabs(t *testing.T) {
	ctx := t.Context()
	a, b := lab.New(t, lab.Config{Hosts: 1}), lab.New(t, lab.Config{Hosts: 2})
	if a.ID() == b.ID() {
		t.Fatalf("both labs are %q", a.ID())
	}
	if reaches(ctx, a.Host(1), "10.99.0.2") || !reaches(ctx, b.Host(1), "10.99.0.2") {
		t.Error("a host is reached from the other lab, or not from its own")
	}
	if _, err := lab.Up(ctx, lab.Config{ID: a.ID(), Hosts: 1}); err == nil || !strings.Contains(err.Error(), "is already running") {
		t.Errorf("making a lab of the same name again said: %v", err)
	}
	if swept, err := lab.Sweep(ctx); err != nil || slices.Contains(swept, a.ID()) || slices.Contains(swept, b.ID()) {
		t.Errorf("swept %q, %v: labs that are up", swept, err)
	}

	// A paused container must not keep its lab from stopping.
	lab.Must(t)(b.Host(1).Exec(ctx, "sh", "-ec", "docker pause $(docker run -d "+lab.Image+" sleep 1000)"))

	if err := b.Down(); err != nil {
		t.Fatal(err)
	}
	lab.Must(t)(a.Host(1).Docker(ctx, "ps"))
}

// stackTrace records the IDs and namespaces of labs while they run.
type stackTrace struct{ ids, namespaces []string }

func (r *stackTrace) note(t *testing.T, l *lab.Lab) {
	t.Helper()
	r.ids = append(r.ids, l.ID())
	r.namespaces = append(r.namespaces, namespaces(t, l)...)
}

// namespaces returns the inode numbers of the namespaces of all hosts and their containers.
func namespaces(t *testing.T, l *lab.Lab) []string {
	t.Helper()
	var list []string
	for _, h := range l.Hosts() {
		out := lab.Must(t)(h.Exec(t.Context(), "lsns", "-n", "-o", "NS"))
		list = append(list, strings.Fields(out)...)
	}
	shared := namespacesOf("self") // Hosts may share these with the machine.
	return slices.DeleteFunc(list, func(ns string) bool { return slices.Contains(shared, ns) })
}

// namespacesOf returns the namespaces of the processes whose directories in /proc match a pattern. Unlike lsns, it does not
// fail if a process exits meanwhile.
func namespacesOf(pattern string) []string {
	var list []string
	links, _ := filepath.Glob("/proc/" + pattern + "/ns/*")
	for _, link := range links {
		if name, err := os.Readlink(link); err == nil {
			_, inode, _ := strings.Cut(strings.Trim(name, "]"), "[")
			list = append(list, inode)
		}
	}
	return list
}

// left returns the recorded namespaces that still exist.
func (r *stackTrace) left() []string {
	now := namespacesOf("[0-9]*")
	return slices.DeleteFunc(slices.Clone(r.namespaces), func(ns string) bool { return !slices.Contains(now, ns) })
}

// gone fails the test if anything is left of the recorded labs.
func (r *stackTrace) gone(t *testing.T) {
	t.Helper()
	if len(r.namespaces) < 5 {
		t.Fatalf("saw only the namespaces %q of a lab", r.namespaces)
	}
	if left := r.left(); len(left) > 0 {
		t.Errorf("namespaces are left: %q", left)
	}
	mounts, err := os.ReadFile("/proc/self/mountinfo")
	if err != nil {
		t.Fatal(err)
	}
	for _, id := range r.ids {
		for _, pattern := range []string{"/run/isthmus-lab/", "/var/tmp/isthmus-lab/", "/sys/fs/cgroup/isthmus-lab-", "/sys/fs/cgroup/*/isthmus-lab-"} {
			if found, _ := filepath.Glob(pattern + id); len(found) > 0 {
				t.Errorf("left behind: %q", found)
			}
		}
		if strings.Contains(string(mounts), id) {
			t.Errorf("a mount of lab %s is left on the machine", id)
		}
	}
}

func testEngine(t *testing.T, l *lab.Lab) {
	ctx, must, h := t.Context(), lab.Must(t), l.Host(1)
	if got := must(h.Docker(ctx, "run", "--rm", lab.Image, "echo", "hello")); got != "hello" {
		t.Errorf("the container said %q", got)
	}
	must(h.Docker(ctx, "run", "-d", "--stop-signal", "KILL", "--name", "long", lab.Image, "sleep", "1000"))
	if err := h.KillEngine(ctx); err != nil {
		t.Fatal(err)
	}
	if _, err := h.Docker(ctx, "ps"); err == nil {
		t.Error("a killed engine answers")
	}
	must(h.Exec(ctx, "pgrep", "-f", "sleep 1000"))
	for range 2 { // the second call finds the engine running
		if err := h.StartEngine(ctx); err != nil {
			t.Fatal(err)
		}
	}
	if err := h.StopEngine(ctx); err != nil {
		t.Fatal(err)
	}
	if err := h.StartEngine(ctx); err != nil {
		t.Fatal(err)
	}
	must(h.Docker(ctx, "rm", "-f", "long"))
	if !strings.Contains(h.Logs(), "API listen on") {
		t.Error("the engine's log is missing")
	}
}

func testReboot(t *testing.T, l *lab.Lab) {
	ctx, must, h := t.Context(), lab.Must(t), l.Host(2)
	identity := must(h.Exec(ctx, "cat", "/etc/machine-id", "/sys/class/net/eth0/address"))
	must(h.Docker(ctx, "run", "-d", "--restart=always", "--name", "always", lab.Image, "sleep", "1000"))
	must(h.Exec(ctx, "sh", "-c", "echo kept >/var/lib/kept; echo lost >/run/lost; ip link add left type bridge"))
	if err := h.Boot(ctx); err != nil {
		t.Fatal(err)
	}
	if _, err := h.Docker(ctx, "ps"); err == nil {
		t.Error("Boot started the engine")
	}
	if got := must(h.Exec(ctx, "cat", "/etc/machine-id", "/sys/class/net/eth0/address")); got != identity {
		t.Errorf("the host was\n%s\nand is\n%s", identity, got)
	}
	must(h.Exec(ctx, "grep", "-q", "kept", "/var/lib/kept"))
	for _, gone := range []string{"/run/lost", "/sys/class/net/left", "/sys/class/net/docker0"} {
		if _, err := h.Exec(ctx, "test", "-e", gone); err == nil {
			t.Errorf("%s outlived the reboot", gone)
		}
	}
	if !reaches(ctx, l.Host(1), "host2") {
		t.Error("host2 is not reached after its reboot")
	}
	if err := h.StartEngine(ctx); err != nil {
		t.Fatal(err)
	}
	if got := must(h.Docker(ctx, "ps", "--format", "{{.Names}}")); got != "always" {
		t.Errorf("after the reboot these run: %q", got)
	}
	if err := h.Reboot(ctx); err != nil {
		t.Fatal(err)
	}
	must(h.Docker(ctx, "rm", "-f", "always"))
}

// testPlugin installs a managed plugin from the registry on every host. It is a volume plugin, which needs nothing from
// the engine, but it uses the host's network and mounts the sandbox directory like a network plugin.
func testPlugin(t *testing.T, l *lab.Lab) {
	ctx, must := t.Context(), lab.Must(t)
	dir := t.TempDir()
	for _, sub := range []string{"rootfs/run/docker/plugins", "rootfs/var/run/docker"} {
		if err := os.MkdirAll(filepath.Join(dir, sub), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	tool, err := os.ReadFile(l.Host(1).Path("/usr/local/bin/box"))
	if err != nil {
		t.Fatal(err)
	}
	config := `{
		"description": "answers on the host's network", "entrypoint": ["/box", "serve", "--socket", "/run/docker/plugins/box.sock"],
		"interface": {"types": ["docker.volumedriver/1.0"], "socket": "box.sock"},
		"network": {"type": "host"},
		"env": [{"name": "WHO", "value": "nobody", "settable": ["value"]}],
		"mounts": [{"name": "sandboxes", "type": "bind", "source": "/var/run/docker", "destination": "/var/run/docker", "options": ["rbind", "rslave"]}],
		"linux": {"capabilities": ["CAP_NET_ADMIN", "CAP_SYS_ADMIN"]}
	}`
	for name, content := range map[string][]byte{"config.json": []byte(config), "rootfs/box": tool} {
		if err := os.WriteFile(filepath.Join(dir, name), content, 0o755); err != nil {
			t.Fatal(err)
		}
	}
	ref, err := l.PushPlugin(ctx, dir)
	if err != nil {
		t.Fatal(err)
	}
	for _, h := range l.Hosts() {
		if err := h.InstallPlugin(ctx, ref, "WHO="+h.Name); err != nil {
			t.Fatal(err)
		}
		if got := must(h.Docker(ctx, "plugin", "inspect", "-f", "{{.Enabled}} {{.Settings.Env}}", "isthmus")); got != "true [WHO="+h.Name+"]" {
			t.Errorf("the plugin of %s is %s", h.Name, got)
		}
		env := must(h.Exec(ctx, "sh", "-ec", "cat /proc/$(pgrep -f '^/box serve --socket')/environ"))
		if strings.Contains(env, "GOGC=") || strings.Contains(env, "GOMAXPROCS=") {
			t.Errorf("the plugin of %s inherited the tuning of the engine: %q", h.Name, env)
		}
		must(h.Exec(ctx, "box", "tcp", h.IP().String())) // the plugin is in the host's network namespace
		must(h.Docker(ctx, "run", "-d", "--name", "sandbox", lab.Image, "sleep", "1000"))
		key := must(h.Docker(ctx, "inspect", "-f", "{{.NetworkSettings.SandboxKey}}", "sandbox"))
		pid := must(h.Exec(ctx, "pgrep", "-f", "^/box serve"))
		within(t, 5*time.Second, "the plugin sees a new sandbox as one", func() bool {
			kind, err := h.Exec(ctx, "stat", "-f", "-c", "%T", "/proc/"+pid+"/root"+key)
			return err == nil && kind == "nsfs"
		})
		must(h.Docker(ctx, "rm", "-f", "sandbox"))
		must(h.Docker(ctx, "plugin", "rm", "-f", "isthmus"))
	}
}

func testCompose(t *testing.T, l *lab.Lab) {
	ctx, must, h := t.Context(), lab.Must(t), l.Host(1)
	file := t.TempDir() + "/pair.yml"
	content := `
services:
  server:
    image: lab/box
    command: box serve
  client:
    image: lab/box
    command: sleep 1000
networks:
  default:
    ipam: {config: [{subnet: 10.77.0.0/24}]}
`
	if err := os.WriteFile(file, []byte(content), 0o644); err != nil {
		t.Fatal(err)
	}
	for range 2 {
		must(h.Compose(ctx, file, "pair", "up", "-d"))
		must(h.Compose(ctx, file, "pair", "exec", "-T", "client", "box", "tcp", "server"))
		must(h.Compose(ctx, file, "pair", "down", "-t", "0"))
	}
}

func testSwarm(t *testing.T, l *lab.Lab) {
	ctx, must := t.Context(), lab.Must(t)
	if err := l.Swarm(ctx); err != nil {
		t.Fatal(err)
	}
	must(l.Host(1).Docker(ctx, "network", "create", "-d", "overlay", "--attachable", "base"))
	must(l.Host(2).Docker(ctx, "run", "-d", "--name", "server", "--network", "base", lab.Image, "box", "serve"))
	within(t, 20*time.Second, "overlay carries traffic", func() bool {
		_, err := l.Host(1).Docker(ctx, "run", "--rm", "--network", "base", lab.Image, "box", "tcp", "server")
		return err == nil
	})
	must(l.Host(2).Docker(ctx, "rm", "-f", "server"))
	if err := l.LeaveSwarm(ctx); err != nil {
		t.Fatal(err)
	}
}
