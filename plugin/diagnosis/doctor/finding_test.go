package doctor

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/health"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// healthy returns the facts of a typical host. Docker's FORWARD policy is DROP, Swarm uses its ports, and a LAN network
// overlaps Docker's default address pools.
func healthy() Facts {
	supported := map[kernel.Kind]bool{}
	for _, k := range kinds {
		supported[k.kind] = true
	}
	managed := engine.Plugin{ID: "4f1c", Name: "isthmus:latest", Enabled: true}
	return Facts{
		Root: true, Engine: engine.Info{ServerVersion: "26.1.5+dfsg1", DockerRootDir: "/var/lib/docker"}, Plugins: []engine.Plugin{managed},
		Status: &report.Status{
			Ready: true, Version: "v1", Name: "host1", VXLANPort: 8475, Address: netip.MustParseAddrPort("10.0.0.1:7950"), Underlay: report.Underlay{Link: "br0"},
			Networks: []driver.NetworkStatus{
				{Mode: "vxlan", Pools: []cluster.PoolKey{{Prefix: netip.MustParsePrefix("10.32.0.0/16")}}},
				{Mode: "macvlan", Pools: []cluster.PoolKey{{Prefix: netip.MustParsePrefix("192.168.1.0/24")}}},
				{Mode: "host-gw", NAT: "on", Pools: []cluster.PoolKey{{Prefix: netip.MustParsePrefix("172.20.0.0/16")}}},
			},
		},
		Kinds: supported, Uplink: "br0",
		Facts: health.Facts{Disk: health.Disk{Dir: "/state", Free: 1 << 30}, Health: kernel.Health{
			Links: []kernel.Device{
				{Name: "br0", Kind: kernel.Bridge, MTU: 1500}, {Name: "vnet0", Kind: "tun", Master: "br0", MTU: 1400},
				{Name: "eth0.5", Kind: kernel.VLAN, Master: "br0", Parent: "eth0", MTU: 1500}, {Name: "eth0", Kind: "device", MTU: 9000},
			},
			Chains: []kernel.ForwardChain{
				{Program: "iptables-nft", Drops: true, Rules: 7}, {Program: "ip6tables-nft", IPv6: true, Drops: true}, {Program: "iptables-legacy", DockerElsewhere: true},
			},
			Neighbors: []kernel.NeighborTable{{Sysctl: "net.ipv4.neigh.default.gc_thresh3", Entries: 1000, Limit: 1024}},
		}},
		Ports: []Port{
			{Protocol: "udp", Port: 8475, Needed: true, Held: true}, {Protocol: "tcp", Port: 7950, Needed: true, Held: true, Process: "isthmus (process 7)", Ours: true},
			{Protocol: "tcp", Port: 7946, Held: true, Process: "dockerd (process 5)"}, {Protocol: "udp", Port: 4789, Held: true},
		},
		QueriedContainer: "web",
	}
}

// TestExamine checks that each fault produces exactly one finding with its remedy, and that a healthy host produces
// none.
func TestExamine(t *testing.T) {
	type change = func(*Facts)
	status := func(problems ...problem.Problem) change { return func(f *Facts) { f.Status.Problems = problems } }
	unready := func(p problem.Problem) change {
		return func(f *Facts) { f.Status = &report.Status{Problems: []problem.Problem{p}} }
	}
	version := func(v string) change { return func(f *Facts) { f.Engine.ServerVersion = v } }
	off := func(f *Facts) { f.Status, f.StatusErr, f.QueriedContainer = nil, errors.New("none is running"), "" }
	disk := func(err error) change {
		return func(f *Facts) { f.Disk.Unwritable = &fs.PathError{Op: "write", Path: "/state/x", Err: err} }
	}
	taken := func(f *Facts) { f.Ports[0].Process = "socat (process 12)" }
	noForward := func(f *Facts) { f.NotForwarding = "net.ipv4.ip_forward" }
	rotated := func(f *Facts) { f.ClockUnsynced, f.Status.Rotated = true, &report.KeyStatus{} }
	notReady := problem.New(problem.NotReady, problem.Facts{Seen: "read JOIN: x"})
	for _, tt := range []struct {
		name    string
		changes []change
		want    string // level, group and code
		says    string
	}{
		{"healthy", nil, "", ""},
		{"clock, and all hosts have the new key", []change{rotated}, "", ""},
		{"clock", []change{rotated, func(f *Facts) { f.Status.Members = []cluster.Member{{State: cluster.Failed}} }}, "warning clock clock-adrift", "timesyncd"},
		{"problem without a level", []change{status(problem.Problem{Facts: problem.Facts{Network: "10.32.0.0/16"}, Cause: "bad", Remedy: "fix it"})}, "fault cluster ", "network 10.32.0.0/16: bad: fix it"},
		{"warning of the plugin", []change{status(problem.New(problem.NamesCut, problem.Facts{Container: "web"}))}, "warning cluster names-cut", "container web"},
		{"disabled", []change{off, func(f *Facts) { f.Plugins[0].Enabled = false }}, "fault plugin plugin-disabled", "Run `docker plugin enable --timeout 0 isthmus:latest`"},
		{"silent", []change{off, func(f *Facts) { f.LastError = "boom" }}, "fault plugin plugin-silent", "does not respond; its last error was: boom"},
		{"absent", []change{off, func(f *Facts) { f.Plugins = nil }}, "fault plugin not-installed", ""},
		{"service", []change{off, func(f *Facts) { f.Plugins, f.Service, f.LastError = nil, "failed", "boom" }}, "fault plugin service-off", "is failed; its last error was: boom. Run `systemctl restart isthmus`"},
		{"two installations", []change{off, func(f *Facts) {
			f.Running = []Installation{{Name: "the plugin", Stop: "stop plugin", Ready: true}, {Name: "the service", Stop: "stop service"}}
		}}, "fault plugin installed-twice", "the plugin and the service. Keep the plugin. Only if no network uses the service, stop it with `stop service`"},
		{"two installations on different ports", []change{func(f *Facts) {
			f.Running = []Installation{{Name: "the plugin", Stop: "stop plugin", Ready: true}, {Name: "the service", Stop: "stop service", Ready: true, Networks: 1}}
		}}, "fault plugin installed-twice", "stop it with `stop plugin`"},
		{"unready", []change{unready(notReady)}, "fault plugin not-ready", "read JOIN: x"},
		{"engine off", []change{off, func(f *Facts) { f.Plugins, f.EngineErr = nil, fmt.Errorf("ask: %w", engine.ErrStopped) }}, "fault engine engine-off", ""},
		{"old engine", []change{version("19.03.15")}, "fault engine engine-unfit", "Docker Engine 19.03.15 is too old"},
		{"panicking engine", []change{version("29.0.2")}, "fault engine engine-unfit", "Install Docker Engine 29.0.3"},
		{"new engine", []change{version("29.1.0")}, "", ""},
		{"built engine", []change{version("dev")}, "", ""},
		{"capability", []change{func(f *Facts) { f.MissingCapabilities = []string{"CAP_NET_RAW"} }}, "fault plugin not-granted", "CAP_NET_RAW"},
		{"no vxlan", []change{func(f *Facts) { f.Kinds[kernel.VXLAN] = false }}, "fault kernel kernel-lacks", "`modprobe vxlan`"},
		{"unknown modules", []change{func(f *Facts) { f.Kinds = nil }}, "", ""},
		{"no ipvlan", []change{func(f *Facts) { f.Kinds[kernel.IPvlan] = false }}, "", ""},
		{"forwarding", []change{noForward}, "fault kernel forward-off", "`sysctl -w net.ipv4.ip_forward=1`"},
		{"forwarding, also in the status", []change{noForward, status(problem.New(problem.ForwardOff, problem.Facts{Subject: "net.ipv4.ip_forward"}))}, "fault kernel forward-off", ""},
		{"neighbors", []change{func(f *Facts) { f.Neighbors[0].Overflows = 3 }}, "fault kernel neighbours-full", "`sysctl -w net.ipv4.neigh.default.gc_thresh3=8192`"},
		{"neighbors, enlarged", []change{func(f *Facts) { f.Neighbors[0].Overflows, f.Neighbors[0].Limit = 3, 8192 }}, "", ""},
		{"conntrack", []change{func(f *Facts) { f.Tracked, f.TrackingLimit = 65500, 65536 }}, "fault kernel conntrack-full", "`sysctl -w net.netfilter.nf_conntrack_max=131072`"},
		{"conntrack, busy", []change{func(f *Facts) { f.Tracked, f.TrackingLimit = 64000, 65536 }}, "", ""},
		{"conntrack, unlimited", []change{func(f *Facts) { f.Tracked = 65536 }}, "", ""},
		{"the other iptables", []change{func(f *Facts) { f.Chains[2].Drops = true }}, "fault firewall forward-policy", "`iptables-legacy -P FORWARD ACCEPT`"},
		{"Docker's rules are gone", []change{func(f *Facts) { f.Chains[0].Rules = 0 }}, "fault firewall forward-dropped", "`systemctl restart docker`"},
		{"IPv6", []change{func(f *Facts) { f.IPv6 = true }}, "fault firewall forward-dropped", "ip6tables-nft"},
		{"port", []change{taken}, "fault ports port-taken", "port 8475/udp, which isthmus needs, is in use by socat (process 12)"},
		{"port, also in the status", []change{taken, status(problem.New(problem.PortTaken, problem.Facts{Port: "8475/udp", Seen: "another program"}))}, "fault ports port-taken", "socat"},
		{"port of a container", []change{taken, func(f *Facts) { f.Ports[0].Container = "dns" }}, "fault ports port-published", "container dns publishes port 8475/udp"},
		{"subnet", []change{func(f *Facts) { f.Status.Networks[0].Pools[0].Prefix = netip.MustParsePrefix("172.20.0.0/24") }}, "warning subnets subnet-offered", "172.20.0.0/24"},
		{"subnet of a pool", []change{func(f *Facts) {
			f.Engine.DefaultAddressPools = make([]engine.AddressPool, 2)
			f.Engine.DefaultAddressPools[1].Base.Value = netip.MustParsePrefix("10.0.0.0/8")
		}}, "warning subnets subnet-offered", "10.32.0.0/16"},
		{"MTU", []change{func(f *Facts) { f.Links[2].MTU = 1400 }}, "fault links link-narrow", "br0 has an MTU of 1500, but its underlying interface eth0.5 has an MTU of 1400. Run `ip link set br0 mtu 1400`"},
		{"disk", []change{disk(syscall.ENOSPC)}, "fault state disk-full", ""},
		{"quota", []change{disk(syscall.EDQUOT)}, "fault state disk-full", ""},
		{"read-only disk", []change{disk(syscall.EROFS)}, "fault state disk-read-only", ""},
		{"broken disk", []change{disk(syscall.EIO)}, "fault state disk-fails", "input/output error"},
		{"disk, also in the status", []change{disk(syscall.ENOSPC), status(problem.New(problem.NoAddresses, problem.Facts{Seen: "store"}))}, "fault state disk-full", ""},
		{"disk at the start", []change{disk(syscall.ENOSPC), unready(notReady)}, "fault state disk-full", ""},
		{"little space", []change{func(f *Facts) { f.Disk.Free = 5 << 20 }}, "warning state disk-low", "5 MB are free"},
		{"damage", []change{func(f *Facts) { f.StateErr = errors.New("is damaged") }}, "fault state state-damaged", "is damaged"},
		{"names", []change{func(f *Facts) { f.ResolverErr = os.ErrDeadlineExceeded }}, "fault names resolver-silent", "Container web"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f := healthy()
			for _, change := range tt.changes {
				change(&f)
			}
			r, bad := Examine(f), []string{}
			for _, found := range r.Findings {
				if found.Level == Fault || found.Level == Warning {
					bad = append(bad, fmt.Sprintf("%s %s %s", found.Level, found.Group, found.Code))
				}
			}
			if got := strings.Join(bad, "\n"); got != tt.want || !strings.Contains(r.Findings[0].String(), tt.says) {
				t.Errorf("found\n%s\nwant\n%s, with %q in: %s", got, tt.want, tt.says, r.Findings[0])
			}
			if r.Well == (strings.HasPrefix(tt.want, "fault") || strings.Contains(tt.want, groupCluster)) {
				t.Errorf("well: %t", r.Well)
			}
		})
	}
}

// TestOrder checks that doctor lists problems in the order of isthmus status, including problems that it also detects
// itself.
func TestOrder(t *testing.T) {
	f := healthy()
	f.NotForwarding = "net.ipv4.ip_forward"
	f.Status.Problems = []problem.Problem{problem.New(problem.LinkDown, problem.Facts{}), problem.New(problem.ForwardOff, problem.Facts{Subject: f.NotForwarding})}
	if found := Examine(f).Findings; found[0].Code != problem.LinkDown || found[1].Code != problem.ForwardOff || found[1].Group != groupKernel || found[2].Code != "" {
		t.Errorf("%v", found)
	}
}

// TestNotRoot checks that without root every check is skipped with advice to use sudo, and that the host is not
// reported as healthy.
func TestNotRoot(t *testing.T) {
	r := Examine(unprivilegedFacts("v1"))
	for _, f := range r.Findings {
		if f.Level != NotChecked || f.Remedy != needsRoot {
			t.Errorf("%+v", f)
		}
	}
	if r.Well {
		t.Error("the host is reported as healthy although nothing was checked")
	}
}

// TestLastError checks that the last error is found both in the service's log and in Docker's log.
func TestLastError(t *testing.T) {
	lines := []string{
		`time="2026-01-02T03:04:05Z" level=error msg="not ready" error="open state: is damaged"`,
		`time="2026-01-02T03:04:06Z" level=info msg="isthmus begins" key=set`,
	}
	quoted := `time="2026-01-02T03:04:07Z" level=error msg="time=\"2026-01-02T03:04:07Z\" level=error msg=\"not ready\" error=\"listen: in use\"" plugin=4f1c`
	if got := lastError(lines); got != "not ready: open state: is damaged" {
		t.Errorf("got %q", got)
	}
	if got := lastError(append(lines, quoted)); got != "not ready: listen: in use" {
		t.Errorf("got %q", got)
	}
}

// TestSystemFiles checks that a missing /etc/resolv.conf is reported instead of its effects, but only for a managed plugin.
func TestSystemFiles(t *testing.T) {
	host := health.HostView{Root: t.TempDir()}
	if err := os.MkdirAll(filepath.Join(host.Root, "etc/hosts"), 0o755); err != nil {
		t.Fatal(err)
	}

	enabled := []engine.Plugin{{Name: "isthmus:latest", Enabled: true}}
	disabled := []engine.Plugin{{Name: "isthmus:latest"}}
	stopped := Facts{Root: true, EngineErr: engine.ErrStopped}
	stopped.NotForwarding = "net.ipv4.ip_forward"
	running := Facts{Root: true, Status: &report.Status{Ready: true}}

	for _, c := range []struct {
		facts   Facts
		plugins []engine.Plugin
		want    []problem.Code
	}{
		{stopped, enabled, []problem.Code{problem.SystemFileGone}},
		{stopped, nil, []problem.Code{problem.EngineOff}},
		{Facts{Root: true}, disabled, []problem.Code{problem.SystemFileGone}},
		{running, enabled, []problem.Code{problem.SystemFileAtRisk}},
		{running, disabled, nil},
	} {
		c.facts.SystemFiles = new(Collector).systemFileProblems(c.facts, c.plugins, host)

		var got []problem.Code
		for _, f := range Examine(c.facts).Findings {
			if f.Code != "" {
				got = append(got, f.Code)
			}
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("plugins %+v: got %v, want %v", c.plugins, got, c.want)
		}
	}
}

// TestLostMounts checks that lost mounts are found from Docker's files while Docker is not running.
func TestLostMounts(t *testing.T) {
	dir := t.TempDir()
	stored := func(id, socket string, enabled bool) string {
		return fmt.Sprintf(`{"plugin": {"Id": %q, "Name": "isthmus:latest", "Enabled": %t, "Config": {"Interface": {"Socket": %q}, "Mounts": [
			{"Name": "scratch", "Source": "tmpfs"}, {"Name": "key", "Source": "%[4]s/key"}, {"Name": "bgp", "Source": "%[4]s/bgp"}, {"Name": "etc", "Source": %[4]q}]}}}`,
			id, enabled, socket, dir)
	}
	for name, text := range map[string]string{
		"a/config.json": stored("a", "isthmus.sock", true), "a/propagated-mount/key": "a secret",
		"off/config.json": stored("off", "isthmus.sock", false), "other/config.json": stored("other", "other.sock", true), "tmp/file": "",
	} {
		path := filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	got := fmt.Sprint(lostMounts(dir, enabledPlugins(pluginsDir("", dir+"/a/rootfs/isthmus"))))
	if want := "[{{key DIR/key} isthmus:latest true DIR/a/propagated-mount/key} {{bgp DIR/bgp} isthmus:latest true }]"; got != strings.ReplaceAll(want, "DIR", dir) {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestMountProblems(t *testing.T) {
	const (
		back   = "install -D -m 600 /copy /gone"
		start  = " && systemctl reset-failed docker && systemctl start docker"
		enable = " && docker plugin enable --timeout 0 isthmus:latest"
	)
	stopped, runs := Facts{EngineErr: engine.ErrStopped}, Facts{Status: &report.Status{}}
	for _, c := range []struct {
		mount, copy string
		enabled     bool
		host        Facts
		code        problem.Code
		run         string
	}{
		{"key", "/copy", true, stopped, problem.MountGone, back + start},
		{"key", "/copy", false, Facts{}, problem.MountGone, back + enable},
		{"bgp", "/copy", true, Facts{}, problem.MountGone, back + " && docker plugin disable -f isthmus:latest" + enable},
		{"key", "/copy", true, runs, problem.MountAtRisk, back},
		{"key", "", true, stopped, problem.KeyGone, "(umask 077; set -C; cat >/gone)" + start},
		{"bgp", "", false, Facts{}, problem.PasswordGone, "(umask 077; set -C; cat >/gone)" + enable},
		{"docker", "", true, stopped, problem.MountGone, "install -D -m 600 /dev/null /gone" + start},
		{"sandboxes", "", false, Facts{}, problem.MountGone, "mkdir -p /gone" + enable},
	} {
		f := c.host
		f.LostMounts = []LostMount{{Mount: engine.Mount{Name: c.mount, Source: "/gone"}, Plugin: "isthmus:latest", Enabled: c.enabled, Copy: c.copy}}
		f.Root = true
		got := slices.DeleteFunc(Examine(f).Findings, func(f Finding) bool {
			return f.Code == "" || (f.Group != groupPlugin && f.Group != groupEngine)
		})
		if len(got) != 1 || got[0].Code != c.code || got[0].Problem.Run != c.run {
			t.Errorf("%+v: %v; want only %s, with %s", f.LostMounts, got, c.code, c.run)
		}
	}
}

// unpack returns the contents of the files in a bundle, by name.
func unpack(t *testing.T, file string) map[string]string {
	t.Helper()
	b, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	z, err := gzip.NewReader(bytes.NewReader(b))
	if err != nil {
		t.Fatal(err)
	}
	out := map[string]string{}
	for files := tar.NewReader(z); ; {
		h, err := files.Next()
		if errors.Is(err, io.EOF) {
			return out
		}
		if err != nil {
			t.Fatal(err)
		}
		text, err := io.ReadAll(files)
		if err != nil {
			t.Fatal(err)
		}
		out[filepath.Base(h.Name)] = string(text)
	}
}

// TestBundleHasNoSecrets plants each secret, plain and quoted, in every source of a bundle, and checks that none
// reaches the archive.
func TestBundleHasNoSecrets(t *testing.T) {
	dir := t.TempDir()
	binary := base64.StdEncoding.EncodeToString(bytes.Repeat([]byte{0xfb, 7}, 16))
	secrets := map[string]string{
		"cluster key": `correct "horse" battery staple`, "key as a value": "value of CLUSTER_KEY 17", "key before": "formerly-the-cluster-key", "router": "md5 of=router",
		"router, for all": "swordfish", "WireGuard": binary, "identity": "MC4CAQAwBQYDK2Vw/identity+seed", "other variable": "hunter2-in-a-variable",
	}
	write := func(name, text string) string {
		t.Helper()
		file := filepath.Join(dir, name)
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return file
	}
	plugin := engine.Plugin{ID: "4f1c", Name: "isthmus:latest"}
	plugin.Settings.Env = []string{"JOIN=host1,host2", "CLUSTER_KEY=" + secrets["key as a value"], "HTTP_PROXY=" + secrets["other variable"]}
	plugin.Settings.Mounts = []engine.Mount{
		{Name: "key", Source: write("isthmus.key", "# of the cluster\n"+secrets["cluster key"]+"\n")},
		{Name: "bgp", Source: write("isthmus.bgp", "10.0.0.1 "+secrets["router"]+"\n"+secrets["router, for all"]+"\n")},
	}
	write("rotated", fmt.Sprintf(`{"number":1,"former":[{"key":%q}]}`, secrets["key before"]))
	secrets["key of the host"] = "no-file-has-this-key"
	write("key.own", secrets["key of the host"])
	write("identity", "-----BEGIN ISTHMUS IDENTITY-----\n"+secrets["identity"]+"\n-----END ISTHMUS IDENTITY-----\n")

	delete(secrets, "other variable") // This secret appears only in the environment.
	var everywhere []string
	for name, secret := range secrets {
		quoted, _ := json.Marshal(secret)
		again, _ := json.Marshal(string(quoted))
		everywhere = append(everywhere, fmt.Sprintf("%s is %s or %s or %s or %s", name, secret, quoted, again, base64.StdEncoding.EncodeToString([]byte(secret))))
	}
	everywhere = append(everywhere, `password=unknown-a {"secret": "unknown-b"} PRIVATE_KEY: unknown-c level=error msg="CLUSTER_KEY=\"unknown-d\""`)
	planted := strings.Join(everywhere, "\n")
	h := &Collector{Socket: "somewhere", journal: everywhere, state: kernel.State{}, Get: func(_ context.Context, name string, answer any) error {
		quoted, _ := json.Marshal(planted)
		return json.Unmarshal(fmt.Appendf(nil, `{"name":"host1","problem":%s,"key":%q}`, quoted, secrets["cluster key"]), answer)
	}}
	h.state.Put(kernel.Link{Name: "is-v1", Kind: kernel.VXLAN}, kernel.Peer{Secret: kernel.Secret(bytes.Repeat([]byte{0xfb, 7}, 16))})
	facts := Facts{Version: "v1 " + planted, Facts: health.Facts{Disk: health.Disk{Dir: dir}}, Plugins: []engine.Plugin{plugin}}
	file := filepath.Join(dir, "bundle.tar.gz")
	parts, err := h.Bundle(t.Context(), file, facts, Report{Findings: []Finding{{Cause: planted}}})
	if err != nil {
		t.Fatal(err)
	}
	secrets["other variable"] = "hunter2"
	has := unpack(t, file)
	if len(has) != len(parts) || len(has) != 11 {
		t.Errorf("has %d files, and lists %d", len(has), len(parts))
	}
	for name, text := range has {
		for what, secret := range secrets {
			quoted, _ := json.Marshal(secret)
			for _, form := range []string{secret, strings.Trim(string(quoted), `"`), base64.RawStdEncoding.EncodeToString([]byte(secret))} {
				if strings.Contains(text, form) {
					t.Errorf("%s has the secret %s", name, what)
				}
			}
		}
		if i := strings.Index(text, "unknown-"); i >= 0 {
			t.Errorf("%s contains a secret that is recognizable only by its name: %s", name, text[max(0, i-40):i+10])
		}
	}
	for name, want := range map[string]string{"settings.txt": "JOIN=host1,host2", "status.json": `"name": "host1"`, "kernel.txt": "is-v1", "log.txt": "level=error"} {
		if !strings.Contains(has[name], want) {
			t.Errorf("%s lacks %s: %s", name, want, has[name])
		}
	}
	if _, err := h.Bundle(t.Context(), file, facts, Report{}); err == nil || !strings.Contains(err.Error(), "already exists") {
		t.Errorf("existing file was not refused: %v", err)
	}
}

func TestUnknownAddressPools(t *testing.T) {
	f := Facts{Status: &report.Status{}, Engine: engine.Info{DefaultAddressPools: make([]engine.AddressPool, 1)}}

	if got := subnets(f); len(got) != 1 || got[0].Level != NotChecked {
		t.Errorf("got %+v", got)
	}
}
