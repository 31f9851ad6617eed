package diagnosis

import (
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/underlay"
)

// scene is host1's view of a simulated cluster. The first three hosts are voters; in a cluster of two, only host2 is.
type scene struct{ clusterFacts }

var (
	sceneTime   = time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	sceneRouter = kernel.NeighborAddr{Dev: "eth0", IP: netip.MustParseAddr("192.0.2.254")}
)

func sceneHost(i int) cluster.HostID { return cluster.HostID(fmt.Sprint("id", i)) }

func sceneAddr(i int) netip.AddrPort {
	return netip.MustParseAddrPort(fmt.Sprintf("192.0.2.%d:7950", i))
}

func newScene(hosts int) *scene {
	s := &scene{clusterFacts{
		self: sceneHost(1), name: "host1", port: 7950, key: keyLocation{"/etc/isthmus.key", "restart"},
		state: &cluster.State{Hosts: map[cluster.HostID]cluster.Host{}}, liveness: underlay.ProbeResults{Hosts: map[cluster.HostID]underlay.ProbeResult{}},
		ledger: ledger.Status{Cluster: "c1", Reachable: true},
	}}
	for i := 1; i <= hosts; i++ {
		id, name := sceneHost(i), fmt.Sprint("host", i)
		s.state.Hosts[id] = cluster.Host{ID: id, Name: name}
		s.members = append(s.members, cluster.Member{ID: id, Address: sceneAddr(i), State: cluster.Alive, Info: cluster.HostInfo{Name: name}})
		if (hosts == 2 && i == 2) || (hosts > 2 && i <= 3) {
			s.ledger.Voters = append(s.ledger.Voters, ledger.Server{Host: id, Name: name, Suffrage: ledger.Voting, Healthy: true})
		}
	}
	s.expected = s.members[1:]
	s.ledger.Quorum = ledger.Quorum{Voters: len(s.ledger.Voters), Needed: len(s.ledger.Voters)/2 + 1}
	return s
}

// fail marks hosts as failed in gossip and in the ledger, without any liveness results.
func (s *scene) fail(hosts ...int) *scene {
	for _, i := range hosts {
		s.members[i-1].State, s.members[i-1].Since = cluster.Failed, sceneTime
		for j, v := range s.ledger.Voters {
			s.ledger.Voters[j].Healthy = v.Healthy && v.Host != sceneHost(i)
		}
	}
	if q := s.ledger.Quorum; q.Voters-len(s.ledger.Missing()) < q.Needed {
		s.ledger.Reachable, s.ledger.Condition = false, ledger.NoQuorum
	}
	s.noneResponds = len(s.expected) > 1
	for _, m := range s.expected {
		s.noneResponds = s.noneResponds && m.State == cluster.Failed
	}
	return s
}

func (s *scene) probed(result underlay.ProbeResult, hosts ...int) *scene {
	result.At = sceneTime.Add(time.Second)
	for _, i := range hosts {
		s.liveness.Hosts[sceneHost(i)] = result
	}
	return s
}

// down marks hosts as failed and gives them a liveness result.
func (s *scene) down(life underlay.Liveness, hosts ...int) *scene {
	return s.fail(hosts...).probed(underlay.ProbeResult{Liveness: life}, hosts...)
}

// refused records rejected connections in both directions between this host and the given hosts.
func (s *scene) refused(cause transport.Cause, hosts ...int) *scene {
	for _, i := range hosts {
		for _, outgoing := range []bool{true, false} {
			s.refusals = append(s.refusals, transport.Refusal{Time: sceneTime, Peer: sceneAddr(i), Outgoing: outgoing, Cause: cause, Cluster: "c2"})
		}
	}
	return s
}

func (s *scene) with(change func(*clusterFacts)) *scene {
	change(&s.clusterFacts)
	return s
}

func routerDead(s *clusterFacts) { s.liveness.Router = sceneRouter }

func cableOut(s *clusterFacts) {
	s.localProblems = []problem.Problem{
		problem.New(problem.LinkDown, problem.Facts{Link: "eth0", Seen: linkStates[kernel.NoCarrier]}),
		problem.New(problem.AddressLost, problem.Facts{Link: "eth0", Address: "192.0.2.1"}),
	}
}

// TestClusterProblems checks that each failure is attributed to its root cause, and that isthmus recover is suggested
// only on a host that is not isolated itself.
func TestClusterProblems(t *testing.T) {
	const silent = underlay.NoResponse
	for _, c := range []struct {
		name  string
		scene *scene
		want  string // the root causes and their hosts
	}{
		{"all is well", newScene(3), ""},
		{"a host is off", newScene(3).down(silent, 3), "host-off host3"},
		{"a host is off in a cloud", newScene(3).down(underlay.AnswersARP, 3), "host-off host3"},
		{"a host and the default gateway are down", newScene(3).down(silent, 3).with(routerDead), "host-off host3"},
		{"a host was reinstalled", newScene(3).down(underlay.Replaced, 3), "host-replaced host3"},
		{"a host was reinstalled while another is off", newScene(5).down(underlay.Replaced, 4).down(silent, 5), "host-replaced host4, host-off host5"},
		{"a plugin is off", newScene(3).down(underlay.PortClosed, 3), "plugin-off host3"},
		{"a host that gossip misses answers on its port", newScene(3).down(underlay.Responding, 3), "gossip-silent host3"},
		{"a host that gossip misses refuses the handshake", newScene(3).down(underlay.Rejected, 3), "gossip-silent host3"},
		{"a host drops the port", newScene(3).down(underlay.AnswersPing, 3), "host-filtered host3"},
		{"a host and a plugin are off", newScene(5).down(silent, 4).down(underlay.PortClosed, 5), "host-off host4, plugin-off host5"},
		{"the other of two is off", newScene(2).down(silent, 2), "host-off host2, voters-away host2"},
		{"two voters are off", newScene(3).down(silent, 2, 3), "host-off host2 host3, voters-away host2 host3"},
		{"two voters were not asked yet", newScene(3).fail(2, 3), "host-off host2 host3"},
		{"the plugins of all others are off", newScene(4).down(underlay.PortClosed, 2, 3, 4), "plugin-off host2 host3 host4, voters-away host2 host3"},
		{"the cable is out", newScene(3).fail(2, 3).with(cableOut), "link-down"},
		{"the cable is out since they were asked", newScene(2).down(silent, 2).with(cableOut), "link-down"},
		{"the switch passes nothing", newScene(3).down(silent, 2, 3).with(routerDead), "router-silent"},
		{"the router to all is off", newScene(3).fail(2, 3).probed(underlay.ProbeResult{Router: sceneRouter}, 2, 3), "router-silent"},
		{"this host drops the port", newScene(3).down(underlay.AnswersPing, 2, 3), "alone"},
		{"many hosts do not respond", newScene(5).down(silent, 2, 3, 4, 5), "alone"},
		{"a wrong route", newScene(3).probed(underlay.ProbeResult{Router: sceneRouter}, 2), "route-dead host2"},
		{"a wrong route to the only voter", newScene(2).fail(2).probed(underlay.ProbeResult{Router: sceneRouter}, 2), "route-dead host2"},
		{"no route", newScene(3).fail(3).probed(underlay.ProbeResult{NoRoute: true}, 3), "route-missing host3"},
		{"a host is back since it was asked", newScene(3).probed(underlay.ProbeResult{NoRoute: true}, 3).with(func(s *clusterFacts) { s.members[2].Since = sceneTime.Add(time.Minute) }), ""},
		{"another host has a different key", newScene(3).down(underlay.Rejected, 3).refused(transport.OtherKey, 3), "key-differs host3"},
		{"this host has a different key", newScene(3).down(underlay.Rejected, 2, 3).refused(transport.OtherKey, 2, 3), "key-differs"},
		{"the voter of two has another key", newScene(2).down(underlay.Rejected, 2).refused(transport.OtherKey, 2), "key-differs"},
		{"a host with a different key was switched off", newScene(3).down(silent, 3).refused(transport.OtherKey, 3), "host-off host3"},
		{"a non-member has another key", newScene(3).refused(transport.OtherKey, 9), "key-unknown 192.0.2.9"},
		{"another release", newScene(3).down(underlay.Rejected, 3).refused(transport.OtherVersion, 3), "release-differs host3"},
		{"another cluster", newScene(3).refused(transport.OtherCluster, 9).with(func(s *clusterFacts) {
			s.ledger.Condition, s.ledger.Conflicts = ledger.ClusterConflict, []ledger.ConflictingCluster{{Cluster: "c2", Member: "host9"}}
		}), "two-clusters host9"},
		{"a removed host calls", newScene(3).with(func(s *clusterFacts) { s.gossip.Refused = []cluster.HostID{sceneHost(3)} }), "host-removed host3"},
		{"this host was removed", newScene(3).fail(2, 3).with(func(s *clusterFacts) { s.ledger.Refused = cluster.Forgotten }), "removed"},
		{"nobody in JOIN answers", newScene(1).with(func(s *clusterFacts) { s.gossip.JoinError = errors.New("no answer") }), "join-silent"},
	} {
		all := problem.Explain(c.scene.problems())
		causes, _ := problem.Causes(all)
		var got []string
		for _, p := range causes {
			text := string(p.Code)
			for _, h := range p.Hosts {
				text += " " + h.Name
			}
			got = append(got, text)
		}
		if text := strings.Join(got, ", "); text != c.want {
			t.Errorf("%s: %q, want %q", c.name, text, c.want)
		}
		if advised := strings.Contains(fmt.Sprint(all), "isthmus recover"); advised != strings.Contains(c.want, "voters-away") {
			t.Errorf("%s: recover is advised: %t: %v", c.name, advised, all)
		}
	}
}

// TestKeyMismatch checks that both sides blame the same host for a key mismatch, and that it is a fault only on that
// host.
func TestKeyMismatch(t *testing.T) {
	for _, c := range []struct {
		scene       *scene
		odd, member string
		level       problem.Level
	}{
		{newScene(3).down(underlay.Rejected, 3).refused(transport.OtherKey, 3), "host3", "host1", problem.Warning},
		{newScene(3).down(underlay.Rejected, 2, 3).refused(transport.OtherKey, 2, 3), "host1", "host2", problem.Fault},
	} {
		p, _ := problem.Find(c.scene.problems(), problem.KeyDiffers)
		if p.Words["odd"] != c.odd || p.Words["member"] != c.member || p.Level != c.level {
			t.Errorf("%s, a %s; want the key of %s on %s", p, p.Level, c.member, c.odd)
		}
	}
}

// TestVerifyLost checks that host2 and host3 count as lost only if they do not respond although this host has
// connectivity.
func TestVerifyLost(t *testing.T) {
	const silent = underlay.NoResponse
	for _, c := range []struct {
		name  string
		scene *scene
		code  problem.Code // the problem wrapped in the error
		says  string
	}{
		{"both are off", newScene(3).down(silent, 2, 3), "", ""},
		{"all of many are off", newScene(5).down(silent, 2, 3, 4, 5), "", ""},
		{"one was installed anew", newScene(3).down(silent, 2).down(underlay.Replaced, 3), "", ""},
		{"the router is off, and another host answers", newScene(4).down(silent, 2, 3).with(routerDead), "", ""},
		{"a plugin is off", newScene(3).down(silent, 2).down(underlay.PortClosed, 3), "", "host3 is still running"},
		{"one answers ping", newScene(3).down(underlay.AnswersPing, 2).down(silent, 3), "", "host2 is still running"},
		{"one answers ARP", newScene(3).down(underlay.AnswersARP, 2).down(silent, 3), "", "host2 is still running"},
		{"they have another key", newScene(3).down(underlay.Rejected, 2, 3), "", "host2 is still running"},
		{"others hear one", newScene(4).down(silent, 2).probed(underlay.ProbeResult{}, 3), "", "still reports host3 as alive"},
		{"the cable is out", newScene(3).down(silent, 2, 3).with(cableOut), problem.LinkDown, "has lost connectivity"},
		{"the router is silent", newScene(3).down(silent, 2, 3).with(routerDead), problem.RouterSilent, "has lost connectivity"},
		{"the router to one is silent", newScene(4).down(silent, 2, 3).probed(underlay.ProbeResult{Router: sceneRouter}, 3), problem.RouteDead, "has lost connectivity"},
	} {
		err := c.scene.verifyLost(c.scene.ledger.Voters[1:])
		p, _ := errors.AsType[problem.Problem](err)
		if (err == nil) != (c.says == "") || !strings.Contains(fmt.Sprint(err), c.says) || p.Code != c.code {
			t.Errorf("%s: %v, want %q [%s]", c.name, err, c.says, c.code)
		}
	}
}

func TestIsObsolete(t *testing.T) {
	now := time.Now()
	at := netip.MustParseAddrPort
	members := []cluster.Member{
		{State: cluster.Alive, Address: at("10.0.0.2:7950"), Since: now},
		{State: cluster.Failed, Address: at("10.0.0.3:7950"), Since: now},
	}
	for _, c := range []struct {
		what string
		r    transport.Refusal
		want bool
	}{
		{"it was reset, and joined", transport.Refusal{Peer: at("10.0.0.2:41234"), Time: now.Add(-time.Second)}, true},
		{"a second one with its address", transport.Refusal{Peer: at("10.0.0.2:41234"), Time: now.Add(time.Second)}, false},
		{"it failed", transport.Refusal{Peer: at("10.0.0.3:7950"), Time: now.Add(-time.Second)}, false},
		{"a non-member", transport.Refusal{Peer: at("10.0.0.4:7950"), Time: now.Add(-time.Second)}, false},
	} {
		if got := isObsolete(c.r, members); got != c.want {
			t.Errorf("%s: %t", c.what, got)
		}
	}
}

// TestOutages checks that hosts that fail at about the same time form one outage.
func TestOutages(t *testing.T) {
	var members []cluster.Member
	start := time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)
	for i := range 12 {
		members = append(members, cluster.Member{
			State: cluster.Failed, Since: start.Add(time.Duration(i) * 10 * time.Second), Info: cluster.HostInfo{Name: fmt.Sprintf("host%02d", 11-i)},
		})
	}
	members[11].Since = start.Add(time.Hour)
	got := outages(append(members, cluster.Member{State: cluster.Alive}))
	if len(got) != 2 || len(got[0].Hosts) != 11 || got[0].Since != start || got[0].Hosts[0].Name != "host01" ||
		len(got[1].Hosts) != 1 || got[1].Since != members[11].Since {
		t.Errorf("%v", got)
	}
}
