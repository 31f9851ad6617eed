package reconcile

import (
	"maps"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// An interface is reported after foreignLimit reconciles have removed addresses from it, each within foreignMemory of
// the previous one. dhcpcd waits for up to a minute before it assigns another link-local address (RFC 3927).
const (
	foreignLimit  = 3
	foreignMemory = 90 * time.Second
)

// foreignAddresses detects a program that keeps adding addresses to the interfaces of isthmus, which each reconcile
// removes again. It is keyed by interface name.
type foreignAddresses map[string]removals

// removals describes the recent removals of foreign addresses from one interface.
type removals struct {
	count int
	last  time.Time
}

// observe records the addresses that ops remove although the previous plan did not contain them. previous is nil if that
// plan is unknown.
func (f foreignAddresses) observe(now time.Time, previous kernel.State, ops []kernel.Op) {
	maps.DeleteFunc(f, func(_ string, r removals) bool { return now.Sub(r.last) > foreignMemory })

	if previous == nil {
		return
	}

	for _, op := range ops {
		addr, isAddr := op.Object.(kernel.Addr)
		if !isAddr || op.Action != kernel.Remove || previous[addr.Key()] != nil {
			continue
		}

		if r := f[addr.Dev]; !r.last.Equal(now) {
			f[addr.Dev] = removals{count: r.count + 1, last: now}
		}
	}
}

// problems returns one problem for all affected interfaces, because they share the cause.
func (f foreignAddresses) problems() []problem.Problem {
	var links []string
	for link, r := range f {
		if r.count >= foreignLimit {
			links = append(links, link)
		}
	}

	if len(links) == 0 {
		return nil
	}

	slices.Sort(links)
	return []problem.Problem{problem.New(problem.ForeignAddresses, problem.Facts{Seen: cluster.FormatList(links)})}
}
