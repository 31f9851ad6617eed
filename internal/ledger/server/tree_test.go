package server

import (
	"net/netip"
	"testing"
)

// TestTreeSpreadsFollowers adds ten times as many followers as the leader serves itself.
func TestTreeSpreadsFollowers(t *testing.T) {
	tr, children := tree{size: Parents}, map[netip.AddrPort]int{}
	for n := range 10 * Parents {
		parent, _ := tr.join(netip.AddrPortFrom(netip.AddrFrom4([4]byte{10, 0, byte(n >> 8), byte(n)}), 7950))
		children[parent]++
	}
	if direct := children[netip.AddrPort{}]; direct != Parents {
		t.Errorf("the leader serves %d hosts, want %d", direct, Parents)
	}
	for parent, n := range children {
		if parent.IsValid() && n != 9 {
			t.Errorf("%s has %d children, want 9", parent, n)
		}
	}
}
