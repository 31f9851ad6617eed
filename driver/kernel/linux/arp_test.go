//go:build kernel

package linux_test

import (
	"errors"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// A container resolves a gateway outside its subnet whatever arp_ignore is, and only the gateway's interface is changed.
func TestLinuxGatewayAnswersARP(t *testing.T) {
	t.Parallel()

	host, container := newSpace(t), newSpace(t)
	host.echo("0.0.0.0:7000")

	k := host.open()
	want := stateOf(
		kernel.Link{Name: "is-g1", Kind: kernel.Bridge, MTU: 1500},
		kernel.Addr{Dev: "is-g1", Prefix: prefix("169.254.7.7/32")},
		kernel.Route{Dst: prefix("10.1.0.2/32"), Dev: "is-g1"},
		kernel.Gateway{Dev: "is-g1"},
	)
	apply(t, k, want)

	host.sh("ip link add port type veth peer name eth0 netns %s; ip link set port master is-g1 up", container.path())
	container.sh("ip addr add 10.1.0.2/24 dev eth0; ip link set eth0 up; ip route add 169.254.7.7 dev eth0")

	const conf = "/proc/sys/net/ipv4/conf/"
	for _, c := range []struct{ all, own, result string }{
		{"0", "0", "0\n0\n"},
		{"1", "0", "1\n0\n"},
		{"2", "0", "2\n3\n"},
		{"0", "2", "0\n3\n"},
		{"0", "8", "0\n3\n"},
	} {
		host.sh("echo %s >%sall/arp_ignore; echo %s >%[2]sis-g1/arp_ignore", c.all, conf, c.own)
		apply(t, k, want)

		container.sh("ip neigh flush all")
		await(t, "the container reaches its gateway", func() error { return container.reach("169.254.7.7:7000", time.Second) })

		if got := host.sh("cat %[1]sall/arp_ignore %[1]sis-g1/arp_ignore", conf); got != c.result {
			t.Errorf("all=%s and own=%s became %q, want %q", c.all, c.own, got, c.result)
		}
	}

	host.sh("echo 8 >%sall/arp_ignore", conf)
	if p, _ := errors.AsType[problem.Problem](do(k, t, want)); p.Code != problem.ARPIgnored {
		t.Errorf("with all=8: got %v, want %s", p, problem.ARPIgnored)
	}
}
