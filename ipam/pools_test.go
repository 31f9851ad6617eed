package ipam

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	docker "github.com/docker/go-plugins-helpers/ipam"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestRequestPoolRejectsInvalidInput(t *testing.T) {
	for _, c := range []struct {
		name string
		req  docker.RequestPoolRequest
		want string
	}{
		{"unknown option", docker.RequestPoolRequest{Pool: "10.0.0.0/24", Options: options{"spce": "x"}},
			"--ipam-opt spce: unknown option (did you mean space?); valid options are dhcp, network and space"},
		{"bad name", docker.RequestPoolRequest{Options: options{"network": "a b"}},
			"--ipam-opt network=a b: must be up to 64 letters, digits, '_', '.' or '-', starting with a letter or digit"},
		{"bad space", docker.RequestPoolRequest{Options: options{"space": "a|b"}},
			"--ipam-opt space=a|b: must be up to 64 letters, digits, '_', '.' or '-', starting with a letter or digit"},
		{"host bits", docker.RequestPoolRequest{Pool: "10.0.0.5/24"},
			"--subnet 10.0.0.5/24 has host bits set; did you mean 10.0.0.0/24?"},
		{"no subnet", docker.RequestPoolRequest{Pool: "ten"},
			"--subnet ten: must be an address and a prefix length, such as 10.32.0.0/16"},
		{"family", docker.RequestPoolRequest{Pool: "fd00::/64"},
			"--subnet fd00::/64: Docker requested a pool of the other address family"},
		{"null pool", docker.RequestPoolRequest{Pool: "0.0.0.0/0"},
			"--subnet 0.0.0.0/0: the prefix length must not be 0; specify an actual subnet or omit --subnet"},
		{"multicast", docker.RequestPoolRequest{Pool: "224.1.0.0/16"},
			"--subnet 224.1.0.0/16: containers cannot use multicast, loopback or IPv4-mapped addresses"},
		{"range without subnet", docker.RequestPoolRequest{SubPool: "10.0.0.0/25"},
			"--ip-range 10.0.0.0/25 requires a --subnet that contains it"},
		{"range of any subnet", docker.RequestPoolRequest{Pool: "0.0.0.0/24", SubPool: "10.0.0.0/25"},
			"--ip-range 10.0.0.0/25 requires an explicit --subnet that contains it, not 0.0.0.0/24"},
		{"range outside", docker.RequestPoolRequest{Pool: "10.0.0.0/24", SubPool: "10.0.1.0/25"},
			"--ip-range 10.0.1.0/25 is outside --subnet 10.0.0.0/24"},
		{"range too large", docker.RequestPoolRequest{Pool: "10.0.0.0/24", SubPool: "10.0.0.0/16"},
			"--ip-range 10.0.0.0/16 is outside --subnet 10.0.0.0/24"},
		{"range host bits", docker.RequestPoolRequest{Pool: "10.0.0.0/24", SubPool: "10.0.0.9/25"},
			"--ip-range 10.0.0.9/25 has host bits set; did you mean 10.0.0.0/25?"},
	} {
		t.Run(c.name, func(t *testing.T) {
			h := newLab(t, "h1").hosts[0]
			_, err := h.RequestPool(t.Context(), &c.req)
			wantErr(t, err, c.want)
			if st := h.Status(); len(st) != 0 {
				t.Errorf("left behind %+v", st)
			}
		})
	}
}

func TestPoolIDIsStable(t *testing.T) {
	for _, id := range []poolID{
		{key: cluster.PoolKey{Prefix: prefix("10.0.0.0/24")}},
		{key: cluster.PoolKey{Space: "blue", Prefix: prefix("fd00::/64")}, within: prefix("fd00::100/120")},
	} {
		if got, err := parsePoolID(id.String()); err != nil || got != id {
			t.Errorf("parsePoolID(%q) = %v, %v", id, got, err)
		}
	}
	for _, s := range []string{"", "x", "|10.0.0.0", "|10.0.0.0/8|x", "a|b|c|d"} {
		if _, err := parsePoolID(s); err == nil {
			t.Errorf("parsePoolID(%q) succeeded", s)
		}
	}
}

func TestAutomaticPools(t *testing.T) {
	l := newLab(t, "h1", "h2")
	h1, h2 := l.hosts[0], l.hosts[1]
	h1.routes = []netip.Prefix{prefix("10.64.0.0/23"), prefix("10.64.3.7/32"), prefix("fd00::/8")}
	for _, c := range []struct {
		name   string
		h      *host
		subnet string
		o      options
		want   string
	}{
		{"avoids routes", h1, "", nil, "10.64.2.0/24"},
		{"a new one each time", h1, "", nil, "10.64.4.0/24"},
		{"unique in the cluster", h2, "", nil, "10.64.0.0/24"},
		{"engine 29 size", h2, "0.0.0.0/20", nil, "10.64.16.0/20"},
		{"named", h1, "", options{"network": "app"}, "10.64.5.0/24"},
		{"named elsewhere", h2, "", options{"network": "app"}, "10.64.5.0/24"},
		{"other space", h2, "", options{"space": "blue"}, "10.64.1.0/24"},                                   // avoids the host's pools in the default space
		{"Docker's own options", h2, "", options{"com.docker.network.ipam.serial": "true"}, "10.64.3.0/24"}, // and its pools in other spaces
	} {
		_, got, err := c.h.requestPool(c.subnet, "", c.o)
		if err != nil || got != prefix(c.want) {
			t.Errorf("%s: pool %v, %v; want %s", c.name, got, err, c.want)
		}
	}
	id, six, err := h2.requestPool("", "", options{"v6": "yes"})
	if err != nil || six.Bits() != 64 || !prefix("fd00::/8").Overlaps(six) || six.Addr() == addr("fd00::") {
		t.Errorf("IPv6 pool %v, %v", six, err)
	}
	if _, err := h2.requestAddress(id, "", forGateway); err != nil {
		t.Error(err)
	}
	if _, _, err := h1.requestPool("", "", options{"v6": "yes"}); err == nil || !strings.Contains(err.Error(), "no free subnet of length /64 is left") {
		t.Errorf("with a route to all of fd00::/8: %v", err)
	}
}

func TestAutomaticIPv6NeedsACluster(t *testing.T) {
	h := newLab(t, "h1").hosts[0]
	h.cfg.Ledger = noClusterLedger{faultyLedger{h.Host, h}}
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	_, err := h.RequestPool(ctx, &docker.RequestPoolRequest{V6: true})
	wantErr(t, err, "choose a subnet: this host does not belong to a cluster yet; see isthmus status, or specify --subnet")
}

// noClusterLedger is the ledger of a host that does not belong to a cluster.
type noClusterLedger struct{ faultyLedger }

func (noClusterLedger) State() *cluster.State { return &cluster.State{} }

func TestPoolsAreCountedPerNetwork(t *testing.T) {
	h := newLab(t, "h1").hosts[0]
	whole := must[string](t)(h.network("10.0.0.0/24", "", ""))
	again := must[string](t)(h.network("10.0.0.0/24", "", ""))
	half := must[string](t)(h.network("10.0.0.0/24", "10.0.0.128/25", ""))
	if whole != again || whole == half {
		t.Fatalf("pool ids %q, %q, %q", whole, again, half)
	}
	key := keyOf(whole)
	for n, id := range []string{whole, half, whole} {
		if !h.Holds(key) {
			t.Fatalf("not held after %d of 3 releases", n)
		}
		h.remove(id)
		h.reboot()
	}
	if h.Holds(key) {
		t.Error("held after all releases")
	}
	for _, id := range []string{whole, "|10.9.0.0/24", "nonsense"} {
		if err := h.release(id); err != nil {
			t.Errorf("release of %q: %v", id, err)
		}
	}
}

func TestComposeDownAndUpWithAllOthersDown(t *testing.T) {
	for _, c := range []struct {
		name, subnet, gateway string
		o                     options
	}{
		{"named subnet", "10.0.0.0/24", "", nil},
		{"gateway", "10.0.0.0/24", "10.0.0.254", nil},
		{"picked by the cluster", "", "", nil},
		{"shared by name", "", "", options{"network": "app"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			h := newLab(t, "h1").hosts[0]
			up := func() (string, netip.Prefix, netip.Addr) {
				id, pool, err := h.requestPool(c.subnet, "", c.o)
				if err != nil {
					t.Fatal(err)
				}
				must[netip.Addr](t)(h.requestAddress(id, c.gateway, forGateway))
				must[netip.Addr](t)(h.requestAddress(id, offset(pool, 7).String(), nil))
				if err := h.Prepare(t.Context(), []cluster.PoolKey{keyOf(id)}); err != nil {
					t.Fatal(err)
				}
				return id, pool, must[netip.Addr](t)(h.start(id, "", "web"))
			}
			id, pool, first := up()
			h.SetReachable(false)
			h.stop(id, first)
			h.remove(id)
			h.reboot()
			id2, pool2, second := up()
			if id2 != id || pool2 != pool || second != first {
				t.Errorf("after up: %s %s %s, before down: %s %s %s", id2, pool2, second, id, pool, first)
			}
		})
	}
}

func TestUnreachableLedger(t *testing.T) {
	h := newLab(t, "h1").hosts[0]
	id := must[string](t)(h.network("10.0.0.0/24", "", ""))
	h.SetReachable(false)
	h.reboot()
	const why = "reach the voter: partitioned; new networks and address blocks must wait until it returns"
	_, err := h.network("10.1.0.0/24", "", "")
	wantErr(t, err, why)
	for range 6 { // the first block has 8 addresses, minus the network address and the gateway
		must[netip.Addr](t)(h.start(id, "", ""))
	}
	_, err = h.start(id, "", "")
	wantErr(t, err, "this host has no free address in subnet 10.0.0.0/24 and cannot lease more: "+why)
	_, err = h.start(id, "10.0.0.99", "")
	wantErr(t, err, "address 10.0.0.99 is outside this host's blocks and cannot be leased: "+why)
	h.SetReachable(true)
	if err := h.Hello(); err != nil {
		t.Fatal(err)
	}
	must[netip.Addr](t)(h.start(id, "", ""))
	must[netip.Addr](t)(h.start(id, "10.0.0.99", ""))
}

func TestOverlap(t *testing.T) {
	l := newLab(t, "h1", "h2")
	h1, h2 := l.hosts[0], l.hosts[1]
	must[string](t)(h1.network("10.0.0.0/16", "", ""))
	for _, h := range l.hosts {
		_, err := h.network("10.0.4.0/24", "", "")
		wantErr(t, err, "10.0.4.0/24 overlaps the pool 10.0.0.0/16, which h1 holds: use exactly 10.0.0.0/16 to share its network, choose another --subnet, or remove the network there")
	}
	must[string](t)(h2.network("10.0.0.0/16", "", ""))
	if _, _, err := h2.requestPool("10.0.4.0/24", "", options{"space": "blue"}); err != nil {
		t.Errorf("in another space: %v", err)
	}
}

func TestUnusedOverlappingPoolsAreReleased(t *testing.T) {
	t.Run("own", func(t *testing.T) {
		h := newLab(t, "h1").hosts[0]
		h.remove(must[string](t)(h.network("10.0.0.0/16", "", "")))
		must[string](t)(h.network("10.0.4.0/24", "", ""))
	})
	t.Run("of another host", func(t *testing.T) {
		l := newLab(t, "h1", "h2")
		l.hosts[0].remove(must[string](t)(l.hosts[0].network("10.0.0.0/16", "", "")))
		must[string](t)(l.hosts[1].network("10.0.4.0/24", "", ""))
		if n := len(l.log.State().Pools); n != 1 {
			t.Errorf("%d pools left", n)
		}
	})
	t.Run("with the network's other family", func(t *testing.T) {
		l := newLab(t, "h1", "h2")
		h1 := l.hosts[0]
		four, six := must[string](t)(h1.network("10.0.0.0/16", "", "")), must[string](t)(h1.network("fd00:1::/64", "", ""))
		res, err := h1.Propose(t.Context(), cluster.Command{AttachNetwork: &cluster.AttachNetwork{Pools: []cluster.PoolKey{keyOf(four), keyOf(six)}}})
		if err != nil {
			t.Fatal(err)
		}
		h1.remove(four)
		h1.remove(six)
		if _, err := h1.Propose(t.Context(), cluster.Command{DetachNetwork: &cluster.DetachNetwork{Network: res.Network.ID}}); err != nil {
			t.Fatal(err)
		}
		must[string](t)(l.hosts[1].network("10.0.4.0/24", "", ""))
	})
	t.Run("a live endpoint does not", func(t *testing.T) {
		l := newLab(t, "h1", "h2")
		h1 := l.hosts[0]
		id := must[string](t)(h1.network("10.0.0.0/16", "", ""))
		must[netip.Addr](t)(h1.start(id, "", "web"))
		if err := h1.release(id); err != nil {
			t.Fatal(err)
		}
		_, err := l.hosts[1].network("10.0.4.0/24", "", "")
		wantErr(t, err, "10.0.4.0/24 overlaps the pool 10.0.0.0/16, which h1 holds: use exactly 10.0.0.0/16 to share its network, choose another --subnet, or remove the network there")
	})
	t.Run("after a day", func(t *testing.T) {
		l := newLab(t, "h1")
		h := l.hosts[0]
		h.remove(must[string](t)(h.network("10.0.0.0/16", "", "")))
		l.advance(unusedPoolRetention - time.Minute)
		h.runBackground()
		if n := len(l.log.State().Pools); n != 1 {
			t.Fatalf("%d pools before its time", n)
		}
		l.advance(time.Minute)
		h.runBackground()
		if r := l.log.State(); len(r.Pools)+r.Leases.Len() != 0 {
			t.Errorf("left %v %v", r.Pools, r.Leases)
		}
	})
}

// TestUnneededPools checks that a pool is unneeded if Docker has released it, or has requested it and then crashed.
func TestUnneededPools(t *testing.T) {
	l := newLab(t, "h1")
	h := l.hosts[0]
	must[string](t)(h.network("10.0.0.0/24", "", ""))
	removed := must[string](t)(h.network("10.0.1.0/24", "", ""))
	h.remove(removed)
	crashed, _, err := h.requestPool("10.0.2.0/24", "", nil)
	if err != nil {
		t.Fatal(err)
	}
	if got, want := h.UnneededPools(), []cluster.PoolKey{keyOf(removed)}; !slices.Equal(got, want) {
		t.Errorf("while a network is made: %v, want %v", got, want)
	}
	l.advance(creationWindow)
	if got, want := h.UnneededPools(), []cluster.PoolKey{keyOf(removed), keyOf(crashed)}; !slices.Equal(got, want) {
		t.Errorf("later: %v, want %v", got, want)
	}
}

func TestForget(t *testing.T) {
	l := newLab(t, "h1")
	h := l.hosts[0]
	id := must[string](t)(h.network("10.0.0.0/24", "", ""))
	a := must[netip.Addr](t)(h.start(id, "", ""))
	h.setLive(id, a, false)
	l.advance(endpointGracePeriod)
	if err := h.Forget(t.Context(), keyOf(id)); err != nil {
		t.Fatal(err)
	}
	if h.Holds(keyOf(id)) {
		t.Error("held after forget")
	}
	h.runBackground()
	if r := l.log.State(); len(r.Pools)+r.Leases.Len() != 0 {
		t.Errorf("left %v %v", r.Pools, r.Leases)
	}
	if err := h.Forget(t.Context(), keyOf(id)); err != nil {
		t.Errorf("forget again: %v", err)
	}
}

// dualStack requests the pools of a network with --ipv6 in the same sequence as Docker, and returns them. The six
// argument is the IPv6 subnet, or empty.
func (h *host) dualStack(four, six string) (pools []cluster.PoolKey, err error) {
	for _, ask := range []struct{ subnet, v6 string }{{four, ""}, {six, "yes"}} {
		id, _, err := h.requestPool(ask.subnet, "", options{"v6": ask.v6})
		if err == nil {
			_, err = h.requestAddress(id, "", forGateway)
		}
		if err != nil {
			return nil, err
		}
		pools = append(pools, keyOf(id))
		time.Sleep(time.Millisecond) // simulates Docker's delay between calls
	}
	h.FinishRequests(pools)
	return pools, nil
}

// TestSameIPv6Subnet checks that hosts that concurrently create several new networks agree on the IPv6 subnet of each.
// Networks with an explicit IPv6 subnet or without IPv4 must not interfere.
func TestSameIPv6Subnet(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLab(t, "h1", "h2", "h3")
		var got [3][8]netip.Prefix
		var all sync.WaitGroup
		begun := time.Now()
		for i, h := range l.hosts {
			for n := range got[i] {
				all.Go(func() {
					pools, err := h.dualStack(fmt.Sprintf("10.48.%d.0/24", n), "")
					if err != nil {
						t.Error(err)
						return
					}
					got[i][n] = pools[1].Prefix
				})
				all.Go(func() {
					if _, err := h.dualStack(fmt.Sprintf("10.49.%d.0/24", n), fmt.Sprintf("fd49:%d::/64", n)); err != nil {
						t.Error(err)
					}
				})
				all.Go(func() {
					h.AwaitIPv6Only(t.Context())
					time.Sleep(time.Millisecond)
					if _, _, err := h.requestPool([]string{"", fmt.Sprintf("fd50:%d::/64", n)}[n%2], "", options{"v6": "yes"}); err != nil {
						t.Error(err)
					}
				})
			}
		}
		all.Wait()
		distinct := map[netip.Prefix]bool{}
		for _, p := range got[0] {
			distinct[p] = true
		}
		if got[0] != got[1] || got[0] != got[2] || len(distinct) != len(got[0]) {
			t.Errorf("the hosts have\n%v\n%v\n%v", got[0], got[1], got[2])
		}
		if waited := time.Since(begun); waited >= creationTurnTimeout {
			t.Errorf("they waited for %s", waited)
		}
	})
}

// TestIPv6SubnetOfExistingNetwork checks that a host that specifies no IPv6 subnet gets the subnet of the existing
// network, regardless of how that subnet was chosen.
func TestIPv6SubnetOfExistingNetwork(t *testing.T) {
	l := newLab(t, "h1", "h2")
	first := must[[]cluster.PoolKey](t)(l.hosts[0].dualStack("10.48.0.0/24", "fd48::/80"))
	must[cluster.Result](t)(l.hosts[0].Host.Propose(t.Context(), cluster.Command{AttachNetwork: &cluster.AttachNetwork{Pools: first}}))
	for six, same := range map[string]bool{"": true, "::/80": true, "::/64": false} {
		if got := must[[]cluster.PoolKey](t)(l.hosts[1].dualStack("10.48.0.0/24", six)); (got[1] == first[1]) != same {
			t.Errorf("asked for %q, got %s", six, got[1])
		}
	}
	if _, got, err := l.hosts[1].requestPool("", "", options{"v6": "yes"}); err != nil || got == first[1].Prefix {
		t.Errorf("a network without IPv4 gets %s, %v", got, err)
	}
}

// TestAbandonedCreation checks that a network whose creation Docker abandons only delays the next network.
func TestAbandonedCreation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := newLab(t, "h1").hosts[0]
		for released, want := range map[bool]time.Duration{true: 0, false: creationTurnTimeout} {
			id, _, _ := h.requestPool("10.47.0.0/24", "", nil)
			must[netip.Addr](t)(h.requestAddress(id, "", forGateway))
			begun := time.Now()
			if released {
				h.remove(id)
			}
			must[[]cluster.PoolKey](t)(h.dualStack("10.48.0.0/24", ""))
			if waited := time.Since(begun); waited.Truncate(time.Second) != want {
				t.Errorf("released: %t: waited for %s", released, waited)
			}
			h.remove(id)
		}
	})
}
