package traffic

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/plugin/diagnosis/traffic/tap"
	"github.com/isthmus-net/isthmus/plugin/report"
)

const (
	detectionTime = time.Minute
	clearingTime  = 10 * time.Second
	jailLimit     = 5
)

func onlyPort(port uint16) func(packet) bool {
	return func(p packet) bool { return p.probe == handshake(port) }
}

func everything(packet) bool { return true }
func nothing(packet) bool    { return false }

// firewallCases return a firewall that admits the traffic of their applications.
var firewallCases = map[string]struct {
	hosts int
	start func(w *world) func(packet) bool
}{
	"one server": {2, func(w *world) func(packet) bool {
		w.start(0)
		w.start(1, 80)
		return onlyPort(80)
	}},
	"further ports": {2, func(w *world) func(packet) bool {
		for host := range 2 {
			c := w.start(host, 80, 7000, 7001)
			w.change(func() { c.hasUDP = true })
		}

		return onlyPort(80)
	}},
	"the third port": {2, func(w *world) func(packet) bool {
		w.start(0)
		w.start(1, 22, 80, 5432)
		return onlyPort(5432)
	}},
	"the last of many ports, in use": {2, func(w *world) func(packet) bool {
		w.connect(w.start(0), w.start(1, 21, 22, 23, 25, 80, 443, 5432), 5432, true)
		return onlyPort(5432)
	}},
	"one direction": {2, func(w *world) func(packet) bool {
		w.start(0, 80)
		server := w.start(1, 80)
		return func(p packet) bool { return p.to == server && onlyPort(80)(p) }
	}},
	"clients on two hosts": {3, func(w *world) func(packet) bool {
		w.start(0)
		w.start(1)
		w.start(2, 80)
		return onlyPort(80)
	}},
	"one pair of containers": {2, func(w *world) func(packet) bool {
		client, server := w.start(0), w.start(1, 5432)
		w.connect(client, server, 5432, true)

		for i := range 6 {
			w.start(i%2, 9100)
		}

		return func(p packet) bool { return p.from == client && p.to == server && onlyPort(5432)(p) }
	}},
	"many hosts": {12, func(w *world) func(packet) bool {
		for host := range w.hosts {
			w.start(host, 80)
		}

		return onlyPort(80)
	}},
}

// TestFirewalls checks that a firewall for certain ports causes neither a report nor a ban, and does not hide an outage.
func TestFirewalls(t *testing.T) {
	for name, c := range firewallCases {
		for _, delay := range []time.Duration{0, 2 * time.Minute} {
			t.Run(fmt.Sprintf("%s/after %s", name, delay), func(t *testing.T) {
				simulate(t, c.hosts, func(w *world) {
					admits := c.start(w)
					time.Sleep(delay)
					w.admit(admits)

					w.stay(0, 2*time.Minute)

					for _, p := range w.hosts[c.hosts-1].Paths() {
						if p.Result != report.TrafficPartial || !strings.Contains(p.Detail, "TCP port") {
							w.t.Errorf("got %+v, want a partial test", p)
						}
					}

					last := c.hosts - 1
					w.lose(func(p packet) bool { return p.to.host == last })
					w.await(c.hosts, detectionTime)

					if outages := w.hosts[0].Outages(); len(outages) != 1 || w.hosts[0].HasPassed(outages[0], time.Time{}) {
						w.t.Errorf("the outages are %v", outages)
					}

					for range 5 {
						_, _ = w.hosts[last].Locate(w.t.Context(), w.hosts[last].lostTest())
						w.stay(c.hosts, 10*time.Second)
					}

					w.lose(nothing)
					w.await(0, clearingTime*time.Duration(1+c.hosts/4))
					w.stay(0, 70*time.Minute/time.Duration(c.hosts*c.hosts/4))

					if most := w.mostRefused(); most == 0 || most >= jailLimit {
						w.t.Errorf("the firewall has refused %d packets of one container", most)
					}
				})
			})
		}
	}
}

// TestNothingAdmitted checks the limit for containers that no packet has ever reached.
func TestNothingAdmitted(t *testing.T) {
	for name, c := range map[string]struct {
		ports   []uint16
		reports int
		result  report.TrafficResult
	}{
		"no application": {nil, 0, report.TrafficUnanswered},
		"one port":       {[]uint16{80}, 2, report.TrafficLost},
		"many ports":     {[]uint16{21, 22, 23, 25, 80, 443}, 2, report.TrafficLost},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, 2, func(w *world) {
				w.admit(nothing)
				client, server := w.start(0), w.start(1, c.ports...)

				time.Sleep(detectionTime)
				w.stay(c.reports, 70*time.Minute)

				if got := w.hosts[0].Paths()[0]; got.Result != c.result || w.mostRefused() >= jailLimit {
					w.t.Errorf("got %+v after %d refused packets", got, w.mostRefused())
				}

				// The connection of an application ends the report, although the budget is spent.
				w.change(func() { server.ports = append(server.ports, 8080) })
				w.admit(onlyPort(8080))
				w.connect(client, server, 8080, true)
				w.await(0, clearingTime)
			})
		})
	}
}

func TestExplainedLossEndsWithItsCause(t *testing.T) {
	simulate(t, 2, func(w *world) {
		w.lose(everything)
		w.start(0)
		w.start(1, 80)
		w.await(2, detectionTime)

		w.hosts[0].NoteExplained(w.hosts[0].Problems())
		w.stay(2, time.Minute)

		w.lose(nothing)
		w.await(0, clearingTime)
	})
}

// TestExplainedLossBehindFirewall checks that a known cause lifts the budget only for the port that has worked.
func TestExplainedLossBehindFirewall(t *testing.T) {
	simulate(t, 2, func(w *world) {
		w.admit(onlyPort(80))
		w.start(0)
		w.start(1, 80, 7000, 7001, 7002)
		w.stay(0, time.Minute)

		w.lose(everything)
		w.await(2, detectionTime)
		w.hosts[0].NoteExplained(w.hosts[0].Problems())
		w.stay(2, time.Minute)

		w.lose(nothing)
		w.await(0, clearingTime)

		if most := w.mostRefused(); most >= jailLimit {
			w.t.Errorf("the firewall has refused %d packets", most)
		}
	})
}

func TestOwnFirewall(t *testing.T) {
	simulate(t, 4, func(w *world) {
		w.change(func() { w.isShielded = true })
		for host := range 3 {
			w.start(host)
		}

		server := w.start(3, 22, 5432)
		w.change(func() { server.ownFirewall = onlyPort(5432) })
		w.stay(0, 70*time.Minute)

		if most := w.mostRefused(); most == 0 || most >= jailLimit {
			w.t.Errorf("the container has refused %d packets of one container", most)
		}

		w.lose(everything)
		w.await(4, detectionTime)
	})
}

// TestOutages injects faults into an idle network without a firewall.
func TestOutages(t *testing.T) {
	toServer := func(kinds tap.Kinds) func(packet) bool {
		return func(p packet) bool { return p.to.host == 1 && p.kind&kinds != 0 }
	}

	for name, c := range map[string]struct {
		loses, corrupts func(packet) bool
		ports           []uint16
		says            string
	}{
		"all":                 {everything, nothing, []uint16{80, 7000, 7001}, "do not arrive"},
		"one direction":       {toServer(0xff), nothing, []uint16{80}, "from host0 to host1 do not arrive"},
		"TCP":                 {toServer(tap.SYN | tap.Handshake), nothing, []uint16{80}, "TCP test packets from host0 to host1"},
		"UDP":                 {toServer(tap.Datagrams), nothing, []uint16{80}, "UDP test packets from host0 to host1"},
		"large":               {toServer(tap.LargeUDP), nothing, []uint16{80}, "of 1500 bytes from host0 to host1"},
		"replies":             {func(p packet) bool { return p.isReply }, nothing, []uint16{80}, "from host1 to host0 do not arrive (SYN-ACK from port 80)"},
		"checksums":           {nothing, everything, []uint16{80}, "have wrong checksums"},
		"checksums of UDP":    {nothing, toServer(tap.Datagrams), []uint16{80}, "have wrong checksums"},
		"no listener, large":  {toServer(tap.LargeUDP), nothing, nil, "of 1500 bytes"},
		"no listener, UDP":    {toServer(tap.Datagrams), nothing, nil, "UDP test packets"},
		"no listener, at all": {everything, nothing, nil, "do not arrive"},
	} {
		for _, isShielded := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/shielded=%t", name, isShielded), func(t *testing.T) {
				simulate(t, 2, func(w *world) {
					w.change(func() { w.isShielded = isShielded })
					w.start(0)
					server := w.start(1, c.ports...)
					w.change(func() { server.hasUDP = true })
					w.stay(0, time.Minute+rand.N(minInterval))

					if got := w.hosts[0].Paths()[0]; got.Result != report.TrafficComplete || time.Since(got.Tested) > minInterval {
						w.t.Errorf("got %+v, want a complete test", got)
					}

					w.lose(c.loses)
					w.change(func() { w.corrupts = c.corrupts })
					w.await(2, detectionTime)
					w.stay(2, 5*time.Minute)

					if seen := w.hosts[0].Problems()[0].Seen; !strings.Contains(seen, c.says) {
						w.t.Errorf("got %q, want %q", seen, c.says)
					}

					w.lose(nothing)
					w.change(func() { w.corrupts = nothing })

					hasSafePacket := isShielded || name != "no listener, at all"
					if !hasSafePacket {
						time.Sleep(jailWindow)
					}

					w.await(0, clearingTime)
					time.Sleep(minInterval)

					if got := w.hosts[0].Paths()[0]; got.Result != report.TrafficComplete {
						w.t.Errorf("got %+v after the outage, want a complete test", got)
					}
				})
			})
		}
	}
}

func TestCrashLoop(t *testing.T) {
	for _, isShielded := range []bool{false, true} {
		simulate(t, 2, func(w *world) {
			w.change(func() { w.isShielded = isShielded })
			w.start(1, 5432)

			restartFor := func(d time.Duration) {
				for began := time.Now(); time.Since(began) < d; time.Sleep(time.Second) {
					client := w.start(0)
					time.Sleep(10 * time.Second)
					w.stop(client)
				}
			}

			restartFor(5 * time.Minute)
			w.stay(0, time.Second)

			w.lose(everything)
			restartFor(80 * time.Second)
			w.stay(2, time.Second)

			w.await(0, 15*time.Second) // The container stays down.
		})
	}
}

func TestFaultOfOneContainer(t *testing.T) {
	simulate(t, 2, func(w *world) {
		w.start(0)
		w.start(1, 80)
		broken := w.start(1, 5432)
		w.stay(0, 5*time.Minute)

		w.lose(func(p packet) bool { return p.to == broken })
		w.await(2, 30*time.Minute)
		w.stay(2, 10*time.Minute)

		w.lose(nothing)
		w.await(0, clearingTime)
	})
}

func TestRandomLoss(t *testing.T) {
	simulate(t, 2, func(w *world) {
		random := rand.New(rand.NewPCG(1, 1))

		w.start(0)
		w.start(1, 80)
		w.lose(func(packet) bool { return random.IntN(100) < 5 })
		w.stay(0, 70*time.Minute)
	})
}

// TestCommands checks that a command reaches a conclusion on a path that has never been tested, and can be repeated.
func TestCommands(t *testing.T) {
	simulate(t, 2, func(w *world) {
		w.admit(onlyPort(7000))
		client, server := w.start(0), w.start(1, 80, 7000)
		time.Sleep(tick + time.Millisecond)

		h := w.hosts[0]
		test := Test{Peer: w.hosts[1].Self, Network: 1, PeerNetwork: 1, Local: client.addr, Remote: server.addr}
		hasFailed := func(d report.Delivery) bool { return d.Outcome != report.Arrived }

		for range 10 {
			traced, traceErr := h.Locate(w.t.Context(), test)
			updated, updateErr := h.TestNetwork(w.t.Context(), test.Peer, 1)

			if all := slices.Concat(traced, updated); len(all) != 4 || slices.ContainsFunc(all, hasFailed) || !traced[0].IsFiltered {
				w.t.Fatalf("got %v, %v, %v", all, traceErr, updateErr)
			}
		}

		if most := w.mostRefused(); most >= jailLimit {
			w.t.Errorf("the firewall has refused %d packets", most)
		}

		test.Port = 80
		if traced, err := h.Locate(w.t.Context(), test); err != nil || !traced[0].Outcome.IsLoss() || traced[0].Port != 80 {
			w.t.Errorf("got %v, %v for a refused port", traced, err)
		}

		w.stay(0, 5*time.Minute)
	})
}
