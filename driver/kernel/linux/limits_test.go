//go:build kernel

package linux_test

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// TestLinuxWireGuardManyPeers configures the peers of a cluster of 1,000 hosts. Do holds the lock that Join and the status
// need, so it must finish within the 10 s that a call from Docker may take.
func TestLinuxWireGuardManyPeers(t *testing.T) {
	hosts, blocks := fullOrShort(1000, 50), 10
	x := &encryptedHost{space: newSpace(t), keys: t.TempDir() + "/keys"}
	x.reopen(t)
	want := stateOf(kernel.Link{Name: kernel.WireGuardLink, Kind: kernel.WireGuard, MTU: 1440, Port: 8476})
	apply(t, x.k, want)
	for host := range hosts {
		var allowed []string
		for block := range blocks {
			allowed = append(allowed, fmt.Sprintf("10.%d.%d.%d/28", host>>8, host&255, 16*block))
		}
		want.Put(kernel.Peer{Public: cluster.WireGuardKey{9, byte(host >> 8), byte(host)}, Allowed: strings.Join(allowed, ",")})
	}
	ops, start := kernel.Diff(mustDump(t, x.k), want, kernel.Options{}), time.Now()
	if err := x.k.Do(t.Context(), ops); err != nil {
		t.Fatal(err)
	}
	took := time.Since(start)
	if t.Logf("%d peers configured in %v", hosts, took); took > 10*time.Second {
		t.Errorf("Do took %v", took)
	}
	x.reopen(t) // Without a Dump in between, so Do itself must have stored the peers.
	if ops := kernel.Diff(mustDump(t, x.k), want, kernel.Options{}); len(ops) > 0 {
		t.Errorf("%d peers differ after a restart", len(ops))
	}
}

// TestLinuxBridgeFull adds a container to a bridge that has reached the Linux limit of 1,023 ports.
func TestLinuxBridgeFull(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	k := s.open()
	apply(t, k, stateOf(kernel.Link{Name: "is-b1", Kind: kernel.Bridge, MTU: 1450}))
	s.sh(`for i in $(seq 511); do echo "link add a$i master is-b1 type veth peer name b$i"; echo "link set b$i master is-b1"; done | ip -batch -`)
	add := func(n byte) error {
		return k.CreateInterface(t.Context(), kernel.Interface{
			Link: kernel.Link{Name: fmt.Sprint("is-c", n), Kind: kernel.Veth, MTU: 1450, MAC: cluster.MAC{2, 0, 0, 0, 0, n}},
			Host: kernel.Link{Name: fmt.Sprint("is-e", n), Kind: kernel.Veth, MTU: 1450, Master: "is-b1"},
		})
	}
	if err := add(1); err != nil {
		t.Fatalf("port 1,023: %v", err)
	}
	if err := add(2); err == nil || !strings.Contains(err.Error(), "1,023 ports") || !strings.Contains(err.Error(), "another network") {
		t.Errorf("port 1,024: got %v, want the limit and a remedy", err)
	}
	if out, err := s.try("ip link show is-e2"); err == nil {
		t.Errorf("the refused interface remains: %s", out)
	}
}

// TestLinuxLongFloodList floods broadcasts to 2,000 hosts. All are destinations of one forwarding entry, which takes many
// netlink messages to read.
func TestLinuxLongFloodList(t *testing.T) {
	t.Parallel()
	k := newSpace(t).open()
	v := kernel.Link{Name: "is-v1", Kind: kernel.VXLAN, MAC: cluster.MAC{2, 1}, MTU: 1450, VNI: 1, Local: addr("192.0.2.1"), Port: 8475}
	want := stateOf(v, kernel.Guard{Dev: v.Name, Rule: kernel.DropInput})
	for host := range 2000 {
		want.Put(kernel.FDB{Dev: v.Name, Dst: netip.AddrFrom4([4]byte{10, 0, byte(host >> 8), byte(host)})})
	}
	if ops := apply(t, k, want); len(ops) < 2000 {
		t.Errorf("only %d operations", len(ops))
	}
}
