package driver

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// firewallKernel evaluates third-party firewall rules.
type firewallKernel interface {
	DroppedPackets(ctx context.Context, packets []kernel.Packet) ([]kernel.Packet, error)
	LinkTowards(ctx context.Context, to netip.Addr) (kernel.UnderlayLink, error)
	RuleForLink(ctx context.Context, link string) (string, error)
}

// firewallProblems returns problems for the traffic of the control plane and of the given networks that the host's
// firewall drops.
func firewallProblems(ctx context.Context, k firewallKernel, log logrus.FieldLogger, input plan.Input, segments []*plan.Segment) (problems []problem.Problem) {
	u, err := k.LinkTowards(ctx, input.VTEP)
	if err != nil {
		return nil // a missing underlay interface is the more serious problem
	}

	packets := append(input.FirewallPackets(segments, u.Name), input.ControlPackets(u.Name)...)
	rejected, err := k.DroppedPackets(ctx, append(packets, input.WireGuardPackets(segments)...))
	if err != nil {
		log.WithError(err).Debug("cannot determine which packets the firewall drops")
	}
	return rejectionProblems(input, rejected, u.Name)
}

// hostsInsideWireGuard returns the other hosts by their addresses inside WireGuard.
func hostsInsideWireGuard(input plan.Input) map[netip.Addr]problem.Host {
	hosts := map[netip.Addr]problem.Host{}
	for _, s := range input.Streams {
		hosts[cluster.WireGuardAddr(s.Owner)] = problem.Host{ID: s.Owner, Name: input.HostName(s.Owner)}
	}

	return hosts
}

// rejectionProblems returns the distinct problems for packets that the firewall drops. underlay is the interface on
// which tunnel packets arrive.
func rejectionProblems(input plan.Input, rejected []kernel.Packet, underlay string) (problems []problem.Problem) {
	var encrypted, closed []kernel.Packet
	senders := map[kernel.Packet][]netip.Addr{} // by element of closed

	for _, c := range rejected {
		switch {
		case c.IsInsideWireGuard():
			encrypted = append(encrypted, c)
		case c.Chain == "" && c.Out == "":
			port := kernel.Packet{Port: c.Port, TCP: c.TCP, Control: c.Control}
			if senders[port] == nil {
				closed = append(closed, port)
			}

			senders[port] = append(senders[port], c.Src)
		default:
			p := rejectionProblem(c)
			if !slices.ContainsFunc(problems, p.Same) {
				problems = append(problems, p)
			}

			if same := &problems[slices.IndexFunc(problems, p.Same)]; c.Pool.IsValid() {
				same.Subnets = append(same.Subnets, c.Pool)
			}
		}
	}

	for _, port := range closed {
		problems = append(problems, firewalldPortProblem(port, senders[port], underlay))
	}

	if len(encrypted) == 0 {
		return problems
	}

	return append(problems, droppedPorts(encrypted, hostsInsideWireGuard(input), underlay)...)
}

// rejectionProblem returns the problem for one dropped packet. Users rely on DOCKER-USER to block outside access to
// containers, so the remedy must not weaken that protection.
func rejectionProblem(c kernel.Packet) problem.Problem {
	program, forward := iptables(c.Src), strings.HasSuffix(c.Chain, " filter FORWARD")
	switch {
	case c.Chain == "" && c.Asymmetric:
		return problem.New(problem.FirewalldForged, problem.Facts{Words: problem.Words{"from": c.Src, "to": c.Dst}})
	case c.Chain == "":
		return problem.New(problem.FirewalldForward, problem.Facts{Words: problem.Words{"from": c.In, "to": c.Out}})
	case forward && c.Forward, strings.HasSuffix(c.Chain, " DOCKER-USER") && !c.Pool.IsValid():
		return problem.New(problem.TraceRule, problem.Facts{
			Subject: c.Chain[strings.LastIndexByte(c.Chain, ' ')+1:], Words: problem.Words{"program": program, "from": c.Src, "to": c.Dst},
		})
	case forward:
		return problem.New(problem.ForwardRuleDrops, problem.Facts{Address: c.Pool.String(), Words: problem.Words{"program": program}})
	case strings.HasSuffix(c.Chain, " DOCKER-USER"):
		return problem.New(problem.RuleDrops, problem.Facts{Address: c.Pool.String(), Words: problem.Words{"program": program}})
	}
	return problem.New(problem.ChainDrops, problem.Facts{Subject: c.Chain, Words: problem.Words{"chain": chainArgs(c.Chain), "from": c.In, "to": c.Out}})
}

// iptables returns the name of the iptables command for the address family of a.
func iptables(a netip.Addr) string {
	if a.Is6() {
		return "ip6tables"
	}
	return "iptables"
}

// portText returns the destination port of p with its protocol, as in 8475/udp.
func portText(p kernel.Packet) string {
	if p.TCP {
		return fmt.Sprintf("%d/tcp", p.Port)
	}
	return fmt.Sprintf("%d/udp", p.Port)
}

// neededProtocols returns the protocols for which the destination port of p must be open.
func neededProtocols(p kernel.Packet) []string {
	if p.Control {
		return []string{"tcp", "udp"}
	}
	return []string{"udp"}
}

// firewalldPortProblem returns the problem for a port that firewalld closes. The remedy opens it only for the given hosts.
func firewalldPortProblem(p kernel.Packet, hosts []netip.Addr, link string) problem.Problem {
	var sources []string
	for _, a := range hosts {
		sources = append(sources, fmt.Sprintf("family=%s source address=%s", intent.Family(a), a))
	}

	if p.IsInsideWireGuard() {
		link = p.In
		sources = []string{"family=ipv6 source address=" + cluster.WireGuardNet.String()}
	}

	slices.Sort(sources)

	var args []string
	for _, source := range slices.Compact(sources) {
		for _, protocol := range neededProtocols(p) {
			rule := fmt.Sprintf("rule %s port port=%d protocol=%s accept", source, p.Port, protocol)
			args = append(args, "--add-rich-rule="+problem.Quote(rule))
		}
	}

	facts := problem.Facts{Link: link, Port: portText(p), Words: problem.Words{"ports": problem.Shell(strings.Join(args, " "))}}

	// On the underlay, the port may be open for other hosts. The probes of the tunnel show which hosts are affected.
	facts.Traffic = problem.NoTraffic
	if p.IsInsideWireGuard() {
		facts.Traffic = trafficOnPort(p)
	}

	return problem.New(problem.FirewalldDrops, facts)
}

// trafficOnPort returns the container traffic that needs the destination port of p. Only VXLAN packets are untracked.
func trafficOnPort(p kernel.Packet) problem.Traffic {
	switch {
	case p.Untracked && p.IsInsideWireGuard():
		return problem.ViaEncryptedVXLAN
	case p.Untracked:
		return problem.ViaVXLAN
	case p.Control, p.IsInsideWireGuard():
		return problem.NoTraffic
	}

	return problem.ViaWireGuard
}

// chainArgs formats an nftables chain (family, table and name) as quoted shell arguments.
func chainArgs(chain string) problem.Shell {
	words := strings.Fields(chain)
	for i, word := range words {
		words[i] = problem.Quote(word)
	}
	return problem.Shell(strings.Join(words, " "))
}

// tunnelFaults are the problems that a dropped port of a tunnel can cause. Each must list the affected hosts.
var tunnelFaults = []problem.Code{problem.TunnelCut, problem.TrafficLost}

// DroppedPorts returns problems for the local firewall rules that explain the broken paths in found. It checks no rules
// unless a path is broken. A rule that appears to drop a port proves little on its own, because replies may be accepted
// even if the first packet of a flow would be dropped.
func (i *Inspector) DroppedPorts(ctx context.Context, found []problem.Problem) []problem.Problem {
	if _, cut := problem.Find(found, append([]problem.Code{problem.HostSilent}, tunnelFaults...)...); !cut {
		return nil
	}
	input := i.planInput()
	input.Index = plan.IndexOf(input.Members)
	link, err := i.kernel.LinkTowards(ctx, input.VTEP)
	if err != nil {
		return nil // a missing underlay interface is the more serious problem
	}
	hosts, peers := map[netip.Addr]problem.Host{}, i.peerPaths()
	dropped := func(found []problem.Problem) []kernel.Packet {
		var packets []kernel.Packet
		for _, p := range found {
			for _, h := range p.Hosts {
				hosts[input.VtepOf(h.ID)], hosts[cluster.WireGuardAddr(h.ID)] = h, h
				packets = append(packets, suspectPackets(input, link.Name, p.Code, h.ID, peers[h.ID])...)
			}
		}
		packets, err := i.kernel.DroppedPackets(ctx, packets)
		if err != nil {
			i.log.WithError(err).Debug("cannot determine which packets the firewall drops")
		}
		return packets
	}
	proven := dropped(found)
	if len(proven) == 0 {
		return nil
	}
	// Paths are probed in turn, so some broken paths may not have been detected yet. Extend the remedy to all hosts
	// that the same rule affects, so that the user has to run only one command.
	wide := slices.Clone(found)
	for n := range wide {
		wide[n].Hosts = nil
		for _, id := range slices.Sorted(maps.Keys(peers)) {
			wide[n].Hosts = append(wide[n].Hosts, problem.Host{ID: id, Name: input.HostName(id)})
		}
	}
	alike := slices.DeleteFunc(dropped(wide), func(p kernel.Packet) bool {
		return !slices.ContainsFunc(proven, func(q kernel.Packet) bool { return p.Chain == q.Chain && p.Port == q.Port && p.In == q.In })
	})

	// firewallProblems reports some of these rules already, possibly for more hosts.
	return slices.DeleteFunc(droppedPorts(append(proven, alike...), hosts, link.Name), func(p problem.Problem) bool {
		return slices.ContainsFunc(found, func(q problem.Problem) bool { return q.Code == p.Code && q.Run == p.Run })
	})
}

// suspectPackets returns the packets to and from a host whose loss could cause the given problem with that host.
func suspectPackets(input plan.Input, link string, code problem.Code, host cluster.HostID, peer PeerPaths) (packets []kernel.Packet) {
	remote, probePort := input.VtepOf(host), input.Member(host).Address.Port()
	hasKnownAddrs := remote.IsValid() && !cluster.Relayed(remote) && !input.BehindNAT

	onUnderlay := func(p kernel.Packet) {
		if hasKnownAddrs {
			packets = append(packets, p.BothWays(link, input.VTEP, remote)...)
		}
	}

	if code == problem.HostSilent {
		onUnderlay(kernel.Packet{Port: probePort, Control: true})
	}

	isTunnelFault := slices.Contains(tunnelFaults, code)
	if isTunnelFault && peer.Tunnels["vxlan"] {
		onUnderlay(kernel.Packet{Port: input.Port, Untracked: true})
	}

	if isTunnelFault && peer.WireGuard != 0 {
		onUnderlay(kernel.Packet{Port: plan.WireGuardPort(input.Port)})
		packets = append(packets, input.InsideWireGuard(host, kernel.Packet{Port: probePort})...)
	}

	if isTunnelFault && peer.EncryptedOverlay {
		packets = append(packets, input.InsideWireGuard(host, input.EncryptedTunnel())...)
	}

	for i := range packets {
		packets[i].PathBroken = true
	}

	return packets
}

// droppedPorts returns one problem for each combination of chain and port, listing all hosts whose packets are dropped
// there.
func droppedPorts(dropped []kernel.Packet, hosts map[netip.Addr]problem.Host, link string) (out []problem.Problem) {
	var rules []kernel.Packet // dropped packets without the remote address
	others := map[kernel.Packet][]netip.Addr{}
	for _, p := range dropped {
		rule, remote := kernel.Packet{In: p.In, Out: p.Out, Port: p.Port, Control: p.Control, Untracked: p.Untracked, Chain: p.Chain}, p.Src
		if p.In == "" {
			remote = p.Dst
		}
		if others[rule] == nil {
			rules = append(rules, rule)
		}
		if !slices.Contains(others[rule], remote) {
			others[rule] = append(others[rule], remote)
		}
	}
	for _, rule := range rules {
		isAboutPort := rule.Out == "" || rule.IsInsideWireGuard()
		if rule.Chain == "" && isAboutPort {
			out = append(out, firewalldPortProblem(rule, others[rule], link))
			continue
		}
		if rule.Chain == "" {
			out = append(out, rejectionProblem(rule))
			continue
		}
		var about []problem.Host
		for _, a := range others[rule] {
			about = append(about, hosts[a])
		}
		out = append(out, problem.New(problem.PortDropped, problem.Facts{
			Hosts: about, Port: portText(rule), Subject: rule.Chain, Words: problem.Words{"command": acceptCommands(rule, others[rule])},
			Traffic: trafficOnPort(rule),
		}))
	}
	return out
}

// acceptCommands joins the results of acceptCommand for all protocols that the port needs.
func acceptCommands(rule kernel.Packet, hosts []netip.Addr) problem.Shell {
	var commands []string
	for _, protocol := range neededProtocols(rule) {
		commands = append(commands, acceptCommand(rule, protocol, hosts))
	}
	return problem.Shell(strings.Join(commands, "; "))
}

// acceptCommand returns a command that inserts a rule at the top of a chain to accept packets from or to the given
// hosts, or from or to all hosts if the packets are inside WireGuard. It uses iptables for tables that iptables manages,
// because iptables may be unable to parse rules that nft adds to them.
func acceptCommand(rule kernel.Packet, protocol string, hosts []netip.Addr) string {
	list := make([]string, len(hosts))
	for i, a := range hosts {
		list[i] = a.String()
	}
	end, side, ip := "s", "i", "ip"
	if rule.In == "" {
		end, side = "d", "o"
	}
	if hosts[0].Is6() {
		ip = "ip6"
	}

	iptablesMatch := fmt.Sprintf("-%s %s", end, strings.Join(list, ","))
	nftMatch := fmt.Sprintf("%s %saddr '{ %s }'", ip, end, strings.Join(list, ", "))
	if rule.IsInsideWireGuard() {
		iptablesMatch = fmt.Sprintf("-%s %s", side, kernel.WireGuardLink)
		nftMatch = fmt.Sprintf("%sifname %s", side, kernel.WireGuardLink)
	}

	family, rest, _ := strings.Cut(rule.Chain, " ")
	table, chain, _ := strings.Cut(rest, " ")
	if family != "inet" && slices.Contains([]string{"filter", "raw", "mangle"}, table) && slices.Contains([]string{"PREROUTING", "INPUT", "OUTPUT", "POSTROUTING"}, chain) {
		if table != "filter" {
			chain += " -t " + table
		}
		return fmt.Sprintf("%s -I %s %s -p %s --dport %d -j ACCEPT", iptables(hosts[0]), chain, iptablesMatch, protocol, rule.Port)
	}
	return fmt.Sprintf("nft insert rule %s %s %s dport %d accept", chainArgs(rule.Chain), nftMatch, protocol, rule.Port)
}
