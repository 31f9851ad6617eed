package driver

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/sirupsen/logrus"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
)

// firewalldRemedy are the commands by which the user lets pass what comes from links of ours
// and goes to them. isthmus does not change firewalld itself. docs/routing.md has the same
// commands. A policy cannot have the name of a zone.
var firewalldRemedy = []string{
	"--new-zone=isthmus",
	"--zone=isthmus --set-target=ACCEPT",
	"--zone=isthmus --add-interface=is-+",
	"--new-policy=to-isthmus",
	"--policy=to-isthmus --set-target=ACCEPT",
	"--policy=to-isthmus --add-ingress-zone=ANY",
	"--policy=to-isthmus --add-egress-zone=isthmus",
}

// firewallProblems says what the firewall of the host drops of the packets of some networks.
func firewallProblems(ctx context.Context, k kernel.Kernel, log logrus.FieldLogger, v plan.World, segments []*plan.Segment) (problems []plan.Problem) {
	u, err := k.LinkTowards(ctx, v.VTEP)
	if err != nil || len(segments) == 0 {
		return nil // there are worse problems
	}
	rejected, err := k.Rejected(ctx, v.FirewallPackets(segments, u.Name))
	if err != nil {
		log.WithError(err).Debug("cannot tell what the firewall drops")
	}
	return rejections(rejected, u.Name)
}

// rejections says what to do about packets that the firewall drops. Those of tunnels come by the link underlay.
func rejections(rejected []kernel.Packet, underlay string) (problems []plan.Problem) {
	say := func(cause, hint string, commands ...string) {
		run := "run `firewall-cmd --permanent " + strings.Join(commands, "; firewall-cmd --permanent ") + "; firewall-cmd --reload`"
		problems = append(problems, plan.Problem{Cause: "firewalld on this host rejects " + cause, Remedy: run + hint, Alarm: true})
	}
	said := map[string]bool{}
	rejected = slices.DeleteFunc(rejected, func(c kernel.Packet) bool {
		if c.Chain == "" {
			return false
		}
		if p := chainProblem(c); !said[p.Remedy] {
			said[p.Remedy] = true
			problems = append(problems, p)
		}
		return true
	})
	local := func(c kernel.Packet) bool { return c.Out == "" }
	if i := slices.IndexFunc(rejected, func(c kernel.Packet) bool { return c.Asymmetric }); i >= 0 {
		problems = append(problems, plan.Problem{
			Cause:  fmt.Sprintf("firewalld on this host takes packets of containers for forged, such as from %s to %s, since the way back is by another link", rejected[i].Src, rejected[i].Dst),
			Remedy: "set IPv6_rpfilter=no in /etc/firewalld/firewalld.conf, and run `firewall-cmd --reload`", Alarm: true,
		})
		rejected = slices.DeleteFunc(rejected, func(c kernel.Packet) bool { return c.Asymmetric })
	}
	ports := map[uint16]bool{}
	for _, c := range rejected {
		if local(c) && !ports[c.Port] {
			ports[c.Port] = true
			say(fmt.Sprintf("what containers of other hosts send, which comes by %s to UDP port %d", underlay, c.Port),
				", with --zone= if that link is not in the default one", fmt.Sprintf("--add-port=%d/udp", c.Port))
		}
	}
	if i := slices.IndexFunc(rejected, func(c kernel.Packet) bool { return !local(c) }); i >= 0 {
		say(fmt.Sprintf("what it forwards for containers, such as from %s to %s", rejected[i].In, rejected[i].Out), "", firewalldRemedy...)
	}
	return problems
}

// chainProblem says what a chain of the operator's own drops. DOCKER-USER is there to keep others out of containers, and the
// remedy leaves it at that.
func chainProblem(c kernel.Packet) plan.Problem {
	if family, is := strings.CutSuffix(c.Chain, " filter FORWARD"); is {
		command := map[string]string{"ip": "iptables", "ip6": "ip6tables"}[family]
		if !c.Forward {
			return plan.Problem{
				Cause:  fmt.Sprintf("chain FORWARD on this host drops what containers of other hosts in %s send to those here", c.Pool),
				Remedy: fmt.Sprintf("see `%s -L FORWARD -nv --line-numbers`, and have that rule spare what goes from %s to %[2]s", command, c.Pool), Alarm: true,
			}
		}
		return plan.Problem{
			Cause:  fmt.Sprintf("chain FORWARD on this host drops what goes from %s to %s", c.Src, c.Dst),
			Remedy: fmt.Sprintf("see `%s -L FORWARD -nv --line-numbers`, and remove that rule or put it into DOCKER-USER", command), Alarm: true,
		}
	}
	if !strings.HasSuffix(c.Chain, " DOCKER-USER") {
		return plan.Problem{
			Cause: fmt.Sprintf("chain %s of nftables on this host drops packets of containers, such as from %s to %s", c.Chain, c.In, c.Out),
			Remedy: fmt.Sprintf("run `nft insert rule %s iifname 'is-*' accept; nft insert rule %s oifname 'is-*' accept`, "+
				"and put both rules first in the file that makes the chain", c.Chain, c.Chain),
			Alarm: true,
		}
	}
	command := "iptables"
	if c.Pool.Addr().Is6() {
		command = "ip6tables"
	}
	return plan.Problem{
		Cause:  fmt.Sprintf("chain DOCKER-USER on this host drops what containers of other hosts in %s send to those here", c.Pool),
		Remedy: fmt.Sprintf("run `%s -I DOCKER-USER -s %s -d %s -j RETURN`, and put that rule before your others", command, c.Pool, c.Pool),
		Alarm:  true,
	}
}
