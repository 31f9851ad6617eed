package driver

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// firewallProblems says what the firewall of the host drops of the packets of some networks.
func firewallProblems(ctx context.Context, k kernel.Kernel, log logrus.FieldLogger, v plan.World, segments []*plan.Segment) (problems []problem.Problem) {
	u, err := k.LinkTowards(ctx, v.VTEP)
	if err != nil || len(segments) == 0 {
		return nil // there are worse problems
	}
	rejected, err := k.Rejected(ctx, v.FirewallPackets(segments, u.Name))
	if err != nil {
		log.WithError(err).Debug("cannot determine which packets the firewall drops")
	}
	return rejections(rejected, u.Name)
}

// rejections says what to do about packets that the firewall drops. Those of tunnels come by the link underlay.
func rejections(rejected []kernel.Packet, underlay string) (problems []problem.Problem) {
	for _, c := range rejected {
		if p := rejection(c, underlay); !slices.ContainsFunc(problems, p.Same) {
			problems = append(problems, p)
		}
	}
	return problems
}

// rejection is the problem of one packet. DOCKER-USER is there to keep others out of containers, and the remedy leaves it at that.
func rejection(c kernel.Packet, underlay string) problem.Problem {
	program, forward := iptables(c.Src), strings.HasSuffix(c.Chain, " filter FORWARD")
	switch {
	case c.Chain == "" && c.Asymmetric:
		return problem.New(problem.FirewalldForged, problem.Facts{Words: problem.Words{"from": c.Src, "to": c.Dst}})
	case c.Chain == "" && c.Out == "":
		return problem.New(problem.FirewalldDrops, problem.Facts{Link: underlay, Port: udpPort(c.Port)})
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
	return problem.New(problem.ChainDrops, problem.Facts{Subject: c.Chain, Words: problem.Words{"chain": chainWords(c.Chain), "from": c.In, "to": c.Out}})
}

// iptables is the program for the rules about an address.
func iptables(a netip.Addr) string {
	if a.Is6() {
		return "ip6tables"
	}
	return "iptables"
}

func udpPort(port uint16) string { return fmt.Sprintf("%d/udp", port) }

// chainWords is a chain of nftables for the shell: its family, its table and its name.
func chainWords(chain string) problem.Shell {
	words := strings.Fields(chain)
	for i, word := range words {
		words[i] = problem.Quote(word)
	}
	return problem.Shell(strings.Join(words, " "))
}

// DroppedPorts finds the rules of this host that are behind the cut paths among some problems. Without such a path it looks at
// nothing: a rule that seems to drop a port proves little by itself, since answers may pass where the first packet would not.
func (d *Driver) DroppedPorts(ctx context.Context, found []problem.Problem) []problem.Problem {
	if _, cut := problem.Find(found, problem.TunnelCut, problem.HostSilent); !cut {
		return nil
	}
	w := d.world()
	w.Index = plan.IndexOf(w.Members)
	link, err := d.cfg.Kernel.LinkTowards(ctx, w.VTEP)
	if err != nil {
		return nil // there are worse problems
	}
	hosts, peers := map[netip.Addr]problem.Host{}, d.Ways()
	dropped := func(found []problem.Problem) []kernel.Packet {
		var packets []kernel.Packet
		for _, p := range found {
			for _, h := range p.Hosts {
				there := w.VtepOf(h.ID)
				if !there.IsValid() || cluster.Relayed(there) || w.Forwarded {
					continue // nobody knows which addresses its packets have here
				}
				hosts[there] = h
				for _, port := range portsInDoubt(w, p.Code, h.ID, peers[h.ID]) {
					packets = append(packets,
						kernel.Packet{In: link.Name, Src: there, Dst: w.VTEP, Port: port, Cut: true},
						kernel.Packet{Out: link.Name, Src: w.VTEP, Dst: there, Port: port, Cut: true})
				}
			}
		}
		packets, err := d.cfg.Kernel.Rejected(ctx, packets)
		if err != nil {
			d.log.WithError(err).Debug("cannot determine which packets the firewall drops")
		}
		return packets
	}
	proven := dropped(found)
	if len(proven) == 0 {
		return nil
	}
	// Paths are measured in turns. The remedy is for all hosts that such a rule hits, so that nobody has to type it twice.
	wide := slices.Clone(found)
	for i := range wide {
		wide[i].Hosts = nil
		for _, id := range slices.Sorted(maps.Keys(peers)) {
			wide[i].Hosts = append(wide[i].Hosts, problem.Host{ID: id, Name: w.HostName(id)})
		}
	}
	alike := slices.DeleteFunc(dropped(wide), func(p kernel.Packet) bool {
		return !slices.ContainsFunc(proven, func(q kernel.Packet) bool { return p.Chain == q.Chain && p.Port == q.Port && p.In == q.In })
	})
	return droppedPorts(append(proven, alike...), hosts, link.Name)
}

// portsInDoubt lists the UDP ports that may be the reason of a problem with a host.
func portsInDoubt(w plan.World, code problem.Code, host cluster.HostID, peer Ways) (ports []uint16) {
	if code == problem.HostSilent {
		return []uint16{w.Member(host).Address.Port()}
	}
	if code == problem.TunnelCut && peer.Tunnels["vxlan"] {
		ports = append(ports, w.Port)
	}
	if code == problem.TunnelCut && peer.WireGuard != 0 {
		ports = append(ports, plan.WireGuardPort(w.Port))
	}
	return ports
}

// droppedPorts makes one problem for each chain and port, with all hosts whose packets end there.
func droppedPorts(dropped []kernel.Packet, hosts map[netip.Addr]problem.Host, link string) (out []problem.Problem) {
	var rules []kernel.Packet // without the address of the other host
	others := map[kernel.Packet][]netip.Addr{}
	for _, p := range dropped {
		rule, there := kernel.Packet{In: p.In, Out: p.Out, Port: p.Port, Chain: p.Chain}, p.Src
		if p.In == "" {
			there = p.Dst
		}
		if others[rule] == nil {
			rules = append(rules, rule)
		}
		if !slices.Contains(others[rule], there) {
			others[rule] = append(others[rule], there)
		}
	}
	for _, rule := range rules {
		if rule.Chain == "" {
			out = append(out, rejection(rule, link))
			continue
		}
		var about []problem.Host
		for _, a := range others[rule] {
			about = append(about, hosts[a])
		}
		out = append(out, problem.New(problem.PortDropped, problem.Facts{
			Hosts: about, Port: udpPort(rule.Port), Subject: rule.Chain, Words: problem.Words{"command": letPass(rule, others[rule])},
		}))
	}
	return out
}

// letPass is the command that lets packets from or to some hosts pass first in a chain. The tables of iptables are changed by
// iptables, which may not understand what nft writes there.
func letPass(rule kernel.Packet, hosts []netip.Addr) problem.Shell {
	list := make([]string, len(hosts))
	for i, a := range hosts {
		list[i] = a.String()
	}
	end, ip := "s", "ip"
	if rule.In == "" {
		end = "d"
	}
	if hosts[0].Is6() {
		ip = "ip6"
	}
	family, rest, _ := strings.Cut(rule.Chain, " ")
	table, chain, _ := strings.Cut(rest, " ")
	if family != "inet" && slices.Contains([]string{"filter", "raw", "mangle"}, table) && slices.Contains([]string{"PREROUTING", "INPUT", "OUTPUT", "POSTROUTING"}, chain) {
		if table != "filter" {
			chain += " -t " + table
		}
		return problem.Shell(fmt.Sprintf("%s -I %s -%s %s -p udp --dport %d -j ACCEPT", iptables(hosts[0]), chain, end, strings.Join(list, ","), rule.Port))
	}
	return problem.Shell(fmt.Sprintf("nft insert rule %s %s %saddr '{ %s }' udp dport %d accept", chainWords(rule.Chain), ip, end, strings.Join(list, ", "), rule.Port))
}
