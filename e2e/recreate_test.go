//go:build e2e

package e2e

import (
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestRecreation follows the manual to export and enlarge networks, and to name and rename a host.
func TestRecreation(t *testing.T) {
	t.Parallel()

	s, _ := firstHost(t, lab.Config{Hosts: 2})
	one, two := s.Host(1), s.Host(2)

	runParts(t, []part{
		{"host-without-name", func(t *testing.T) {
			sh(t, two, "hostname localhost.localdomain; echo localhost.localdomain >/etc/hostname")
			inviteHost(t, one, two, false, "NODE_NAME", "repeat the invitation")

			sh(t, two, "hostname host2")
			inviteHost(t, one, two, true, "host2 has joined")
		}},
		{"export", func(t *testing.T) {
			const inspect = `docker network inspect -f '{{json .IPAM}} {{json .Options}} {{json .Labels}} {{.Internal}} {{.Attachable}} {{.EnableIPv6}}' "it's"`

			sh(t, one, `docker network create -d isthmus:latest --ipam-driver isthmus:latest --ipam-opt space=x -o space=x --internal --attachable \
				--subnet 10.60.0.0/24 --ip-range 10.60.0.128/25 --aux-address a=10.60.0.9 --ipv6 --subnet fd60::/64 --label 'note=$HOME, "quoted"' -o mtu=1400 "it's"`)
			before := sh(t, one, inspect)

			sh(t, one, `isthmus networks export "it's" >/root/create; docker network rm "it's"; sh /root/create`)
			if after := sh(t, one, inspect); after != before {
				t.Errorf("the network was\n%s\nand is\n%s", before, after)
			}

			awaitPrints(t, one, "isthmus networks ls >/dev/null && isthmus networks export | grep -c '^docker network create'", "2\nstatus=0")
			awaitPrints(t, one, "isthmus networks export missing", "no network of that name", "status=1")
		}},
		{"larger-subnet", func(t *testing.T) {
			awaitApp(t, two)
			sh(t, one, "isthmus networks update app vip.web=10.32.0.200 encrypt=wireguard")

			follow(t, "update.md", "Enlarging a subnet",
				func(step *manualStep) { sh(t, one, "cd /root;"+step.script()+"sed -i s,/16,/15, create-app.sh") },
				func(step *manualStep) { step.run(one) },
				func(step *manualStep) {
					s.awaitNowhere(t, "app")

					for _, h := range s.Hosts() {
						step.run(h, "SUBNET", "10.32.0.0/16")
					}
				},
				func(step *manualStep) { sh(t, one, "cd /root;"+step.script()) },
			)

			awaitApp(t, two)
			awaitPrints(t, two, "isthmus networks", "10.32.0.0/15", "encrypt=wireguard vip.web=10.32.0.200")
			wantTraffic(t, two, one)
			s.awaitHealthy(t)
		}},
		{"new-name", func(t *testing.T) {
			pair := s.oneOnEach(t, "app")
			follow(t, "cluster.md", "Renaming a host", func(step *manualStep) { step.run(two, "NEW", "berlin") })

			awaitPrints(t, one, "isthmus endpoints | grep "+pair[1].ip4, "berlin", "joined")
			awaitPings(t, pair)
			eventually(t, time.Minute, func() error { return checkHealthy(t, one, nil) })

			if members := sh(t, one, "isthmus members"); strings.Contains(members, "host2") {
				t.Errorf("the old name is still listed:\n%s", members)
			}
		}},
	})
}
