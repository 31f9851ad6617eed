package update

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/plugin/report"
)

const (
	callTimeout   = 10 * time.Second
	stepTimeout   = 7 * time.Second // The reason for a timeout must still reach the caller.
	parallelCalls = 256
)

// answer is the result of one step on one host. A failed call is also an objection.
type answer struct {
	reply
	name     string
	isSilent bool
}

// members returns all hosts, sorted by name. The holders of a network are not enough, because a host creates its copy
// before it registers, and because route_to also affects the hosts of other networks.
func members(state *cluster.State) (out []cluster.HostID) {
	for id, host := range state.Hosts {
		if !host.Tombstone && host.Replaced == "" {
			out = append(out, id)
		}
	}

	slices.SortFunc(out, func(a, b cluster.HostID) int { return strings.Compare(state.HostName(a), state.HostName(b)) })

	return out
}

// ask runs a step on several hosts at once.
func (c *Coordinator) ask(ctx context.Context, method string, req request, hosts ...cluster.HostID) []answer {
	var calls errgroup.Group
	calls.SetLimit(parallelCalls)

	answers := make([]answer, len(hosts))
	for i, host := range hosts {
		calls.Go(func() error {
			answers[i] = c.askHost(ctx, method, req, host)
			return nil
		})
	}

	_ = calls.Wait() // The answers contain the errors.

	return answers
}

func (c *Coordinator) askHost(ctx context.Context, method string, req request, host cluster.HostID) answer {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	a := answer{name: c.Ledger.State().HostName(host)}

	var err error
	if host == c.Self {
		a.reply = c.answer(ctx, method, req)
	} else {
		err = c.Call(ctx, host, method, req, &a.reply)
	}

	switch {
	case errors.Is(err, transport.ErrNoMethod):
		a.reply = reply{Host: host, Objection: "the plugin runs an earlier release; upgrade it first"}
	case err != nil || a.Host != host:
		c.Log.WithError(err).WithField("host", a.name).Debug("a host did not answer a call for a network update")
		a.reply = reply{Host: host, Objection: "the plugin does not respond"}
		a.isSilent = true
	}

	return a
}

// pending returns the hosts that have an objection.
func pending(answers []answer) []report.PendingHost {
	out := []report.PendingHost{}
	for _, a := range answers {
		if a.Objection != "" {
			out = append(out, report.PendingHost{ID: a.Host, Name: a.name, Reason: a.Objection})
		}
	}

	return out
}

// recreated returns the containers that get a new interface.
func recreated(answers []answer) (out []report.HostContainers) {
	for _, a := range answers {
		if len(a.Recreated) > 0 {
			out = append(out, report.HostContainers{ID: a.Host, Name: a.name, Containers: a.Recreated})
		}
	}

	return out
}

// firstObjection returns the first objection with all hosts that have raised it, or nil.
func firstObjection(answers []answer) error {
	hosts := pending(answers)
	if len(hosts) == 0 {
		return nil
	}

	var names []string
	for _, h := range hosts {
		if h.Reason == hosts[0].Reason {
			names = append(names, h.Name)
		}
	}

	return fmt.Errorf("on %s: %s", cluster.FormatList(names), hosts[0].Reason)
}
