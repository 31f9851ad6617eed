package plugin

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"net"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/plugin/config"
)

// TestService checks that systemd is notified when the socket is open, and that both systemd and isthmus status show
// the error for invalid settings.
func TestService(t *testing.T) {
	dir := t.TempDir()
	received, err := net.ListenUnixgram("unixgram", &net.UnixAddr{Name: filepath.Join(dir, "notify"), Net: "unixgram"})
	if err != nil {
		t.Fatal(err)
	}
	defer received.Close()
	t.Setenv("NOTIFY_SOCKET", filepath.Join(dir, "notify"))
	ctx, stop := context.WithCancel(t.Context())
	socket, done := filepath.Join(dir, "isthmus.sock"), make(chan error, 1)
	go func() {
		done <- newServer(config.Config{Socket: socket}, nil, quiet()).Run(ctx, errors.New("read JOIN\nread NAMES"))
	}()
	b := make([]byte, 1000)
	received.SetReadDeadline(time.Now().Add(30 * time.Second))
	n, err := received.Read(b)
	if want := "READY=1\nSTATUS=Containers cannot join networks on this host because the isthmus settings are invalid: read JOIN; read NAMES. " +
		"Correct the setting in /etc/isthmus/isthmus.conf, then run `systemctl restart isthmus`."; err != nil || string(b[:n]) != want {
		t.Errorf("systemd received %q, %v; want %q", b[:n], err, want)
	}
	if out, _ := runCommand(t, "--socket", socket, "status"); !strings.Contains(out, "read NAMES") || !strings.Contains(out, "`systemctl restart isthmus`") {
		t.Errorf("status: %s", out)
	}
	stop()
	if err := <-done; err != nil {
		t.Error(err)
	}
}

func TestRelaxTimers(t *testing.T) {
	if os.Getenv("ISTHMUS_RELAX") != "" {
		raiseTimerSlack()
		for _, thread := range threads(t) {
			slack, err := os.ReadFile("/proc/" + thread + "/timerslack_ns")
			if err != nil || strings.TrimSpace(string(slack)) != "1000000" {
				t.Errorf("thread %s: a slack of %s (%v)", thread, slack, err)
			}
		}
		return
	}
	cmd := exec.Command(os.Args[0], "-test.run=^TestRelaxTimers$")
	cmd.Env = append(os.Environ(), "ISTHMUS_RELAX=1")
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("%v:\n%s", err, out)
	}
	if slack, err := unix.PrctlRetInt(unix.PR_GET_TIMERSLACK, 0, 0, 0, 0); err != nil || slack >= int(timerSlack) {
		t.Errorf("the slack is %d (%v) without it", slack, err)
	}
}

func threads(t *testing.T) (all []string) {
	t.Helper()
	entries, err := os.ReadDir("/proc/self/task")
	if err != nil || len(entries) < 2 {
		t.Fatalf("%d threads: %v", len(entries), err)
	}
	for _, e := range entries {
		all = append(all, e.Name())
	}
	return all
}

// TestDocsNameSettings checks that the table in docs/settings.md lists the same names and defaults as config.Settings.
func TestDocsNameSettings(t *testing.T) {
	page, err := os.ReadFile("../docs/settings.md")
	if err != nil {
		t.Fatal(err)
	}
	_, section, ok := strings.Cut(string(page), "\n## Settings\n")
	if !ok {
		t.Fatal("docs/settings.md has no section Settings")
	}
	section, _, _ = strings.Cut(section, "\n## ")
	table, after, _ := strings.Cut(section, "\n\nSet ")
	documented := map[string]string{}
	for _, row := range regexp.MustCompile(`(?m)^\| (.*?) \| (.*?) \|`).FindAllStringSubmatch(table, -1) {
		for _, name := range regexp.MustCompile("`([A-Za-z_]+)`").FindAllStringSubmatch(row[1], -1) {
			documented[name[1]] = row[2]
		}
	}
	sources := map[string]string{}
	for _, m := range readManifest(t).Mounts {
		sources[m.Name] = m.Source
	}
	for _, f := range reflect.VisibleFields(reflect.TypeFor[config.Settings]()) {
		name, fallback := f.Tag.Get("env"), f.Tag.Get("default")
		if mount := f.Tag.Get("mount"); mount != "" {
			if _, ok := documented[name]; name != "" && !ok {
				t.Errorf("docs/settings.md lacks %s", name)
			}
			delete(documented, name)
			name, fallback = mount, sources[mount]
		}
		if name == "" || strings.Contains(after, "`"+name) {
			continue // an internal path, or a mount that the text describes
		}
		text, ok := documented[name]
		if !ok || !strings.Contains(text, fallback) {
			t.Errorf("docs/settings.md says of %s %q, want it named with the default %q", name, text, fallback)
		}
		delete(documented, name)
	}
	for name := range documented {
		t.Errorf("docs/settings.md names the setting %s, which there is not", name)
	}
}

// pluginConfig mirrors the structure into which moby reads config.json (api/types/plugin.go).
type pluginConfig struct {
	Description     string
	Documentation   string
	Entrypoint      []string
	WorkDir         string
	Interface       struct{ Types, Socket any }
	Network         struct{ Type string }
	PropagatedMount string
	Linux           struct{ Capabilities []string }
	Env             []pluginVariable
	Mounts          []pluginMount
}

type pluginVariable struct {
	Name        string   `json:"name"`
	Description string   `json:"description"`
	Settable    []string `json:"settable"`
	Value       string   `json:"value"`
}

type pluginMount struct {
	Name, Description, Source, Destination, Type string
	Settable, Options                            []string
}

func readManifest(t *testing.T) pluginConfig {
	t.Helper()
	b, err := os.ReadFile("config.json")
	if err != nil {
		t.Fatal(err)
	}
	d := json.NewDecoder(strings.NewReader(string(b)))
	d.DisallowUnknownFields()
	var c pluginConfig
	if err := d.Decode(&c); err != nil {
		t.Fatalf("read config.json: %v", err)
	}
	return c
}

var updateFiles = flag.Bool("update", false, "write the variables of config.json, and extend the lists in testdata")

// TestManifestVariables checks that the variables in config.json match config.Settings. With -update, it regenerates
// them.
func TestManifestVariables(t *testing.T) {
	var want []pluginVariable
	for field := range reflect.TypeFor[config.Settings]().Fields() {
		tag := field.Tag
		v := pluginVariable{tag.Get("env"), tag.Get("help") + " [" + tag.Get("placeholder") + "]", []string{"value"}, tag.Get("default")}
		if tag.Get("mount") != "" { // the default is the mount point
			v.Value = ""
		}
		if v.Name != "" {
			want = append(want, v)
		}
	}
	if *updateFiles {
		was, err := os.ReadFile("config.json")
		list, _ := json.MarshalIndent(want, "\t", "\t")
		now := regexp.MustCompile(`(?s)"env": \[.*?\n\t\]`).ReplaceAllLiteral(was, append([]byte(`"env": `), list...))
		if err != nil || os.WriteFile("config.json", now, 0o644) != nil {
			t.Fatal("cannot write config.json")
		}
	}
	if !reflect.DeepEqual(readManifest(t).Env, want) {
		t.Error("config.json is not as the settings say: go test ./plugin -run TestManifestVariables -update")
	}
}

func TestManifestSettings(t *testing.T) {
	c := readManifest(t)
	mounts := map[string]pluginMount{}
	for _, m := range c.Mounts {
		mounts[m.Name] = m
	}
	settings := reflect.TypeFor[config.Settings]()
	for field := range settings.Fields() {
		tag := field.Tag
		if name, ok := tag.Lookup("mount"); ok {
			source := "/dev/null"
			if name == "docker" {
				source = "/var/run"
			}
			m, ok := mounts[name]
			if !ok || m.Destination != tag.Get("default") || m.Source != source {
				t.Errorf("mount %s: config.json has %+v, want %s on %s", name, m, source, tag.Get("default"))
			}
		}
		if field.Name == "State" && c.PropagatedMount != tag.Get("default") {
			t.Errorf("propagatedMount is %q, state is in %q", c.PropagatedMount, tag.Get("default"))
		}
	}
}

func TestManifestMounts(t *testing.T) {
	c := readManifest(t)
	byName := map[string]pluginMount{}
	// A mount point persists in the plugin's root file system as either a file or a directory, and the other type could
	// not be mounted on it later.
	scratch, binds := c.Mounts[0], c.Mounts[1:]
	if scratch.Type != "tmpfs" || scratch.Destination != path.Dir(config.DockerSocketMount) {
		t.Errorf("the first mount is %+v; want a tmpfs for the engine's socket to be mounted in", scratch)
	}
	for _, m := range binds {
		byName[m.Name] = m
		if m.Type != "bind" || m.Description == "" || !slices.Equal(m.Settable, []string{"source"}) {
			t.Errorf("mount %s: want a bind with a description and a settable source", m.Name)
		}
		if !slices.Contains(m.Options, "bind") && !slices.Contains(m.Options, "rbind") {
			t.Errorf("mount %s: options %v do not bind", m.Name, m.Options)
		}
		// The engine does not start if the source of a mount is missing.
		if !slices.Contains([]string{"/dev/null", "/var/run/docker", "/var/run", "/proc", "/etc"}, m.Source) {
			t.Errorf("mount %s: source %s does not exist on every host", m.Name, m.Source)
		}
		for _, own := range []string{path.Dir(config.PluginSocket), "/proc", "/sys", "/dev", "/etc/hosts", "/etc/resolv.conf", c.PropagatedMount} {
			if within := func(a, b string) bool { return a == b || strings.HasPrefix(a, b+"/") }; within(own, m.Destination) || within(m.Destination, own) {
				t.Errorf("mount %s: destination %s and Docker's own mount %s shadow each other", m.Name, m.Destination, own)
			}
		}
		for _, other := range binds {
			if other.Name != m.Name && strings.HasPrefix(other.Destination+"/", m.Destination+"/") {
				t.Errorf("mounts %s and %s shadow each other", m.Name, other.Name)
			}
		}
	}
	if s := byName["sandboxes"]; s.Source != "/var/run/docker" || s.Destination != s.Source || !slices.Contains(s.Options, "rbind") || !slices.Contains(s.Options, "rslave") {
		t.Errorf("sandboxes: %+v; want /var/run/docker on itself, rbind and rslave: namespaces appear there later", s)
	}
	if p := byName["proc"]; p.Destination != "/host/proc" {
		t.Errorf("proc: %+v; want the host's /proc at /host/proc", p)
	}
	for _, name := range []string{"key", "docker", "etc", "proc"} {
		if !slices.Contains(byName[name].Options, "ro") {
			t.Errorf("mount %s: want it read-only", name)
		}
	}
}

func TestManifestRest(t *testing.T) {
	c := readManifest(t)
	if !slices.Equal(c.Entrypoint, []string{"/isthmus", "serve"}) || c.Network.Type != "host" {
		t.Errorf("entrypoint %v, network %q", c.Entrypoint, c.Network.Type)
	}
	got, _ := json.Marshal(c.Interface)
	if want := `{"Types":["docker.networkdriver/1.0","docker.ipamdriver/1.0"],"Socket":"isthmus.sock"}`; string(got) != want {
		t.Errorf("interface %s, want %s", got, want)
	}
	if path.Base(config.PluginSocket) != c.Interface.Socket {
		t.Errorf("the plugin listens on %s", config.PluginSocket)
	}
	want := []string{"CAP_NET_ADMIN", "CAP_NET_RAW", "CAP_SYS_ADMIN", "CAP_SYS_PTRACE"}
	if !slices.Equal(c.Linux.Capabilities, want) {
		t.Errorf("capabilities %v, want %v: every user must approve an additional capability", c.Linux.Capabilities, want)
	}
}

// TestStopAtAnyMoment checks that the plugin can be stopped at any point during startup, and that the next start can
// use its state.
func TestStopAtAnyMoment(t *testing.T) {
	h := newHosts(t, 1, "a secret of the cluster")[0]
	h.start()
	h.awaitUp()
	h.createNetwork(id64("01"), "10.1.0.0/16")
	for round := range 40 {
		h.stop()
		h.start()
		time.Sleep(time.Duration(round*round) * 100 * time.Microsecond) // vary the point at which it is stopped
	}
	h.awaitUp()
}
