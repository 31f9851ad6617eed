//go:build kernel

package linux_test

import (
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// The rules of users decide about containers' packets, wherever in FORWARD they are and whenever they came. A policy does
// not, nor what stands for one.
func TestLinuxForwardUsersFirst(t *testing.T) {
	t.Parallel()
	const (
		docker = "-P FORWARD DROP; -N DOCKER-USER; -I FORWARD -j DOCKER-USER"
		drop   = " FORWARD -i is-b1 -j DROP"
		ufw    = "-N ufw-user; -N ufw-after-logging-forward; -A ufw-after-logging-forward -p tcp -j DROP; " +
			"-A FORWARD -j ufw-user; -A FORWARD -j ufw-after-logging-forward"
	)
	for _, backend := range []string{"nft", "legacy"} {
		t.Run(backend, func(t *testing.T) {
			a, _ := newNodes(t, kernel.Veth, "192.0.2.")
			mustReach(t, a.box, containerB...)
			a.sh("echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables; echo 1 > /proc/sys/net/bridge/bridge-nf-call-ip6tables")
			for _, c := range []struct {
				name, boot, later string
				passes            bool
			}{
				{"inserted", "", "-I" + drop, false},
				{"appended", "", "-A" + drop, false},
				{"from boot", "-A" + drop, "", false},
				{"from boot, with Docker", "-A" + drop + "; " + docker, "", false},
				{"appended, with Docker", docker, "-A" + drop, false},
				{"by a match alone", "-A FORWARD -m conntrack --ctstate NEW -j DROP", "", false},
				{"all, before ours", "-P FORWARD DROP", "-I FORWARD -j DROP", false},
				{"in a chain", "-N own; -A own -i is-b1 -j DROP; -A own -j REJECT; -A FORWARD -j own", "", false},
				{"before a last rule", "-A" + drop + "; -A FORWARD -j REJECT", "", false},
				{"of ufw", ufw, "-A ufw-user -i is-b1 -j DROP", false},
				{"for others", docker, "-A FORWARD -i eth7 -j DROP", true},
				{"a last rule", "-A FORWARD -j REJECT; " + docker, "", true},
				{"a last rule, appended", "", "-A FORWARD -m comment --comment rest -j DROP", true},
				{"a last chain", "-N rest; -A rest -m limit --limit 1/min -j LOG; -A rest -j DROP; -A FORWARD -j rest", "", true},
				{"the policy of ufw", docker, ufw, true},
			} {
				t.Log(c.name)
				for _, commands := range []string{"-P FORWARD ACCEPT; -F; -X; " + c.boot, c.later} {
					if commands = strings.TrimSuffix(commands, "; "); commands != "" {
						a.sh("for t in iptables-%[1]s ip6tables-%[1]s; do $t %s; done", backend, strings.ReplaceAll(commands, "; ", "; $t "))
						apply(t, a.k, a.want)
					}
				}
				if c.passes {
					mustReach(t, a.box, containerB...)
					continue
				}
				for _, address := range containerB {
					if a.box.reach(address, 200*time.Millisecond) == nil {
						t.Errorf("%s: %s is reached:\n%s", c.name, address, a.sh("iptables-%s -S", backend))
					}
				}
			}
		})
	}
}

// A rule of the user's that drops containers of other hosts is named, and a policy is not.
func TestLinuxForwardUsersNamed(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	k := s.open()
	arrives := kernel.Packet{In: "eth0", Out: "is-g1", Src: addr("10.40.0.1"), Dst: addr("10.40.0.1")}
	s.sh("iptables-nft -N DOCKER-USER; iptables-nft -A FORWARD -j DOCKER-USER")
	for _, c := range []struct{ command, want string }{
		{"-P FORWARD DROP", ""},
		{"-A FORWARD -j REJECT", ""},
		{"-I FORWARD 2 -i eth0 -j DROP", "ip filter FORWARD"},
		{"-I DOCKER-USER -i eth0 -j DROP", "ip filter DOCKER-USER"},
	} {
		s.sh("iptables-nft %s", c.command)
		rejected, err := k.Rejected(t.Context(), []kernel.Packet{arrives})
		got := ""
		for _, p := range rejected {
			got += p.Chain
		}
		if got != c.want || err != nil {
			t.Errorf("after %s: dropped by %q, want %q: %v", c.command, got, c.want, err)
		}
		apply(t, k, stateOf(accept("eth0", "is-+")))
	}
}
