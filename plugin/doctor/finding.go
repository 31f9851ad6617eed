package doctor

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Level is how a check ended.
type Level string

// The levels.
const (
	Fault         = Level(problem.Fault)
	Warning       = Level(problem.Warning)
	Unasked Level = "not checked" // the cause says why, the remedy how it can be
	Well    Level = "well"
)

// The groups of checks.
const (
	groupPlugin   = "plugin"
	groupEngine   = "engine"
	groupCluster  = "cluster" // what the plugin says of itself, of other hosts and of networks
	groupKernel   = "kernel"
	groupFirewall = "firewall"
	groupPorts    = "ports"
	groupSubnets  = "subnets"
	groupLinks    = "links"
	groupState    = "state"
	groupClock    = "clock"
	groupNames    = "names"
)

// Finding is what one check found. Where all is well, or nobody could look, it has no code.
type Finding struct {
	Group  string `json:"group"`
	Level  Level  `json:"level"`
	Cause  string `json:"cause"` // where all is well: what was found
	Remedy string `json:"remedy,omitempty"`

	Code    problem.Code    `json:"code,omitempty"`
	Problem problem.Problem `json:"problem,omitzero"` // as isthmus status has it
}

// String returns the cause and the remedy on one line.
func (f Finding) String() string { return problem.Join(f.Cause, f.Remedy) }

// Report is the answer of isthmus doctor.
type Report struct {
	Version  string    `json:"version"` // of the command
	Well     bool      `json:"well"`    // the plugin runs, nothing is a fault, and the cluster has no problem
	Findings []Finding `json:"findings"`
}

// Examine judges the facts. Problems come first, as isthmus status would have them if it knew all: causes without their consequences.
func Examine(f Facts) Report {
	var found []Finding
	for _, check := range []func(Facts) []Finding{
		mounts, plugin, engineHealth, machine, kernelKinds, fastPath, ports, subnets, state, names, told,
	} {
		found = append(found, check(f)...)
	}
	found = explained(found)
	return Report{
		Version: f.Version, Findings: found,
		Well: !slices.ContainsFunc(found, func(f Finding) bool {
			return f.Level == Fault || f.Level == Warning && f.Group == groupCluster || f.Level == Unasked && f.Group == groupPlugin
		}),
	}
}

// explained makes one diagnosis of the problems among the findings. A group with a problem is not well in part.
func explained(found []Finding) (out []Finding) {
	var problems []problem.Problem
	var rest []Finding
	first, wrong := map[string]Finding{}, map[string]bool{}
	for _, f := range found {
		if f.Level != Fault && f.Level != Warning {
			rest = append(rest, f)
			continue
		}
		if have, twice := first[f.Problem.Key()]; twice { // in the words of doctor, at the place that it has in the status
			f, problems = have, slices.DeleteFunc(problems, f.Problem.Same)
		}
		first[f.Problem.Key()], problems, wrong[f.Group] = f, append(problems, f.Problem), true
	}
	causes, _ := problem.Causes(problem.Explain(problems))
	for _, p := range causes {
		out = append(out, first[p.Key()])
	}
	rest = slices.DeleteFunc(rest, func(f Finding) bool { return f.Level == Well && wrong[f.Group] })
	slices.SortStableFunc(rest, func(a, b Finding) int { return cmp.Compare(a.Level, b.Level) }) // what was not checked first
	return append(out, rest...)
}

// wrong is the finding of a problem. One that a plugin of an earlier release tells has no level.
func wrong(group string, p problem.Problem) []Finding {
	return []Finding{{Group: group, Level: cmp.Or(Level(p.Level), Fault), Cause: p.What(), Remedy: p.Remedy, Code: p.Code, Problem: p}}
}

func well(group, what string) []Finding { return []Finding{{Group: group, Level: Well, Cause: what}} }

// unchecked says how what was not checked can be.
func unchecked(f Facts, group, what, how string) []Finding {
	if !f.Root {
		how = askRoot
	}
	return []Finding{{Group: group, Level: Unasked, Cause: what, Remedy: how}}
}

const askRoot = "Root privileges are required. Run the command with sudo."

// kinds are the links that isthmus makes, with what does not work without them.
var kinds = []struct {
	kind  kernel.Kind
	lacks string
}{
	{kernel.VXLAN, ""}, // nearly all
	{kernel.Macvlan, "mode=macvlan"},
	{kernel.IPvlan, "mode=ipvlan"},
	{kernel.VLAN, "VLANs on a parent interface"},
	{kernel.IPIP, "fallback=ipip"},
	{kernel.GRE, "fallback=gre"},
	{kernel.WireGuard, "in-kernel encryption, which falls back to user space"},
}

// kernelKinds says what the kernel can do. What it lacks beside VXLAN is no fault: who creates a network that needs it is told.
func kernelKinds(f Facts) []Finding {
	if f.NoKernel != nil {
		return unchecked(f, groupKernel, "kernel features", f.NoKernel.Error())
	}
	var out []Finding
	var lacks []string
	for _, k := range kinds {
		switch able, asked := f.Kinds[k.kind]; {
		case able || !asked:
		case k.lacks == "":
			out = append(out, wrong(groupKernel, problem.New(problem.KernelLacks, problem.Facts{Subject: string(k.kind), Words: problem.Words{"module": k.kind.Module()}}))...)
		default:
			lacks = append(lacks, k.lacks+" (module "+k.kind.Module()+")")
		}
	}
	if f.NoDump != nil {
		out = append(out, wrong(groupKernel, problem.New(problem.KernelUnread, problem.Facts{Seen: f.NoDump.Error()}))...)
	}
	switch {
	case len(out) > 0:
		return out
	case len(lacks) > 0:
		return well(groupKernel, "The kernel has the required features. It does not support "+strings.Join(lacks, ", ")+".")
	}
	return well(groupKernel, "The kernel supports all features that isthmus can use.")
}

// fastPath says why packets go the plain way, which is no fault.
func fastPath(f Facts) (out []Finding) {
	if f.Status == nil {
		return nil
	}
	ways := map[string]bool{}
	for _, n := range f.Status.Networks {
		if text := "Packets to other hosts take the kernel path: " + n.Fast + "."; n.Fast == "on" {
			ways["Packets to other hosts take the fast path."] = true
		} else if n.Fast != "" {
			ways[text] = true
		}
	}
	for _, way := range slices.Sorted(maps.Keys(ways)) {
		out = append(out, Finding{Group: groupKernel, Level: Well, Cause: way})
	}
	return out
}

// groups has that of each problem of the machine.
var groups = map[problem.Code]string{
	problem.ForwardOff: groupKernel, problem.NeighboursFull: groupKernel, problem.ForwardDropped: groupFirewall, problem.ForwardPolicy: groupFirewall,
	problem.MasqueradeMissing: groupFirewall, problem.LinkNarrow: groupLinks, problem.ClockAdrift: groupClock,
	problem.DiskFull: groupState, problem.DiskLow: groupState, problem.DiskReadOnly: groupState, problem.DiskFails: groupState,
}

// machine judges it as the plugin does, by a look of its own: there may be no plugin. It says what was looked at, too.
func machine(f Facts) (out []Finding) {
	for _, p := range f.Problems(f.Uplink, f.Status) {
		out = append(out, wrong(groups[p.Code], p)...)
	}
	return slices.Concat(out, uplink(f), firewall(f), neighbours(f), clock(f))
}

func uplink(f Facts) []Finding {
	var way []string
	for _, link := range f.Way(f.Uplink) {
		way = append(way, fmt.Sprintf("%s %d", link.Name, link.MTU))
	}
	if len(way) == 0 {
		const none = "This host has no default route."
		return slices.Concat(unchecked(f, groupKernel, "IP forwarding", none), unchecked(f, groupLinks, "interface MTUs", none))
	}
	return slices.Concat(
		well(groupKernel, "Interface "+f.Uplink+" forwards container traffic."),
		well(groupLinks, "The outgoing interfaces have these MTUs: "+strings.Join(way, ", ")+"."),
	)
}

func firewall(f Facts) []Finding {
	if f.NoKernel != nil {
		return unchecked(f, groupFirewall, "firewall rules", f.NoKernel.Error())
	}
	text, between := "No FORWARD chain drops all packets", " in "
	for _, c := range f.Chains {
		text, between = text+between+c.Program, ", "
	}
	return well(groupFirewall, text+".")
}

func neighbours(f Facts) []Finding {
	if len(f.Neighbours) == 0 {
		return nil
	}
	return well(groupKernel, fmt.Sprintf("The neighbor tables have room for %d entries.", f.Neighbours[0].Most))
}

func clock(f Facts) []Finding {
	switch {
	case f.NoKernel != nil:
		return unchecked(f, groupClock, "clock synchronization", f.NoKernel.Error())
	case f.ClockAdrift:
		return well(groupClock, "The clock is not synchronized, which matters only when you compare logs.")
	}
	return well(groupClock, "The clock is synchronized.")
}

// ports finds who has those that isthmus needs.
func ports(f Facts) []Finding {
	if len(f.Ports) == 0 {
		return unchecked(f, groupPorts, "port conflicts", "Run the command on the host itself, outside the plugin.")
	}
	var out []Finding
	var others []string
	for _, p := range f.Ports {
		port, setting := fmt.Sprintf("%d/%s", p.Port, p.Protocol), "VXLAN_PORT"
		if p.Port == f.gossipPort() {
			setting = "GOSSIP_PORT"
		}
		switch {
		case p.Container != "" && p.Needed:
			out = append(out, wrong(groupPorts, problem.New(problem.PortPublished, problem.Facts{Container: p.Container, Port: port, Words: problem.Words{"setting": setting}}))...)
		case p.Held && p.Process != "" && !p.Ours && p.Needed:
			out = append(out, wrong(groupPorts, problem.New(problem.PortTaken, problem.Facts{Port: port, Seen: p.Process}))...)
		case p.Held && !p.Needed:
			others = append(others, strings.TrimSpace(fmt.Sprintf("%s %d %s", strings.ToUpper(p.Protocol), p.Port, p.Process)))
		}
	}
	if len(out) > 0 {
		return out
	}
	text := "No other program uses the ports of isthmus"
	if len(others) > 0 {
		text += ". Other overlay networks use " + strings.Join(others, ", ")
	}
	return well(groupPorts, text+".")
}

// dockerPools are where Docker takes subnets from that nobody chose (moby, daemon/libnetwork/ipamutils/utils.go).
var dockerPools = []netip.Prefix{
	netip.MustParsePrefix("172.17.0.0/16"), netip.MustParsePrefix("172.18.0.0/15"), netip.MustParsePrefix("172.20.0.0/14"),
	netip.MustParsePrefix("172.24.0.0/13"), netip.MustParsePrefix("192.168.0.0/16"),
}

// subnets finds those that Docker may give to a network of its own. It leaves out what the host has a route to. Overlaps with
// routes and VPNs are among the plugin's problems.
func subnets(f Facts) []Finding {
	if f.Status == nil || f.NoEngine != nil {
		return unchecked(f, groupSubnets, "subnet conflicts with Docker", "Both the plugin and Docker must be running.")
	}
	var pools []netip.Prefix
	for _, p := range f.Engine.DefaultAddressPools {
		pools = append(pools, p.Base)
	}
	if len(pools) == 0 {
		pools = dockerPools
	}
	var out []Finding
	has := prefixes(*f.Status)
	for _, p := range slices.SortedFunc(maps.Keys(has), netip.Prefix.Compare) {
		if i := slices.IndexFunc(pools, p.Overlaps); i >= 0 {
			out = append(out, wrong(groupSubnets, problem.New(problem.SubnetOffered, problem.Facts{Network: has[p], Address: p.String(), Words: problem.Words{"from": pools[i]}}))...)
		}
	}
	if len(out) == 0 {
		return well(groupSubnets, "Docker's default address pools do not conflict with the subnets of the cluster.")
	}
	return out
}

// names says whether a container's queries are answered.
func names(f Facts) []Finding {
	switch {
	case f.NoAnswer != nil:
		return wrong(groupNames, problem.New(problem.ResolverSilent, problem.Facts{Container: f.Asked, Seen: f.NoAnswer.Error()}))
	case f.Asked == "":
		return unchecked(f, groupNames, "DNS in containers", "This check needs a running container on an isthmus network.")
	}
	return well(groupNames, "The DNS resolver of container "+f.Asked+" responds.")
}

// plugin says whether it runs, and else why not.
func plugin(f Facts) []Finding {
	last := ""
	if f.Last != "" {
		last = "; its last error was: " + f.Last
	}
	var p problem.Problem
	switch {
	case len(f.Running) > 1:
		p = duplicate(f.Running)
	case f.unmountable():
		return nil
	case f.Status != nil && !f.Status.Ready:
		return nil // it tells why
	case f.Status != nil && len(f.Lacks) > 0:
		p = problem.New(problem.NotGranted, problem.Facts{Seen: strings.Join(f.Lacks, ", ")})
	case f.Status != nil:
		return well(groupPlugin, fmt.Sprintf("Version %s of isthmus is running as host %s.", f.Status.Version, f.Status.Name))
	case !f.Root:
		return unchecked(f, groupPlugin, "plugin status", askRoot)
	case f.Service != "" && f.Service != "active":
		p = problem.New(problem.ServiceOff, problem.Facts{Seen: f.Service + last})
	case f.Service == "" && f.NoEngine != nil:
		return unchecked(f, groupPlugin, "plugin status", "Docker starts the plugin, so fix Docker first.")
	case f.Service == "" && len(f.Plugins) == 0:
		p = problem.New(problem.NotInstalled, problem.Facts{})
	case len(f.Plugins) != 1:
		p = problem.New(problem.NoAnswer, problem.Facts{Seen: fmt.Sprint(f.NoStatus, last)})
	case f.Plugins[0].Enabled:
		p = problem.New(problem.PluginSilent, problem.Facts{Subject: f.Plugins[0].Name, Seen: "does not respond" + last})
	default:
		p = problem.New(problem.PluginDisabled, problem.Facts{Subject: f.Plugins[0].Name})
	}
	return wrong(groupPlugin, p)
}

var release = regexp.MustCompile(`^v?(\d+)\.(\d+)\.(\d+)`)

// engineHealth says whether the engine answers, and whether plugins work with its version.
func engineHealth(f Facts) []Finding {
	switch {
	case f.NoEngine != nil && f.unmountable():
		return nil
	case errors.Is(f.NoEngine, fs.ErrPermission):
		return unchecked(f, groupEngine, "Docker Engine", askRoot)
	case errors.Is(f.NoEngine, engine.ErrStopped):
		return wrong(groupEngine, problem.New(problem.EngineOff, problem.Facts{}))
	case f.NoEngine != nil:
		return wrong(groupEngine, problem.New(problem.EngineSilent, problem.Facts{Seen: f.NoEngine.Error()}))
	}
	unfit := func(why, least string) []Finding {
		return wrong(groupEngine, problem.New(problem.EngineUnfit, problem.Facts{Subject: f.Engine.ServerVersion, Seen: why, Words: problem.Words{"least": least}}))
	}
	var v [3]int
	if m := release.FindStringSubmatch(f.Engine.ServerVersion); m != nil {
		for i := range v {
			v[i], _ = strconv.Atoi(m[i+1])
		}
		switch {
		case slices.Compare(v[:], []int{20, 10, 0}) < 0:
			return unfit("is too old", "20.10")
		case v[0] == 29 && v[1] == 0 && v[2] < 3:
			return unfit("panics with any network plugin", "29.0.3")
		}
	}
	return well(groupEngine, "Docker Engine "+f.Engine.ServerVersion+" responds.")
}

// told has the problems of isthmus status. It is the last check, so that of a problem found twice the words with more in them stay.
func told(f Facts) (out []Finding) {
	if f.Status == nil {
		return nil
	}
	group := groupPlugin
	if f.Status.Ready {
		group = groupCluster
		out = well(group, fmt.Sprintf("The plugin reports no problems (members: %d, networks: %d).", len(f.Status.Members), len(f.Status.Networks)))
	}
	for _, p := range f.Status.Problems {
		out = append(out, wrong(cmp.Or(groups[p.Code], group), p)...)
	}
	return out
}

// state says whether the plugin can open what it stored.
func state(f Facts) []Finding {
	switch {
	case f.Disk.Dir == "" || errors.Is(f.Disk.Unwritable, fs.ErrPermission):
		return unchecked(f, groupState, "state directory", "The location of the plugin's state is unknown.")
	case f.Damage != nil:
		return wrong(groupState, problem.New(problem.StateDamaged, problem.Facts{Subject: f.Disk.Dir, Seen: f.Damage.Error()}))
	}
	return well(groupState, fmt.Sprintf("The state directory %s is writable and has %d MB free.", f.Disk.Dir, f.Disk.Free>>20))
}
