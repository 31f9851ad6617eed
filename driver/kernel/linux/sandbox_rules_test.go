//go:build kernel

package linux_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// TestTableRoutePrecedence changes the routing of a container that has static routes from DHCP, either while the plugin
// is running or before it starts.
func TestTableRoutePrecedence(t *testing.T) {
	t.Parallel()

	const (
		tunnel  = "ip route add default dev vpn table 51820; ip rule add not fwmark 51820 table 51820"
		wgQuick = tunnel + "; ip rule add table main suppress_prefixlength 0"
		wide    = "via 10.0.0.2"
		narrow  = "via 10.0.0.3"
		vpn     = "dev vpn"
	)

	for _, c := range []struct {
		name, script string
		want         map[string]string
	}{
		{"halves", "ip route add 0.0.0.0/1 dev vpn", map[string]string{"10.9.0.1": wide, "10.20.0.1": narrow, "11.0.0.1": vpn}},
		{"wider route", "ip route add 10.16.0.0/12 dev vpn", map[string]string{"10.9.0.1": wide, "10.20.0.1": narrow, "10.21.0.1": vpn}},
		{"wider subnet", "ip addr add 10.16.0.9/12 dev vpn", map[string]string{"10.20.0.1": narrow, "10.21.0.1": vpn}},
		{"narrower route", "ip route add 10.20.1.0/24 dev vpn", map[string]string{"10.20.0.1": narrow, "10.20.1.1": vpn}},
		{"wg-quick", wgQuick, map[string]string{"10.9.0.1": wide, "10.20.0.1": narrow, "10.0.0.9": "10.0.0.9 dev eth0", "11.0.0.1": vpn}},
		{"main table bypassed", tunnel, map[string]string{"10.20.0.1": vpn}},
		{"Docker network", "ip addr add 10.16.0.9/12 dev eth1", map[string]string{"10.9.0.1": wide, "10.20.0.1": "dev eth1"}},
		{"routed network", "ip route add 10.16.0.0/12 via 169.254.1.1 dev eth1 onlink", map[string]string{"10.20.0.1": "dev eth1"}},
	} {
		for _, running := range []bool{true, false} {
			t.Run(fmt.Sprintf("%s/running=%t", c.name, running), func(t *testing.T) {
				host, box := newSpace(t), newSpace(t)
				host.parent()
				k := host.open()

				h := interfaceOf(kernel.Macvlan, box)
				h.Link.Parent = "eth0"
				h.Routes = []kernel.SandboxRoute{{Dst: prefix("0.0.0.0/0"), Via: addr("10.0.0.1")}}
				h.TableRoutes = []kernel.SandboxRoute{{Dst: prefix("10.0.0.0/8"), Via: addr("10.0.0.2")}, {Dst: prefix("10.20.0.0/16"), Via: addr("10.0.0.3")}}
				if _, err := k.RestoreInterface(t.Context(), h); err != nil {
					t.Fatal(err)
				}

				host.sh("ip link add other up type veth peer name eth1 netns %s", box.path())
				box.sh("ip link set eth1 group %d up; ip link add vpn up type bridge", kernel.Group)

				if !running {
					box.sh("%s", c.script)
				}

				if err := k.RankTableRoutes(h.Sandbox); err != nil {
					t.Fatal(err)
				}
				box.awaitOutput("ip rule", "to 10.0.0.0/8 lookup 121")

				if running {
					box.sh("%s", c.script)
				}

				for to, want := range c.want {
					box.awaitOutput("ip route get "+to, want)
				}

				k.Close()
				for to, want := range c.want {
					contains(t, box.sh("ip route get %s", to), want)
				}
			})
		}
	}
}

func (s *space) awaitOutput(command, want string) {
	s.t.Helper()

	await(s.t, command, func() error {
		if out := s.sh("%s", command); !strings.Contains(out, want) {
			return fmt.Errorf("got %q, want %q", out, want)
		}

		return nil
	})
}
