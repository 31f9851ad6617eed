package underlay

import (
	"context"
	"errors"
	"net/netip"
	"reflect"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/sirupsen/logrus/hooks/test"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/kerneltest"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/config"
)

// errBound is the result for a host that does not answer. It also marks test cases in which this host has unencrypted
// networks.
var errBound = errors.New("away")

type fakeInstance struct {
	now     kernel.UnderlayLink
	members []cluster.Member
	entries []netip.AddrPort
	bound   bool
	noLink  bool
	door    transport.PortState
	who     cluster.HostID

	seen    func(to, own netip.AddrPort) (ObservedAddr, error)
	reaches func(from netip.Addr, to netip.AddrPort) bool
	rival   func() (cluster.MAC, error)
}

func (n fakeInstance) Now() kernel.UnderlayLink                   { return n.now }
func (n fakeInstance) HasLink() bool                              { return !n.noLink }
func (n fakeInstance) Members() []cluster.Member                  { return n.members }
func (n fakeInstance) JoinAddrs(context.Context) []netip.AddrPort { return slices.Clone(n.entries) }
func (n fakeInstance) NeedsOwnAddress() bool                      { return n.bound }

func (n fakeInstance) QueryObservedAddr(_ context.Context, to, own netip.AddrPort) (ObservedAddr, error) {
	return n.seen(to, own)
}

func (n fakeInstance) Reaches(_ context.Context, from netip.Addr, to netip.AddrPort) bool {
	return n.reaches(from, to)
}

func (n fakeInstance) CheckPort(context.Context, netip.AddrPort) (transport.PortState, cluster.HostID) {
	return n.door, n.who
}

func (n fakeInstance) FindDuplicate(context.Context, kernel.UnderlayLink) (cluster.MAC, error) {
	return n.rival()
}

// TestNATDetectorBacksOff checks that a directly reachable host queries only one host, and queries several again as
// soon as that host cannot connect.
func TestNATDetectorBacksOff(t *testing.T) {
	log, _ := test.NewNullLogger()
	asked, reached := 0, true
	w := NATDetector{Log: log, Instance: fakeInstance{
		now: kernel.UnderlayLink{Addr: netip.MustParseAddr("192.168.1.5")}, entries: make([]netip.AddrPort, 3),
		seen: func(_, _ netip.AddrPort) (ObservedAddr, error) {
			asked++
			return ObservedAddr{Reached: reached}, nil
		},
	}}
	for i, want := range []int{3, 1, 1, 1, 3} {
		asked, reached = 0, i != 3
		if w.check(t.Context()); asked != want {
			t.Errorf("look %d asks %d hosts, want %d", i, asked, want)
		}
	}
}

// TestNATDetector checks when a host switches to relays, and when it switches back.
func TestNATDetector(t *testing.T) {
	own, router := netip.MustParseAddr("192.168.1.5"), netip.MustParseAddr("203.0.113.1")
	direct := kernel.UnderlayLink{Name: "eth0", MTU: 1500, Addr: own}
	relayed := kernel.UnderlayLink{Name: "eth0", MTU: 1500, Addr: cluster.RelayedAddr("self"), Inside: own, Router: router, Forwarded: true}
	well, translated := ObservedAddr{From: own, Reached: true}, ObservedAddr{From: router}
	member := func(last byte, relays bool) cluster.Member {
		a := netip.AddrFrom4([4]byte{192, 0, 2, last})
		return cluster.Member{ID: cluster.HostID(a.String()), State: cluster.Alive, Address: netip.AddrPortFrom(a, 7950), Info: cluster.HostInfo{Relays: relays}}
	}
	for _, c := range []struct {
		name    string
		is      kernel.UnderlayLink
		off     bool
		answers []any // a reply or an error for host 1, host 2 and so on
		looks   int
		want    *kernel.UnderlayLink
		done    bool
	}{
		{"nothing in between", direct, false, []any{well, well}, 1, nil, true},
		{"one cannot connect", direct, false, []any{well, translated}, 4, &relayed, true},
		{"one could not connect for a moment", direct, false, []any{well, translated}, 3, nil, false},
		{"one cannot connect, and there are other networks", direct, false, []any{translated, errBound}, 9, nil, true},
		{"the router forwards", direct, false, []any{ObservedAddr{From: router, Reached: true}}, 1, nil, true},
		{"nobody answers", direct, false, []any{errors.New("away")}, 1, nil, false},
		{"the user says how", direct, true, []any{translated}, 1, nil, true},
		{"a public address", kernel.UnderlayLink{Addr: netip.MustParseAddr("192.0.2.99")}, false, []any{translated}, 1, nil, true},
		{"as before", relayed, false, []any{translated}, 3, nil, true},
		{"another router", kernel.UnderlayLink{Name: "eth0", MTU: 1500, Addr: relayed.Addr, Inside: own, Router: own, Forwarded: true}, false, []any{translated}, 1, &relayed, true},
		{"reached once", relayed, false, []any{well, well}, 1, nil, true},
		{"reached again", relayed, false, []any{well, well}, 2, &direct, true},
		{"reached by some", relayed, false, []any{well, translated}, 3, nil, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			log, _ := test.NewNullLogger()
			var members []cluster.Member
			for i := range c.answers {
				members = append(members, member(byte(i+1), true))
			}
			members = append(members, member(200, false)) // must not be queried
			var moved *kernel.UnderlayLink
			w := NATDetector{
				Self: "self", Port: 7950, Off: c.off, Log: log,
				Instance: fakeInstance{now: c.is, members: members, bound: slices.Contains(c.answers, any(errBound)), seen: func(to, from netip.AddrPort) (ObservedAddr, error) {
					if from != netip.AddrPortFrom(own, 7950) {
						t.Errorf("it says that it is %s", from)
					}
					switch answer := c.answers[to.Addr().As4()[3]-1].(type) {
					case ObservedAddr:
						return answer, nil
					default:
						return ObservedAddr{}, answer.(error)
					}
				}},
				Moved: func(u kernel.UnderlayLink) { moved = &u },
			}
			done := false
			for range c.looks {
				done = w.check(t.Context())
			}
			if !reflect.DeepEqual(moved, c.want) || done != c.done {
				t.Errorf("it goes on as %+v, want %+v; %v", moved, c.want, done)
			}
		})
	}
}

// TestNATDetectorConcurrent runs a periodic check while the check before joining is still waiting for a reply. It
// relies on the race detector.
func TestNATDetectorConcurrent(t *testing.T) {
	log, _ := test.NewNullLogger()
	w := NATDetector{Log: log, Instance: fakeInstance{now: kernel.UnderlayLink{Addr: netip.MustParseAddr("192.168.1.5")}}}
	var both sync.WaitGroup
	both.Go(func() { w.DetectBeforeJoin(t.Context(), true) })
	both.Go(func() { w.check(t.Context()) })
	both.Wait()
}

// TestRelayedUnderlay checks that a relayed host keeps its cluster address when it moves to another network, until the
// user sets ADVERTISE.
func TestRelayedUnderlay(t *testing.T) {
	k := kerneltest.New()
	here := kernel.UnderlayLink{Name: "eth0", MTU: 1400, Addr: netip.MustParseAddr("192.168.7.9")}
	k.SetUnderlayLink(here)
	was := kernel.UnderlayLink{
		Name: "eth0", MTU: 1500, Addr: cluster.RelayedAddr("self"), Inside: netip.MustParseAddr("192.168.1.5"), Router: netip.MustParseAddr("203.0.113.1"), Forwarded: true,
	}
	want := was
	want.MTU, want.Inside = here.MTU, here.Addr
	if u, err := Find(t.Context(), k, config.Advertise{}, was); err != nil || u != want {
		t.Errorf("%+v, %v", u, err)
	}
	if u, err := Find(t.Context(), k, config.Advertise{Addr: netip.MustParseAddr("203.0.113.1")}, was); err != nil || u.Relayed() || !u.Forwarded {
		t.Errorf("with ADVERTISE: %+v, %v", u, err)
	}
}

// TestRelayRoutes checks that two hosts behind the same NAT router need no relay, and that hosts behind different
// routers do.
func TestRelayRoutes(t *testing.T) {
	home, office := netip.MustParseAddr("203.0.113.1"), netip.MustParseAddr("203.0.113.2")
	inside := netip.MustParseAddr("192.168.1.5")
	at := func(id cluster.HostID, router netip.Addr) cluster.Member {
		return cluster.Member{ID: id, State: cluster.Alive, Address: netip.AddrPortFrom(cluster.RelayedAddr(id), 7950), Info: cluster.HostInfo{Router: router, PrivateAddr: inside}}
	}
	public := cluster.Member{ID: "public", State: cluster.Alive, Address: netip.MustParseAddrPort("192.0.2.1:7950"), Info: cluster.HostInfo{Relays: true}}
	members := []cluster.Member{at("self", home), at("near", home), at("far", office), public}
	by := []netip.AddrPort{public.Address}
	want := map[netip.Addr]transport.RelayRoutes{
		cluster.RelayedAddr("near"): {Local: netip.AddrPortFrom(inside, 7950), Relays: by},
		cluster.RelayedAddr("far"):  {Relays: by},
	}
	if got := routesOf("self", members); !reflect.DeepEqual(got, want) {
		t.Errorf("%+v", got)
	}
	if got := wireGuardRelays("self", members); !reflect.DeepEqual(got, by) {
		t.Errorf("it registers at %v", got)
	}
	if got := wireGuardRelays("self", members[:2]); got != nil {
		t.Errorf("it registers at %v", got)
	}
}

// TestHostProber checks that the strongest sign of life is reported, and that a router is blamed only if the host does
// not respond.
func TestHostProber(t *testing.T) {
	addr := netip.MustParseAddr
	near, far, router := addr("192.0.2.2"), addr("198.51.100.2"), kernel.NeighborAddr{Dev: "eth0", IP: addr("192.0.2.254")}
	for _, c := range []struct {
		name      string
		at        netip.Addr
		state     transport.PortState
		who       cluster.HostID
		deaf      []netip.Addr
		want      ProbeResult
		noDefault bool // the default router does not respond
	}{
		{"it answers", near, transport.PortOpen, "it", []netip.Addr{router.IP}, ProbeResult{Liveness: Responding}, false},
		{"another one does", near, transport.PortOpen, "other", nil, ProbeResult{Liveness: Replaced}, false},
		{"its port is shut", near, transport.PortClosed, "", nil, ProbeResult{Liveness: PortClosed}, false},
		{"it answers ARP", near, transport.PortUnreachable, "", nil, ProbeResult{Liveness: AnswersARP}, false},
		{"it is off", near, transport.PortUnreachable, "", []netip.Addr{near}, ProbeResult{}, false},
		{"all are silent", near, transport.PortUnreachable, "", []netip.Addr{near, router.IP}, ProbeResult{}, true},
		{"it is off behind a router", far, transport.PortUnreachable, "", []netip.Addr{far}, ProbeResult{}, false},
		{"it answers ping", far, transport.PortUnreachable, "", nil, ProbeResult{Liveness: AnswersPing}, false},
		{"the router is off", far, transport.PortUnreachable, "", []netip.Addr{far, router.IP}, ProbeResult{Router: router}, true},
		{"it is the router", router.IP, transport.PortUnreachable, "", []netip.Addr{router.IP}, ProbeResult{}, false},
		{"no route", addr("203.0.113.2"), transport.PortUnreachable, "", nil, ProbeResult{NoRoute: true}, false},
		{"it is reached by relays", cluster.RelayedAddr("aaaaaaaa000000000000000000000000"), transport.PortUnreachable, "", nil, ProbeResult{}, false},
	} {
		k := kerneltest.New()
		for _, to := range []netip.Addr{far, {}} {
			k.SetNextHop(to, kernel.NextHop{Dev: "eth0", Via: router.IP})
		}
		for _, a := range c.deaf {
			k.SetUnanswered(a, true)
		}
		log, _ := test.NewNullLogger()
		signs := HostProber{
			Kernel: k, Log: log, Instance: fakeInstance{now: kernel.UnderlayLink{Name: "eth0", Addr: addr("192.0.2.1")}, door: c.state, who: c.who},
		}.Probe(t.Context(), map[cluster.HostID]netip.AddrPort{"it": netip.AddrPortFrom(c.at, 7950)})
		got := signs.Hosts["it"]
		if got.At = (time.Time{}); got != c.want || (signs.Router == router) != c.noDefault {
			t.Errorf("%s: %+v, silent router %v", c.name, got, signs.Router)
		}
	}
}

// TestLivenessMonitor checks that the monitor is idle while all hosts respond, probes a host while it is suspected, and
// then forgets it.
func TestLivenessMonitor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		looks, asks := make(chan struct{}, 1000), make(chan struct{}, 1000)
		l := &LivenessMonitor{Hosts: fakeMissingHosts{
			missed: func(suspected []cluster.HostID) map[cluster.HostID]netip.AddrPort {
				looks <- struct{}{}
				if slices.Contains(suspected, "it") {
					return map[cluster.HostID]netip.AddrPort{"it": {}}
				}
				return nil
			},
			ask: func(context.Context, map[cluster.HostID]netip.AddrPort) ProbeResults {
				asks <- struct{}{}
				return ProbeResults{Hosts: map[cluster.HostID]ProbeResult{"it": {At: time.Now(), Liveness: PortClosed}}}
			},
			found: func(ProbeResults) {},
		}}
		go l.Run(t.Context(), nil, nil)
		time.Sleep(time.Hour)
		if len(looks) != 1 || len(asks) != 0 {
			t.Errorf("%d looks and %d questions while all is well", len(looks), len(asks))
		}
		l.Suspect("it")
		synctest.Wait()
		if l.Results().Hosts["it"].Liveness != PortClosed {
			t.Errorf("a host is in doubt: %+v", l.Results())
		}
		time.Sleep(time.Hour)
		if len(looks) > 10 || len(asks) != 2 || len(l.Results().Hosts) > 0 {
			t.Errorf("an hour later: %d looks, %d questions, %+v", len(looks), len(asks), l.Results())
		}
	})
}

// fakeMissingHosts implements MissingHosts with functions that the test supplies.
type fakeMissingHosts struct {
	missed func([]cluster.HostID) map[cluster.HostID]netip.AddrPort
	ask    func(context.Context, map[cluster.HostID]netip.AddrPort) ProbeResults
	found  func(ProbeResults)
}

func (s fakeMissingHosts) Unresponsive(suspected []cluster.HostID) map[cluster.HostID]netip.AddrPort {
	return s.missed(suspected)
}
func (s fakeMissingHosts) Probe(ctx context.Context, at map[cluster.HostID]netip.AddrPort) ProbeResults {
	return s.ask(ctx, at)
}
func (s fakeMissingHosts) Observe(signs ProbeResults) { s.found(signs) }

// During an outage of the underlay link, another link may lead to the other hosts through a NAT router.
func TestNoRelaysWithoutLink(t *testing.T) {
	log, _ := test.NewNullLogger()

	for _, noLink := range []bool{false, true} {
		moved := false
		w := NATDetector{Log: log, Moved: func(kernel.UnderlayLink) { moved = true }, Instance: fakeInstance{
			now:     kernel.UnderlayLink{Addr: netip.MustParseAddr("10.0.0.2")},
			entries: []netip.AddrPort{netip.MustParseAddrPort("10.0.0.1:7950")},
			noLink:  noLink,
			seen: func(_, _ netip.AddrPort) (ObservedAddr, error) {
				return ObservedAddr{From: netip.MustParseAddr("192.0.2.2")}, nil
			},
		}}

		for range natConfirmations + 1 {
			w.check(t.Context())
		}

		if moved == noLink {
			t.Errorf("link is down: %t, switched to relays: %t", noLink, moved)
		}
	}
}
