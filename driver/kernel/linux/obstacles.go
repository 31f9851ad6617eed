package linux

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"regexp"
	"slices"
	"strings"

	"github.com/google/nftables"
	"github.com/vishvananda/netlink"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/netfilter"
	"github.com/isthmus-net/isthmus/driver/kernel/nft"
	"github.com/isthmus-net/isthmus/internal/ipconv"
	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// GatewayObstacles implements Kernel.
func (k *Kernel) GatewayObstacles(ctx context.Context, link string, subnets []netip.Prefix) (problems []problem.Problem, err error) {
	// docker_gwbridge carries only IPv4. Rules for the interfaces matter even without such a subnet.
	subnets = slices.DeleteFunc(slices.Clone(subnets), func(p netip.Prefix) bool { return !p.Addr().Is4() })

	move, err := k.moveFromGwbridge(ctx, subnets)
	if err != nil {
		return nil, fmt.Errorf("list the addresses of the host: %w", err)
	}

	problems, err = readRules(k.firewall, func(chains []netfilter.Chain) (found []problem.Problem, err error) {
		if slices.ContainsFunc(chains, netfilter.Chain.IsTemporary) {
			return nil, errors.New("firewalld is loading its rules")
		}

		if move.Accepts, err = k.acceptPositions(); err != nil {
			return nil, err
		}

		for i := range max(1, len(subnets)) {
			move.To = netfilter.Gateway{Link: link, Subnet: externalAddress}
			name := "the network's subnet"

			if i < len(subnets) {
				move.To.Subnet, name = subnets[i], subnets[i].String()
			}

			for _, o := range netfilter.FindObstacles(chains, move) {
				if p := obstacleProblem(o, move.From.Subnet, name); !slices.ContainsFunc(found, p.Same) {
					found = append(found, p)
				}
			}
		}

		return found, nil
	})
	if err != nil {
		return nil, fmt.Errorf("read the firewall rules for %s: %w", kernel.Gwbridge, err)
	}

	return problems, nil
}

// readRules calls fn with all third-party base chains that can see IPv4 packets, until the rules do not change during the call.
func readRules[T any](fw *firewall, fn func([]netfilter.Chain) (T, error)) (result T, err error) {
	err = fw.inHost(func() error {
		legacy, err := fw.legacyChains("raw", "mangle", "filter", "nat")
		if err != nil {
			return err
		}

		result, err = nftconn.ReadConsistent(fw.querier().Generation, func() (T, error) {
			var rules netfilter.Nftables

			result, err := fn(slices.Concat(rules.Chains(nft.TableName), rules.NATChains(nft.TableName), legacy))
			if err != nil {
				return result, err
			}

			return result, rules.Err
		})

		return err
	})

	return result, err
}

// acceptPositions returns the value for netfilter.Move.Accepts.
func (fw *firewall) acceptPositions() (map[string]int, error) {
	positions := map[string]int{}

	for table, b := range map[string]backend{"ip filter": nftFilter{fw, nftables.TableFamilyIPv4}, "iptables-legacy filter": legacyFilter{fw, xtables4}} {
		c, exists, err := b.list(forwardChain)
		if err != nil {
			return nil, err
		}

		if exists {
			positions[table+" "+forwardChain] = c.end
		}
	}

	return positions, nil
}

// noUplink matches the interfaces that do not lead to external networks.
var noUplink = regexp.MustCompile(`^(lo|docker0|br-[0-9a-f]{12}|` + kernel.Gwbridge + `|` + kernel.Prefix + `.*)$`)

// moveFromGwbridge describes docker_gwbridge and the uplinks. It lists addresses, because a host can have thousands of interfaces.
func (k *Kernel) moveFromGwbridge(ctx context.Context, taken []netip.Prefix) (m netfilter.Move, err error) {
	addrs, err := k.handle.AddrList(nil, netlink.FAMILY_V4)
	if err != nil {
		return m, err
	}

	if uplink, err := k.LinkTowards(ctx, netip.Addr{}); err == nil {
		m.Uplinks = []string{uplink.Name}
	}

	m.From.Link, taken = kernel.Gwbridge, slices.Clone(taken)

	for _, a := range addrs {
		name, _, _ := strings.Cut(a.Label, ":")
		subnet := ipconv.Prefix(a.IPNet).Masked()
		taken = append(taken, subnet)

		if name == kernel.Gwbridge && !m.From.Subnet.IsValid() {
			m.From.Subnet = subnet
		}
		if !noUplink.MatchString(name) && !slices.Contains(m.Uplinks, name) {
			m.Uplinks = append(m.Uplinks, name)
		}
	}

	// By default, Docker gives a new bridge the first free subnet from 172.18.0.0/16 to 172.31.0.0/16.
	isNew := !m.From.Subnet.IsValid()
	for second := byte(18); isNew && second <= 31; second++ {
		m.From.Subnet = netip.PrefixFrom(netip.AddrFrom4([4]byte{172, second}), 16)
		if !slices.ContainsFunc(taken, m.From.Subnet.Overlaps) {
			break
		}
	}

	return m, nil
}

func obstacleProblem(o netfilter.Obstacle, bridge netip.Prefix, subnet string) problem.Problem {
	effect := map[netfilter.Effect]string{
		netfilter.Cut:          "drop traffic that it allows",
		netfilter.Unblocked:    "allow traffic that it drops",
		netfilter.Untranslated: "no longer set the source address that it sets",
	}[o.Effect]

	isZoneMissing := o.Table == netfilter.Firewalld && o.Effect == netfilter.Cut

	chain := o.Table + " " + o.Chain
	if isZoneMissing {
		chain = o.Table + " filter_FORWARD" // The same commands apply to all chains of firewalld.
	}

	p := problem.New(problem.GatewayHeld, problem.Facts{Subject: chain, Seen: effect, Words: problem.Words{"bridge": bridge, "subnet": subnet}})
	if isZoneMissing {
		return p.WithRemedyOf(problem.FirewalldForward)
	}

	return p
}

// RuleForLink implements Kernel.
func (fw *firewall) RuleForLink(_ context.Context, link string) (string, error) {
	exists := fw.linkIndex(link) != 0

	chain, err := readRules(fw, func(chains []netfilter.Chain) (string, error) {
		return netfilter.FindLinkRule(chains, link, exists), nil
	})
	if err != nil {
		return "", fmt.Errorf("read the firewall rules for %s: %w", link, err)
	}

	return chain, nil
}
