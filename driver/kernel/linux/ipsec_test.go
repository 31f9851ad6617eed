//go:build kernel

package linux_test

import (
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

func TestLinuxIPsecPolicies(t *testing.T) {
	t.Parallel()
	s := newSpace(t)
	k, p := s.open(), netip.MustParsePrefix

	names := []string{"tunnel", "routed", "routed6"}
	flows := []kernel.Flows{
		{Src: p("192.0.2.2/32"), Dst: p("192.0.2.1/32"), Port: 8475},
		{Src: p("0.0.0.0/0"), Dst: p("10.60.0.0/16")},
		{Src: p("::/0"), Dst: p("fd60::/64")},
	}

	for selector, want := range map[string]string{
		"dir in src 192.0.2.2 dst 192.0.2.1":                      "tunnel",
		"dir in src 192.0.2.2 dst 192.0.2.1 proto udp dport 8475": "tunnel",
		"dir in src 192.0.2.2 dst 192.0.2.1 proto udp dport 4789": "",
		"dir in src 192.0.2.2 dst 192.0.2.1 proto tcp":            "",
		"dir in src 192.0.2.3 dst 192.0.2.1":                      "",
		"dir in src 0.0.0.0/0 dst 0.0.0.0/0":                      "tunnel",
		"dir fwd src 0.0.0.0/0 dst 0.0.0.0/0":                     "routed",
		"dir out src 0.0.0.0/0 dst 0.0.0.0/0":                     "",
		"dir fwd src 172.16.0.0/12 dst 10.60.7.0/24 proto tcp":    "routed",
		"dir fwd src fd00::/64 dst fd60::/48":                     "routed6",
	} {
		s.sh("ip xfrm policy flush; ip xfrm policy add %s tmpl proto esp", selector)

		policies, err := k.IPsecPolicies(t.Context())
		if err != nil {
			t.Fatal(err)
		}

		var matched []string
		for i, f := range flows {
			if slices.ContainsFunc(policies, func(p kernel.IPsecPolicy) bool { return p.MayMatch(f) }) {
				matched = append(matched, names[i])
			}
		}

		if got := strings.Join(matched, " "); got != want {
			t.Errorf("%s: matches %q, want %q", selector, got, want)
		}
	}
}
