//go:build kernel

package enforce

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/google/nftables"
	"github.com/mdlayher/netlink"

	"github.com/isthmus-net/isthmus/internal/policy"
)

// TestLostReplies checks that long lists take effect at once with the socket buffers of an unprivileged LXC container, which
// the kernel's replies overflow.
func TestLostReplies(t *testing.T) {
	const limit = 212992

	r := newRig(t).connect()
	r.enforce(r.endpoint(policy.Lists{To: policy.None}, nil))

	f := r.filters[id]
	f.mu.Lock()
	f.sandbox.Options = []nftables.SockOption{func(socket *netlink.Conn) error {
		return errors.Join(socket.SetReadBuffer(limit), socket.SetWriteBuffer(limit))
	}}
	f.mu.Unlock()

	var entries []string
	for i := range 30 {
		entries = append(entries, fmt.Sprintf("name%d:%d", i, 1000+i))
	}

	list := policy.List(strings.Join(entries, " "))
	table := r.enforce(r.endpoint(policy.Lists{From: list, To: list}, named("name29", "peer", peer4)))

	set := r.container.Sh("timeout 20 nft list set inet %s %s", f.name, table.NameSets("name29")[0])
	if !strings.Contains(set, peer4.String()) {
		t.Errorf("the set lacks its member:\n%s", set)
	}
}
