package netfilter

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// Gateway is the interface through which the host routes for containers, with their IPv4 subnet.
type Gateway struct {
	Link   string
	Subnet netip.Prefix
}

// Move describes the change from a bridge of Docker to a gateway of isthmus.
type Move struct {
	From, To Gateway
	Uplinks  []string // the interfaces to external networks

	// Accepts contains, for each FORWARD chain of iptables, the number of rules that precede the accept rules of isthmus.
	Accepts map[string]int
}

// Effect is what a Move would do to some traffic.
type Effect int

// The effects that are obstacles.
const (
	Cut          Effect = iota // traffic that passes would be dropped
	Unblocked                  // a rule would no longer drop traffic
	Untranslated               // a rule would no longer set the source address
)

// Obstacle is a chain whose result a Move would change.
type Obstacle struct {
	Table, Chain string
	Effect       Effect
}

// Firewalld is the Table of an obstacle in firewalld.
const Firewalld = "inet firewalld"

// unrelated represents an interface and an address for which nobody has written a rule.
var unrelated = Gateway{"~", netip.MustParsePrefix("198.51.100.1/32")}

// FindObstacles compares the verdicts for the traffic of containers before and after a move. It returns at most one obstacle for
// each base chain.
func FindObstacles(chains []Chain, m Move) (found []Obstacle) {
	chains = slices.DeleteFunc(slices.Clone(chains), func(c Chain) bool { return c.atLink() || c.isDockers() })
	kinds := m.traffic()

	for _, c := range chains {
		for _, t := range kinds {
			if o, exists := m.compare(chains, c, t); exists {
				found = append(found, o)
				break
			}
		}
	}

	return found
}

// IsTemporary reports whether c exists only while firewalld loads its rules, which are incomplete until then.
func (c Chain) IsTemporary() bool { return c.table.String() == Firewalld+"_policy_drop" }

// isDockers reports whether c belongs to Docker's nftables backend.
func (c Chain) isDockers() bool { return strings.HasSuffix(c.table.String(), " docker-bridges") }

// isDockerChain reports whether Docker manages the rules of a chain in iptables.
func isDockerChain(name string) bool {
	return strings.HasPrefix(name, "DOCKER") && name != "DOCKER-USER"
}

// traffic is a kind of packets whose interface and address on the side of the containers are not set yet.
type traffic struct {
	packet
	isInbound bool
}

// traffic returns the connections to the host, the outbound connections with their replies, and those to published ports.
func (m Move) traffic() (kinds []traffic) {
	anywhere := netip.PrefixFrom(netip.IPv4Unspecified(), 0)

	for _, protocol := range []byte{unix.IPPROTO_TCP, unix.IPPROTO_UDP, unix.IPPROTO_ICMP} {
		add := func(in, out string, p packet) {
			p.Flows = kernel.Flows{In: in, Out: out, Src: anywhere, Dst: anywhere}
			p.protocol, p.compared = protocol, []netip.Prefix{m.From.Subnet, m.To.Subnet}
			kinds = append(kinds, traffic{p, in != ""})
		}

		add("", "", packet{first: true})

		for _, uplink := range m.Uplinks {
			add("", uplink, packet{first: true})
			add(uplink, "", packet{})
			add(uplink, "", packet{first: true, published: true})
		}
	}

	return kinds
}

// evaluation applies one base chain to one kind of traffic of a gateway.
type evaluation struct {
	base   Chain
	packet packet
	move   Move
	cache  map[string][]numberedStep
}

type numberedStep struct {
	step
	index int // of the rule in its chain
}

// evaluate returns nil if the chain is irrelevant. In the prerouting hook, inbound packets still have the address of the host.
func (m Move) evaluate(c Chain, t traffic, g Gateway) *evaluation {
	p := t.packet
	if t.isInbound {
		p.Out, p.Dst = g.Link, g.Subnet
	} else {
		p.In, p.Src = g.Link, g.Subnet
	}

	if !c.sees(p) || (t.isInbound && c.hook != unix.NF_INET_FORWARD) {
		return nil
	}

	return &evaluation{c, p, m, map[string][]numberedStep{}}
}

func (m Move) compare(chains []Chain, c Chain, t traffic) (Obstacle, bool) {
	before, after := m.evaluate(c, t, m.From), m.evaluate(c, t, m.To)
	if before == nil {
		return Obstacle{}, false
	}

	// These evaluations show whether a rule was written for the bridge, or for the new subnet.
	anyGateway, anySubnet := m.evaluate(c, t, unrelated), m.evaluate(c, t, Gateway{m.To.Link, unrelated.Subnet})

	// The equivalent of a restriction may be in any chain.
	isKept := func(d decision, assumed []string) bool {
		return slices.ContainsFunc(chains, func(other Chain) bool {
			e := m.evaluate(other, t, m.To)
			return e != nil && e.decide(assumed).result == d.result
		})
	}

	table := c.table.String()

	for _, assumed := range distinguishingCases(before, after) {
		old, next := before.decide(assumed), after.decide(assumed)

		// If the bridge is in no zone of firewalld yet, Docker will add it to a zone that accepts everything.
		if table == Firewalld && !t.isInbound && len(assumed) == 0 && old == anyGateway.decide(nil) {
			old = decision{}
		}

		switch {
		case old.result == next.result:
		case old.source != "" && old != anyGateway.decide(assumed) && !isKept(old, assumed):
			return Obstacle{table, old.chain, Untranslated}, true
		case c.hook == unix.NF_INET_POST_ROUTING:
		case old.drops && old != anyGateway.decide(assumed) && !isKept(old, assumed):
			return Obstacle{table, old.chain, Unblocked}, true
		case c.hook == unix.NF_INET_PRE_ROUTING: // Docker's rules in the table raw drop packets for the bridge from other interfaces.
		case next.drops && next == anySubnet.decide(assumed):
			if next.chain == c.name { // The exception from the default is the rule to copy.
				next.chain = cmp.Or(old.chain, c.name)
			}

			return Obstacle{table, next.chain, Cut}, true
		}
	}

	return Obstacle{}, false
}

// distinguishingCases returns the conditions of each verdict that only one evaluation can reach, after the case without conditions.
func distinguishingCases(a, b *evaluation) [][]string {
	inA, inB := map[string][]string{}, map[string][]string{}
	a.collect(a.base.name, nil, inA, 0)
	b.collect(b.base.name, nil, inB, 0)

	either := maps.Clone(inA)
	maps.Copy(either, inB)

	cases := [][]string{nil}

	for _, key := range slices.Sorted(maps.Keys(either)) {
		if inA[key] == nil || inB[key] == nil {
			cases = append(cases, either[key])
		}
	}

	return cases
}

// maxDepth ends the loops that chains can appear to form if they change while they are read.
const maxDepth = 32

// collect adds the conditions of each reachable verdict to found. It reports whether no packet returns from the chain.
func (e *evaluation) collect(chain string, path []string, found map[string][]string, depth int) (ends bool) {
	mayReturn := false

	for _, s := range e.steps(chain) {
		conditions := slices.Concat(path, s.conditions)
		ends := s.verdict >= dropped

		if s.chain != "" && depth < maxDepth {
			ends = e.collect(s.chain, conditions, found, depth+1)
		} else if len(conditions) > 0 {
			found[fmt.Sprint(chain, s.index, conditions)] = conditions
		}

		returns := !ends && (s.verdict == unix.NFT_RETURN || s.verdict == unix.NFT_GOTO)
		mayReturn = mayReturn || returns

		if len(s.conditions) == 0 && (ends || returns) {
			return !mayReturn
		}
	}

	return false
}

// decision is the result of a base chain, and the rule that has caused it.
type decision struct {
	result
	chain string
	rule  string // the positions of the rule and of the jumps that lead to it
}

type result struct {
	drops  bool
	source string
}

// decide returns the decision for the packets that satisfy exactly the assumed conditions.
func (e *evaluation) decide(assumed []string) decision {
	if d, isFinal := e.follow(e.base.name, assumed, 0); isFinal {
		return d
	}

	_, isOverridden := e.acceptsAt()

	return decision{result: result{drops: e.base.policyDrops && !isOverridden}, chain: e.base.name}
}

func (e *evaluation) follow(chain string, assumed []string, depth int) (d decision, isFinal bool) {
	for _, s := range e.steps(chain) {
		if slices.ContainsFunc(s.conditions, func(c string) bool { return !slices.Contains(assumed, c) }) {
			continue
		}

		if s.verdict >= dropped {
			d, isFinal = decision{result: result{s.verdict == dropped, s.source}, chain: chain}, true
		} else if s.chain != "" && depth < maxDepth {
			d, isFinal = e.follow(s.chain, assumed, depth+1)
		}

		if isFinal || s.verdict == unix.NFT_RETURN || s.verdict == unix.NFT_GOTO {
			d.rule += fmt.Sprint(" ", s.index)
			return d, isFinal
		}
	}

	return decision{}, false
}

func (e *evaluation) acceptsAt() (index int, exists bool) {
	index, exists = e.move.Accepts[e.base.table.String()+" "+e.base.name]
	return index, exists
}

// steps returns the steps of a chain. It replaces Docker's chains with their purpose, which is to accept the traffic of the bridge.
func (e *evaluation) steps(chain string) []numberedStep {
	steps, isCached := e.cache[chain]
	if isCached {
		return steps
	}

	rules := e.base.table.rules(chain)
	if end, exists := e.acceptsAt(); exists && chain == e.base.name {
		rules = rules[:min(end, len(rules))]
	}

	usesBridge := e.packet.In == e.move.From.Link || e.packet.Out == e.move.From.Link

	for i, r := range rules {
		for _, s := range r.steps(e.packet) {
			isAccepting := e.base.hook == unix.NF_INET_FORWARD && (s.chain == "DOCKER" || s.chain == "DOCKER-FORWARD")
			if isAccepting && usesBridge {
				s.verdict, s.chain = accepted, ""
			}

			if !isDockerChain(s.chain) {
				steps = append(steps, numberedStep{s, i})
			}
		}
	}

	e.cache[chain] = steps

	return steps
}
