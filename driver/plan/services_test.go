package plan

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/vip"
)

func TestServiceNoticesStayShort(t *testing.T) {
	s := &Segment{}
	s.Pools = []cluster.PoolKey{{Prefix: netip.MustParsePrefix("10.0.0.0/16")}}
	s.Services = "db=10.0.0.9 web=10.0.0.8"

	options := []vip.Options{"", s.Services, "db=10.0.0.9", "web=10.0.0.7"}
	for i := range 1000 {
		record := cluster.Record{ServiceDigest: options[i%len(options)].Digest()}
		s.Remotes = append(s.Remotes, newRemote(record, cluster.HostID(fmt.Sprint("host", i)), netip.Addr{}))
	}

	got := Input{}.ServiceNotices(slices.Repeat([]*Segment{s}, 20))
	if len(got) != maxServiceNotices+1 || !strings.Contains(got[0], "and 245 others, which affects web.") {
		t.Errorf("got the notices %q", got)
	}
}
