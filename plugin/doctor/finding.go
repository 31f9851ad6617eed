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
	"syscall"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/engine"
)

// Level is how a check ended.
type Level string

// The levels, worst first.
const (
	Fault   Level = "fault"
	Warning Level = "warning"
	Unasked Level = "not checked" // the cause says why, the remedy how it can be
	Well    Level = "well"
)

var levels = []Level{Fault, Warning, Unasked, Well}

// Finding is what one check found.
type Finding struct {
	Group  string `json:"group"`
	Level  Level  `json:"level"`
	Cause  string `json:"cause"` // where all is well: what was found
	Remedy string `json:"remedy,omitempty"`

	// explains are words of problems that the plugin has because of this one. They are left out then.
	explains string
}

func (f Finding) String() string {
	if f.Remedy == "" {
		return f.Cause
	}
	return f.Cause + ": " + f.Remedy
}

// Report is the answer of isthmus doctor.
type Report struct {
	Version  string    `json:"version"` // of the command
	Well     bool      `json:"well"`    // the plugin runs, and nothing is a fault
	Findings []Finding `json:"findings"`
}

// Examine judges the facts: faults first, and else in the order of the checks.
func Examine(f Facts) Report {
	var found []Finding
	for _, check := range []func(Facts) []Finding{
		plugin, engineHealth, problems, kernelKinds, fastPath, forwarding, neighbours, firewall, ports, subnets, linkMTU, state, clock, names,
	} {
		found = append(found, check(f)...)
	}
	found = explained(found)
	slices.SortStableFunc(found, func(a, b Finding) int {
		return cmp.Compare(slices.Index(levels, a.Level), slices.Index(levels, b.Level))
	})
	return Report{
		Version: f.Version, Findings: found,
		Well: !slices.ContainsFunc(found, func(f Finding) bool { return f.Level == Fault || f.Level == Unasked && f.Group == groupPlugin }),
	}
}

// explained leaves out the problems of the plugin that another fault explains. That one says it if the plugin does not start for
// it, and comes first then.
func explained(found []Finding) []Finding {
	for i, why := range found {
		if why.explains == "" || why.Level != Fault {
			continue
		}
		for j, told := range found {
			if i == j || !strings.Contains(told.Cause, why.explains) {
				continue
			}
			switch told.Group {
			case groupCluster:
				found[j].Level = "" // told by the other one
			case groupPlugin:
				found[j] = Finding{Group: groupPlugin, Level: Fault, Cause: "isthmus is not ready: " + why.Cause, Remedy: why.Remedy}
				found[i].Level = ""
			}
		}
	}
	return slices.DeleteFunc(found, func(f Finding) bool { return f.Level == "" })
}

func one(group string, level Level, cause, remedy string) []Finding {
	return []Finding{{Group: group, Level: level, Cause: cause, Remedy: remedy}}
}

const (
	groupKernel = "kernel"
	groupLinks  = "links"
	groupClock  = "clock"
)

// kinds are the links that isthmus makes, with what does not work without them.
var kinds = []struct {
	kind  kernel.Kind
	lacks string
}{
	{kernel.VXLAN, ""}, // nearly all
	{kernel.Macvlan, "mode=macvlan"},
	{kernel.IPvlan, "mode=ipvlan"},
	{kernel.VLAN, "VLANs of a parent"},
	{kernel.IPIP, "fallback=ipip"},
	{kernel.GRE, "fallback=gre"},
	{kernel.WireGuard, "encryption by the kernel, in whose place the plugin does it"},
}

// kernelKinds says what the kernel can do. What it lacks beside VXLAN is no fault: who creates a network that needs it is told.
func kernelKinds(f Facts) []Finding {
	if f.NoKernel != nil {
		return one(groupKernel, Unasked, "what the kernel can do", why(f, f.NoKernel.Error()))
	}
	var out []Finding
	var lacks []string
	for _, k := range kinds {
		switch able, asked := f.Kinds[k.kind]; {
		case able || !asked:
		case k.lacks == "":
			out = append(out, Finding{Group: groupKernel, Level: Fault, Cause: kernel.Unsupported(k.kind).Error(), explains: "kernel lacks " + string(k.kind)})
		default:
			lacks = append(lacks, k.lacks+" (module "+k.kind.Module()+")")
		}
	}
	if f.NoDump != nil {
		out = append(out, Finding{Group: groupKernel, Level: Fault, Cause: f.NoDump.Error(), Remedy: "load the module nf_tables, if the kernel lacks nftables", explains: f.NoDump.Error()})
	}
	switch {
	case len(out) > 0:
		return out
	case len(lacks) > 0:
		return one(groupKernel, Well, "the kernel has what isthmus needs, but for "+strings.Join(lacks, ", "), "")
	}
	return one(groupKernel, Well, "the kernel has all that isthmus can use", "")
}

// fastPath says why packets go the plain way, which is no fault.
func fastPath(f Facts) (out []Finding) {
	if f.Status == nil {
		return nil
	}
	ways := map[string]bool{}
	for _, n := range f.Status.Networks {
		if text := "packets to other hosts take the plain path: " + n.Fast; n.Fast == "on" {
			ways["packets to other hosts take the fast path"] = true
		} else if n.Fast != "" {
			ways[text] = true
		}
	}
	for _, way := range slices.Sorted(maps.Keys(ways)) {
		out = append(out, Finding{Group: groupKernel, Level: Well, Cause: way})
	}
	return out
}

// forwarding says whether the host passes on what containers get from elsewhere. Docker switches that on when it starts.
func forwarding(f Facts) []Finding {
	switch {
	case f.Uplink == "":
		return one(groupKernel, Unasked, "whether the host forwards packets", why(f, "it has no default route"))
	case f.Forwards:
		return one(groupKernel, Well, f.Uplink+" forwards packets of containers", "")
	}
	return []Finding{{groupKernel, Fault, "this host does not forward packets, so that containers get no answers from outside",
		"run `sysctl -w net.ipv4.ip_forward=1`, and see what in /etc/sysctl.d switched it off", "does not forward what it receives"}}
}

// neighbours says whether the tables of neighbours have room for the containers of other hosts. They count what they refused
// since the boot, so a table that was enlarged is well.
func neighbours(f Facts) []Finding {
	var out []Finding
	for _, t := range f.Neighbours {
		if t.Refused > 0 && t.Entries > t.Most*3/4 {
			out = append(out, Finding{
				Group: groupKernel, Level: Fault, Cause: fmt.Sprintf("the neighbour table is full: it has %d entries of %d, and refused %d", t.Entries, t.Most, t.Refused),
				Remedy: fmt.Sprintf("run `sysctl -w %s=%d`, and write that into /etc/sysctl.d", t.Sysctl, 8*t.Most),
			})
		}
	}
	if len(out) == 0 && len(f.Neighbours) > 0 {
		return one(groupKernel, Well, fmt.Sprintf("neighbour tables have room for %d entries", f.Neighbours[0].Most), "")
	}
	return out
}

// linkMTU says whether a link below that of the underlay carries less than that one sends.
func linkMTU(f Facts) []Finding {
	at := slices.IndexFunc(f.Links, func(d kernel.Device) bool { return d.Name == f.Uplink })
	if at < 0 {
		return one(groupLinks, Unasked, "the MTU of links", why(f, "this host has no default route"))
	}
	way := []string{}
	for upper := f.Links[at]; ; {
		way = append(way, fmt.Sprintf("%s %d", upper.Name, upper.MTU))
		lower, there := below(f.Links, upper)
		if !there || len(way) > len(f.Links) {
			return one(groupLinks, Well, "packets leave by links with these MTUs: "+strings.Join(way, ", "), "")
		}
		if lower.MTU < upper.MTU {
			return one(groupLinks, Fault, fmt.Sprintf("%s sends packets of %d bytes by %s, which carries %d", upper.Name, upper.MTU, lower.Name, lower.MTU),
				fmt.Sprintf("run `ip link set %s mtu %d`, or raise that of %s", upper.Name, lower.MTU, lower.Name))
		}
		upper = lower
	}
}

// below is the link by which another one sends: its parent, or the widest port of a bridge or bond. Ports of virtual machines
// and containers lead nowhere.
func below(links []kernel.Device, upper kernel.Device) (lower kernel.Device, found bool) {
	for _, d := range links {
		leads := d.Name == upper.Parent || d.Master == upper.Name && slices.Contains([]kernel.Kind{"device", "bond", "team", kernel.VLAN}, d.Kind)
		if leads && (!found || d.MTU > lower.MTU) {
			lower, found = d, true
		}
	}
	return lower, found
}

// clock warns where time decides: a replaced key counts up to a date. All else in the cluster does without clocks.
func clock(f Facts) []Finding {
	switch {
	case f.Synchronised:
		return one(groupClock, Well, "the clock is synchronised", "")
	case f.Status != nil && f.Status.Rotated != nil:
		return one(groupClock, Warning, "the clock is not synchronised, and by it the cluster's former key ends", "run `systemctl enable --now systemd-timesyncd`, or another NTP client")
	}
	return one(groupClock, Well, "the clock is not synchronised, which matters only to who compares logs", "")
}

const (
	groupFirewall = "firewall"
	groupPorts    = "ports"
	groupSubnets  = "subnets"
	groupNames    = "names"
)

// firewall finds chains that drop all that the host forwards. Docker's policy is DROP too, with rules that accept; and what the
// rules of others drop of isthmus' packets, the plugin finds.
func firewall(f Facts) []Finding {
	if f.NoKernel != nil {
		return one(groupFirewall, Unasked, "what the firewall drops", why(f, f.NoKernel.Error()))
	}
	var out []Finding
	var programs []string
	for _, c := range f.Chains {
		if c.Drops && c.Rules == 0 && (!c.IPv6 || f.IPv6) {
			out = append(out, Finding{
				Group: groupFirewall, Level: Fault, Cause: fmt.Sprintf("chain FORWARD of %s drops what containers and the world send each other", c.Program),
				Remedy: fmt.Sprintf("run `%s -P FORWARD ACCEPT`", c.Program),
			})
		}
		programs = append(programs, c.Program)
	}
	if len(out) > 0 {
		return out
	}
	text := "no chain FORWARD drops everything"
	if len(programs) > 0 {
		text += ": looked at " + strings.Join(programs, ", ")
	}
	return one(groupFirewall, Well, text, "")
}

// ports finds who has those that isthmus needs.
func ports(f Facts) []Finding {
	if len(f.Ports) == 0 {
		return one(groupPorts, Unasked, "who has the ports of isthmus", why(f, "ask from the host itself"))
	}
	var out []Finding
	var others []string
	for _, p := range f.Ports {
		name := fmt.Sprintf("%s port %d", strings.ToUpper(p.Protocol), p.Port)
		setting := "VXLAN_PORT on all hosts"
		if p.Port == f.gossipPort() {
			setting = "GOSSIP_PORT on all hosts"
		}
		switch {
		case p.Container != "" && p.For != "":
			out = append(out, Finding{
				Group: groupPorts, Level: Fault, Cause: fmt.Sprintf("container %s publishes %s, and gets %s", p.Container, name, p.For),
				Remedy: "publish another port, or set another " + setting, explains: inUse,
			})
		case p.Held && p.Process != "" && !p.Ours && p.For != "":
			out = append(out, Finding{
				Group: groupPorts, Level: Fault, Cause: fmt.Sprintf("%s has %s, which isthmus needs for %s", p.Process, name, p.For),
				Remedy: "stop that program, or set another " + setting, explains: inUse,
			})
		case p.Held && p.For == "":
			others = append(others, strings.TrimSpace(fmt.Sprintf("%s %d %s", strings.ToUpper(p.Protocol), p.Port, p.Process)))
		}
	}
	if len(out) > 0 {
		return out
	}
	text := "nobody else has a port of isthmus"
	if len(others) > 0 {
		text += "; other overlays have " + strings.Join(others, ", ")
	}
	return one(groupPorts, Well, text, "")
}

const inUse = "address already in use"

// dockerPools are where Docker takes subnets from that nobody chose (moby, daemon/libnetwork/ipamutils/utils.go).
var dockerPools = []netip.Prefix{
	netip.MustParsePrefix("172.17.0.0/16"), netip.MustParsePrefix("172.18.0.0/15"), netip.MustParsePrefix("172.20.0.0/14"),
	netip.MustParsePrefix("172.24.0.0/13"), netip.MustParsePrefix("192.168.0.0/16"),
}

// subnets finds those that Docker may give to a network of its own. It leaves out what the host has a route to. Overlaps with
// routes and VPNs are among the plugin's problems.
func subnets(f Facts) []Finding {
	if f.Status == nil || f.NoEngine != nil {
		return one(groupSubnets, Unasked, "subnets that Docker may use twice", why(f, "the plugin and the engine have to answer"))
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
			out = append(out, Finding{
				Group: groupSubnets, Level: Warning, Cause: fmt.Sprintf("Docker may give %s of network %s to another network, too: it takes subnets from %s", p, has[p], pools[i]),
				Remedy: "set default-address-pools in /etc/docker/daemon.json to others",
			})
		}
	}
	if len(out) == 0 {
		return one(groupSubnets, Well, "Docker takes no subnet of the cluster for others", "")
	}
	return out
}

// names says whether a container's queries are answered.
func names(f Facts) []Finding {
	switch {
	case f.NoAnswer != nil:
		return one(groupNames, Fault, fmt.Sprintf("the resolver of container %s does not answer: %v", f.Asked, f.NoAnswer), "start the container again")
	case f.Asked == "":
		return one(groupNames, Unasked, "whether containers find names", why(f, "that needs one that runs in a network of isthmus"))
	}
	return one(groupNames, Well, "the resolver of container "+f.Asked+" answers", "")
}

const (
	groupPlugin  = "plugin"
	groupEngine  = "engine"
	groupCluster = "cluster" // what the plugin says of itself, of other hosts and of networks
	groupState   = "state"

	askRoot = "only root can see that: put sudo before the command"
)

// plugin says whether it runs, and else why not.
func plugin(f Facts) []Finding {
	report := func(level Level, remedy, cause string, args ...any) []Finding {
		return one(groupPlugin, level, fmt.Sprintf(cause, args...), remedy)
	}
	off := slices.IndexFunc(f.Plugins, func(p engine.Plugin) bool { return !p.Enabled })
	last := ""
	if f.Last != "" {
		last = "; it said last: " + f.Last
	}
	switch {
	case f.Status != nil && !f.Status.Ready:
		return problemsOf(groupPlugin, f.Status.Problems) // that say why
	case f.Status != nil && len(f.Lacks) > 0:
		return report(Fault, "install it again, and grant it all that it asks for", "isthmus runs without %s", strings.Join(f.Lacks, ", "))
	case f.Status != nil:
		return report(Well, "", "isthmus %s runs as %s", f.Status.Version, f.Status.Name)
	case !f.Root:
		return report(Unasked, askRoot, "whether the plugin runs")
	case f.Service != "" && f.Service != "active":
		return report(Fault, "run `systemctl restart isthmus`", "the service isthmus is %s%s", f.Service, last)
	case f.Service == "" && f.NoEngine != nil:
		return report(Unasked, "see the engine first", "whether the plugin runs: the engine starts it")
	case off >= 0 && len(f.Plugins) == 1:
		return report(Fault, "run `docker plugin enable "+f.Plugins[off].Name+"`", "the plugin %s is disabled", f.Plugins[off].Name)
	case f.Service == "" && len(f.Plugins) == 0:
		return report(Fault, "install it, or name the --socket of isthmus serve", "isthmus is not installed on this host, or not by Docker or a package")
	case len(f.Plugins) == 1:
		name := f.Plugins[0].Name
		return report(Fault, fmt.Sprintf("run `docker plugin disable -f %s; docker plugin enable %s`", name, name), "the plugin %s is enabled, and does not answer%s", name, last)
	}
	return report(Fault, "", "%v%s", f.NoStatus, last)
}

var release = regexp.MustCompile(`^v?(\d+)\.(\d+)\.(\d+)`)

// engineHealth says whether the engine answers, and whether plugins work with its version.
func engineHealth(f Facts) []Finding {
	switch {
	case errors.Is(f.NoEngine, fs.ErrPermission):
		return one(groupEngine, Unasked, "the engine", askRoot)
	case errors.Is(f.NoEngine, engine.ErrStopped):
		return one(groupEngine, Fault, "the Docker engine does not run", "run `systemctl start docker`")
	case f.NoEngine != nil:
		return one(groupEngine, Fault, "the Docker engine does not answer: "+f.NoEngine.Error(), "if it listens elsewhere, set DOCKER_HOST=unix://FILE")
	}
	var v [3]int
	if m := release.FindStringSubmatch(f.Engine.ServerVersion); m != nil {
		for i := range v {
			v[i], _ = strconv.Atoi(m[i+1])
		}
		switch {
		case slices.Compare(v[:], []int{20, 10, 0}) < 0:
			return one(groupEngine, Fault, "engine "+f.Engine.ServerVersion+" is too old for isthmus", "install 20.10 or newer")
		case v[0] == 29 && v[1] == 0 && v[2] < 3:
			return one(groupEngine, Fault, "engine "+f.Engine.ServerVersion+" panics with any network plugin", "install 29.0.3 or newer")
		}
	}
	return one(groupEngine, Well, "engine "+f.Engine.ServerVersion+" answers", "")
}

// problems are those of isthmus status.
func problems(f Facts) []Finding {
	switch {
	case f.Status == nil || !f.Status.Ready:
		return nil
	case len(f.Status.Problems) > 0:
		return problemsOf(groupCluster, f.Status.Problems)
	}
	return one(groupCluster, Well, fmt.Sprintf("the plugin has no problem; members: %d, networks: %d", len(f.Status.Members), len(f.Status.Networks)), "")
}

func problemsOf(group string, problems []driver.Problem) (out []Finding) {
	for _, p := range problems {
		cause := p.Cause
		if p.Network != "" {
			cause = "network " + p.Network + ": " + cause
		}
		out = append(out, Finding{Group: group, Level: Fault, Cause: cause, Remedy: p.Remedy})
	}
	return out
}

// spare is how much room the state should have: many times what it grows by before it is compacted.
const spare = 100 << 20

// state says whether the plugin can store what it is asked to.
func state(f Facts) []Finding {
	switch {
	case f.StateDir == "" || errors.Is(f.NoState, fs.ErrPermission):
		return one(groupState, Unasked, "the plugin's state", why(f, "it is not known where that is"))
	case errors.Is(f.NoState, syscall.ENOSPC), errors.Is(f.NoState, syscall.EDQUOT):
		return []Finding{{groupState, Fault, "the disk is full that has the plugin's state, " + f.StateDir, "free some space there", syscall.ENOSPC.Error()}}
	case errors.Is(f.NoState, syscall.EROFS):
		return []Finding{{groupState, Fault, "the disk is read-only that has the plugin's state, " + f.StateDir, "see the kernel's log, and mount it to be written", syscall.EROFS.Error()}}
	case f.NoState != nil:
		return one(groupState, Fault, f.NoState.Error(), "")
	case f.Free < spare:
		return one(groupState, Warning, fmt.Sprintf("%d MB are left on the disk with the plugin's state, %s", f.Free>>20, f.StateDir), "free some space there")
	}
	return one(groupState, Well, fmt.Sprintf("the state in %s can be written, with %d MB left", f.StateDir, f.Free>>20), "")
}

// why says how what was not checked can be.
func why(f Facts, otherwise string) string {
	if !f.Root {
		return askRoot
	}
	return otherwise
}
