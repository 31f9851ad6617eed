package nft_test

import (
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/nft"
)

func TestRenderTransit(t *testing.T) {
	state := kernel.State{}
	state.Put(kernel.Guard{Rule: kernel.DropTransit4, Dev: "eth0"}, kernel.Guard{Rule: kernel.DropTransit6, Dev: kernel.AllLinks},
		kernel.Guard{Rule: kernel.KnownBridge, Dev: "br0"})

	const want = `	chain forward {
		type filter hook forward priority -310; policy accept;
		meta nfproto ipv6 iifname != "is-*" oifname != "is-*" jump transit comment "drop-transit6 all"
		meta nfproto ipv4 iifname "eth0" oifname != "is-*" jump transit comment "drop-transit4 eth0"
	}
	chain transit {
		iifname "br0" oifname "br0" return comment "known-bridge br0"
		meta iifkind "bridge" iifname != @bridges return
		meta oifkind "bridge" oifname != @bridges return
		counter drop
	}
`
	if got := nft.Render(state); !strings.Contains(got, want) {
		t.Errorf("got\n%swant\n%s", got, want)
	}
}
