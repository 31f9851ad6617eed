package plugin

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/gossip"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/report"
	"github.com/isthmus-net/isthmus/plugin/underlay"
)

// clusterProblems lists what keeps this host from the others, and them from this one.
func (n *instance) clusterProblems(st report.Status) []problem.Problem {
	return append(n.rival.Problems(), n.clusterFacts(st.Ledger, st.Members, n.lookout.Signs()).problems()...)
}

// clusterFacts is what a host knows of its place in the cluster. Its methods are pure.
type clusterFacts struct {
	self     cluster.HostID
	name     string
	port     uint16
	key      keyPlace
	own      []problem.Problem // of its link and its address
	registry *cluster.Registry
	ledger   ledger.Status
	members  []cluster.Member
	expected []cluster.Member // those of them that should answer
	unheard  bool             // there are several of these, and none does
	signs    underlay.Signs
	gossip   gossip.Trouble
	refusals []transport.Refusal
}

func (n *instance) clusterFacts(st ledger.Status, members []cluster.Member, signs underlay.Signs) clusterFacts {
	expected := n.expected(members)
	return clusterFacts{
		self: n.id, name: n.cfg.Name, port: n.cfg.GossipPort, key: n.keyPlace(), own: n.linkProblems(),
		registry: n.ledger.Registry(), ledger: st, members: members, expected: expected, unheard: n.paths.Alone(expected, time.Now()),
		signs: signs, gossip: n.gossip.Trouble(), refusals: n.transport.Refusals(),
	}
}

// expected are the other hosts that should answer.
func (n *instance) expected(members []cluster.Member) []cluster.Member {
	registry := n.ledger.Registry()
	return slices.DeleteFunc(slices.Clone(members), func(m cluster.Member) bool {
		return m.ID == n.id || m.State == cluster.Left || m.State == cluster.Waiting ||
			registry.Hosts[m.ID].Replaced != "" // its new self says what is left of a former one
	})
}

var linkStates = map[kernel.LinkState]string{
	kernel.NoCarrier: "has no carrier, as without its cable",
	kernel.SetDown:   "is set down",
	kernel.Gone:      "is gone",
}

// linkProblems looks at the link to the other hosts as it is now.
func (n *instance) linkProblems() (out []problem.Problem) {
	u := n.underlay.Current()
	if state, err := n.kernel.LinkState(u.Name); err == nil && state != kernel.Running {
		out = append(out, problem.New(problem.LinkDown, problem.Facts{Link: u.Name, Seen: linkStates[state]}))
	}
	if err := n.underlay.Problem(); err != nil {
		if u.Relayed() {
			u.Addr = u.Inside
		}
		out = append(out, problem.New(problem.AddressLost, problem.Facts{Link: u.Name, Address: u.Addr.String(), Seen: err.Error()}))
	}
	return out
}

// askHosts looks afresh for signs of life.
func (n *instance) askHosts(ctx context.Context, hosts map[cluster.HostID]netip.AddrPort) underlay.Signs {
	return underlay.Asker{Kernel: n.kernel, Instance: underlaid{n}, Log: n.logOf("lookout")}.Ask(ctx, hosts)
}

// forLookout is the instance as its lookout sees it.
type forLookout struct{ *instance }

// Ask finds nothing without a link: that would tell nothing of the hosts, and stay for a while after the link is back.
func (n forLookout) Ask(ctx context.Context, hosts map[cluster.HostID]netip.AddrPort) underlay.Signs {
	if len(n.linkProblems()) == 0 {
		if signs := n.askHosts(ctx, hosts); len(n.linkProblems()) == 0 {
			return signs
		}
	}
	return underlay.Signs{}
}

// Found notes whether signs show that it is this host which is cut off.
func (n forLookout) Found(signs underlay.Signs) {
	n.wasCutOff.Store(len(n.clusterFacts(ledger.Status{}, n.gossip.Members(), signs).lostOthers()) > 0)
}

func (n *instance) runLookout(ctx context.Context) error {
	return n.lookout.Run(ctx, n.gossip.Subscribe(), n.ledger.Subscribe())
}

// Missed lists the hosts that do not answer, and where they were.
func (n forLookout) Missed(doubted []cluster.HostID) map[cluster.HostID]netip.AddrPort {
	out := map[cluster.HostID]netip.AddrPort{}
	if st := n.ledger.Status(); st.Trouble == ledger.NoQuorum {
		for _, v := range st.Missing() {
			out[v.Host] = v.Address
		}
		delete(out, n.id)
	}
	for _, m := range n.expected(n.gossip.Members()) {
		if _, votes := out[m.ID]; m.Address.IsValid() && (votes || m.State == cluster.Failed || slices.Contains(doubted, m.ID)) {
			out[m.ID] = m.Address
		}
	}
	return out
}

// mayBeLost reports whether voters were asked, and nothing showed that it is this host which is cut off. The driver may wait for
// the error that needs this, so it takes what the lookout found last.
func (n *instance) mayBeLost(voters []cluster.HostID) bool {
	signs := n.lookout.Signs()
	return !n.wasCutOff.Load() && len(n.linkProblems()) == 0 && !slices.ContainsFunc(voters, func(id cluster.HostID) bool {
		sign, asked := signs.Hosts[id]
		return !asked || sign.NoWay()
	})
}

func (s clusterFacts) problems() []problem.Problem {
	switch s.ledger.Refused { // all else comes of these
	case cluster.Forgotten:
		return append(s.own, problem.New(problem.Removed, problem.Facts{Seen: s.ledger.Seen}))
	case cluster.Clone:
		return append(s.own, problem.New(problem.Copied, problem.Facts{Seen: s.ledger.Seen}))
	}
	cut, routes, refusals := s.lostOthers(), s.routeProblems(), s.refusalProblems()
	out := slices.Concat(cut, routes, refusals, s.hostProblems(slices.Concat(routes, refusals)), s.registryProblems(len(cut) > 0), s.lagProblems())
	if s.gossip.Alone != nil && len(s.expected) == 0 && len(refusals) == 0 {
		out = append(out, problem.New(problem.JoinSilent, problem.Facts{Seen: s.gossip.Alone.Error()}))
	}
	out = append(out, report.ReplacedHosts(s.registry, s.self)...)
	return append(out, report.Namesakes(s.registry, s.members)...)
}

// sign returns that of a member, unless gossip has met it again since.
func (s clusterFacts) sign(m cluster.Member) (underlay.Sign, bool) {
	sign, ok := s.signs.Hosts[m.ID]
	if !ok || m.State == cluster.Alive && m.Since.After(sign.At) {
		return underlay.Sign{}, false
	}
	return sign, true
}

// lostOthers lists what shows that it is this host which has lost the others.
func (s clusterFacts) lostOthers() []problem.Problem {
	out := slices.Clone(s.own)
	if router := s.silentRouter(); router.IP.IsValid() {
		out = append(out, problem.New(problem.RouterSilent, problem.Facts{Link: router.Dev, Address: router.IP.String()}))
	}
	if s.alone() {
		out = append(out, problem.New(problem.Alone, problem.Facts{Port: fmt.Sprintf("TCP and UDP port %d", s.port)}))
	}
	return out
}

// silentRouter is, while no host answers, that of the default route or the one on the way to several hosts that are all there are.
func (s clusterFacts) silentRouter() kernel.Nearby {
	routers := map[kernel.Nearby]bool{}
	for _, m := range s.expected {
		sign, asked := s.sign(m)
		if sign.Life != underlay.NoSign || !asked && m.State == cluster.Alive && !s.unheard {
			return kernel.Nearby{}
		}
		if asked {
			routers[sign.Router] = true
		}
	}
	if all := slices.Collect(maps.Keys(routers)); len(all) == 1 && all[0].IP.IsValid() && len(s.expected) > 1 {
		return all[0]
	}
	return s.signs.Router
}

// fewHosts may well be off at the same time. If more are silent, it is rather this one.
const fewHosts = 2

// alone reports whether nobody answers, and the others seem to run.
func (s clusterFacts) alone() bool {
	if !s.unheard {
		return false
	}
	likely, noWay := len(s.expected) > fewHosts, true
	for _, m := range s.expected {
		sign, _ := s.sign(m)
		switch sign.Life {
		case underlay.Shut, underlay.Refuses, underlay.Replaced:
			return false // packets pass
		case underlay.InLAN, underlay.Pings, underlay.Answers:
			likely = true
		}
		noWay = noWay && sign.NoWay()
	}
	return likely && !noWay
}

// routeProblems lists the hosts to which this one has no way, by the router that is in it.
func (s clusterFacts) routeProblems() (out []problem.Problem) {
	var routers []kernel.Nearby // zero: there is no route
	behind := map[kernel.Nearby][]cluster.Member{}
	for _, m := range s.expected {
		if sign, _ := s.sign(m); sign.NoWay() {
			if behind[sign.Router] == nil {
				routers = append(routers, sign.Router)
			}
			behind[sign.Router] = append(behind[sign.Router], m)
		}
	}
	for _, router := range routers {
		var hosts []problem.Host
		for _, m := range behind[router] {
			hosts = append(hosts, problem.Host{ID: m.ID, Name: m.Info.Name})
		}
		if to := behind[router][0].Address.Addr(); router.IP.IsValid() {
			out = append(out, problem.New(problem.RouteDead, problem.Facts{Hosts: hosts, Address: router.IP.String(), Words: problem.Words{"to": to}}))
		} else {
			out = append(out, problem.New(problem.RouteMissing, problem.Facts{Hosts: hosts, Words: problem.Words{"to": to}}))
		}
	}
	return out
}

// hostProblems lists the hosts that failed, by what is left of them, but for those that other problems tell of.
func (s clusterFacts) hostProblems(told []problem.Problem) (out []problem.Problem) {
	var off, shut, filtered, answering []cluster.Member
	for _, m := range s.expected {
		switch sign, _ := s.sign(m); {
		case m.State != cluster.Failed, slices.ContainsFunc(told, func(p problem.Problem) bool { return p.About(m.ID) }):
		case sign.Life == underlay.Shut:
			shut = append(shut, m)
		case sign.Life == underlay.Pings:
			filtered = append(filtered, m)
		case sign.Life == underlay.Answers, sign.Life == underlay.Refuses:
			answering = append(answering, m)
		default:
			off = append(off, m)
		}
	}
	for _, o := range outages(off) {
		out = append(out, problem.New(problem.HostOff, problem.Facts{Hosts: o.Hosts, Since: o.Since}))
	}
	for _, o := range outages(shut) {
		out = append(out, problem.New(problem.PluginOff, problem.Facts{Hosts: o.Hosts, Since: o.Since}))
	}
	for _, o := range outages(filtered) {
		out = append(out, problem.New(problem.HostFiltered, problem.Facts{Hosts: o.Hosts, Since: o.Since, Port: strconv.Itoa(int(s.port))}))
	}
	for _, o := range outages(answering) {
		out = append(out, problem.New(problem.GossipSilent, problem.Facts{Hosts: o.Hosts, Since: o.Since, Port: strconv.Itoa(int(s.port))}))
	}
	return out
}

// together is how far apart gossip notices hosts that failed for one reason.
const together = time.Minute

// outage is hosts that failed at the same time, as a rack without power does.
type outage struct {
	Hosts []problem.Host // by name
	Since time.Time
}

// outages lists the members that do not answer, the earliest first.
func outages(members []cluster.Member) (out []outage) {
	failed := slices.DeleteFunc(slices.Clone(members), func(m cluster.Member) bool { return m.State != cluster.Failed })
	slices.SortFunc(failed, func(a, b cluster.Member) int { return a.Since.Compare(b.Since) })
	for len(failed) > 0 {
		o := outage{Since: failed[0].Since}
		for last := o.Since; len(failed) > 0 && failed[0].Since.Sub(last) <= together; failed = failed[1:] {
			last = failed[0].Since
			o.Hosts = append(o.Hosts, problem.Host{ID: failed[0].ID, Name: failed[0].Info.Name})
		}
		slices.SortFunc(o.Hosts, func(a, b problem.Host) int { return strings.Compare(a.Name, b.Name) })
		out = append(out, o)
	}
	return out
}

// registryProblems says what keeps this host from the registry. cut says that it is cut off itself.
func (s clusterFacts) registryProblems(cut bool) []problem.Problem {
	var p problem.Problem
	switch seen := s.ledger.Seen; s.ledger.Trouble {
	case ledger.Well, ledger.Rivalled, ledger.Lagging: // see refusalProblems and lagProblems
		return nil
	case ledger.Unsaved:
		p = problem.New(problem.RegistryUnsaved, problem.Facts{Seen: seen})
	case ledger.Stranded:
		p = problem.New(problem.Stranded, problem.Facts{Seen: seen})
	case ledger.Unjoined:
		p = problem.New(problem.NotJoined, problem.Facts{Seen: seen})
	case ledger.Unadmitted:
		if s.ledger.Refused != cluster.NameTaken {
			p = problem.New(problem.NotAdmitted, problem.Facts{Seen: seen})
		} else {
			p = problem.New(problem.NameTwice, problem.Facts{Subject: s.name, Seen: s.namesake() + " and this host"})
		}
	case ledger.NoQuorum:
		missing, lost := s.missingVoters()
		if q := s.ledger.Quorum; !cut && len(lost) > q.Voters-q.Needed {
			p = problem.New(problem.VotersAway, problem.Facts{Hosts: lost, Since: s.ledger.Away, Seen: seen, Words: problem.Words{"voters": cluster.Listed(namesOf(lost))}})
		} else {
			p = problem.New(problem.RegistryAway, problem.Facts{Hosts: missing, Since: s.ledger.Away, Seen: seen})
		}
	case ledger.Unserved:
		missing, _ := s.missingVoters() // the leader among them, if only the way there is cut
		p = problem.New(problem.RegistryAway, problem.Facts{Hosts: missing, Since: s.ledger.Away, Seen: seen})
	}
	return []problem.Problem{p}
}

// lagProblems reports a copy of the cluster state that is behind the leader's.
func (s clusterFacts) lagProblems() []problem.Problem {
	if s.ledger.Behind.IsZero() {
		return nil
	}
	seen := fmt.Sprintf("index %d of %d", s.ledger.Index, s.ledger.LeaderIndex)
	return []problem.Problem{problem.New(problem.RegistryBehind, problem.Facts{Since: s.ledger.Behind, Seen: seen})}
}

// namesake describes the host that the cluster knows by the name of this one.
func (s clusterFacts) namesake() string {
	for _, h := range s.registry.Hosts {
		if h.Name == s.name && h.ID != s.self && !h.Tombstone {
			return fmt.Sprintf("%s (%s)", h.ID.Short(), h.Address.Addr())
		}
	}
	return "a member"
}

// missingVoters lists the others that serve no log, and those of them that may be lost, as far as this host has asked them.
func (s clusterFacts) missingVoters() (missing, lost []problem.Host) {
	for _, v := range s.ledger.Missing() {
		if v.Host == s.self {
			continue
		}
		h := problem.Host{ID: v.Host, Name: v.Name}
		missing = append(missing, h)
		if sign, asked := s.signs.Hosts[v.Host]; asked && !sign.NoWay() && sign.Life != underlay.Answers && sign.Life != underlay.Refuses {
			lost = append(lost, h)
		}
	}
	slices.SortFunc(missing, byName)
	slices.SortFunc(lost, byName)
	return missing, lost
}

func namesOf(hosts []problem.Host) (out []string) {
	for _, h := range hosts {
		out = append(out, h.Name)
	}
	return out
}

func byName(a, b problem.Host) int { return cmp.Compare(a.Name, b.Name) }
