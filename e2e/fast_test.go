//go:build e2e

package e2e

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// TestFastPath: packets of containers pass by the hosts' stack, unless somebody needs them there.
func TestFastPath(t *testing.T) {
	t.Parallel()
	r := &routes{site: newSite(t, lab.Config{Hosts: 2}), boxes: map[string][]*box{}}
	r.forwardIPv6(t)
	before := snapshots(t, r.site)
	r.create(t, "gw", "--subnet 10.60.0.0/24 -o mode=host-gw --ipv6 --subnet fd60::/64")
	r.create(t, "rt", "--subnet 10.61.0.0/24 -o mode=routed --ipv6 --subnet fd61::/64")
	r.create(t, "vx", "--subnet 10.62.0.0/24 --ipv6 --subnet fd62::/64")
	r.create(t, "br", "--subnet 10.63.0.0/24 -o attach=bridge")
	r.create(t, "plain", "--subnet 10.64.0.0/24 -o mode=host-gw -o fast=off")
	runParts(t, []part{
		{"carried", func(t *testing.T) {
			for _, network := range []string{"gw", "rt", "vx", "br"} {
				r.carried(t, network, true)
			}
			r.carried(t, "plain", false)
		}},
		{"kill-plugin", func(t *testing.T) { // the programs stay, and those of the next process take over
			r.killed(t)
			r.carried(t, "rt", true)
		}},
		{"rules", func(t *testing.T) {
			const rule = "DOCKER-USER -s 10.60.0.0/24 -d 10.60.0.0/24 -m limit --limit 1/min -j RETURN"
			h := r.Host(1)
			lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", "iptables -I "+rule))
			r.fast(t, h, "gw", "a rule in chain ip filter DOCKER-USER has to see each packet")
			r.fast(t, h, "rt", "on")
			lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", "iptables -D "+rule))
			r.fast(t, h, "gw", "on")
		}},
		{"off", func(t *testing.T) {
			h := r.Host(1)
			docker(t, h, "plugin", "disable", "-f", driverName)
			docker(t, h, "plugin", "set", driverName, "FAST=off")
			docker(t, h, "plugin", "enable", driverName)
			r.fast(t, h, "rt", "FAST=off on this host")
			eventually(t, 20*time.Second, func() error {
				out, err := h.Exec(t.Context(), "box", "programs")
				if err == nil && strings.Contains(out, " is_") {
					err = fmt.Errorf("programs are left:\n%s", out)
				}
				return err
			})
			r.reach(t)
		}},
		{"nothing-left", func(t *testing.T) {
			r.remove(t)
			nothingLeft(t, r.site, before)
		}},
	})
}

// fast waits until a host says whether packets of a network take the fast path.
func (r *routes) fast(t *testing.T, h *lab.Host, network, want string) {
	t.Helper()
	subnet := strings.Join(strings.Split(r.boxes[network][0].ip4, ".")[:3], ".") + ".0/24"
	eventually(t, 30*time.Second, func() error {
		out, err := isthmus(t.Context(), h, "networks", "--json")
		if err != nil {
			return err
		}
		var networks []struct {
			Pools []string `json:"pools"`
			Fast  string   `json:"fast"`
		}
		if err := decode(out, &networks); err != nil {
			return err
		}
		for _, n := range networks {
			if slices.Contains(n.Pools, subnet) {
				if n.Fast != want {
					return fmt.Errorf("fast path of %s: %q, not %q", network, n.Fast, want)
				}
				return nil
			}
		}
		return fmt.Errorf("%s is not there:\n%s", subnet, out)
	})
}

// carried: packets between the containers of a network take the fast path on both hosts, or none does.
func (r *routes) carried(t *testing.T, network string, want bool) {
	t.Helper()
	if want {
		for _, h := range r.Hosts() {
			r.fast(t, h, network, "on")
		}
	}
	count := func(h *lab.Host) (n int) {
		t.Helper()
		var s struct{ Fast struct{ Out, In int } }
		out, err := isthmus(t.Context(), h, "status", "--json")
		if err == nil {
			err = decode(out, &s)
		}
		if err != nil {
			t.Fatal(err)
		}
		return s.Fast.Out
	}
	a, b := r.boxes[network][0], r.boxes[network][1]
	for _, to := range []string{b.ip4, b.ip6} {
		if to == "" {
			continue
		}
		had := []int{count(r.Host(1)), count(r.Host(2))}
		a.must(t, "box", "rr", "--for", "1s", to)
		for i, h := range r.Hosts() {
			if n := count(h) - had[i]; n > 100 != want {
				t.Errorf("%s, %s: %d packets to %s took the fast path", h.Name, network, n, to)
			}
		}
	}
}
