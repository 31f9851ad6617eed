package nft

import (
	"net/netip"
	"testing"

	"github.com/google/nftables"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// Version 0.9.0 has the flag "return" in the pools of networks with a single gateway.
func TestReadPoolWithReturnFlag(t *testing.T) {
	comments := map[string][]string{"from_1": {layout + " pool 10.1.0.0/16 network 1 nat return bridge is-b4097"}}
	found := Read(map[nftables.TableFamily]Contents{nftables.TableFamilyINet: {Comments: comments}})

	want := kernel.Pool{Prefix: netip.MustParsePrefix("10.1.0.0/16"), Network: 1, NAT: true, Bridge: "is-b4097"}
	if found[want.Key()] != want {
		t.Errorf("found %v, want %v", found, want)
	}
}
