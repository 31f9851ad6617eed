package update

import (
	"context"
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/sirupsen/logrus/hooks/test"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// site is a cluster of the hosts a, b and c, whose network app has only the option encrypt.
type site struct {
	Updates
	state *cluster.State
	hosts map[cluster.HostID]*Coordinator
	lost  map[string]string // by value of encrypt, the directions that do not work, as in "ab ba"
}

func newSite() *site {
	app := cluster.Network{
		ID: 1, Pools: []cluster.PoolKey{{Prefix: netip.MustParsePrefix("10.1.0.0/16")}}, Def: cluster.Definition{Encrypt: "off"},
		Shared: &cluster.Shared{ID: "id", Template: cluster.Template{Name: "app"}},
	}
	state := &cluster.State{Index: 1, Version: cluster.UpdateVersion, Networks: map[uint32]cluster.Network{1: app}, Hosts: map[cluster.HostID]cluster.Host{}}

	s := &site{state: state, hosts: map[cluster.HostID]*Coordinator{}}
	s.restart("a", "b", "c")

	return s
}

func (s *site) restart(hosts ...cluster.HostID) {
	log, _ := test.NewNullLogger()

	for _, id := range hosts {
		s.state.Hosts[id] = cluster.Host{ID: id}
		s.hosts[id] = &Coordinator{
			Host: Host{
				Self: id, Ledger: siteLedger{s}, Driver: siteHost{}, Updates: s, Traffic: siteHost{site: s, self: id},
				Connected:    func() map[uint32][]uint32 { return nil },
				ConfirmsLost: func(_, _ cluster.Network) bool { return false },
			},
			Call: s.call, Streams: s.streams, Log: log,
		}
	}
}

func (s *site) streams() (out []cluster.Stream) {
	for id := range s.hosts {
		out = append(out, cluster.Stream{Owner: id, Records: map[cluster.RecordKey]cluster.Record{{Network: 1, Endpoint: cluster.EndpointID{1}}: {}}})
	}

	return out
}

func (s *site) call(ctx context.Context, host cluster.HostID, method string, req, resp any) error {
	var answer any
	if method == trafficMethod {
		answer, _ = s.hosts[host].testTraffic(ctx, "", req.(trafficRequest))
	} else {
		answer = s.hosts[host].answer(ctx, method, req.(request))
	}

	text, _ := json.Marshal(answer)

	return json.Unmarshal(text, resp)
}

func (s *site) Draft(n cluster.Network, set, _ []string) (driver.Draft, error) {
	draft := driver.Draft{Command: cluster.UpdateShared{Revision: n.Shared.Revision, Def: cluster.Definition{Encrypt: set[0]}}}
	if set[0] != n.Def.Encrypt {
		draft.Changes = []driver.OptionChange{{Option: "encrypt", Old: n.Def.Encrypt, New: set[0]}}
	}

	return draft, nil
}

func (s *site) Check(context.Context, cluster.Network, cluster.Network) (driver.UpdateCheck, error) {
	return driver.UpdateCheck{}, nil
}

type siteLedger struct{ *site }

func (l siteLedger) State() *cluster.State               { return l.state }
func (l siteLedger) Sync(context.Context) error          { return nil }
func (l siteLedger) Await(context.Context, uint64) error { return nil }

func (l siteLedger) Propose(_ context.Context, c cluster.Command) (cluster.Result, error) {
	l.state.Index++
	l.state.Networks[1] = c.UpdateShared.ApplyTo(l.state.Networks[1], l.state.Index)

	return cluster.Result{Index: l.state.Index}, nil
}

type siteHost struct {
	Driver
	site *site
	self cluster.HostID
}

func (h siteHost) DockerNetworks() []driver.DockerNetwork { return nil }

func (h siteHost) TestNetwork(_ context.Context, peer cluster.HostID, _ uint32) (out []report.Delivery, _ error) {
	for from, to := range map[cluster.HostID]cluster.HostID{h.self: peer, peer: h.self} {
		d := report.Delivery{Direction: report.Direction{FromHost: from, ToHost: to, FromNetwork: 1, ToNetwork: 1}, Outcome: report.Arrived}
		if strings.Contains(h.site.lost[h.site.state.Networks[1].Def.Encrypt], string(from+to)) {
			d.Outcome = report.LostAll
		}

		out = append(out, d)
	}

	return out, nil
}

// update makes the requests of the command, and describes the result.
func (s *site) update(t *testing.T, on cluster.HostID, encrypt string, isInterrupted bool) string {
	res, err := s.hosts[on].Update(t.Context(), report.UpdateRequest{Network: "app", Set: []string{encrypt}})
	if err != nil {
		t.Fatal(err)
	}
	if isInterrupted {
		return ""
	}

	req := report.VerifyRequest{SharedState: res.Await.SharedState, Working: res.Working}
	if len(res.Changes) > 0 {
		req.LostBefore = res.LostBefore
	}

	tested, err := s.hosts[on].Verify(t.Context(), req)
	if err != nil {
		t.Fatal(err)
	}

	var words []string
	for name, list := range map[string][]report.Delivery{"before": res.LostBefore, "lost": tested.Lost, "returned": tested.Returned, "still": tested.StillLost} {
		for _, d := range list {
			words = append(words, fmt.Sprintf("%s:%s%s", name, string(d.FromHost), string(d.ToHost)))
		}
	}

	if len(tested.Lost) > 0 {
		words = append(words, "undo:"+strings.TrimPrefix(res.Undo, "isthmus networks update app "))
	}
	if res.CauseUnknown {
		words = append(words, "unknown")
	}

	slices.Sort(words)

	return strings.Join(words, " ")
}

func TestRepeatedUpdate(t *testing.T) {
	type step struct {
		restart       []cluster.HostID
		on            cluster.HostID
		encrypt, lost string // lost contains the directions that do not work with encryption
		isInterrupted bool
		want          string
	}

	const cut = "before:ca lost:ab undo:encrypt=off"

	// The traffic from c to a never works.
	fails := step{on: "a", encrypt: "wireguard", lost: "ab", want: "before:ca lost:ab still:ca undo:encrypt=off"}
	repeat := func(on cluster.HostID, lost, want string, restart ...cluster.HostID) step {
		return step{restart: restart, on: on, encrypt: "wireguard", lost: lost, want: want}
	}

	for name, steps := range map[string][]step{
		"same host":          {fails, repeat("a", "ab", cut), repeat("a", "ab", cut)},
		"other host":         {fails, repeat("c", "ab", cut)},
		"one restart":        {fails, repeat("a", "ab", cut, "a")},
		"rolling restart":    {fails, repeat("c", "ab", cut, "a"), repeat("c", "ab", cut, "b", "c")},
		"all restart":        {fails, repeat("a", "ab", "before:ab before:ca unknown", "a", "b", "c")},
		"interrupted":        {{on: "a", encrypt: "wireguard", isInterrupted: true}, repeat("b", "ab", cut)},
		"undo":               {fails, {on: "b", encrypt: "off", lost: "ab", want: "before:ab before:ca returned:ab still:ca"}},
		"repaired":           {fails, repeat("c", "", "before:ca"), repeat("a", "ab", "before:ab before:ca")},
		"loss after success": {repeat("a", "", "before:ca still:ca"), repeat("b", "ab", "before:ab before:ca")},
		"never updated":      {{on: "a", encrypt: "off", want: "before:ca"}},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := newSite()

			for i, c := range steps {
				s.restart(c.restart...)
				s.lost = map[string]string{"off": "ca", "wireguard": "ca " + c.lost}

				if got := s.update(t, c.on, c.encrypt, c.isInterrupted); got != c.want {
					t.Errorf("%s, step %d: got %q, want %q", name, i+1, got, c.want)
				}
			}
		})
	}
}
