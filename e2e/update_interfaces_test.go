//go:build e2e

package e2e

import (
	"strings"
	"testing"
)

// updateKeepsSettings changes the encryption of an overlay with attach=macvlan, which replaces the containers' interfaces.
func updateKeepsSettings(t *testing.T, s *site) {
	const sysctl = "driver-opt=com.docker.network.endpoint.sysctls=net.ipv4.conf.IFNAME.log_martians=1"

	h := s.Host(1)
	s.createShared(t, "tuned", "--subnet 10.49.9.0/24 --ipv6 --subnet fd48:99::/64")

	client := run(t, s.Host(2), "client", "tuned")
	server := restricted(t, h, "server", "tuned", []string{sysctl, "link-local-ip=169.254.7.7", "allow_from=client"})

	inServer := func(script string) string {
		return sh(t, h, "nsenter -n -t $(docker inspect -f '{{.State.Pid}}' server) sh -ec '"+script+"'")
	}

	inServer(`ip addr add 172.31.9.9/24 dev eth0; ip route add 172.31.10.0/24 via 172.31.9.1
		tc qdisc add dev eth0 root handle 1: tbf rate 50mbit burst 64k limit 100k`)

	const describe = `ip -o addr show dev eth0 | sed "s/ tentative//"; ip route show dev eth0; tc qdisc show dev eth0; cat /proc/sys/net/ipv4/conf/eth0/log_martians`
	before := inServer(describe)

	for _, value := range []string{"wireguard", "off"} {
		for _, flag := range []string{"--dry-run", "--yes --timeout 3m"} {
			out := runScript(t, h, "isthmus networks update tuned encrypt="+value+" "+flag, "", true)
			if text := strings.Join(strings.Fields(out), " "); !strings.Contains(text, "host1 server host2 client") {
				t.Errorf("the output does not name the containers:\n%s", out)
			}
		}

		if after := inServer(describe); after != before {
			t.Errorf("after encrypt=%s, the interface has\n%s\ninstead of\n%s", value, after, before)
		}

		checkAttempts(t, allowed(client, server.ip4, "tcp:7000"), allowed(client, server.ip6, "tcp:7000"))
	}

	removeBoxes(t, client, server)
	s.removeShared(t, "tuned")
}
