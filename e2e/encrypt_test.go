//go:build e2e

package e2e

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/seed"
)

// plaintextFilter matches traffic that must not appear on the underlay if all networks are encrypted and have subnets
// in 10.48.0.0/14 and fd48::/16: container packets, and tunnels that carry them.
const plaintextFilter = "net 10.48.0.0/14 or ip6 net fd48::/16 or ip6 net fd69:7374:686d:7573::/64 or udp port 8475 or udp port 8477 or ip proto 4 or ip proto 47"

// TestEncrypted checks that containers reach each other with encrypt=wireguard in every mode, and that no plaintext
// appears on the underlay during any of the faults.
func TestEncrypted(t *testing.T) {
	t.Parallel()
	s := newSite(t, lab.Config{Hosts: 3})
	before := snapshots(t, s)
	var wires []*lab.Capture
	for _, h := range s.Hosts() {
		c, err := h.Capture(t.Context(), "eth0", plaintextFilter)
		if err != nil {
			t.Fatal(err)
		}
		wires = append(wires, c)
	}
	networks := []struct{ name, args string }{
		{"overlay", "--subnet 10.48.0.0/24 --ipv6 --subnet fd48::/64 -o encrypt=wireguard"},
		{"bridged", "--subnet 10.48.1.0/24 -o gateway=distributed -o encrypted="},
		{"gw", "--subnet 10.48.2.0/24 --ipv6 --subnet fd48:2::/64 -o mode=host-gw -o encrypt=on"},
		{"rt", "--subnet 10.48.3.0/24 -o mode=routed -o encrypt=wireguard"},
	}
	boxes := map[string][]*box{}
	reach := func(t *testing.T) {
		for _, n := range networks {
			for i, from := range boxes[n.name] {
				to := boxes[n.name][(i+1)%3]
				from.must(t, "box", "tcp", to.ip4)
				from.must(t, "box", "udp", to.ip4)
				if to.ip6 != "" {
					from.must(t, "box", "tcp", to.ip6)
				}
			}
		}
	}
	runParts(t, []part{
		{"reach", func(t *testing.T) {
			for _, n := range networks {
				s.createNetwork(t, n.name, strings.Fields(n.args))
				boxes[n.name] = s.oneOnEach(t, n.name)
			}
			reach(t)
		}},
		{"full-size", func(t *testing.T) {
			for name, mtu := range map[string]int{"overlay": 1370, "gw": 1440} { // 80 and 60 bytes less than without encryption
				from, to := boxes[name][0], boxes[name][1]
				if link := from.must(t, "cat", "/sys/class/net/eth0/mtu"); strings.TrimSpace(link) != fmt.Sprint(mtu) {
					t.Errorf("the MTU of %s is %s, want %d", name, link, mtu)
				}
				from.must(t, "ping", "-c", "1", "-W", "2", "-s", fmt.Sprint(mtu-28), to.ip4)
			}
		}},
		{"plugin-killed", func(t *testing.T) {
			const interval = 5 * time.Millisecond
			stream := boxes["overlay"][0].begin(t, "box", "stream", "--over", "udp", "--for", "8s", "--interval", interval.String(), boxes["overlay"][1].ip4)
			kill(t, s.Host(1))
			out, err := stream.wait(40 * time.Second)
			var f flow
			if err == nil {
				err = json.Unmarshal([]byte(out), &f)
			}
			if gap := time.Duration(f.Lost) * interval; err != nil || gap > 6*time.Second { // WireGuard itself would reconnect only after the stream.
				t.Errorf("%v lost: %s, %v", gap, out, err)
			}
			reach(t)
		}},
		{"key-rotated", func(t *testing.T) {
			key := func(h *lab.Host) string { return lab.Must(t)(isthmus(t.Context(), h, "invite", "--key")) }
			before := key(s.Host(1))
			stream := boxes["gw"][0].begin(t, "box", "stream", "--over", "tcp", "--for", "12s", "--interval", "5ms", boxes["gw"][1].ip4)
			lab.Must(t)(isthmus(t.Context(), s.Host(2), "key", "rotate"))
			out, err := stream.wait(40 * time.Second)
			var f struct {
				flow
				MaxGapMillis float64
			}
			if err == nil {
				err = json.Unmarshal([]byte(out), &f)
			}
			if err != nil || f.Lost != 0 || f.Broken != "" || f.MaxGapMillis > 4500 { // WireGuard repeats a lost handshake after 5 s.
				t.Errorf("a connection over the change of keys: %s, %v", out, err)
			}
			t.Logf("longest gap %.0f ms", f.MaxGapMillis)
			for _, h := range s.Hosts() {
				if now := key(h); now == before || now != key(s.Host(1)) {
					t.Errorf("%s has no new key", h.Name)
				}
			}
			s.awaitMembers(t, 3)
			reach(t)
		}},
		{"device-deleted", func(t *testing.T) {
			for _, command := range []string{"ip link del is-w", "nft delete table inet isthmus; ip link del is-w"} {
				lab.Must(t)(s.Host(2).Exec(t.Context(), "sh", "-c", command))
				// WireGuard repeats the handshake after 5 s if the peer did not know the new key at the first attempt.
				eventually(t, 20*time.Second, func() error {
					for _, n := range networks {
						for _, other := range []int{0, 2} {
							if _, err := boxes[n.name][other].exec(t.Context(), "ping", "-c", "1", "-W", "1", boxes[n.name][1].ip4); err != nil {
								return err
							}
						}
					}
					return nil
				})
			}
			reach(t)
		}},
		{"starts", func(t *testing.T) {
			for i := range shortOrLong(4, 50) {
				for _, n := range networks[:3] {
					late := run(t, s.Host(1+i%3), "late", n.name)
					eventually(t, 5*time.Second, func() error {
						_, err := late.exec(t.Context(), "ping", "-c", "1", "-W", "1", boxes[n.name][(i+1)%3].ip4)
						return err
					})
					removeBoxes(t, late)
				}
			}
		}},
		{"conflicting-option", func(t *testing.T) {
			_, err := createNetwork(t.Context(), s.Host(1), "clear", "--subnet", "10.48.0.0/24", "-o", "encrypt=off")
			if err == nil || !strings.Contains(err.Error(), "encrypt") {
				t.Errorf("a network is encrypted on some hosts only: %v", err)
			}
		}},
		{"healthy", func(t *testing.T) {
			eventually(t, time.Minute, func() error {
				for _, h := range s.Hosts() {
					if out, err := isthmus(t.Context(), h, "status"); err != nil || !strings.Contains(out, "All is well.") || !strings.Contains(out, "wireguard   in ") {
						return fmt.Errorf("%s: %v\n%s", h.Name, err, out)
					}
				}
				return nil
			})
		}},
		{"nothing-left", func(t *testing.T) {
			for _, n := range networks {
				removeBoxes(t, boxes[n.name]...)
				s.removeNetwork(t, n.name)
			}
			nothingLeft(t, s, before)
		}},
		{"no-plaintext", func(t *testing.T) {
			for i, c := range wires {
				packets, err := c.Stop(t.Context())
				if err != nil {
					t.Fatal(err)
				}
				if len(packets) > 0 {
					t.Errorf("%d plaintext packets at %s, the first one\n%s", len(packets), s.Host(i+1).Name, packets[0])
				}
			}
		}},
	})
}

// TestPortForwarding checks that a host behind NAT with forwarded ports can join encrypted networks through the
// router's public address.
func TestPortForwarding(t *testing.T) {
	t.Parallel()
	const public = "203.0.113.2"
	s := &site{Lab: lab.New(t, lab.Config{Hosts: 2})}
	ref, err := s.StorePlugin(pluginDir(t))
	if err != nil {
		t.Fatal(err)
	}
	s.ref = ref
	near, far := s.Host(1), s.Host(2)
	// The host acts as its own NAT router and translates between the public address and its own address.
	if err := far.WriteFile("/etc/router.nft", fmt.Sprintf(`table ip router {
	chain in {
		type nat hook prerouting priority dstnat
		ip daddr %[1]s dnat to %[2]s
	}
	chain out {
		type nat hook postrouting priority srcnat
		ip saddr %[2]s ip daddr %[3]s snat to %[1]s
	}
}
`, public, far.IP(), near.IP()), 0o644); err != nil {
		t.Fatal(err)
	}
	lab.Must(t)(far.Exec(t.Context(), "nft", "-f", "/etc/router.nft"))
	lab.Must(t)(near.Exec(t.Context(), "ip", "route", "add", public+"/32", "via", far.IP().String()))
	for i, settings := range [][]string{nil, {"JOIN=" + near.IP().String(), "ADVERTISE=" + public}} {
		h := s.Host(i + 1)
		if err := h.WriteFile("/etc/isthmus.key", clusterKey+"\n", 0o600); err != nil {
			t.Fatal(err)
		}
		if err := h.InstallPlugin(t.Context(), s.ref, append([]string{"KEY_FILE=/etc/isthmus.key"}, settings...)...); err != nil {
			t.Fatal(err)
		}
		if err := linkBinary(t.Context(), h); err != nil {
			t.Fatal(err)
		}
	}
	s.createNetwork(t, "app", []string{"--subnet", "10.48.0.0/24", "-o", "encrypt=wireguard"}, near)
	s.awaitMembers(t, 2)
	s.createNetwork(t, "app", []string{"--subnet", "10.48.0.0/24", "-o", "encrypt=wireguard"}, far)
	boxes := s.oneOnEach(t, "app")
	boxes[0].must(t, "box", "tcp", boxes[1].ip4)
	boxes[1].must(t, "box", "tcp", boxes[0].ip4)
	if printed := lab.Must(t)(far.Exec(t.Context(), "isthmus", "status")); !strings.Contains(printed, public+":7950 forwarded by a NAT router to eth0") {
		t.Errorf("its status does not say how it is reached:\n%s", printed)
	}
	if _, err := createNetwork(t.Context(), far, "clear", "--subnet", "10.49.0.0/24", "-o", "encrypt=off"); err == nil || !strings.Contains(err.Error(), "encrypt=wireguard") {
		t.Errorf("a network that cannot work: %v", err)
	}
	s.createNetwork(t, "all", []string{"--subnet", "10.50.0.0/24", "-o", "everywhere=on", "-o", "encrypt=off"}, near)
	eventually(t, time.Minute, func() error {
		out, err := isthmus(t.Context(), far, "status")
		if err == nil && !strings.Contains(out, "Network all cannot be created on this host: the host is behind NAT") {
			err = fmt.Errorf("a network of all hosts that cannot work here:\n%s", out)
		}
		return err
	})
}

// Firewall rules and routes both guard encrypted subnets. These commands remove one guard each; the other guard must be
// sufficient.
const (
	withoutRules  = "nft delete table inet isthmus"
	withoutRoutes = "ip -4 route flush proto 105; ip -6 route flush proto 105"
)

const heartbeat = "heartbeat for the switch"

var secretKinds = []string{"tcp", "udp", "sendto", "fragments", "icmp", "syn", "frame"}

// A secretFlow is a container whose sidecar continuously sends to a container on the other host, which replies.
type secretFlow struct {
	from, to *box
	sniffer  *session // runs in the receiving container
}

type plaintextLab struct {
	*site
	r     *rand.Rand
	flows []secretFlow
	wire  *session
}

// TestNoPlaintext checks that the switch never sees the payloads or addresses of encrypted networks, regardless of
// Docker commands and deleted kernel objects. Set ISTHMUS_SEED to replay a run.
func TestNoPlaintext(t *testing.T) {
	t.Parallel()
	s := &plaintextLab{site: newSite(t, lab.Config{Hosts: 2}), r: seed.Rand(t)}
	s.startFlows(t)
	runParts(t, []part{
		{"one-guard", func(t *testing.T) {
			for _, guard := range []string{withoutRules, withoutRoutes} {
				s.deleteGuardsAndLinks(t, guard)
				s.wantNoPlaintext(t)
				for _, h := range s.Hosts() {
					s.sh(t, h, "docker plugin enable isthmus")
				}
				s.awaitFlows(t)
				s.wantNoPlaintext(t)
			}
		}},
		{"random", func(t *testing.T) {
			for range shortOrLong(10, 100) {
				s.step(t)
			}
		}},
		{"no-guard", func(t *testing.T) { // control: the switch can see plaintext
			s.deleteGuardsAndLinks(t, withoutRules+"; "+withoutRoutes)
			eventually(t, 30*time.Second, func() error {
				seen := s.seen(t)
				for _, f := range s.flows[1:] {
					for _, ip := range []string{f.to.ip4, f.to.ip6} {
						for _, want := range []string{"> " + ip, ip + " sendto", ip + " icmp", ip + " syn", ip + " frame"} {
							if !slices.ContainsFunc(seen, func(line string) bool { return strings.HasSuffix(line, want) }) {
								return fmt.Errorf("the switch does not see %q, but %q", want, seen)
							}
						}
					}
				}
				return nil
			})
		}},
	})
}

func (s *plaintextLab) startFlows(t *testing.T) {
	s.wire = begin(t, s.Switch(), "box", "sniff", "--again=200ms", "--subnet=10.48.0.0/16,fd48::/16,fd69:7374:686d:7573::/64")
	pause := "--pause=200ms" // faster than the hosts can encrypt would only fill queues
	beat := writeTargets(t, s.Host(1), "beat", []target{{Label: heartbeat, To: echoAt("10.99.0.254"), Kinds: []string{"sendto"}}})
	docker(t, s.Host(1), "run", "-d", withTargets, lab.Image, "box", "spray", pause, beat)
	for _, h := range s.Hosts() {
		docker(t, h, "network", "create", "--ipv6", "--subnet=fd49::/64", "exit")
	}
	for i, args := range []string{"", "--internal", "-o attach=bridge", "-o gateway=distributed", "-o gateway=host:host1", "-o mode=host-gw", "-o mode=routed"} {
		name, h := fmt.Sprint("secret", i), s.Host(1+i%2)
		s.createNetwork(t, name, strings.Fields(fmt.Sprintf("--subnet 10.48.%[1]d.0/24 --ipv6 --subnet fd48:%[1]d::/64 -o encrypt=on %s", i, args)))
		f := secretFlow{from: run(t, h, name, name), to: run(t, s.Host(3-h.Index), name, name)}
		if i > 0 { // the first network uses docker_gwbridge as its second egress
			docker(t, h, "network", "connect", "exit", name)
		}
		var targets []target
		for _, ip := range []string{f.to.ip4, f.to.ip6} {
			targets = append(targets, target{Label: "secret for " + ip, To: echoAt(ip), Kinds: secretKinds})
		}
		docker(t, h, "run", "-d", "--name", name+"-sidecar", "--network=container:"+name, withTargets, lab.Image, "box", "spray", pause, writeTargets(t, h, name, targets))
		f.sniffer = f.to.sniff(t, "--again=200ms")
		s.flows = append(s.flows, f)
	}
	s.awaitFlows(t)
}

func (s *plaintextLab) sh(t *testing.T, h *lab.Host, script string) {
	t.Helper()
	t.Logf("%s: %s", h.Name, script)
	lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", script))
}

// deleteGuardsAndLinks disables the plugins, so that nothing is repaired, and deletes the given guards and all isthmus
// interfaces.
func (s *plaintextLab) deleteGuardsAndLinks(t *testing.T, guards string) {
	for _, h := range s.Hosts() {
		s.sh(t, h, "docker plugin disable -f isthmus; "+guards+"; "+deleteLinks("abgpv"))
	}
}

// deleteLinks returns a script that deletes the isthmus interfaces whose kind is one of the given letters. It ignores
// errors because deleting one interface can delete others.
func deleteLinks(kinds string) string { return forLinks(kinds, "del $l") }

func forLinks(kinds, command string) string {
	return "for l in $(ip -br link | grep -o '^is-[" + kinds + "][^ @]*'); do ip link " + command + " || true; done"
}

// step runs a random Docker command, disrupts the plugin, a guard and some interfaces at random, and then lets
// everything recover.
func (s *plaintextLab) step(t *testing.T) {
	f := s.flows[s.r.IntN(len(s.flows))]
	h := []*lab.Host{f.from.host, f.from.host, f.to.host}[s.r.IntN(3)]
	named := strings.NewReplacer("NAME", f.from.name)
	const sidecar = "; docker restart -t 0 NAME-sidecar"
	commands := [][2]string{
		{"docker network disconnect NAME NAME", "docker network connect NAME NAME"},
		{"docker network disconnect -f NAME NAME", "docker network connect NAME NAME"},
		{"docker stop -t 1 NAME", "docker start NAME" + sidecar},
		{"docker kill NAME", "docker restart NAME" + sidecar},
		{"docker restart -t 0 NAME", "true" + sidecar},
		{"docker network connect bridge NAME", "docker network disconnect bridge NAME"},
		{"docker network create -d isthmus:latest --ipam-driver isthmus:latest --subnet 10.49.0.0/24 clear", "docker network rm clear"},
	}
	pid := pluginPID(t, h)
	plugin := [][2]string{
		{"true", "true"},
		{"kill -STOP " + pid, "kill -CONT " + pid},
		{"kill -STOP " + pid, ""}, // killed afterwards
		{"docker plugin disable -f isthmus", "docker plugin enable isthmus"},
	}
	guards := []string{"true", withoutRules, "nft flush table inet isthmus", "nft flush chain inet isthmus forward", withoutRoutes}
	links := []string{"true", deleteLinks("v"), deleteLinks("w"), deleteLinks("bg"), deleteLinks("p"), forLinks("bgv", "set $l down"), forLinks("w", "set $l down")}

	command, away := commands[s.r.IntN(len(commands))], plugin[s.r.IntN(len(plugin))]
	s.sh(t, f.from.host, named.Replace(command[0]))
	s.sh(t, h, away[0]+"; { "+guards[s.r.IntN(len(guards))]+"; } || true; "+links[s.r.IntN(len(links))])
	s.wantNoPlaintext(t)
	if away[1] == "" {
		kill(t, h)
	} else {
		s.sh(t, h, away[1])
	}
	eventually(t, time.Minute, func() error { // a plugin that just started may have to query the cluster first
		_, err := f.from.host.Exec(t.Context(), "sh", "-ec", named.Replace(command[1]))
		return err
	})
	s.awaitFlows(t)
	s.wantNoPlaintext(t)
}

// awaitFlows waits until packets of every kind arrive in every network and both guards are in place.
func (s *plaintextLab) awaitFlows(t *testing.T) {
	t.Helper()
	var had []int
	for _, f := range s.flows {
		had = append(had, len(f.sniffer.sniffed(t)))
	}
	eventually(t, time.Minute, func() error {
		for i, f := range s.flows {
			received := f.sniffer.sniffed(t)[had[i]:]
			for _, ip := range []string{f.to.ip4, f.to.ip6} {
				for _, kind := range secretKinds {
					if want := "secret for " + ip + " " + kind; !slices.Contains(received, want) {
						return fmt.Errorf("%s does not arrive", want)
					}
				}
			}
		}
		return nil
	})
	for _, h := range s.Hosts() {
		eventually(t, time.Minute, func() error {
			_, err := h.Exec(t.Context(), "sh", "-ec", "nft list chain inet isthmus forward | grep drop; ip -6 route show type unreachable | grep fd69:")
			return err
		})
	}
}

// awaitHeartbeats waits until the switch has seen several more heartbeats. By then it has reported all earlier packets.
func (s *plaintextLab) awaitHeartbeats(t *testing.T) {
	t.Helper()
	beats := func() int { return strings.Count(strings.Join(s.wire.sniffed(t), "\n"), heartbeat) }
	had := beats()
	eventually(t, 30*time.Second, func() error {
		if n := beats() - had; n < 3 {
			return fmt.Errorf("the switch saw %d heartbeats", n)
		}
		return nil
	})
}

func (s *plaintextLab) seen(t *testing.T) []string {
	seen := slices.DeleteFunc(s.wire.sniffed(t), func(line string) bool { return strings.HasPrefix(line, heartbeat) })
	slices.Sort(seen)
	return slices.Compact(seen)
}

func (s *plaintextLab) wantNoPlaintext(t *testing.T) {
	t.Helper()
	s.awaitHeartbeats(t)
	if seen := s.seen(t); len(seen) > 0 {
		t.Fatalf("plaintext on the underlay:\n%s", strings.Join(seen, "\n"))
	}
}
