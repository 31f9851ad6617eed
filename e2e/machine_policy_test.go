//go:build e2e && machine

package e2e

import (
	"fmt"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestMachinePolicy tests network policy in ipvlan networks. It connects running containers, which also works with the
// engine of Debian 12.
func TestMachinePolicy(t *testing.T) {
	s := newSite(t, lab.Config{Hosts: 2})
	for i, mode := range []string{"l2", "l3", "l3s"} {
		t.Run(mode, func(t *testing.T) {
			s.createNetwork(t, mode, strings.Fields(fmt.Sprintf("--subnet 10.8%[1]d.0.0/24 --ipv6 --subnet fd8%[1]d::/64 -o mode=ipvlan -o parent=eth0 -o ipvlan_mode=%s", i, mode)))
			t.Cleanup(func() { s.removeNetwork(t, mode) })
			db := restricted(t, s.Host(2), "db", "bridge", nil)
			docker(t, db.host, "network", "disconnect", "bridge", db.name) // its default route would conflict with that of l3
			_, err := db.host.Docker(t.Context(), "network", "connect", "--driver-opt", "allow_from=web:7000", "--driver-opt", "allow_to=none", mode, db.name)
			if mode == "l3s" {
				if err == nil || !strings.Contains(err.Error(), "use ipvlan_mode=l3 or l2") {
					t.Errorf("got %v, want a refusal", err)
				}
				return
			}
			if db.network = mode; err != nil || db.inspect(t.Context()) != nil {
				t.Fatalf("connect db: %v", err)
			}
			web, near := restricted(t, s.Host(1), "web", mode, nil), restricted(t, s.Host(2), "near", mode, nil)
			if mode == "l3" { // isthmus routes only the address family of the underlay
				lab.Must(t)(web.host.Exec(t.Context(), "ip", "route", "add", db.ip6, "via", db.host.IP6().String()))
				lab.Must(t)(db.host.Exec(t.Context(), "ip", "route", "add", web.ip6, "via", web.host.IP6().String()))
			}
			checkAttempts(t, allowed(web, db.ip4, "tcp:7000"), allowed(web, db.ip6, "tcp:7000"), allowed(web, near.ip4, "udp"),
				denied(web, db.ip4, "udp"),
				denied(near, db.ip6, "tcp:7000"),
				denied(db, near.ip4, "udp"))
		})
	}
}
