package cli

import (
	"bytes"
	"flag"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/google/go-cmp/cmp"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/bgp"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/ipam"
	"github.com/isthmus-net/isthmus/plugin/diagnosis/doctor"
	"github.com/isthmus-net/isthmus/plugin/report"
)

var update = flag.Bool("update", false, "write the golden files")

// golden compares got with testdata/NAME.txt.
func golden(t *testing.T, name, got string) {
	t.Helper()
	path := filepath.Join("testdata", name+".txt")
	if *update {
		if err := os.WriteFile(path, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(string(want), got); diff != "" {
		t.Errorf("%s (-want +got):\n%s", path, diff)
	}
}

const (
	host1 = cluster.HostID("aaaaaaaa000000000000000000000000")
	host2 = cluster.HostID("bbbbbbbb000000000000000000000000")
)

func pool(s string) cluster.PoolKey { return cluster.PoolKey{Prefix: netip.MustParsePrefix(s)} }

func sampleStatus() report.Status {
	since := time.Date(2026, 8, 1, 12, 0, 0, 0, time.UTC)
	trouble := problem.Problem{Network: "10.32.0.0/16", Cause: "The path MTU to host2 is 1450, but the interfaces have an MTU of 1500.", Remedy: "Recreate the network with -o mtu=1400."}
	return report.Status{
		Version: "1.0", Ready: true, Host: host1, Name: "host1", Cluster: "0123456789abcdef", HasKey: true,
		Underlay: report.Underlay{Link: "eth0", MTU: 1500, Addr: netip.MustParseAddr("10.0.0.1")},
		Address:  netip.MustParseAddrPort("10.0.0.1:7950"), VXLANPort: 8475, Docker: true, Endpoints: 2,
		Ledger: ledger.Status{Role: ledger.Client, Cluster: "0123456789abcdef", Index: 42, Reachable: true,
			Voters: []ledger.Server{{Host: host2, Name: "host2", Leader: true, Healthy: true}}, Quorum: ledger.Quorum{Voters: 1, Needed: 1, Reachable: 1}},
		Members: []cluster.Member{
			{ID: host1, State: cluster.Alive, Since: since, Address: netip.MustParseAddrPort("10.0.0.1:7950"), Info: cluster.HostInfo{Name: "host1", MTU: 1500, Version: "1.0"}},
			{ID: host2, State: cluster.Failed, Since: since, Address: netip.MustParseAddrPort("[fd00::2]:7950"), Info: cluster.HostInfo{Name: "host2", MTU: 9000, Version: "1.0"}},
		},
		Networks: []driver.NetworkStatus{{
			ID: 1, Docker: []string{"0123456789abcdef0123456789abcdef"}, Names: map[string]string{"0123456789abcdef0123456789abcdef": "shop_default"}, Pools: []cluster.PoolKey{pool("10.32.0.0/16"), pool("fd32::/64")},
			Mode: "vxlan", VNI: 4096, Attach: "macvlan", MTU: 1450, Gateway: "docker", Hosts: []string{"host1", "host2"}, Local: 2, Remote: 1,
			Problems: []problem.Problem{trouble},
		}},
		Problems: []problem.Problem{trouble, {Cause: "host host2 does not answer"}}, // The second has no code.
	}
}

func TestRender(t *testing.T) {
	ill := sampleStatus()
	well := sampleStatus()
	well.Problems, well.HasKey, well.Docker, well.Ledger.Role = nil, false, false, ledger.Voter
	well.Networks[0].Problems = nil
	endpoints := []driver.EndpointStatus{
		{Network: "10.32.0.0/16", ID: "00112233445566778899aabbccddeeff", Host: "host1", VTEP: netip.MustParseAddr("10.0.0.1"), MAC: cluster.MAC{2, 0, 0, 0, 0, 1},
			IPv4: netip.MustParseAddr("10.32.0.2"), IPv6: netip.MustParseAddr("fd32::2"), Name: "web", State: "joined"},
		{Network: "10.32.0.0/16", ID: "ff", Host: "host2", VTEP: netip.MustParseAddr("10.0.0.2"), MAC: cluster.MAC{2, 0, 0, 0, 0, 2},
			IPv4: netip.MustParseAddr("10.32.64.2"), State: "failed"},
	}
	for name, render := range map[string]func(b *bytes.Buffer){
		"status":    func(b *bytes.Buffer) { renderStatus(b, ill) },
		"well":      func(b *bytes.Buffer) { renderStatus(b, well) },
		"networks":  func(b *bytes.Buffer) { renderNetworkDetails(b, twoNames(ill.Networks)) },
		"endpoints": func(b *bytes.Buffer) { renderEndpoints(b, endpoints) },
		"ipam":      func(b *bytes.Buffer) { renderPools(b, samplePools()) },
		"lan": func(b *bytes.Buffer) {
			renderNetworkDetails(b, sampleLANs())
			pools := samplePools()[:1]
			pools[0].DHCP = sampleLeases()
			pools[0].Conflicts = []ipam.Conflict{{Addr: netip.MustParseAddr("10.32.0.9"), Holder: "02:00:00:00:00:63"}}
			renderPools(b, pools)
			for _, p := range report.LeaseProblems(sampleLeases()) {
				b.WriteString(p.String() + "\n")
			}
		},
		"traffic": func(b *bytes.Buffer) {
			tested := time.Date(2027, 1, 12, 15, 4, 5, 0, time.UTC)
			renderTraffic(b, []report.TrafficPath{
				{Network: "10.32.0.0/16", Name: "host2", Result: report.TrafficComplete, Tested: tested},
				{Network: "10.32.0.0/16", PeerNetwork: "10.33.0.0/16", Name: "host3", IPv6: true, Result: report.TrafficUntested, Detail: "no recent test was conclusive"},
			})
		},
		"trace": func(b *bytes.Buffer) {
			t := sampleTrace()
			renderTrace(b, t)
			t.Hops[3].Fault, t.First, t.Well = "", -1, true
			renderTrace(b, t)
			t.Untested = []string{"The path beyond the first router. Add --probe to ping the destination.", "TCP and UDP, because only pings were sent."}
			t.To, t.Hops, t.Echoes = report.TraceEnd{Name: "example.com", Addr: "198.51.100.7"}, t.Hops[1:2], nil
			renderTrace(b, t)
			renderTrace(b, report.Trace{From: report.TraceEnd{Name: "host1:80"}, Hops: []driver.TraceHop{{Host: "host1", Kind: "port", Text: "tcp 80", Fault: "No running container publishes that port."}}})
		},
		"forget": func(b *bytes.Buffer) {
			renderForget(b, report.ForgetResult{Pools: []cluster.PoolKey{pool("10.32.0.0/16")}})
		},
		"reset": func(b *bytes.Buffer) { renderReset(b, report.ResetResult{Left: []string{"host2 does not answer"}}) },
		"empty": func(b *bytes.Buffer) { renderNetworks(b, nil); renderEndpoints(b, nil); renderPools(b, nil) },
		"notjoined": func(b *bytes.Buffer) {
			s := well
			s.Cluster, s.Ledger = "", ledger.Status{Role: ledger.Joining}
			renderStatus(b, s)
		},
		"bgp": func(b *bytes.Buffer) {
			s := well
			s.BGP = sampleBGP()
			down := s.BGP.Sessions[1]
			s.Problems = []problem.Problem{{Cause: "BGP session with " + down.Peer + ": " + down.Problem}}
			renderStatus(b, s)
		},
		"ledgeraway": func(b *bytes.Buffer) {
			s := ill
			s.Ledger.Reachable, s.Ledger.Quorum.Reachable = false, 0
			s.Ledger.Voters = []ledger.Server{{Host: host2, Name: "host2"}}
			renderStatus(b, s)
		},
	} {
		t.Run(name, func(t *testing.T) {
			var b bytes.Buffer
			render(&b)
			golden(t, name, b.String())
		})
	}
}

// TestStatusWrapsAt80Columns checks that the status fits a narrow terminal, and that commands are never split across
// lines.
func TestStatusWrapsAt80Columns(t *testing.T) {
	t.Setenv("NO_COLOR", "1")
	s := sampleStatus()
	s.Ledger.Voters = append(s.Ledger.Voters, ledger.Server{Name: "host3"}, ledger.Server{Name: "host4", Healthy: true})
	s.Members[0].Info.Version = "0.8.0+1800000000.g01234567"
	s.BGP = sampleBGP()
	const command = "`docker plugin disable -f isthmus; docker plugin set isthmus docker.source=/var/run/docker.sock; docker plugin enable --timeout 0 isthmus`"
	s.Problems = append(s.Problems, problem.Problem{Cause: "The plugin has no access to the Docker socket.", Remedy: "Run " + command + ", and then check the status of this host again."})
	var b bytes.Buffer
	renderStatusAt(screen{&b, 80}, s, complete)
	golden(t, "narrow", b.String())
	for line := range strings.Lines(b.String()) {
		if len(line) > 81 && !strings.Contains(line, command) {
			t.Errorf("%d columns: %s", len(line)-1, line)
		}
	}
	if !strings.Contains(b.String(), command) {
		t.Error("the command was split across lines")
	}
}

// sampleBGP returns a status with one router that receives two blocks and one router that does not respond.
func sampleBGP() *bgp.Status {
	since, via := time.Date(2026, 8, 1, 12, 0, 0, 0, time.UTC), netip.MustParseAddr("10.0.0.1")
	return &bgp.Status{
		AS: 65001, RouterID: via,
		Sessions: []bgp.Session{
			{Peer: "10.0.0.254", AS: 65000, State: bgp.Established, Since: since, Announced: 2, Received: 12, Accepted: 1, Graceful: true},
			{Peer: "eth1", AS: 4200000001, State: bgp.Connecting, Since: since.Add(time.Hour), Problem: "connect to eth1 port 179: no answer"},
		},
		Announced:   []bgp.Route{{Prefix: netip.MustParsePrefix("10.60.0.0/29"), NextHop: via}, {Prefix: netip.MustParsePrefix("10.62.0.8/29"), NextHop: via}},
		Unannounced: []netip.Prefix{netip.MustParsePrefix("fd60::/125")},
	}
}

// twoNames adds a second Docker network with the same subnets to the first network.
func twoNames(networks []driver.NetworkStatus) []driver.NetworkStatus {
	networks = slices.Clone(networks)
	networks[0].Docker = append(slices.Clip(networks[0].Docker), "fedcba9876543210fedcba9876543210")
	return networks
}

// sampleLANs returns macvlan and ipvlan networks with each kind of parent interface, including none.
func sampleLANs() []driver.NetworkStatus {
	of := func(mode, attach, parent, vlan, gateway, subnet string) driver.NetworkStatus {
		return driver.NetworkStatus{
			Docker: []string{"0123456789abcdef"}, Pools: []cluster.PoolKey{pool(subnet)}, Mode: mode, Attach: attach, Parent: parent, VLAN: vlan,
			MTU: 1500, Gateway: gateway, Hosts: []string{"host1"},
		}
	}
	access := of("macvlan", "bridge", "eth0.50", "50", "10.1.0.1", "10.1.0.0/24")
	access.Host = []netip.Addr{netip.MustParseAddr("10.1.0.9"), netip.MustParseAddr("fd01::9")}
	return []driver.NetworkStatus{
		access, of("macvlan", "vepa", "office", "50", "dhcp", "10.2.0.0/24"), of("ipvlan", "l3", "bond0", "", "host", "10.3.0.0/24"),
		of("ipvlan", "l2,private", "eth1.50.7", "50.7", "10.4.0.1", "10.4.0.0/24"), of("macvlan", "bridge", "", "", "none", "10.5.0.0/24"),
	}
}

// sampleLeases returns healthy DHCP leases and leases with each kind of failure.
func sampleLeases() []report.Lease {
	addr, end := netip.MustParseAddr, time.Date(2026, 8, 1, 12, 0, 0, 0, time.UTC)
	return []report.Lease{
		{Pool: "10.32.0.0/16", Addr: addr("10.32.0.70"), Name: "web", Server: addr("10.32.0.1"), Router: addr("10.32.0.254"), Expires: end},
		{Pool: "10.32.0.0/16", Addr: addr("10.32.0.71"), Name: ipam.HostEndpointName, Server: addr("10.32.0.1")},
		{Pool: "10.32.0.0/16", Addr: addr("10.32.0.72"), Name: "db", Server: addr("10.32.0.1"), Expires: end, Lost: true, Problem: "no DHCP server responded"},
		{Pool: "10.32.0.0/16", Addr: addr("10.32.0.73"), Server: addr("10.32.0.1"), Expires: end, Problem: "no DHCP server responded"},
		{Pool: "10.32.0.0/16", Addr: addr("10.32.0.74"), Name: ipam.HostEndpointName, Server: addr("10.32.0.1"), Expires: end, Lost: true},
	}
}

// samplePools combines a sample cluster state with host1's usage of it.
func samplePools() []report.Pool {
	a, b := pool("10.32.0.0/16"), cluster.PoolKey{Space: "lab", Prefix: netip.MustParsePrefix("10.40.0.0/24")}
	prefix, addr := netip.MustParsePrefix, netip.MustParseAddr
	r := &cluster.State{
		Hosts: map[cluster.HostID]cluster.Host{host1: {ID: host1, Name: "host1"}, host2: {ID: host2, Name: "host2"}},
		Pools: map[cluster.PoolKey]cluster.Pool{
			a: {Key: a, Gateway: addr("10.32.0.1"), Holders: []cluster.HostID{host1, host2}},
			b: {Key: b, Name: "lab", Holders: []cluster.HostID{host2}},
		},
		Leases: cluster.NewLeases([]cluster.Lease{
			{ID: 7, Pool: a, Block: prefix("10.32.0.0/24"), Holder: host1},
			{ID: 9, Pool: a, Block: prefix("10.32.1.0/24"), Holder: host2},
		}...),
	}
	here := []ipam.PoolStatus{{
		Pool: a, Used: []ipam.Use{{Addr: addr("10.32.0.2")}}, Problem: "lost block 10.32.9.0/24",
		Blocks: []ipam.BlockStatus{{Lease: 7, Block: prefix("10.32.0.0/24"), Used: 1, Free: 253, Draining: true}},
	}}
	return report.Pools(r, here, host1)
}

func TestJoinPools(t *testing.T) {
	got := samplePools()
	if len(got) != 2 || got[0].Pool != pool("10.32.0.0/16") || len(got[0].Blocks) != 2 || got[1].Name != "lab" {
		t.Fatalf("got %+v", got)
	}
	if b := got[0].Blocks[0]; !b.Here || b.Used != 1 || b.Free != 253 || !b.Draining {
		t.Errorf("own block: %+v", b)
	}
	if b := got[0].Blocks[1]; b.Here || b.Host != "host2" || b.Used != 0 {
		t.Errorf("remote block: %+v", b)
	}
}

func TestFastText(t *testing.T) {
	network := func(subnet, fast string) driver.NetworkStatus {
		return driver.NetworkStatus{Pools: []cluster.PoolKey{pool(subnet)}, Fast: fast}
	}
	for _, c := range []struct {
		want     string
		networks []driver.NetworkStatus
	}{
		{"", nil},
		{"", []driver.NetworkStatus{network("10.1.0.0/16", "")}},
		{"fast path, 9 packets out and 8 in", []driver.NetworkStatus{network("10.1.0.0/16", "on"), network("10.2.0.0/16", "")}},
		{"fast path, 9 packets out and 8 in; kernel path for 10.2.0.0/16: fast=off", []driver.NetworkStatus{network("10.1.0.0/16", "on"), network("10.2.0.0/16", "fast=off")}},
		{"kernel path: FAST=off on this host", []driver.NetworkStatus{network("10.1.0.0/16", "FAST=off on this host"), network("10.2.0.0/16", "FAST=off on this host")}},
		{"kernel path for 10.1.0.0/16: a; kernel path for 10.2.0.0/16: b", []driver.NetworkStatus{network("10.1.0.0/16", "a"), network("10.2.0.0/16", "b")}},
	} {
		if got := fastText(report.Status{Networks: c.networks, Fast: driver.FastPackets{Out: 9, In: 8}}, complete); got != c.want {
			t.Errorf("%q, not %q", got, c.want)
		}
	}
}

// TestEncryptedNetworks checks that the encryption of container traffic is reported separately, so that a cluster key
// is not mistaken for encrypted networks.
func TestEncryptedNetworks(t *testing.T) {
	s := sampleStatus()
	shop, vault := s.Networks[0], driver.NetworkStatus{Pools: []cluster.PoolKey{pool("10.33.0.0/16")}, Encrypt: "wireguard"}
	for want, networks := range map[string][]driver.NetworkStatus{
		"off": {shop},
		"on":  {vault},
		"on in 10.33.0.0/16, off in shop_default": {shop, vault},
	} {
		var b bytes.Buffer
		s.Networks = networks
		renderStatus(&b, s)
		renderNetworkDetails(&b, networks)
		if !strings.Contains(b.String(), "container traffic: "+want+"\n") || !strings.Contains(b.String(), "container traffic is "+want+".\n") {
			t.Errorf("status and networks should both say %q:\n%s", want, &b)
		}
	}
}

// TestEndpointOrder checks that endpoints are sorted by network, host, name and address.
func TestEndpointOrder(t *testing.T) {
	ip := netip.MustParseAddr
	var b bytes.Buffer
	renderEndpoints(&b, []driver.EndpointStatus{
		{ID: "#5", Network: "10.33.0.0/16", Host: "host1", Name: "a", IPv4: ip("10.33.0.2")},
		{ID: "#4", Network: "10.32.0.0/16", Host: "host2", IPv4: ip("10.32.0.10")},
		{ID: "#3", Network: "10.32.0.0/16", Host: "host2", IPv4: ip("10.32.0.9")},
		{ID: "#2", Network: "10.32.0.0/16", Host: "host1", Name: "web", IPv4: ip("10.32.1.2")},
		{ID: "#1", Network: "10.32.0.0/16", Host: "host1", Name: "db", IPv4: ip("10.32.1.3")},
	})
	if got := strings.Join(regexp.MustCompile(`#\d`).FindAllString(b.String(), -1), ""); got != "#1#2#3#4#5" {
		t.Errorf("in this order:\n%s", &b)
	}
}

func TestRenderPolicies(t *testing.T) {
	ip, now := netip.MustParseAddr, time.Now()
	db := &driver.PolicyStatus{From: "web:5432 backup", Unmatched: []string{"backup"}, Denied: []policy.Denial{
		{Direction: policy.From, Peer: ip("10.32.1.3"), Endpoint: "01", Protocol: "icmp", Last: now.Add(time.Second)},
	}}
	for n := range uint16(7) {
		db.Denied = append(db.Denied, policy.Denial{Direction: policy.From, Peer: ip("10.33.0.2"), Protocol: "tcp", Port: 80 + n, Last: now.Add(-time.Minute)})
	}
	var b bytes.Buffer
	renderPolicies(&b, []driver.EndpointStatus{
		{Network: "10.32.0.0/16", Name: "db", IPv4: ip("10.32.1.2"), Policy: db},
		{Network: "10.32.0.0/16", ID: "01", Name: "wiki", IPv4: ip("10.32.1.3")},
		{Network: "10.33.0.0/16", Name: "elsewhere", IPv4: ip("10.33.0.2")},
	}, now)
	const want = `
Network policy of db in 10.32.0.0/16:
  allow_from  web:5432 backup
  allow_to    (not set)
  unmatched   no running container in this network is named backup
  denied      icmp from wiki (10.32.1.3), 0s ago
  denied      tcp 80 from 10.33.0.2, 1m0s ago
  denied      tcp 81 from 10.33.0.2, 1m0s ago
  denied      tcp 82 from 10.33.0.2, 1m0s ago
  denied      tcp 83 from 10.33.0.2, 1m0s ago
  denied      3 more; see isthmus endpoints --json
`
	if b.String() != want {
		t.Errorf("got:%s\nwant:%s", &b, want)
	}
}

// TestRenderDoctor checks that faults are printed in full, that colors appear only on a terminal, and that passed
// checks share one line.
func TestRenderDoctor(t *testing.T) {
	well := doctorResult{Well: true, Findings: []doctor.Finding{
		{Group: "names", Level: doctor.NotChecked, Cause: "DNS in containers", Remedy: "This check needs a running container on an isthmus network."},
		{Group: "plugin", Level: doctor.OK, Cause: "The plugin is running (isthmus v1 on host1)."},
		{Group: "kernel", Level: doctor.OK, Cause: "The kernel supports all features that isthmus can use."},
		{Group: "kernel", Level: doctor.OK, Cause: "Interface eth0 forwards container traffic."},
	}}
	sick := doctorResult{Findings: append([]doctor.Finding{
		{Group: "kernel", Level: doctor.Fault, Code: problem.ForwardOff, Cause: "Containers get no replies from external networks: net.ipv4.ip_forward is 0.", Remedy: "Run `sysctl -w net.ipv4.ip_forward=1`, and check whether a file in /etc/sysctl.d disables forwarding."},
		{Group: "state", Level: doctor.Warning, Cause: "5 MB are left on the disk\x1b[2J", Remedy: "free some space there"},
	}, slices.DeleteFunc(slices.Clone(well.Findings), func(f doctor.Finding) bool { return f.Group == "kernel" })...)}
	bundled := well
	bundled.Bundle = []doctor.BundleFile{{Name: "doctor.json", What: "results of the checks"}, {Name: "log.txt", What: "the last 7 lines of the plugin's log"}}
	t.Setenv("TERM", "xterm")
	var b strings.Builder
	for _, tt := range []struct {
		title   string
		e       doctorResult
		all     bool
		columns int
		noColor string
		bundle  string
	}{
		{title: "screen", e: sick, columns: 80},
		{title: "without color", e: sick, columns: 80, noColor: "1"},
		{title: "all", e: sick, columns: 80, noColor: "1", all: true},
		{title: "file", e: sick},
		{title: "healthy", e: well, columns: 80, noColor: "1"},
		{title: "bundle", e: bundled, bundle: "bug.tar.gz"},
	} {
		t.Setenv("NO_COLOR", tt.noColor)
		var out strings.Builder
		renderDoctor(screen{&out, tt.columns}, tt.e, tt.all, tt.bundle)
		for line := range strings.Lines(out.String()) {
			if tt.columns > 0 && tt.noColor != "" && utf8.RuneCountInString(strings.TrimSpace(line)) > tt.columns {
				t.Errorf("%s: too wide: %s", tt.title, line)
			}
		}
		fmt.Fprintf(&b, "== %s\n%s", tt.title, strings.ReplaceAll(out.String(), "\x1b", "^["))
	}
	golden(t, "doctor", b.String())
}

// sampleTrace returns a trace that fails at the fourth hop. One container name contains a terminal escape sequence.
func sampleTrace() report.Trace {
	hop := func(host, kind, text string) driver.TraceHop {
		return driver.TraceHop{Host: host, Kind: kind, Text: text}
	}
	t := report.Trace{
		From: report.TraceEnd{Name: "web", Addr: "10.32.0.2", Host: "host1"}, To: report.TraceEnd{Name: "db\x1b[2J", Addr: "10.32.0.9", Host: "host2"},
		Hops: []driver.TraceHop{
			hop("host1", "name", "db resolves to 10.32.0.9 (answered by isthmus)"),
			hop("host1", "container", "web, 10.32.0.2 on eth0, MTU 1450"),
			hop("host1", "vxlan", "is-v4096, VNI 4096, MTU 1450"),
			hop("host1", "fdb", "02:42:0a:20:00:09 via 192.0.2.2"),
			hop("host1", "underlay", "eth0 to 192.0.2.2, MTU 1500"),
			hop("host2", "container", "db\x1b[2J, 10.32.0.9 on eth0, MTU 1450"),
		},
		Echoes: []report.TraceEcho{{From: "web", To: "db", Size: 64}, {From: "web", To: "db", Size: 1450}, {From: "db", To: "web", Size: 64, Millis: 0.25}},
		First:  3,
	}
	t.Hops[3], t.Code = t.Hops[3].WithProblem(problem.New(problem.TraceMissing, problem.Facts{})), problem.TraceMissing
	return t
}

// TestTraceHighlightsFault checks that the faulty hop is colored on a terminal unless NO_COLOR is set, and that the
// output is wrapped to 80 columns.
func TestTraceHighlightsFault(t *testing.T) {
	for _, none := range []string{"", "1"} {
		t.Setenv("NO_COLOR", none)
		var b bytes.Buffer
		renderTrace(screen{&b, 80}, sampleTrace())
		if got := strings.Contains(b.String(), "\x1b[31m! host1  fdb"); got != (none == "") {
			t.Errorf("with NO_COLOR=%q: %q", none, b.String())
		}
		if strings.Contains(b.String(), "\x1b[2J") {
			t.Errorf("an escape sequence in a name was not quoted: %q", b.String())
		}
		for line := range strings.Lines(b.String()) {
			if len(strings.TrimPrefix(line, "\x1b[31m")) > 85 {
				t.Errorf("%d columns: %s", len(line), line)
			}
		}
	}
}

func TestParseSince(t *testing.T) {
	now := time.Date(2026, 3, 4, 12, 0, 0, 0, time.FixedZone("", 3600))
	for text, want := range map[string]string{
		"1h": "2026-03-04T11:00:00+01:00", "90m": "2026-03-04T10:30:00+01:00", "11:30": "2026-03-04T11:30:00+01:00", "23:59:58": "2026-03-03T23:59:58+01:00",
		"2026-03-01": "2026-03-01T00:00:00+01:00", "2026-03-01 10:20": "2026-03-01T10:20:00+01:00", "2026-03-01T10:20:30Z": "2026-03-01T10:20:30Z",
		"": "", "soon": "", "25:00": "",
	} {
		got, err := parseSince(text, now)
		isWantedTime := err == nil && got.Format(time.RFC3339) == want
		if (want == "" && err == nil) || (want != "" && !isWantedTime) {
			t.Errorf("%q: %s, %v; want %q", text, got, err, want)
		}
	}
}

// TestRenderEvent checks that events are colored and wrapped on a terminal, that other output has one line per event,
// and that escape sequences are quoted.
func TestRenderEvent(t *testing.T) {
	t.Setenv("TERM", "xterm")
	t.Setenv("NO_COLOR", "")
	local := time.Local
	time.Local = time.UTC
	defer func() { time.Local = local }()
	at := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	long := report.Event{Time: at, Level: "fault", Network: "10.1.0.0/16", Text: "no VXLAN packets of host2 (192.0.2.2:7950) arrive here: containers of the two do not reach each other"}
	evil := report.Event{Time: at, Text: "host \x1b[2J joined\n"}
	for _, tt := range []struct {
		event report.Event
		width int
		plain string // value of NO_COLOR
		want  string
	}{
		{long, 80, "", "\x1b[31mJan  2 03:04:05 network 10.1.0.0/16: no VXLAN packets of host2 (192.0.2.2:7950)\n                arrive here: containers of the two do not reach each other\x1b[0m\n"},
		{long, 200, "1", "Jan  2 03:04:05 network 10.1.0.0/16: " + long.Text + "\n"},
		{long, 0, "", "Jan  2 03:04:05 network 10.1.0.0/16: " + long.Text + "\n"},
		{evil, 80, "", `Jan  2 03:04:05 "host \x1b[2J joined\n"` + "\n"},
	} {
		t.Setenv("NO_COLOR", tt.plain)
		var b bytes.Buffer
		if err := renderEvent(screen{&b, tt.width}, tt.event); err != nil || b.String() != tt.want {
			t.Errorf("%d columns: %v\n%q, want\n%q", tt.width, err, b.String(), tt.want)
		}
	}
}
