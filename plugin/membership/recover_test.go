package membership

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/plugin/diagnosis"
)

// fakeConnectivity reports signs of life until a given time.
type fakeConnectivity struct {
	underlay, life error
	until          time.Time
}

func (c fakeConnectivity) CheckUnderlay() error { return c.underlay }

func (c fakeConnectivity) CheckLost(context.Context, []ledger.Server) error {
	if time.Now().Before(c.until) {
		return c.life
	}

	return nil
}

func TestRecoveryGuard(t *testing.T) {
	responds := errors.New("host2 responds")
	inGossip := diagnosis.GossipAliveError{Hosts: []string{"host2"}}

	for name, c := range map[string]struct {
		underlay, life error
		lasts          time.Duration
		force, dryRun  bool
		wantError      string
	}{
		"lost":            {},
		"dry run":         {dryRun: true},
		"isolated":        {underlay: errors.New("eth0 is down"), wantError: "eth0 is down. Nothing was changed"},
		"running":         {life: responds, lasts: time.Second, wantError: "host2 responds. Nothing was changed"},
		"forced":          {life: responds, lasts: time.Hour, force: true},
		"just failed":     {life: inGossip, lasts: gossipWaitTimeout / 2},
		"alive in gossip": {life: inGossip, lasts: time.Hour, wantError: "gossip still reports host2"},
	} {
		synctest.Test(t, func(t *testing.T) {
			r := Recovery{Connectivity: fakeConnectivity{c.underlay, c.life, time.Now().Add(c.lasts)}}

			rebuilt := false
			rebuild := func(ctx context.Context, guard ledger.Guard) (_ ledger.Report, err error) {
				if guard != nil {
					err = guard(ctx, []ledger.Server{{Name: "host2"}})
				}
				rebuilt = err == nil

				return ledger.Report{}, err
			}

			var err error
			if c.dryRun {
				_, err = r.DryRun(t.Context(), rebuild)
			} else {
				_, err = r.Run(t.Context(), rebuild, c.force)
			}

			if !strings.Contains(fmt.Sprint(err), cmp.Or(c.wantError, "<nil>")) {
				t.Errorf("%s: error %v, want %q", name, err, c.wantError)
			}
			if want := c.wantError == "" && !c.dryRun; rebuilt != want {
				t.Errorf("%s: rebuilt is %v, want %v", name, rebuilt, want)
			}
		})
	}
}
