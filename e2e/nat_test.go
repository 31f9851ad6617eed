//go:build e2e

package e2e

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// routerScript puts a host behind a NAT router like a home router. The router takes over the host's address,
// masquerades outbound traffic and drops inbound connections. All hosts behind such routers get the same private
// address.
const routerScript = `set -e
ip netns add router
ip link add home mtu 1500 type veth peer name lan mtu 1500 netns router
ip link set eth0 netns router
ip addr add 192.168.1.5/24 dev home
ip link set home up
ip netns exec router sh -ec '
	echo 1 > /proc/sys/net/ipv4/ip_forward
	ip link set lo up
	ip addr add %[1]s dev eth0
	ip link set eth0 up
	ip addr add 192.168.1.1/24 dev lan
	ip link set lan up
	ip route add default via %[2]s
	nft -f -' <<'RULES'
table ip router {
	chain in {
		type filter hook forward priority filter
		iifname "eth0" ct state established,related accept
		iifname "eth0" drop
	}
	chain out {
		type nat hook postrouting priority srcnat
		oifname "eth0" masquerade random
	}
}
RULES
ip route add default via 192.168.1.1
`

// withoutPlugin starts hosts without the plugin, so that a test can change their network first.
func withoutPlugin(t *testing.T, c lab.Config) *site {
	t.Helper()
	s := &site{Lab: lab.New(t, c)}
	var err error
	if s.ref, err = s.StorePlugin(pluginDir(t)); err != nil {
		t.Fatal(err)
	}
	return s
}

// joinPublic installs the plugin on all hosts and creates an encrypted network. The first host must be reachable from
// all others.
func (s *site) joinPublic(t *testing.T) {
	t.Helper()
	for i, h := range s.Hosts() {
		settings := []string{"KEY_FILE=/etc/isthmus.key"}
		if i > 0 {
			settings = append(settings, "JOIN="+s.Host(1).IP().String())
		}
		if err := h.WriteFile("/etc/isthmus.key", clusterKey+"\n", 0o600); err != nil {
			t.Fatal(err)
		}
		if err := h.InstallPlugin(t.Context(), s.ref, settings...); err != nil {
			t.Fatal(err)
		}
		if err := linkBinary(t.Context(), h); err != nil {
			t.Fatal(err)
		}
		if i == 0 {
			s.createNetwork(t, "app", []string{"--subnet", "10.48.0.0/24", "-o", "encrypt=wireguard"}, h)
		}
	}
	s.awaitMembers(t, len(s.Hosts()))
	s.createNetwork(t, "app", []string{"--subnet", "10.48.0.0/24", "-o", "encrypt=wireguard"}, s.Hosts()[1:]...)
}

// TestNAT checks that hosts that can only make outbound connections join encrypted networks. Two such hosts reach each
// other through a relay, which sees no plaintext.
func TestNAT(t *testing.T) {
	t.Parallel()
	s := withoutPlugin(t, lab.Config{Hosts: 3})
	public, homes := s.Host(1), s.Hosts()[1:]
	outside := func(h *lab.Host) string {
		return strings.Fields(lab.Must(t)(h.Exec(t.Context(), "ip", "-4", "-o", "addr", "show", "dev", "eth0")))[3]
	}
	gateway := strings.Fields(lab.Must(t)(public.Exec(t.Context(), "ip", "-4", "route", "show", "default")))[2]
	for _, h := range homes {
		lab.Must(t)(h.Exec(t.Context(), "sh", "-c", fmt.Sprintf(routerScript, outside(h), gateway)))
	}
	wire, err := public.Capture(t.Context(), "eth0", plaintextFilter)
	if err != nil {
		t.Fatal(err)
	}
	s.joinPublic(t)
	boxes := s.oneOnEach(t, "app")
	reach := func(t *testing.T, bound time.Duration) {
		t.Helper()
		started := time.Now()
		for _, from := range boxes {
			for _, to := range boxes {
				if from != to {
					eventually(t, bound, func() error {
						_, err := from.exec(t.Context(), "ping", "-c", "1", "-W", "1", "-s", "1342", to.ip4)
						return err
					})
				}
			}
		}
		t.Logf("all reach each other after %.1f s", time.Since(started).Seconds())
	}
	runParts(t, []part{
		{"reach", func(t *testing.T) {
			reach(t, 20*time.Second) // WireGuard repeats the handshake after 5 s if the relay did not know the other host yet
			for _, from := range boxes {
				for _, to := range boxes {
					if from != to {
						from.must(t, "box", "tcp", to.ip4)
					}
				}
			}
		}},
		{"status", func(t *testing.T) {
			eventually(t, time.Minute, func() error {
				for i, h := range homes {
					out, err := isthmus(t.Context(), h, "status")
					for _, want := range []string{
						"192.168.1.5:7950 on home", "which blocks incoming connections; relayed by host1",
						"host1 relays encrypted container traffic between this host and " + homes[1-i].Name, "All is well.",
					} {
						if err == nil && !strings.Contains(strings.Join(strings.Fields(out), " "), want) {
							err = fmt.Errorf("no %q", want)
						}
					}
					if err != nil {
						return fmt.Errorf("%s: %v\n%s", h.Name, err, out)
					}
				}
				return nil
			})
		}},
		{"unencrypted-rejected", func(t *testing.T) {
			if _, err := createNetwork(t.Context(), homes[0], "clear", "--subnet", "10.52.0.0/24", "-o", "encrypt=off"); err == nil || !strings.Contains(err.Error(), "encrypt=wireguard") {
				t.Errorf("a network that cannot work: %v", err)
			}
		}},
		{"relay-killed", func(t *testing.T) {
			const interval = 10 * time.Millisecond
			stream := boxes[1].begin(t, "box", "stream", "--over", "udp", "--for", "8s", "--interval", interval.String(), boxes[2].ip4)
			kill(t, public)
			out, err := stream.wait(40 * time.Second)
			var f flow
			if err == nil {
				err = json.Unmarshal([]byte(out), &f)
			}
			if gap := time.Duration(f.Lost) * interval; err != nil || gap > 7*time.Second { // WireGuard itself would reconnect only after the stream.
				t.Errorf("%v lost: %s, %v", gap, out, err)
			}
			s.awaitMembers(t, 3)
			reach(t, 20*time.Second)
		}},
		{"another-address", func(t *testing.T) {
			// Simulate a nightly reconnect by the ISP: the router gets a new address and loses its NAT state.
			const script = `ip netns exec router sh -ec 'ip addr flush dev eth0; ip addr add %s dev eth0; ip route replace default via %s; nft list ruleset > /tmp/rules; nft flush ruleset; nft -f /tmp/rules'; conntrack -F || true`
			was := lab.Must(t)(homes[0].Exec(t.Context(), "ip", "netns", "exec", "router", "ip", "-4", "-o", "addr", "show", "dev", "eth0"))
			address := strings.Fields(was)[3]
			host, bits, _ := strings.Cut(address, "/")
			next := host[:strings.LastIndex(host, ".")] + ".200/" + bits
			lab.Must(t)(homes[0].Exec(t.Context(), "sh", "-c", fmt.Sprintf(script, next, gateway)))
			reach(t, 45*time.Second)
			s.awaitMembers(t, 3)
		}},
		{"no-plaintext", func(t *testing.T) {
			packets, err := wire.Stop(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			if len(packets) > 0 {
				t.Errorf("%d plaintext packets, the first one\n%s", len(packets), packets[0])
			}
		}},
	})
}

// TestSharedNAT checks that two hosts behind the same NAT router reach each other directly, even if no public host is
// left.
func TestSharedNAT(t *testing.T) {
	t.Parallel()
	s := withoutPlugin(t, lab.Config{Hosts: 3})
	public, homes := s.Host(1), s.Hosts()[1:]
	// The private and the public network share one segment, so the router must not send redirects.
	address := public.IP().AsSlice()
	address[3] = 200
	at, _ := netip.AddrFromSlice(address)
	router, err := s.Station(t.Context(), "router", netip.PrefixFrom(at, 24), netip.MustParsePrefix("192.168.1.1/24"))
	if err != nil {
		t.Fatal(err)
	}
	lab.Must(t)(router.Exec(t.Context(), "sh", "-ec", `
		echo 0 > /proc/sys/net/ipv4/conf/all/send_redirects
		echo 0 > /proc/sys/net/ipv4/conf/eth0/send_redirects
		echo 1 > /proc/sys/net/ipv4/ip_forward
		nft 'add table ip router
			add chain ip router in { type filter hook forward priority filter; }
			add rule ip router in ct state established,related accept
			add rule ip router in ip saddr != 192.168.1.0/24 drop
			add chain ip router out { type nat hook postrouting priority srcnat; }
			add rule ip router out ip saddr 192.168.1.0/24 masquerade random'`))
	for i, h := range homes {
		lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", fmt.Sprintf("ip addr flush dev eth0; ip addr add 192.168.1.%d/24 dev eth0; ip route replace default via 192.168.1.1", 5+i)))
	}
	s.joinPublic(t)
	boxes := s.oneOnEach(t, "app")
	reach := func(boxes ...*box) {
		t.Helper()
		for _, from := range boxes {
			for _, to := range boxes {
				if from != to {
					eventually(t, 20*time.Second, func() error {
						_, err := from.exec(t.Context(), "ping", "-c", "1", "-W", "1", "-s", "1342", to.ip4)
						return err
					})
				}
			}
		}
	}
	reach(boxes...)
	eventually(t, time.Minute, func() error {
		for _, h := range homes {
			out, err := isthmus(t.Context(), h, "status")
			if words := strings.Join(strings.Fields(out), " "); err != nil || !strings.Contains(words, "All is well.") || strings.Contains(words, "relays encrypted container traffic") {
				return fmt.Errorf("%s: %v\n%s", h.Name, err, out)
			}
		}
		return nil
	})
	docker(t, public, "plugin", "disable", "-f", driverName)
	reach(boxes[1], boxes[2])
}
