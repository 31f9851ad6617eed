package problem

import (
	"fmt"
	"os/exec"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func about(code Code, hosts ...string) Problem {
	var f Facts
	for _, h := range hosts {
		f.Hosts = append(f.Hosts, Host{ID: cluster.HostID(h), Name: h})
	}
	return New(code, f)
}

// TestExplain checks that root causes come first, faults before warnings, and that a cause hides only the problems that it explains.
func TestExplain(t *testing.T) {
	in := func(network string, p Problem) Problem { p.Network = network; return p }
	for _, tt := range []struct {
		name  string
		found []Problem
		want  string
	}{
		{"a dead cable", []Problem{about(HostOff, "a", "b"), about(TunnelCut, "a"), about(PacketsLost, "b"), about(LinkDown)},
			"link-down, host-off<link-down, tunnel-cut<link-down, packets-lost<link-down"},
		{"a dead host", []Problem{about(HostSilent, "a"), about(TunnelCut, "a"), about(HostOff, "a")}, "host-off, host-silent<host-off, tunnel-cut<host-off"},
		{"a dead host, and a cut to another", []Problem{about(HostOff, "a"), about(TunnelCut, "a", "b")}, "tunnel-cut, host-off"},
		{"two causes together", []Problem{about(TunnelCut, "a", "b"), about(HostOff, "a"), about(PluginOff, "b")}, "host-off, plugin-off, tunnel-cut<host-off"},
		{"unreachable leader", []Problem{about(NetworkFails), about(RegistryAway, "a"), about(HostSilent, "a")}, "host-silent, network-fails<registry-away, registry-away<host-silent"},
		{"two cables", []Problem{New(LinkDown, Facts{Link: "eth0"}), New(ParentUnplugged, Facts{Link: "eth0.5"}), New(ParentUnplugged, Facts{Link: "eth01"})},
			"link-down, parent-unplugged, parent-unplugged<link-down"},
		{"a lost address", []Problem{
			New(AddressTaken, Facts{Address: "10.1.0.2"}), New(AddressTaken, Facts{Address: "10.1.0.3"}),
			New(ContainerCut, Facts{Network: "10.1.0.0/16", Container: "web", Address: "10.1.0.2"}),
		}, "address-taken, container-cut, address-taken<container-cut"},
		{"a container that would not start again", []Problem{
			New(ContainerCut, Facts{Container: "web", Address: "10.1.0.2"}), New(NetworkUnknown, Facts{Container: "web", Address: "10.1.0.2, fd01::2"}),
			New(ContainerCut, Facts{Container: "db", Address: "10.1.0.3"}),
		}, "network-unknown, container-cut, container-cut<network-unknown"},
		{"two faults", []Problem{about(DiskLow), about(LinkDown), about(ForwardOff)}, "link-down, forward-off, disk-low"},
		{"another network", []Problem{in("a", about(HostSilent, "a")), in("b", about(TunnelCut, "a"))}, "host-silent, tunnel-cut"},
		{"duplicates", []Problem{about(ForwardOff), New(ForwardOff, Facts{Seen: "otherwise"})}, "forward-off"},
	} {
		var got []string
		for _, p := range Explain(tt.found) {
			got = append(got, strings.TrimSuffix(fmt.Sprint(p.Code, "<", p.Because), "<"))
		}
		if strings.Join(got, ", ") != tt.want {
			t.Errorf("%s: %q, want %q", tt.name, got, tt.want)
		}
	}
}

// TestNamesAreNotInterpreted checks that a user-supplied name is never expanded as a placeholder or executed by the shell.
func TestNamesAreNotInterpreted(t *testing.T) {
	for _, name := range []string{"web", "a b", "it's", "$(false)", "`false`; exit 1", "{run} {container}", "*", ""} {
		p := New(ResolverSilent, Facts{Container: name})
		if !strings.Contains(p.Cause, "Container "+name+" cannot resolve") {
			t.Errorf("%q: %s", name, p.Cause)
		}
		out, err := exec.Command("sh", "-c", `docker() { printf '%s %s' $# "$2"; }; `+p.Run).Output()
		if err != nil || string(out) != "2 "+name {
			t.Errorf("%s gives %q, %v", p.Run, out, err)
		}
	}
}

// TestString checks how the cause and the remedy are joined, as sentences and as fragments.
func TestString(t *testing.T) {
	network := Facts{Network: "10.1.0.0/16"}
	for want, p := range map[string]Problem{
		"The disk is full. Free some space.":                      {Cause: "The disk is full.", Remedy: "Free some space."},
		"Network 10.1.0.0/16: The disk is full. Free some space.": {Facts: network, Cause: "The disk is full.", Remedy: "Free some space."},
		"network 10.1.0.0/16: the disk is full: free some space":  {Facts: network, Cause: "the disk is full", Remedy: "free some space"},
		"the disk is full": {Cause: "the disk is full"},
	} {
		if got := p.String(); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
	if cause := New(NotReady, Facts{Seen: "The disk is full."}).Cause; !strings.HasSuffix(cause, " full.") {
		t.Errorf("want a single final period: %q", cause)
	}
}

// TestFullConntrackExplainsSilence checks that nobody is advised to open a port while the table drops the packets.
func TestFullConntrackExplainsSilence(t *testing.T) {
	for _, code := range []Code{Alone, HostSilent, HostFiltered, GossipSilent, RecordsCut, TunnelCut, Unreached, PacketsLost} {
		list := Explain([]Problem{New(code, Facts{Link: "eth0", Hosts: []Host{{ID: "b"}}}), New(ConntrackFull, Facts{})})
		if list[1].Because != ConntrackFull {
			t.Errorf("%s is attributed to %q", code, list[1].Because)
		}
	}
}
