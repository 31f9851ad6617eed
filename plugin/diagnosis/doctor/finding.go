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

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Level is the outcome of a check.
type Level string

// Outcomes of a check.
const (
	Fault            = Level(problem.Fault)
	Warning          = Level(problem.Warning)
	NotChecked Level = "not checked" // Cause names the check, and Remedy explains how to enable it.
	OK         Level = "well"
)

// Groups of checks.
const (
	groupPlugin   = "plugin"
	groupEngine   = "engine"
	groupCluster  = "cluster" // problems that the plugin reports about itself, other hosts and networks
	groupKernel   = "kernel"
	groupFirewall = "firewall"
	groupPorts    = "ports"
	groupSubnets  = "subnets"
	groupLinks    = "links"
	groupState    = "state"
	groupClock    = "clock"
	groupNames    = "names"
	groupPolicy   = "policy"
)

// Finding is the result of one check. A check that passed or could not run has no code.
type Finding struct {
	Group  string `json:"group"`
	Level  Level  `json:"level"`
	Cause  string `json:"cause"` // for a check that passed, what it found
	Remedy string `json:"remedy,omitempty"`

	Code    problem.Code    `json:"code,omitempty"`
	Problem problem.Problem `json:"problem,omitzero"` // in the format of isthmus status
}

// String returns the cause and the remedy on one line.
func (f Finding) String() string { return problem.Join(f.Cause, f.Remedy) }

// Report is the result of isthmus doctor.
type Report struct {
	Version  string    `json:"version"` // version of the CLI
	Well     bool      `json:"well"`    // the plugin is running, there are no faults, and the cluster has no problems
	Findings []Finding `json:"findings"`
}

// Examine evaluates the facts. Problems come first in the report. They are ordered as in isthmus status, and their side
// effects are omitted.
func Examine(f Facts) Report {
	var found []Finding
	for _, check := range []func(Facts) []Finding{
		mounts, plugin, engineHealth, machine, kernelKinds, fastPath, ports, subnets, state, names, composePolicies, statusProblems,
	} {
		found = append(found, check(f)...)
	}
	found = consolidate(found)
	return Report{
		Version: f.Version, Findings: found,
		Well: !slices.ContainsFunc(found, func(f Finding) bool {
			isClusterWarning := f.Level == Warning && f.Group == groupCluster
			isPluginUnchecked := f.Level == NotChecked && f.Group == groupPlugin

			return f.Level == Fault || isClusterWarning || isPluginUnchecked
		}),
	}
}

// consolidate merges the problems among the findings into one diagnosis. It drops the passed checks of every group that
// has a problem.
func consolidate(found []Finding) (out []Finding) {
	var problems []problem.Problem
	var rest []Finding
	first, hasProblem := map[string]Finding{}, map[string]bool{}
	for _, f := range found {
		if f.Level != Fault && f.Level != Warning {
			rest = append(rest, f)
			continue
		}
		if have, duplicate := first[f.Problem.Key()]; duplicate { // Keep doctor's wording, but use the position from the status.
			f, problems = have, slices.DeleteFunc(problems, f.Problem.Same)
		}
		first[f.Problem.Key()], problems, hasProblem[f.Group] = f, append(problems, f.Problem), true
	}
	causes, _ := problem.Causes(problem.Explain(problems))
	for _, p := range causes {
		out = append(out, first[p.Key()])
	}
	rest = slices.DeleteFunc(rest, func(f Finding) bool { return f.Level == OK && hasProblem[f.Group] })
	slices.SortStableFunc(rest, func(a, b Finding) int { return cmp.Compare(a.Level, b.Level) }) // Skipped checks come before passed checks.
	return append(out, rest...)
}

// failed returns the finding for a problem. A problem without a level counts as a fault.
func failed(group string, p problem.Problem) []Finding {
	return []Finding{{Group: group, Level: cmp.Or(Level(p.Level), Fault), Cause: p.What(), Remedy: p.Remedy, Code: p.Code, Problem: p}}
}

func passed(group, what string) []Finding { return []Finding{{Group: group, Level: OK, Cause: what}} }

// unchecked returns the finding for a check that could not run, with advice on how to enable it.
func unchecked(f Facts, group, what, how string) []Finding {
	if !f.Root {
		how = needsRoot
	}
	return []Finding{{Group: group, Level: NotChecked, Cause: what, Remedy: how}}
}

const needsRoot = "Root privileges are required. Run the command with sudo."

// kinds lists the interface types that isthmus creates, each with the feature that depends on it.
var kinds = []struct {
	kind  kernel.Kind
	lacks string
}{
	{kernel.VXLAN, ""},   // required for nearly everything
	{"nft_fib_inet", ""}, // not an interface type, but the firewall rules of all tunnels need it
	{kernel.Macvlan, "mode=macvlan"},
	{kernel.IPvlan, "mode=ipvlan"},
	{kernel.VLAN, "VLANs on a parent interface"},
	{kernel.IPIP, "fallback=ipip"},
	{kernel.GRE, "fallback=gre"},
	{kernel.WireGuard, "encryption in the kernel"},
}

// kernelKinds checks which interface types the kernel supports. Only what VXLAN needs is required. For the other
// types, the user gets an error when creating a network that needs them.
func kernelKinds(f Facts) []Finding {
	var out []Finding
	var missing []string
	for _, k := range kinds {
		switch supported, checked := f.Kinds[k.kind]; {
		case supported || !checked:
		case k.lacks == "":
			out = append(out, failed(groupKernel, problem.New(problem.KernelLacks, problem.Facts{Subject: string(k.kind), Words: problem.Words{"module": k.kind.Module()}}))...)
		default:
			missing = append(missing, k.lacks+" (module "+k.kind.Module()+")")
		}
	}
	if f.DumpErr != nil {
		out = append(out, failed(groupKernel, problem.New(problem.KernelUnread, problem.Facts{Seen: f.DumpErr.Error()}))...)
	}
	_, vxlanKnown := f.Kinds[kernel.VXLAN]
	switch {
	case len(out) > 0:
		return out
	case f.KernelErr != nil:
		return unchecked(f, groupKernel, "kernel features", f.KernelErr.Error())
	case !vxlanKnown:
		return unchecked(f, groupKernel, "kernel features", "The module vxlan is not loaded, and /lib/modules does not list the modules of the running kernel.")
	case len(f.Kinds) < len(kinds):
		return passed(groupKernel, "The kernel has the required features.")
	case len(missing) > 0:
		return passed(groupKernel, "The kernel has the required features. It does not support "+strings.Join(missing, ", ")+".")
	}
	return passed(groupKernel, "The kernel supports all features that isthmus can use.")
}

// fastPath reports whether packets take the fast path, and if not, why. Using the kernel path is not a fault.
func fastPath(f Facts) (out []Finding) {
	if f.Status == nil {
		return nil
	}
	texts := map[string]bool{}
	for _, n := range f.Status.Networks {
		if text := "Packets to other hosts take the kernel path: " + n.Fast + "."; n.Fast == "on" {
			texts["Packets to other hosts take the fast path."] = true
		} else if n.Fast != "" {
			texts[text] = true
		}
	}
	for _, text := range slices.Sorted(maps.Keys(texts)) {
		out = append(out, Finding{Group: groupKernel, Level: OK, Cause: text})
	}
	return out
}

// groups maps each problem of package health to its group.
var groups = map[problem.Code]string{
	problem.ForwardOff: groupKernel, problem.NeighboursFull: groupKernel, problem.ConntrackFull: groupKernel,
	problem.ForwardDropped: groupFirewall, problem.ForwardPolicy: groupFirewall,
	problem.MasqueradeMissing: groupFirewall, problem.GatewayBridgeDown: groupLinks, problem.LinkNarrow: groupLinks, problem.ClockAdrift: groupClock,
	problem.DiskFull: groupState, problem.DiskLow: groupState, problem.DiskReadOnly: groupState, problem.DiskFails: groupState,
}

// machine evaluates the same host checks as the plugin, but on doctor's own facts, because the plugin may not be
// running. It also returns findings for the checks that passed.
func machine(f Facts) (out []Finding) {
	for _, p := range f.Problems(f.Uplink, f.Status) {
		out = append(out, failed(groups[p.Code], p)...)
	}
	return slices.Concat(out, uplink(f), firewall(f), neighbors(f), clock(f))
}

func uplink(f Facts) []Finding {
	var stack []string
	for _, link := range f.UplinkStack(f.Uplink) {
		stack = append(stack, fmt.Sprintf("%s %d", link.Name, link.MTU))
	}
	if len(stack) == 0 {
		none := "This host has no default route."
		if f.KernelErr != nil {
			none = f.KernelErr.Error()
		}
		return slices.Concat(unchecked(f, groupKernel, "IP forwarding", none), unchecked(f, groupLinks, "interface MTUs", none))
	}
	return slices.Concat(
		passed(groupKernel, "Interface "+f.Uplink+" forwards container traffic."),
		passed(groupLinks, "The outgoing interfaces have these MTUs: "+strings.Join(stack, ", ")+"."),
	)
}

func firewall(f Facts) []Finding {
	if f.KernelErr != nil {
		return unchecked(f, groupFirewall, "firewall rules", f.KernelErr.Error())
	}
	text, between := "No FORWARD chain drops all packets", " in "
	for _, c := range f.Chains {
		text, between = text+between+c.Program, ", "
	}
	return passed(groupFirewall, text+".")
}

func neighbors(f Facts) []Finding {
	if len(f.Neighbors) == 0 {
		return nil
	}
	return passed(groupKernel, fmt.Sprintf("The neighbor tables have room for %d entries.", f.Neighbors[0].Limit))
}

func clock(f Facts) []Finding {
	switch {
	case f.KernelErr != nil:
		return unchecked(f, groupClock, "clock synchronization", f.KernelErr.Error())
	case f.ClockUnsynced:
		return passed(groupClock, "The clock is not synchronized, which matters only when you compare logs.")
	}
	return passed(groupClock, "The clock is synchronized.")
}

// ports checks whether another program or a container uses a port that isthmus needs.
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
			out = append(out, failed(groupPorts, problem.New(problem.PortPublished, problem.Facts{Container: p.Container, Port: port, Words: problem.Words{"setting": setting}}))...)
		case p.Held && p.Process != "" && !p.Ours && p.Needed:
			out = append(out, failed(groupPorts, problem.New(problem.PortTaken, problem.Facts{Port: port, Seen: p.Process}))...)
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
	return passed(groupPorts, text+".")
}

// subnets reports cluster subnets that Docker may also assign to one of its own networks. Docker avoids subnets that
// the host has a route to, so only the other subnets are checked. The plugin itself reports overlaps with routes and
// VPNs.
func subnets(f Facts) []Finding {
	if f.Status == nil || f.EngineErr != nil {
		return unchecked(f, groupSubnets, "subnet conflicts with Docker", "Both the plugin and Docker must be running.")
	}
	var pools []netip.Prefix
	for _, p := range f.Engine.DefaultAddressPools {
		pools = append(pools, p.Base.Value)
	}
	if len(pools) == 0 {
		for _, p := range intent.DockerPools {
			pools = append(pools, p.Base)
		}
	}
	var out []Finding
	has := unroutedSubnets(*f.Status)
	for _, p := range slices.SortedFunc(maps.Keys(has), netip.Prefix.Compare) {
		if i := slices.IndexFunc(pools, p.Overlaps); i >= 0 {
			out = append(out, failed(groupSubnets, problem.New(problem.SubnetOffered, problem.Facts{Network: has[p], Address: p.String(), Words: problem.Words{"from": pools[i]}}))...)
		}
	}
	if len(out) == 0 && slices.Contains(pools, netip.Prefix{}) {
		return unchecked(f, groupSubnets, "subnet conflicts with Docker",
			"Docker does not report its address pools, which can happen after a reload. Compare default-address-pools with `isthmus networks`.")
	}
	if len(out) == 0 {
		return passed(groupSubnets, "Docker's default address pools do not conflict with the subnets of the cluster.")
	}
	return out
}

// names checks whether a container's DNS queries are answered.
func names(f Facts) []Finding {
	switch {
	case f.ResolverErr != nil:
		return failed(groupNames, problem.New(problem.ResolverSilent, problem.Facts{Container: f.QueriedContainer, Seen: f.ResolverErr.Error()}))
	case f.QueriedContainer == "":
		return unchecked(f, groupNames, "DNS in containers", "This check needs a running container on an isthmus network.")
	}
	return passed(groupNames, "The DNS resolver of container "+f.QueriedContainer+" responds.")
}

// plugin checks whether the plugin is running, and if not, why.
func plugin(f Facts) []Finding {
	last := ""
	if f.LastError != "" {
		last = "; its last error was: " + f.LastError
	}
	var p problem.Problem
	switch {
	case len(f.Running) > 1:
		p = duplicate(f.Running)
	case f.unmountable():
		return nil
	case f.Status != nil && !f.Status.Ready:
		return nil // statusProblems reports the reason.
	case f.Status != nil && len(f.MissingCapabilities) > 0:
		p = problem.New(problem.NotGranted, problem.Facts{Seen: strings.Join(f.MissingCapabilities, ", ")})
	case f.Status != nil:
		return passed(groupPlugin, fmt.Sprintf("The plugin is running (isthmus %s on %s).", f.Status.Version, f.Status.Name))
	case !f.Root:
		return unchecked(f, groupPlugin, "plugin status", needsRoot)
	case f.Service != "" && f.Service != "active":
		p = problem.New(problem.ServiceOff, problem.Facts{Seen: f.Service + last})
	case f.Service == "" && f.EngineErr != nil:
		return unchecked(f, groupPlugin, "plugin status", "Docker starts the plugin, so fix Docker first.")
	case f.Service == "" && len(f.Plugins) == 0:
		p = problem.New(problem.NotInstalled, problem.Facts{})
	case len(f.Plugins) != 1:
		p = problem.New(problem.NoAnswer, problem.Facts{Seen: fmt.Sprint(f.StatusErr, last)})
	case f.Plugins[0].Enabled:
		p = problem.New(problem.PluginSilent, problem.Facts{Subject: f.Plugins[0].Name, Seen: "does not respond" + last})
	default:
		p = problem.New(problem.PluginDisabled, problem.Facts{Subject: f.Plugins[0].Name})
	}
	return failed(groupPlugin, p)
}

var versionPattern = regexp.MustCompile(`^v?(\d+)\.(\d+)\.(\d+)`)

// engineHealth checks whether Docker responds and whether its version works with network plugins.
func engineHealth(f Facts) []Finding {
	switch {
	case f.EngineErr != nil && f.unmountable():
		return nil
	case errors.Is(f.EngineErr, fs.ErrPermission):
		return unchecked(f, groupEngine, "Docker Engine", needsRoot)
	case errors.Is(f.EngineErr, engine.ErrStopped):
		return failed(groupEngine, problem.New(problem.EngineOff, problem.Facts{}))
	case f.EngineErr != nil:
		return failed(groupEngine, problem.New(problem.EngineSilent, problem.Facts{Seen: f.EngineErr.Error()}))
	}
	if p, isUnfit := UnfitEngine(f.Engine.ServerVersion); isUnfit {
		return failed(groupEngine, p)
	}
	return passed(groupEngine, "Docker Engine "+f.Engine.ServerVersion+" responds.")
}

// UnfitEngine returns a problem if isthmus cannot work with a version of Docker Engine.
func UnfitEngine(version string) (p problem.Problem, isUnfit bool) {
	unfit := func(why, least string) (problem.Problem, bool) {
		return problem.New(problem.EngineUnfit, problem.Facts{Subject: version, Seen: why, Words: problem.Words{"least": least}}), true
	}
	var v [3]int
	if m := versionPattern.FindStringSubmatch(version); m != nil {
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
	return p, false
}

// statusProblems returns the problems from isthmus status. It must be the last check, so that doctor's more detailed
// wording is kept when both find the same problem.
func statusProblems(f Facts) (out []Finding) {
	if f.Status == nil {
		return nil
	}
	group := groupPlugin
	if f.Status.Ready {
		group = groupCluster
		out = passed(group, fmt.Sprintf("The plugin reports no problems (members: %d, networks: %d).", len(f.Status.Members), len(f.Status.Networks)))
	}
	for _, p := range f.Status.Problems {
		out = append(out, failed(cmp.Or(groups[p.Code], group), p)...)
	}
	return out
}

// state checks whether the plugin can open its stored state.
func state(f Facts) []Finding {
	switch {
	case f.Disk.Dir == "" || errors.Is(f.Disk.Unwritable, fs.ErrPermission):
		return unchecked(f, groupState, "state directory", "The location of the plugin's state is unknown.")
	case f.StateErr != nil:
		return failed(groupState, problem.New(problem.StateDamaged, problem.Facts{Subject: f.Disk.Dir, Seen: f.StateErr.Error()}))
	}
	return passed(groupState, fmt.Sprintf("The state directory %s is writable and has %d MB free.", f.Disk.Dir, f.Disk.Free>>20))
}
