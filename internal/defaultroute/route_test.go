//go:build kernel

package defaultroute

import (
	"context"
	"errors"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/internal/lan/lantest"
)

// A container has eth0 in an overlay, and Docker's default route on eth1.
type container struct {
	*lantest.Namespace

	t    *testing.T
	host *lantest.Namespace
}

func newContainer(t *testing.T) container {
	c := container{lantest.NewNamespace(t), t, lantest.NewNamespace(t)}

	c.host.Sh(`ip link add gateway up type veth peer name eth0 netns %s; ip link add gwbridge up type veth peer name eth1 netns %[1]s
		ip addr add 172.18.0.1/16 dev gwbridge`, c.Path())
	c.Sh(`ip link set eth0 up; ip addr add 10.0.0.2/24 dev eth0; ip addr add fd00::2/64 dev eth0 nodad
		ip link set eth1 up; ip addr add 172.18.0.2/16 dev eth1; ip route add default via 172.18.0.1`)

	return c
}

func (c container) read() (state State) {
	c.t.Helper()

	err := c.host.In(func() (err error) {
		state, err = Router{Gwbridge: "gwbridge"}.Read(c.Path())
		return err
	})
	if err != nil {
		c.t.Fatal(err)
	}

	return state
}

// apply checks the default routes of the main table after a change.
func (c container) apply(changes Families[Change], want ...string) {
	c.t.Helper()

	if err := (Router{}).Apply(c.Path(), changes); err != nil {
		c.t.Fatal(err)
	}

	got := strings.Fields(c.Sh(`(ip route show default; ip -6 route show default) | awk '{ print $3 }'`))
	if strings.Join(got, " ") != strings.Join(want, " ") {
		c.t.Errorf("the gateways are %q, want %q", got, want)
	}
}

func throughOverlay(isNew bool) Families[Change] {
	addr := netip.MustParseAddr

	return Families[Change]{
		{Source: addr("10.0.0.2"), Via: addr("10.0.0.1"), Displaces: true, IsNew: isNew},
		{Source: addr("fd00::2"), Via: addr("fd00::1"), Displaces: true, IsNew: isNew},
	}
}

func TestRoundTrip(t *testing.T) {
	const dump = "ip rule; ip -6 rule; ip route show table all | grep default"

	c := newContainer(t)
	before := c.Sh(dump)
	want := Route{Source: netip.MustParseAddr("172.18.0.2"), IsVeth: true, IsGwbridge: true}

	for range 2 {
		if state := c.read(); state.Docker != (Families[Route]{want}) || len(state.Addrs) != 3 || state.HasTunnel {
			t.Errorf("got %+v", state)
		}

		c.apply(throughOverlay(true), "10.0.0.1", "fd00::1")
	}

	if route := c.Sh("ip route get 192.0.2.1 from 172.18.0.2"); !strings.Contains(route, "via 172.18.0.1") {
		t.Errorf("an earlier connection takes the route %s", route)
	}

	c.apply(Families[Change]{}, "172.18.0.1")

	if after := c.Sh(dump); after != before {
		t.Errorf("got\n%s\nwant\n%s", after, before)
	}
}

// Docker adds its routes exclusively, and does not know that its previous route has moved.
func TestDockerChangesItsGateway(t *testing.T) {
	c := newContainer(t)
	c.apply(throughOverlay(true), "10.0.0.1", "fd00::1")

	c.Sh(`ip link add eth2 up type veth peer name other; ip link set other up; ip addr add 172.19.0.2/16 dev eth2; ip addr add fd19::2/64 dev eth2 nodad
		ip route add default via 172.19.0.1; ip route add default via fd19::1; ip link del eth1`)

	if docker := c.read().Docker; docker[IPv4].IsGwbridge || docker[IPv6].Source.String() != "fd19::2" {
		t.Errorf("got %+v", docker)
	}

	c.apply(throughOverlay(false), "10.0.0.1", "fd00::1")
	c.apply(Families[Change]{}, "172.19.0.1", "fd19::1")

	if rules := c.Sh("ip rule; ip -6 rule"); strings.Contains(rules, "26995") {
		t.Errorf("a rule remains:\n%s", rules)
	}
}

func TestOwnRoutesOfContainer(t *testing.T) {
	c := newContainer(t)
	c.apply(throughOverlay(true), "10.0.0.1", "fd00::1")

	c.Sh("ip route del default; ip -6 route del default")
	c.apply(throughOverlay(false))

	c.Sh("ip link add tunnel up type bridge; ip addr add 10.8.0.2/24 dev tunnel; ip route add default via 10.8.0.1")
	c.apply(throughOverlay(false), "10.8.0.1")

	if !c.read().HasTunnel {
		t.Error("the tunnel is not found")
	}
}

func TestWatch(t *testing.T) {
	c := newContainer(t)
	path := filepath.Join(t.TempDir(), "sandbox")

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()

	changes, result := make(chan struct{}, 100), make(chan error)
	go func() { result <- Router{}.Watch(ctx, path, func() { changes <- struct{}{} }) }()

	await := func(event string) {
		select {
		case <-changes:
		case <-time.After(time.Minute):
			t.Fatalf("%s is not reported", event)
		}
	}

	if err := os.Symlink(c.Path(), path); err != nil {
		t.Fatal(err)
	}
	await("the new sandbox")

	c.Sh("ip route del default")
	await("the changed route")

	cancel()

	if err := <-result; err != nil {
		t.Error(err)
	}
}

func TestMissingSandbox(t *testing.T) {
	if _, err := (Router{Dir: t.TempDir()}).Read("/missing"); !errors.Is(err, ErrNoSandbox) {
		t.Errorf("got %v", err)
	}
}
