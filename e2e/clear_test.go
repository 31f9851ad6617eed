//go:build e2e

package e2e

import (
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// Either of the two guards of encrypted subnets may be taken away.
const (
	withoutRules  = "nft delete table inet isthmus"
	withoutRoutes = "ip -4 route flush proto 105; ip -6 route flush proto 105"
)

const heartbeat = "heartbeat for the switch"

var secretKinds = []string{"tcp", "udp", "sendto", "fragments", "icmp", "syn", "frame"}

// A secretTalk is a container whose sidecar sends without end to one on the other host, which answers.
type secretTalk struct {
	from, to *box
	ear      *session // in to
}

type secrets struct {
	*site
	r     *rand.Rand
	talks []secretTalk
	wire  *session
}

// TestNothingInTheClear: whatever Docker is told and whatever is deleted, the switch sees neither contents nor addresses of
// encrypted networks. ISTHMUS_SEED plays a run again.
func TestNothingInTheClear(t *testing.T) {
	t.Parallel()
	seed := uint64(time.Now().UnixNano())
	if given := os.Getenv("ISTHMUS_SEED"); given != "" {
		var err error
		if seed, err = strconv.ParseUint(given, 10, 64); err != nil {
			t.Fatalf("ISTHMUS_SEED: %v", err)
		}
	}
	t.Logf("seed %d", seed)
	s := &secrets{site: newSite(t, lab.Config{Hosts: 2}), r: rand.New(rand.NewPCG(seed, 0))}
	s.beginTalks(t)
	runParts(t, []part{
		{"one-guard", func(t *testing.T) {
			for _, guard := range []string{withoutRules, withoutRoutes} {
				s.loseLinks(t, guard)
				s.nothingSeen(t)
				for _, h := range s.Hosts() {
					s.sh(t, h, "docker plugin enable isthmus")
				}
				s.awaitTalks(t)
				s.nothingSeen(t)
			}
		}},
		{"random", func(t *testing.T) {
			for range atLength(10, 100) {
				s.step(t)
			}
		}},
		{"no-guard", func(t *testing.T) { // so the switch would have seen it
			s.loseLinks(t, withoutRules+"; "+withoutRoutes)
			eventually(t, 30*time.Second, func() error {
				seen := s.seen(t)
				for _, talk := range s.talks[1:] {
					for _, ip := range []string{talk.to.ip4, talk.to.ip6} {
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

func (s *secrets) beginTalks(t *testing.T) {
	(&routes{site: s.site}).forwardIPv6(t)
	s.wire = begin(t, s.Switch(), "box", "sniff", "--again=200ms", "--subnet=10.48.0.0/16,fd48::/16,fd69:7374:686d:7573::/64")
	pause := "--pause=" + patient(60*time.Millisecond).String() // more than the hosts can encrypt would only wait in queues
	beat := writeAims(t, s.Host(1), "beat", []aim{{Label: heartbeat, To: echoAt("10.99.0.254"), Kinds: []string{"sendto"}}})
	docker(t, s.Host(1), "run", "-d", withAims, lab.Image, "box", "spray", pause, beat)
	for _, h := range s.Hosts() {
		docker(t, h, "network", "create", "--ipv6", "--subnet=fd49::/64", "exit")
	}
	for i, args := range []string{"", "--internal", "-o attach=bridge", "-o gateway=distributed", "-o gateway=host:host1", "-o mode=host-gw", "-o mode=routed"} {
		name, h := fmt.Sprint("secret", i), s.Host(1+i%2)
		s.createNetwork(t, name, strings.Fields(fmt.Sprintf("--subnet 10.48.%[1]d.0/24 --ipv6 --subnet fd48:%[1]d::/64 -o encrypt=on %s", i, args)))
		talk := secretTalk{from: run(t, h, name, name), to: run(t, s.Host(3-h.Index), name, name)}
		if i > 0 { // the first one has docker_gwbridge as its other way out
			docker(t, h, "network", "connect", "exit", name)
		}
		var aims []aim
		for _, ip := range []string{talk.to.ip4, talk.to.ip6} {
			aims = append(aims, aim{Label: "secret for " + ip, To: echoAt(ip), Kinds: secretKinds})
		}
		docker(t, h, "run", "-d", "--name", name+"-sidecar", "--network=container:"+name, withAims, lab.Image, "box", "spray", pause, writeAims(t, h, name, aims))
		talk.ear = talk.to.sniff(t, "--again=200ms")
		s.talks = append(s.talks, talk)
	}
	s.awaitTalks(t)
}

func (s *secrets) sh(t *testing.T, h *lab.Host, script string) {
	t.Helper()
	t.Logf("%s: %s", h.Name, script)
	lab.Must(t)(h.Exec(t.Context(), "sh", "-ec", script))
}

// loseLinks takes guards and all links of isthmus away while no plugin mends anything.
func (s *secrets) loseLinks(t *testing.T, guards string) {
	for _, h := range s.Hosts() {
		s.sh(t, h, "docker plugin disable -f isthmus; "+guards+"; "+deleteLinks("abgpv"))
	}
}

// deleteLinks deletes those of isthmus by the letters of their kinds. Some go with others.
func deleteLinks(kinds string) string { return forLinks(kinds, "del $l") }

func forLinks(kinds, command string) string {
	return "for l in $(ip -br link | grep -o '^is-[" + kinds + "][^ @]*'); do ip link " + command + " || true; done"
}

// step tells Docker something, does something to the plugin, to a guard and to links, and then lets all recover.
func (s *secrets) step(t *testing.T) {
	talk := s.talks[s.r.IntN(len(s.talks))]
	h := []*lab.Host{talk.from.host, talk.from.host, talk.to.host}[s.r.IntN(3)]
	named := strings.NewReplacer("NAME", talk.from.name)
	const sidecar = "; docker restart -t 0 NAME-sidecar"
	told := [][2]string{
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
		{"kill -STOP " + pid, ""}, // and killed
		{"docker plugin disable -f isthmus", "docker plugin enable isthmus"},
	}
	guards := []string{"true", withoutRules, "nft flush table inet isthmus", "nft flush chain inet isthmus forward", withoutRoutes}
	links := []string{"true", deleteLinks("v"), deleteLinks("w"), deleteLinks("bg"), deleteLinks("p"), forLinks("bgv", "set $l down"), forLinks("w", "set $l down")}

	command, away := told[s.r.IntN(len(told))], plugin[s.r.IntN(len(plugin))]
	s.sh(t, talk.from.host, named.Replace(command[0]))
	s.sh(t, h, away[0]+"; { "+guards[s.r.IntN(len(guards))]+"; } || true; "+links[s.r.IntN(len(links))])
	s.nothingSeen(t)
	if away[1] == "" {
		kill(t, h)
	} else {
		s.sh(t, h, away[1])
	}
	eventually(t, time.Minute, func() error { // a plugin that has just begun may have to ask the cluster first
		_, err := talk.from.host.Exec(t.Context(), "sh", "-ec", named.Replace(command[1]))
		return err
	})
	s.awaitTalks(t)
	s.nothingSeen(t)
}

// awaitTalks waits until packets of every kind arrive in every network, and both guards are there.
func (s *secrets) awaitTalks(t *testing.T) {
	t.Helper()
	var had []int
	for _, talk := range s.talks {
		had = append(had, len(talk.ear.sniffed(t)))
	}
	eventually(t, time.Minute, func() error {
		for i, talk := range s.talks {
			heard := talk.ear.sniffed(t)[had[i]:]
			for _, ip := range []string{talk.to.ip4, talk.to.ip6} {
				for _, kind := range secretKinds {
					if want := "secret for " + ip + " " + kind; !slices.Contains(heard, want) {
						return fmt.Errorf("%s does not arrive", want)
					}
				}
			}
		}
		return nil
	})
	for _, h := range s.Hosts() {
		eventually(t, time.Minute, func() error {
			_, err := h.Exec(t.Context(), "sh", "-ec", "nft list chain inet isthmus forward | grep drop; ip -6 route show type blackhole | grep fd69:")
			return err
		})
	}
}

// awaitBeats lets the senders go on for some rounds. The switch has then told of all that passed it before.
func (s *secrets) awaitBeats(t *testing.T) {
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

func (s *secrets) seen(t *testing.T) []string {
	seen := slices.DeleteFunc(s.wire.sniffed(t), func(line string) bool { return strings.HasPrefix(line, heartbeat) })
	slices.Sort(seen)
	return slices.Compact(seen)
}

func (s *secrets) nothingSeen(t *testing.T) {
	t.Helper()
	s.awaitBeats(t)
	if seen := s.seen(t); len(seen) > 0 {
		t.Fatalf("in the clear:\n%s", strings.Join(seen, "\n"))
	}
}
