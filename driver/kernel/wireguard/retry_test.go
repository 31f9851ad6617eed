package wireguard

import (
	"fmt"
	"slices"
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Of two hosts without a handshake, only the one with the lower key retries.
func TestHandshakesToRetry(t *testing.T) {
	own, lower, higher, connected := cluster.WireGuardKey{5}, cluster.WireGuardKey{4}, cluster.WireGuardKey{6}, cluster.WireGuardKey{7}
	text := deviceConfig(cluster.WireGuardKey{1}, 8476)
	for key, handshake := range map[cluster.WireGuardKey]int{lower: 0, higher: 0, connected: 1700000000} {
		text += fmt.Sprintf("public_key=%x\nprotocol_version=1\nlast_handshake_time_sec=%d\nlast_handshake_time_nsec=0\n", key[:], handshake)
	}
	if got := handshakesToRetry(text, own); !slices.Equal(got, []cluster.WireGuardKey{higher}) {
		t.Errorf("retries with %v, want only %v", got, higher)
	}
}
