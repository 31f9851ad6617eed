package diagnosis

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/underlay"
)

// CheckUnderlay returns an error if the underlay interface of this host does not work.
func (c *Connectivity) CheckUnderlay() error {
	if own := c.linkProblems(); len(own) > 0 {
		return isolatedError(own[0])
	}

	return nil
}

// CheckLost probes the hosts and returns an error if there is evidence that they are not lost.
func (c *Connectivity) CheckLost(ctx context.Context, hosts []ledger.Server) error {
	if len(hosts) == 0 {
		return nil
	}

	gossipAddrs := c.Addresses()
	addrs := map[cluster.HostID]netip.AddrPort{}
	for _, h := range hosts {
		addrs[h.Host] = h.Address
		if gossipAddrs[h.Host].IsValid() {
			addrs[h.Host] = gossipAddrs[h.Host]
		}
	}

	results := c.ProbeHosts(ctx, addrs)

	if err := ctx.Err(); err != nil { // the hosts did not get enough time to respond
		return err
	}

	s := c.clusterFacts(ledger.Status{}, c.Gossip.Members(), results)
	for _, h := range hosts { // a host that restores a backup may not know any of them from gossip
		if !slices.ContainsFunc(s.expected, func(m cluster.Member) bool { return m.ID == h.Host }) {
			s.expected = append(s.expected, cluster.Member{
				ID:      h.Host,
				Address: addrs[h.Host],
				State:   cluster.Failed,
				Info:    cluster.HostInfo{Name: h.Name},
			})
		}
	}

	return s.verifyLost(hosts)
}

func isolatedError(p problem.Problem) error {
	return fmt.Errorf("this host has lost connectivity, so the other hosts may still be healthy: %w", p)
}

// GossipAliveError rejects a recovery when gossip is the only source that still reports the hosts as alive.
type GossipAliveError struct{ Hosts []string }

func (e GossipAliveError) Error() string {
	return fmt.Sprintf("gossip still reports %s as alive; restore connectivity, or try again in a minute", cluster.FormatList(e.Hosts))
}

var livenessDescriptions = map[underlay.Liveness]string{
	underlay.AnswersARP:  "its address responds on the LAN",
	underlay.AnswersPing: "it responds to ping",
	underlay.PortClosed:  "the machine responds, although isthmus does not",
	underlay.Rejected:    "it responds, but rejects this host",
	underlay.Responding:  "it responds",
}

// verifyLost returns nil only if none of the hosts responds although this host has working connectivity to them.
func (s clusterFacts) verifyLost(hosts []ledger.Server) error {
	var responding, aliveInGossip []string
	for _, h := range hosts {
		if result := livenessDescriptions[s.liveness.Hosts[h.Host].Liveness]; result != "" {
			responding = append(responding, fmt.Sprintf("%s is still running: %s", h.Name, result))
		}
		if slices.ContainsFunc(s.expected, func(m cluster.Member) bool { return m.ID == h.Host && m.State == cluster.Alive }) {
			aliveInGossip = append(aliveInGossip, h.Name)
		}
	}

	if len(responding) > 0 {
		return fmt.Errorf("%s; run `isthmus doctor` on that host, or shut it down permanently", strings.Join(responding[:min(len(responding), 5)], "; "))
	}
	if p, ok := problem.Find(s.isolationProblems(), problem.LinkDown, problem.AddressLost, problem.RouterSilent); ok {
		return isolatedError(p)
	}

	for _, p := range s.routeProblems() {
		if slices.ContainsFunc(hosts, func(h ledger.Server) bool { return p.About(h.Host) }) {
			return isolatedError(p)
		}
	}

	if len(aliveInGossip) > 0 {
		return GossipAliveError{Hosts: aliveInGossip}
	}

	return nil
}
