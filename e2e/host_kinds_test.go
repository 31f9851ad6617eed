//go:build e2e

package e2e

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/isthmus-net/isthmus/e2e/lab"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// This file runs each mode and feature once on the first two hosts of a lab. The tests for old kernels, other
// architectures, hardened hosts and firewalls share it.

// A featureRow is one network with one container on each host. The containers always connect to each other by name.
type featureRow struct {
	name    string
	args    string // of docker network create; the default subnet is 10.70.0.0/24
	traffic string // further checks; see featureRow.attempts
}

const (
	switchAddr     = "10.99.0.254"
	featureService = "10.70.0.200"
	featureGateway = "10.70.0.254"
	featureLAN     = "--subnet " + lanSubnet4 + " --gateway " + switchAddr + " --ip-range 10.99.0.128/26"
)

// featureRows work on any kernel. Rows with several subnets have their own, because replacing a network whose subnets only
// overlap can time out in an emulated machine.
var featureRows = []featureRow{
	{"vxlan", "-o vip.peer=" + featureService, "external published service"},
	{"subnets", "--subnet 10.71.0.0/24 --subnet 10.72.0.0/24 -o attach=bridge -o arp=flood", "subnets"},
	{"distributed", "-o gateway=distributed", "external published host"},
	{"one-gateway", "-o gateway=host:host1", "external published host"},
	{"vpn", "-o gateway=vpn:" + featureGateway, "vpn published"},
	{"host-gw", "-o mode=host-gw -o vip.peer=" + featureService, "external published host service"},
	{"routed", "-o mode=routed", "external published host"},
	{"macvlan", featureLAN + " -o mode=macvlan -o parent=eth0 -o host_access=on", "external host"},
	{"vteps", "-o vni=100 -o port=4789 -o vteps=10.99.0.1,10.99.0.2 -o host_access=on", "host"},
	{"policy", "-o allow_from=peer:7000 -o allow_to=peer", "denied"},
	{"encrypted", "-o encrypt=wireguard", "external"},
	{"encrypted-bridge", "-o encrypt=wireguard -o attach=bridge", ""},
	{"encrypted-gw", "-o encrypt=wireguard -o mode=host-gw", "external"},
	{"vxlan-ipv6", "--subnet 10.73.0.0/24 --ipv6 --subnet fd73::/64", "ipv6"},
}

// stockRows need modules that the test machine's own kernel may lack.
var stockRows = []featureRow{
	{"ipvlan", featureLAN + " -o mode=ipvlan -o parent=eth0 -o host_access=on", "external host"},
	{"vlan", "-o mode=macvlan -o parent=eth0.50", ""},
}

// everyFeature runs featureRows, which need Docker Engine 28 or later.
func everyFeature(t *testing.T, s *site) { runFeatures(t, s, featureRows) }

func runFeatures(t *testing.T, s *site, rows []featureRow) {
	for _, row := range rows {
		t.Run(row.name, func(t *testing.T) {
			boxes := row.start(t, s)

			checkAttempts(t, row.attempts(s, boxes)...)
			awaitDelivered(t, boxes[0], cmp.Or(boxes[1].ip6, boxes[1].ip4))

			if row.has("vpn") { // The gateway has no tunnel, because not every kind of host offers a TUN device.
				awaitProblem(t, boxes[1].host, problem.VPNDown, "has no tunnel")
				removeBoxes(t, boxes...)
			}

			s.awaitHealthy(t)
		})
	}
}

// selectRows returns the rows of featureRows and stockRows that have the given names.
func selectRows(names ...string) []featureRow {
	return slices.DeleteFunc(slices.Concat(featureRows, stockRows), func(row featureRow) bool { return !slices.Contains(names, row.name) })
}

func withoutRow(rows []featureRow, name string) []featureRow {
	return slices.DeleteFunc(slices.Clone(rows), func(row featureRow) bool { return row.name == name })
}

func (row featureRow) has(feature string) bool {
	return slices.Contains(strings.Fields(row.traffic), feature)
}

func (row featureRow) arguments() []string {
	if strings.Contains(row.args, "--subnet 10.") {
		return strings.Fields(row.args)
	}

	return strings.Fields("--subnet 10.70.0.0/24 " + row.args)
}

// start creates the network and its containers, which exist until the test ends.
func (row featureRow) start(t *testing.T, s *site) []*box {
	hosts := s.Hosts()[:2]

	s.createNetwork(t, row.name, row.arguments(), hosts...)
	t.Cleanup(func() { s.removeNetwork(t, row.name, hosts...) })

	boxes := make([]*box, len(hosts))
	for i, h := range hosts { // A container that fails to start must also be removed.
		boxes[i] = &box{host: h, name: "box-" + h.Name}
	}
	t.Cleanup(func() { removeBoxes(t, boxes...) })

	each(t, hosts, func(h *lab.Host) error {
		args := append(s.InheritedSysctls(), "--network-alias", "peer")
		if row.has("published") {
			args = append(args, "-p", "8080:80")
		}
		if row.has("vpn") {
			args = append(args, "--dns", featureGateway)
		}
		if row.has("vpn") && h.Index == 1 {
			args = append(args, "--ip", featureGateway)
		}
		if row.has("subnets") {
			args = append(args, "--ip", fmt.Sprintf("10.%d.0.100", 70+h.Index)) // in a block that no host leases yet
		}

		started, err := start(t.Context(), h, boxes[h.Index-1].name, row.name, args...)
		if err == nil {
			boxes[h.Index-1] = started
		}

		return err
	})

	return boxes
}

func (row featureRow) attempts(s *site, boxes []*box) (out []attempt) {
	for i, b := range boxes {
		peer := boxes[1-i]
		out = append(out, allowed(b, peer.name, "tcp:7000"))

		if row.has("ipv6") {
			out = append(out, allowed(b, peer.ip6, "tcp:7000"))
		}
		if row.has("external") {
			out = append(out, allowed(b, switchAddr, "ping"))
		}
		if row.has("service") {
			out = append(out, allowed(b, featureService, "tcp:7000"))
		}
		if row.has("denied") {
			out = append(out, denied(b, peer.ip4, "udp"), denied(b, switchAddr, "ping"))
		}
		if row.has("vpn") && b.ip4 != featureGateway {
			out = append(out, denied(b, switchAddr, "ping"))
		}
		if row.has("published") {
			out = append(out, attempt{s.Switch().Exec, "the switch", b.host.IP().String(), "http:8080", true})
		}
		if row.has("host") {
			out = append(out, attempt{b.host.Exec, b.host.Name, b.ip4, "http:80", true})
		}
	}

	return out
}

// quickStartSite starts three hosts, and forms their cluster with the commands of the README. It then removes the
// container and the network of the quick start.
func quickStartSite(t *testing.T, c lab.Config) *site {
	c.Hosts = 3
	s := &site{Lab: lab.New(t, c)}

	runQuickStart(t.Context(), t, s.Lab)
	s.awaitHealthy(t)
	s.removeQuickStart(t)

	return s
}

func (s *site) removeQuickStart(t *testing.T) {
	docker(t, s.Host(1), "rm", "-f", "web")
	s.removeNetwork(t, "app", s.Host(1))
	s.awaitNowhere(t, "app")
}

// awaitBulkTransfer waits until a transfer arrives intact, and both hosts have used the expected path for it.
func awaitBulkTransfer(t *testing.T, from, to *box, wantFast bool) {
	hosts := []*lab.Host{from.host, to.host}

	fastPackets := func() (sent [2]int) {
		for i, h := range hosts {
			var status struct{ Fast struct{ Out int } }

			out, err := isthmus(t.Context(), h, "status", "--json")
			if err := errors.Join(err, decode(out, &status)); err != nil {
				t.Fatal(err)
			}

			sent[i] = status.Fast.Out
		}

		return sent
	}

	// The limit allows a busy host to repeat the self-test of the fast path.
	eventually(t, 30*time.Second, func() error {
		before := fastPackets()
		from.must(t, "box", "tcp", to.ip4, "--size", "1000000", "--timeout", "1m")

		for i, after := range fastPackets() {
			if isFast := after > before[i]; isFast != wantFast {
				status, _ := isthmus(t.Context(), hosts[i], "status")
				return fmt.Errorf("%d packets took the fast path:\n%s", after-before[i], status)
			}
		}

		return nil
	})
}
