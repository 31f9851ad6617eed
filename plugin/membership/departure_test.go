package membership

import (
	"context"
	"errors"
	"net/netip"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/sirupsen/logrus/hooks/test"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
)

var errStep = errors.New("the step failed")

// steps records the calls of a Departure that change something.
type steps struct {
	done    []string
	failing string
}

func (s *steps) do(name string) error {
	s.done = append(s.done, name)
	if name == s.failing {
		return errStep
	}

	return nil
}

type fakeLedger struct {
	Ledger
	*steps
	status ledger.Status
}

func (fakeLedger) ID() cluster.ID                { return "cluster" }
func (fakeLedger) State() *cluster.State         { return &cluster.State{} }
func (fakeLedger) Members() []netip.AddrPort     { return nil }
func (l fakeLedger) Status() ledger.Status       { return l.status }
func (l fakeLedger) Leave(context.Context) error { return l.do("membership") }

type fakeGossip struct {
	Gossip
	*steps
}

func (g fakeGossip) Leave(context.Context) error { return g.do("announce") }

type fakeIPAM struct {
	IPAM
	*steps
}

func (i fakeIPAM) Leave(context.Context) error { return i.do("addresses") }

type fakeDriver struct {
	Driver
	containers int
}

func (d fakeDriver) AttachedContainers(context.Context) int { return d.containers }
func (fakeDriver) HeldNetworks() []driver.HeldNetwork       { return nil }
func (fakeDriver) SharedNetworks() []string                 { return nil }

type fakeEverywhere struct{ *steps }

func (fakeEverywhere) LocalNetworks() []string                    { return nil }
func (e fakeEverywhere) Withdraw(context.Context, []string) error { return e.do("networks") }

func (e fakeEverywhere) Pause(context.Context) (func(), error) {
	return func() { e.do("resume") }, e.do("pause")
}

// A host keeps its identity and gets its shared networks back unless the cluster has removed it.
func TestLeaveSteps(t *testing.T) {
	const all = "pause networks dhcp addresses membership routes announce stop"

	for name, c := range map[string]struct {
		containers int
		noQuorum   bool
		failing    string
		want       string
	}{
		"success":             {want: all},
		"attached container":  {containers: 1},
		"no quorum":           {noQuorum: true},
		"Docker fails":        {failing: "networks", want: "pause networks resume"},
		"ipam fails":          {failing: "addresses", want: "pause networks dhcp addresses resume"},
		"the cluster refuses": {failing: "membership", want: "pause networks dhcp addresses membership resume"},
		"gossip fails":        {failing: "announce", want: all},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := &steps{failing: c.failing}
			log, _ := test.NewNullLogger()
			d := Departure{
				State:          t.TempDir(),
				Ledger:         fakeLedger{steps: s, status: ledger.Status{Reachable: !c.noQuorum, Fresh: true}},
				Gossip:         fakeGossip{steps: s},
				Driver:         fakeDriver{containers: c.containers},
				IPAM:           fakeIPAM{steps: s},
				Everywhere:     fakeEverywhere{s},
				ReleaseDHCP:    func(context.Context) { s.do("dhcp") },
				WithdrawRoutes: func() { s.do("routes") },
				Stop:           func(error) { s.do("stop") },
				Log:            log,
			}

			err := d.Leave(t.Context())

			got := strings.Join(s.done, " ")
			if got != c.want || (err == nil) != (c.want == all) {
				t.Errorf("%s: steps %q and error %v, want steps %q", name, got, err, c.want)
			}
		})
	}
}
