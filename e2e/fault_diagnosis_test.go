//go:build e2e

package e2e

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// A diagnosedFault describes how to inject a fault, what each of three hosts must report, and how the fault ends.
type diagnosedFault struct {
	name  string
	do    []func() error
	codes [3]string // per host, a pattern for the codes of its root causes in order, or off if its plugin is down
	// remedyOn is the host whose first remedy is run as printed and must fix the fault. manual lists the steps that an
	// operator has to take instead of that remedy or in addition to it.
	remedyOn int
	manual   []func() error
	undo     []func() error // removes the injected fault if the remedy only works around it
}

const off = "(off)"

// diagnosisLab is a site with three hosts, an overlay network and a published port.
type diagnosisLab struct {
	*site
	boxes  []*box
	faulty bool // an earlier fault has not been cleared
}

// TestFaultDiagnosis checks that status, doctor, the status page and the metrics agree on each fault and report only
// its cause. The remedy must fix the fault or say what the operator has to do. The faults are split into two parallel
// halves because most of the time is spent waiting.
func TestFaultDiagnosis(t *testing.T) {
	t.Parallel()
	for name, faults := range map[string]func(*diagnosisLab, *testing.T) []diagnosedFault{"hosts": (*diagnosisLab).hostFaults, "paths": (*diagnosisLab).pathFaults} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n := &diagnosisLab{site: newSite(t, lab.Config{Hosts: 3}, "METRICS=127.0.0.1:7951")}
			n.createNetwork(t, "app", []string{"--subnet", "10.64.0.0/24"})
			n.boxes = n.oneOnEach(t, "app", "--restart", "always", "-p", "7070:7000")
			eventually(t, time.Minute, func() error {
				out, err := isthmus(t.Context(), n.Host(1), "status")
				if err == nil && !strings.Contains(out, "3 of 3 reachable") {
					err = errors.New("not all hosts vote:\n" + out)
				}
				return err
			})
			parts := []part{{"no-fault", n.noFault}}
			for _, f := range faults(n, t) {
				parts = append(parts, part{f.name, func(t *testing.T) { n.injectFault(t, f) }})
			}
			if name == "hosts" { // the shorter half
				parts = append(parts, part{"misapplied-remedies", n.misappliedRemedies})
			}
			runAllParts(t, parts)
		})
	}
}

// noFault checks that healthy hosts report no problems in repeated queries.
func (n *diagnosisLab) noFault(t *testing.T) {
	n.awaitHealthy(t)
	for i := range shortOrLong(5, 100) {
		if err := n.checkReports(t, [3]string{}); err != nil {
			t.Fatalf("query %d: %v", i+1, err)
		}
	}
}

func (n *diagnosisLab) injectFault(t *testing.T, f diagnosedFault) {
	all := func(steps []func() error) {
		t.Helper()
		for _, step := range steps {
			if err := step(); err != nil {
				t.Fatal(err)
			}
		}
	}
	if n.faulty {
		t.Fatal("the previous fault has not been cleared")
	}
	n.faulty = true
	all(f.do)
	started := time.Now()
	if err := retry(75*time.Second, time.Second, func() error { return n.checkReports(t, f.codes) }); err != nil {
		t.Error(err) // continue, because the next fault needs healthy hosts
	}
	t.Logf("all agree after %.0f s", time.Since(started).Seconds())
	for i, h := range n.Hosts() {
		if f.codes[i] != "" && f.codes[i] != off {
			t.Log(lab.Must(t)(isthmus(t.Context(), h, "status")))
		}
	}
	if f.remedyOn > 0 {
		n.runFirstRemedy(t, n.Host(f.remedyOn))
	}
	all(f.manual)
	n.awaitHealthy(t)
	if all(f.undo); f.undo != nil {
		n.awaitHealthy(t)
	}
}

// runFirstRemedy runs the remedy command of a host's first problem on the host that the remedy names. If the remedy is
// to run doctor on another host, it follows that host's first remedy.
func (n *diagnosisLab) runFirstRemedy(t *testing.T, h *lab.Host) {
	t.Helper()
	found, err := (&doctorLab{n.site, h}).findings(t.Context())
	if err != nil || len(found) == 0 {
		t.Fatalf("%s finds %v, %v", h.Name, found, err)
	}
	p := found[0].Problem
	if p.On == "there" {
		h = n.Hosts()[slices.IndexFunc(n.Hosts(), func(h *lab.Host) bool { return h.Name == p.Hosts[0].Name })]
	}
	t.Logf("on %s: %s", h.Name, p.Run)
	switch p.Run {
	case "isthmus doctor":
		n.runFirstRemedy(t, h)
	case "systemctl restart docker": // these hosts have no systemd
		err = errors.Join(h.StopEngine(t.Context()), h.StartEngine(t.Context()))
	default:
		err = runRemedy(t.Context(), p.Remedy, p.Run, h)
	}
	if err != nil {
		t.Fatal(err)
	}
}

// awaitHealthy waits until no host reports a problem, containers reach each other, and published ports are reachable.
func (n *diagnosisLab) awaitHealthy(t *testing.T) {
	t.Helper()
	eventually(t, 75*time.Second, func() error {
		if err := n.checkReports(t, [3]string{}); err != nil {
			return err
		}
		for i, from := range n.boxes {
			to := n.boxes[(i+1)%3]
			if _, err := from.exec(t.Context(), "box", "tcp", "--size", "100000", "--timeout", "3s", to.name); err != nil {
				return err
			}
			if _, err := from.host.Exec(t.Context(), "box", "tcp", "--timeout", "3s", "--port", "7070", to.host.IP().String()); err != nil {
				return err
			}
		}
		return nil
	})
	n.faulty = false
}

// diagnosis is a subset of problem.Problem.
type diagnosis struct {
	Remedy, Run, On string
	Hosts           []struct{ Name string }
}

var (
	codeInStatus  = regexp.MustCompile(`(?m)^  - .* \[(\S+)\]$`)
	codeInMetrics = regexp.MustCompile(`(?m)^isthmus_problems_by_code\{code="([^"]*)"`)
)

// checkReports compares status, doctor, the status page and the metrics of each host with the expected problem codes.
func (n *diagnosisLab) checkReports(t *testing.T, wants [3]string) error {
	captured := func(pattern *regexp.Regexp, text string) (out []string) {
		for _, m := range pattern.FindAllStringSubmatch(text, -1) {
			out = append(out, m[1])
		}
		return out
	}
	set := func(codes []string) string { return fmt.Sprint(slices.Compact(slices.Sorted(slices.Values(codes)))) }
	var firsts []string
	pages := map[string][]string{}
	for i, h := range n.Hosts() {
		if wants[i] == off {
			continue
		}
		text, err := isthmus(t.Context(), h, "status")
		if err != nil {
			return err
		}
		status := captured(codeInStatus, text)
		if !regexp.MustCompile("^("+wants[i]+")$").MatchString(strings.Join(status, " ")) || strings.Contains(text, "All is well.") != (status == nil) {
			return fmt.Errorf("want %q of %s:\n%s", wants[i], h.Name, text)
		}
		findings, err := (&doctorLab{n.site, h}).findings(t.Context())
		if err != nil {
			return err
		}
		var doctor []string
		for _, f := range findings {
			doctor = append(doctor, f.Code)
		}
		metrics, err := h.Exec(t.Context(), "box", "get", "http://127.0.0.1:7951/metrics")
		if err != nil {
			return err
		}
		var page struct {
			Problems []struct{ Code, Because string }
		}
		answer, err := h.Exec(t.Context(), "box", "get", "http://127.0.0.1:7951/status.json")
		if err = errors.Join(err, decode(answer, &page)); err != nil {
			return err
		}
		var onPage []string // includes consequences of another host's problem
		for _, p := range page.Problems {
			if p.Because == "" {
				pages[h.Name] = append(pages[h.Name], p.Code)
			}
			if slices.Contains(status, p.Code) {
				onPage = append(onPage, p.Code)
			}
		}
		if alerts := captured(codeInMetrics, metrics); !slices.Equal(doctor, status) || set(alerts) != set(status) || set(onPage) != set(status) {
			return fmt.Errorf("on %s, status has %v, doctor %v, the metrics %v, and the page %v", h.Name, status, doctor, alerts, pages[h.Name])
		}
		firsts = append(firsts, status[:min(1, len(status))]...)
	}
	for name, codes := range pages {
		if len(codes) > 0 && !slices.Contains(firsts, codes[0]) {
			return fmt.Errorf("the page of %s begins with %v, and the hosts with %v", name, codes, firsts)
		}
	}
	return nil
}

func steps(s ...func() error) []func() error { return s }

// on returns a step that runs a script on a host.
func (n *diagnosisLab) on(host int, format string, args ...any) func() error {
	return func() error {
		_, err := n.Host(host).Exec(context.Background(), "sh", "-ec", fmt.Sprintf(format, args...))
		return err
	}
}

// mangle returns a step that adds an ingress rule to a host's interface. The rule runs before the firewall, and so
// simulates a fault in the network or the NIC.
func (n *diagnosisLab) mangle(host int, rule string, args ...any) func() error {
	return n.on(host, "nft 'add table netdev faulty; add chain netdev faulty in { type filter hook ingress device eth0 priority -500; }; add rule netdev faulty in "+rule+"'", args...)
}

func (n *diagnosisLab) unmangle(host int) func() error {
	return n.on(host, "nft delete table netdev faulty")
}

func (n *diagnosisLab) powerOff(host int) func() error {
	return func() error { return n.Host(host).PowerOff(context.Background()) }
}

func (n *diagnosisLab) boot(host int) func() error {
	return func() error { return n.Host(host).Reboot(context.Background()) }
}

const (
	forwardOff = "sysctl -qw net.ipv4.ip_forward=0"
	forwardOn  = "sysctl -qw net.ipv4.ip_forward=1"
	pluginOff  = "docker plugin disable -f isthmus"
	pluginOn   = "docker plugin enable isthmus"
)

// hostFaults returns the faults that affect a single host.
func (n *diagnosisLab) hostFaults(t *testing.T) []diagnosedFault {
	state := lab.Must(t)(stateDir(t.Context(), n.Host(1)))
	smallDisk := n.on(1, pluginOff+"; cp -a %[1]s /root/state; mount -t tmpfs -o size=130m,mode=700 none %[1]s; cp -a /root/state/. %[1]s; "+pluginOn, state)
	// The engine unmounts the small disk when the plugin stops (moby, plugin/manager.go), which would roll back the
	// state.
	largeDisk := n.on(1, "mkdir /root/small; mount --bind %[1]s /root/small; "+pluginOff+"; cp -a /root/small /root/newest; umount /root/small; umount %[1]s || true; "+
		"find %[1]s -mindepth 1 -delete; cp -a /root/newest/. %[1]s; "+pluginOn, state)
	fill, empty := n.on(1, "! cat /dev/zero >%s/filler", state), n.on(1, "rm %s/filler", state)
	// closed checks that the remedy for a firewall fault has not weakened the firewall.
	closed := func() error {
		out, err := n.Host(1).Exec(context.Background(), "iptables", "-S", "FORWARD")
		if err == nil && !strings.Contains(out, "-P FORWARD DROP") {
			err = errors.New("the host is open now:\n" + out)
		}
		return err
	}
	// Another host has no route to docker_gwbridge of host2, so it answers only packets that were masqueraded.
	masqueraded := func() error {
		return retry(time.Minute, time.Second, func() error {
			_, err := n.boxes[1].exec(t.Context(), "ping", "-c", "1", "-W", "2", n.Host(3).IP().String())
			return err
		})
	}
	return []diagnosedFault{
		{name: "forwarding-off", do: steps(n.on(1, forwardOff)), codes: [3]string{"forward-off"}, remedyOn: 1},
		{name: "other-iptables-drops", do: steps(n.on(2, "iptables-legacy -P FORWARD DROP")), codes: [3]string{1: "forward-policy"}, remedyOn: 2},
		{name: "firewall-flushed", do: steps(n.on(1, "iptables -F; iptables -P FORWARD DROP")), codes: [3]string{"forward-dropped"}, remedyOn: 1, manual: steps(closed)},
		{name: "ruleset-flushed", do: steps(n.on(2, "nft flush ruleset")), codes: [3]string{1: "masquerade-missing"}, remedyOn: 2, manual: steps(masqueraded)},
		{name: "own-chain-drops", do: steps(n.on(2, "nft 'add table inet strict; add chain inet strict in { type filter hook input priority 0; }; add rule inet strict in udp dport 8475 drop'")),
			codes: [3]string{"tunnel-cut", "port-dropped", "tunnel-cut"}, remedyOn: 2, undo: steps(n.on(2, "nft delete table inet strict"))},
		{name: "disk-low", do: steps(smallDisk, n.on(1, "head -c 60M /dev/zero >%s/filler", state)), codes: [3]string{"disk-low"}, manual: steps(empty)},
		{name: "disk-full", do: steps(fill), codes: [3]string{"disk-full"}, manual: steps(empty)},
		{name: "plugin-disabled", do: steps(n.on(2, pluginOff)), codes: [3]string{"plugin-off", off, "plugin-off"}, remedyOn: 1},
		{name: "two-plugins-disabled", do: steps(n.on(2, pluginOff), n.on(3, pluginOff)), codes: [3]string{"plugin-off( plugin-off)?( voters-away| registry-away)?", off, off},
			remedyOn: 1, manual: steps(n.on(2, pluginOn+" || true"), n.on(3, pluginOn+" || true"))},
		{name: "other-key", do: steps(n.on(3, "cp /etc/isthmus.key /root/key; echo 'another key, and long enough' >/etc/isthmus.key; "+pluginOff+"; "+pluginOn)),
			codes: [3]string{"key-differs", "key-differs", "key-differs"}, manual: steps(n.on(3, "cat /root/key >/etc/isthmus.key; "+pluginOff+"; "+pluginOn))},
		{name: "power-off", do: steps(n.powerOff(3)), codes: [3]string{"host-off", "host-off", off}, manual: steps(n.boot(3))},
		{name: "power-off-and-forwarding-off", do: steps(n.powerOff(3), n.on(1, forwardOff)), codes: [3]string{"forward-off host-off", "host-off", off}, remedyOn: 1, manual: steps(n.boot(3))},
		{name: "disk-full-and-plugin-disabled", do: steps(fill, n.on(3, pluginOff)), codes: [3]string{"disk-full plugin-off", "plugin-off", off}, remedyOn: 2, manual: steps(empty), undo: steps(largeDisk)},
		{name: "forwarding-off-twice", do: steps(n.on(2, forwardOff), n.on(2, "iptables-legacy -P FORWARD DROP")), codes: [3]string{1: "forward-off forward-policy"},
			remedyOn: 2, manual: steps(n.on(2, "iptables-legacy -P FORWARD ACCEPT"))},
	}
}

// pathFaults returns the faults that affect the paths between hosts.
func (n *diagnosisLab) pathFaults(*testing.T) []diagnosedFault {
	one, two := n.Host(1).IP(), n.Host(2).IP()
	unused := two.As4()
	unused[3] = 99
	elsewhere := netip.AddrFrom4(unused)
	var outsider *lab.Station
	heal := steps(n.Heal)
	cut := func() error { return n.Cut(1, 2) }
	cableOut, cableIn := func() error { return n.HostDown(3) }, func() error { return n.HostUp(3) }
	return []diagnosedFault{
		{name: "cable-out", do: steps(cableOut), codes: [3]string{"host-off", "host-off", "link-down"}, manual: steps(cableIn)},
		{name: "link-set-down", do: steps(n.on(3, "ip route show default >/root/route; ip link set eth0 down")), codes: [3]string{"host-off", "host-off", "link-down"},
			remedyOn: 3, manual: steps(n.on(3, "ip route replace $(cat /root/route)"))},
		{name: "tunnel-dropped", do: steps(n.mangle(1, "ip saddr %s udp dport 8475 drop", two)), codes: [3]string{"tunnel-cut", "tunnel-cut"}, manual: steps(n.unmangle(1))},
		{name: "cut", do: steps(cut), codes: [3]string{"host-silent", "host-silent"}, manual: heal},
		{name: "cut-one-way", do: steps(func() error { return n.CutOneWay(1, 2) }), codes: [3]string{"host-silent", "host-silent"}, manual: heal},
		{name: "loss", do: steps(func() error { return n.Loss(1, 2, 10) }), codes: [3]string{"packets-lost", "packets-lost"}, manual: heal},
		{name: "dead-next-hop", do: steps(n.on(1, "ip route add %s via %s", two, elsewhere)), codes: [3]string{"route-dead", "host-silent"}, manual: steps(n.on(1, "ip route del %s", two))},
		{name: "translated", do: steps(n.mangle(1, "ip saddr %s ip saddr set %s", two, elsewhere)), codes: [3]string{"address-translated", "host-silent"}, manual: steps(n.unmangle(1))},
		{name: "nic-damages", do: steps(n.mangle(2, "ip saddr %s udp dport 8475 meta length > 1600 drop", one)), codes: [3]string{"nic-offload"}, remedyOn: 1, undo: steps(n.unmangle(2))},
		{name: "address-twice", do: steps(func() (err error) {
			outsider, err = n.Station(context.Background(), "stranger", netip.PrefixFrom(two, 24))
			return err
		}), codes: [3]string{`|host-\w+|plugin-off`, "address-twice", `|host-\w+|plugin-off`}, manual: steps(func() error { return outsider.Remove(context.Background()) })},
		{name: "cable-out-and-forwarding-off", do: steps(cableOut, n.on(3, forwardOff)), codes: [3]string{"host-off", "host-off", "link-down forward-off"}, manual: steps(cableIn, n.on(3, forwardOn))},
		{name: "cable-out-and-tunnel-dropped", do: steps(cableOut, n.mangle(1, "ip saddr %s udp dport 8475 drop", two)),
			codes: [3]string{"tunnel-cut host-off", "tunnel-cut host-off", "link-down"}, manual: steps(cableIn, n.unmangle(1))},
		{name: "low-path-mtu", do: steps(func() error { return n.PathMTU(1, 2, 1400) }), codes: [3]string{"path-narrow", "path-narrow", "|path-narrow"}, remedyOn: 1},
	}
}

// misappliedRemedies runs each remedy on a healthy host, as if the diagnosis were wrong. Remedies without a declared
// risk must be harmless, and destructive isthmus commands must refuse to run.
func (n *diagnosisLab) misappliedRemedies(t *testing.T) {
	h := n.Host(1)
	n.awaitHealthy(t)
	kept := func() string {
		const look = "cat /etc/isthmus.key; iptables -S FORWARD | head -1; docker ps --format '{{.Names}}'; docker network ls -q"
		st, err := statusOf(t.Context(), h)
		if err != nil {
			t.Fatal(err)
		}
		return fmt.Sprint(lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", look)), st.Cluster, st.Ledger.Gen)
	}
	before := kept()
	lab.Must(t)(h.Exec(t.Context(), "nft", "table inet own { chain forward { type filter hook forward priority 5; }; }"))
	commands := map[string]bool{}
	for _, k := range problem.Kinds() {
		command := problem.New(k.Code, n.sampleFacts(k.Code)).Run
		program, _, _ := strings.Cut(command, " ")
		refuses := program == "isthmus" && (strings.Contains(command, "reset") || strings.Contains(command, "recover") || strings.Contains(command, "node rm"))
		doesHarm := k.Harm != "" && !refuses
		if command == "" || commands[command] || doesHarm {
			continue
		}
		commands[command] = true
		shell := "-ec"
		if unavailablePrograms[program] {
			shell = "-nc"
		}
		out, err := h.Exec(t.Context(), "sh", shell, command)
		if fails := refuses || failsIfHealthy[k.Code]; (err != nil) != fails {
			t.Errorf("%s: %s: %v, %s; want it to fail: %t", k.Code, command, err, out, fails)
		}
	}
	t.Logf("%d commands", len(commands))
	lab.Must(t)(h.Exec(t.Context(), "nft", "delete table inet own"))
	if err := n.boxes[0].inspect(t.Context()); err != nil {
		t.Fatal(err)
	}
	n.awaitHealthy(t)
	if after := kept(); after != before {
		t.Errorf("before:\n%s\nafterwards:\n%s", before, after)
	}
}

// unavailablePrograms are programs that lab hosts lack or that would affect the test machine. Their commands only get a
// syntax check. ":" stands for a command that the code reporting the problem supplies; TestEngineStarts or the fault
// tables above run those commands.
var unavailablePrograms = map[string]bool{"systemctl": true, "firewall-cmd": true, "modprobe": true, "dmesg": true, ":": true}

var failsIfHealthy = map[problem.Code]bool{
	problem.KeyGone: true, problem.PasswordGone: true, // the file exists and is not overwritten
	problem.PluginDisabled: true, // the plugin is already enabled
	problem.NoAnswer:       true, // ls finds only one of the two paths

	problem.BridgeVLANMissing: true, // eth0 is not a bridge
}

// sampleFacts returns plausible facts for a problem on host1.
func (n *diagnosisLab) sampleFacts(code problem.Code) problem.Facts {
	f := problem.Facts{Container: n.boxes[0].name, Link: "eth0", Address: "10.64.0.0/24", Port: "7950/tcp", Words: problem.Words{
		"base": "eth0", "needs": 1500, "carries": 1500, "number": 7951, "to": n.Host(2).IP(), "module": "vxlan", "program": "iptables", "more": 1,
		"chain": problem.Shell("inet own forward"), "settings": problem.Shell("net.ipv4.conf.eth0.rp_filter=2"),
		"then": problem.Shell(""), "mend": problem.Shell(": mend"), "command": problem.Shell(": command"), "start": problem.Shell(": start"),
		"share": problem.Shell("mount --make-shared /run; "), "restore": problem.Shell(": restore"),
	}}
	switch code {
	case problem.KeyGone, problem.PasswordGone, problem.KeyReadable:
		f.Subject = "/etc/isthmus.key"
	case problem.ForwardOff, problem.NeighboursFull, problem.ConntrackFull: // the real sysctls of the two tables would affect the test machine
		f.Subject = "net.ipv4.ip_forward"
	case problem.PluginDisabled, problem.PluginSilent:
		f.Subject = driverName
	case problem.SandboxesElsewhere:
		f.Subject = "/var/run/docker"
	case problem.PathNarrow:
		f.Subject = "1450"
	case problem.TraceRule:
		f.Subject = "DOCKER-USER"
	case problem.TrafficLost:
		f.Words["from"] = n.boxes[0].name
		f.Words["to"] = n.boxes[1].name
	case problem.FormerSelf, problem.HostReplaced:
		f.Subject = n.Host(2).Name
	}
	return f
}
