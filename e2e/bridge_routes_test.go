//go:build e2e

package e2e

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
)

// This file compares the default routes of containers in bridge networks and in isthmus networks.

// routeNetworks are the networks of the comparison, by the suffixes of their names. The network "c" is always a bridge.
var routeNetworks = []struct {
	suffix  string
	hasIPv6 bool
}{{"a", false}, {"b", true}, {"c", true}, {"d", true}, {"e", false}}

// routeCases list the networks of a container, with their priorities, and the changes that follow. + connects a network, and
// - disconnects it.
var routeCases = []string{
	"a +e -a",
	"d +b -b +c -c",
	"a b -b",
	"b d:1 -d",
	"c d:1 -d",
	"b c -b",
}

// describeRoutes names the networks that carry the external traffic of a container, as the container and the LAN see them.
func (l *bridgeLab) describeRoutes(t *testing.T, b *box, port string) string {
	networkOf := func(text string) string {
		for _, word := range strings.Fields(text) {
			addr, err := netip.ParseAddr(strings.Split(word, "/")[0])
			if bytes := addr.AsSlice(); err == nil && (strings.HasPrefix(word, "10.56.") || strings.HasPrefix(word, "fd56:")) {
				return routeNetworks[bytes[map[bool]int{true: 2, false: 3}[addr.Is4()]]%10].suffix
			}
		}

		return "none"
	}

	var facts []string

	for family, client := range map[string]string{"-4": lanClient4, "-6": lanClient6} {
		route, _ := b.exec(t.Context(), "ip", family, "route", "get", client)
		_, device, _ := strings.Cut(route, " dev ")
		_, source, _ := strings.Cut(route, " src ")
		device, _, _ = strings.Cut(device, " ")

		addrs, _ := b.exec(t.Context(), "ip", family, "addr", "show", device)
		count := strings.Count(inNetworkOf(t, b, "ip "+family+" route"), "default") // BusyBox lists the IPv6 routes of all tables.

		facts = append(facts, fmt.Sprintf("%s: %d default routes, interface %s, source %s", family, count, networkOf(addrs), networkOf(source)))
	}

	for label, client := range onMachine(l.lan).try(t, attempts{}.published(b.host, port)) {
		facts = append(facts, fmt.Sprint(label, " keeps the client: ", client == lanClient4 || client == lanClient6))
	}
	for label := range inContainer(b).try(t, attempts{}.direct("lan", lanClient4, "")) {
		facts = append(facts, label)
	}

	slices.Sort(facts)

	return strings.Join(facts, "\n")
}

// published adds the connections to a port of a host.
func (a attempts) published(h *lab.Host, port string) attempts {
	a.add("port4", h.IP().String(), func(string) string { return port })
	a.add("port6", h.IP6().String(), func(string) string { return port })

	return a
}

// singleStackFirst is a case for Engine 29. Engine 28 prefers a dual-stack bridge even to a network with a higher priority.
const singleStackFirst = "a:1 d"

// compareRoutes runs cases in bridge networks and in each mode.
func (l *bridgeLab) compareRoutes(t *testing.T, cases []string, modes ...string) {
	h := l.Host(1)
	modes = append([]string{bridgeMode}, modes...)

	for i, mode := range modes {
		for j, n := range routeNetworks {
			name := fmt.Sprint("routes", i, n.suffix)

			flags := fmt.Sprintf("--subnet 10.56.%d.0/24", 10*i+j)
			if n.hasIPv6 {
				flags += fmt.Sprintf(" --ipv6 --subnet fd56:%x::/64", 10*i+j)
			}
			if mode != bridgeMode && n.suffix != "c" {
				flags += isthmusFlags(mode)
			}

			docker(t, h, strings.Fields("network create "+flags+" "+name)...)
			defer l.removeNetwork(t, name, h)
		}
	}

	for _, c := range cases {
		t.Run(c, func(t *testing.T) { l.compareRouteCase(t, modes, strings.Fields(c)) })
	}
}

func (l *bridgeLab) compareRouteCase(t *testing.T, modes, words []string) {
	h := l.Host(1)
	firstChange := slices.IndexFunc(words, func(word string) bool { return strings.ContainsAny(word, "+-") })
	if firstChange < 0 {
		firstChange = len(words)
	}

	var boxes []*box

	for i := range modes {
		b := &box{host: h, name: fmt.Sprint("routes", i)}
		args := fmt.Sprintf("run -d --name %s -p 809%d:7002 -p 809%[2]d:7002/udp", b.name, i)

		for _, word := range words[:firstChange] {
			args += " --network name=" + b.name + strings.Replace(word, ":", ",gw-priority=", 1)
		}

		docker(t, h, append(strings.Fields(args), lab.Image, "box", "identify")...)
		defer removeBoxes(t, b)

		boxes = append(boxes, b)
	}

	for _, change := range append([]string{""}, words[firstChange:]...) {
		for _, b := range boxes {
			if verb, isChange := map[string]string{"+": "connect", "-": "disconnect"}[change[:min(1, len(change))]]; isChange {
				docker(t, h, "network", verb, b.name+change[1:], b.name)
			}
		}

		eventually(t, 10*time.Second, func() error {
			want := l.describeRoutes(t, boxes[0], "8090")
			if !strings.Contains(want, "port4 tcp keeps the client: true") {
				return fmt.Errorf("the bridge does not work:\n%s", want)
			}

			for i, b := range boxes[1:] {
				if got := l.describeRoutes(t, b, fmt.Sprint(8091+i)); got != want {
					return fmt.Errorf("%s after %q:\n%s\nthe bridge has:\n%s", modes[i+1], change, got, want)
				}
			}

			return nil
		})
	}
}

// castsWithoutInterface sends to a multicast group and to the broadcast address, as a program does that selects no interface.
func (l *bridgeLab) castsWithoutInterface(t *testing.T) {
	for _, mode := range []string{bridgeMode, noOption} {
		p := l.mustRun(t, mode, bridgeCase{})

		for _, to := range []string{"239.1.2.4", "255.255.255.255"} {
			var receivers []*session
			for _, b := range slices.Compact([]*box{p.neighbor, p.remote}) {
				receivers = append(receivers, b.begin(t, "box", "recv", "--count", "1", "239.1.2.4"))
			}

			p.server.must(t, "box", "send", "--count", "20", "--interval", "50ms", to, "cast")

			for _, r := range receivers {
				if out, err := r.wait(20 * time.Second); err != nil || !strings.Contains(out, p.server.ip4) {
					t.Errorf("%s: a packet to %s has not arrived from %s: %v %s", mode, to, p.server.ip4, err, out)
				}
			}
		}
	}
}
