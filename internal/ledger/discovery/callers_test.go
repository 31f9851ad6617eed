package discovery

import (
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/ledger/bootstrap"
)

// A caller is listed once, after the entries of JOIN, for as long as it keeps querying.
func TestCallers(t *testing.T) {
	c, now := callers{}, time.Unix(0, 0)
	one, two := netip.MustParseAddrPort("192.0.2.1:7950"), netip.MustParseAddrPort("192.0.2.2:7950")
	if !c.add("one", one, now) || c.add("one", one, now) || !c.add("two", two, now) {
		t.Error("add must report exactly the new callers")
	}
	listed := func(at time.Time) (names []string) {
		for _, m := range c.list([]bootstrap.Contact{{Entry: "one", Address: one}}, at) {
			names = append(names, m.Entry)
		}
		return names
	}
	if got := listed(now); !slices.Equal(got, []string{"one", "two"}) {
		t.Errorf("lists %v", got)
	}
	if got := listed(now.Add(callerTTL + 1)); !slices.Equal(got, []string{"one"}) {
		t.Errorf("lists %v long after", got)
	}
	c.add("one", one, now.Add(2*callerTTL))
	if len(c) != 1 {
		t.Errorf("remembers %v", c)
	}
}
