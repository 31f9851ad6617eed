package cli

import (
	"bytes"
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/bgp"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// clusterStatus is the status of a healthy cluster in which every host has every network.
func clusterStatus(hosts, networks int) report.Status {
	s := sampleStatus()
	member, network := s.Members[0], s.Networks[0]
	s.Members, s.Networks, s.Problems, network.Hosts, network.Problems = nil, nil, nil, nil, nil
	for i := range hosts {
		member.Info.Name = fmt.Sprint("host", i+1)
		s.Members, network.Hosts = append(s.Members, member), append(network.Hosts, member.Info.Name)
	}
	for i := range networks {
		network.Pools = []cluster.PoolKey{pool(fmt.Sprintf("10.%d.%d.0/24", 32+i/256, i%256))}
		network.Names = map[string]string{network.Docker[0]: fmt.Sprint("net", i+1)}
		network.Fast = []string{"on", "a firewall rule counts packets"}[i%2]
		s.Networks = append(s.Networks, network)
	}
	return s
}

// withRouting adds a relay for every other host and a BGP prefix for every network.
func withRouting(s report.Status) report.Status {
	s.BGP = sampleBGP()
	for _, m := range s.Members[1:] {
		s.Relayed = append(s.Relayed, driver.Relayed{Host: m.Info.Name, Via: "host1"})
	}
	for _, n := range s.Networks {
		s.BGP.Announced = append(s.BGP.Announced, bgp.Route{Prefix: n.Pools[0].Prefix, NextHop: netip.MustParseAddr("10.0.0.1")})
	}
	return s
}

// withOutage marks every second host as failed, with one problem for each.
func withOutage(s report.Status) report.Status {
	for i := 1; i < len(s.Members); i += 2 {
		s.Members[i].State = cluster.Failed
		s.Problems = append(s.Problems, problem.New(problem.HostOff, problem.Facts{Hosts: []problem.Host{{Name: s.Members[i].Info.Name}}, Since: s.Members[i].Since}))
	}
	return s
}

func TestStatusFitsScreen(t *testing.T) {
	t.Setenv("NO_COLOR", "1")
	for _, hosts := range []int{1, 3, 7, 44, 1000} {
		for _, networks := range []int{0, 1, 5, 380} {
			for name, s := range map[string]report.Status{
				"healthy": clusterStatus(hosts, networks), "routing": withRouting(clusterStatus(hosts, networks)), "outage": withOutage(clusterStatus(hosts, networks)),
			} {
				for _, width := range []int{0, 80} {
					var b bytes.Buffer
					renderStatus(screen{&b, width}, s)
					overview, problems, _ := strings.Cut(b.String(), "PROBLEMS")
					if lines := strings.Count(overview, "\n"); lines > statusLines || strings.Count(problems, "\n  - ") != min(len(s.Problems), problemsPerCode) {
						t.Errorf("%s, %d hosts, %d networks, width %d: %d lines:\n%.3000s", name, hosts, networks, width, lines, &b)
					}
				}
			}
		}
	}
}

func TestStatusSummary(t *testing.T) {
	t.Setenv("NO_COLOR", "1")
	notice := clusterStatus(44, 1)
	notice.Notices = []string{"isthmus only assigns the addresses of oops"}
	var b bytes.Buffer
	for _, s := range []report.Status{notice, withRouting(clusterStatus(1000, 380)), withOutage(clusterStatus(1000, 380))} {
		renderStatus(screen{&b, 80}, s)
	}
	golden(t, "summary", b.String())

	b.Reset()
	renderStatusAt(&b, withOutage(clusterStatus(1000, 1)), complete)
	if got := strings.Count(b.String(), "[host-off]"); got != 500 {
		t.Errorf("the complete status has %d problems, want 500", got)
	}
}

func TestMembersExplainsLeft(t *testing.T) {
	members := sampleStatus().Members
	for state, want := range map[cluster.MemberState]bool{cluster.Failed: false, cluster.Left: true} {
		var b bytes.Buffer
		members[1].State = state
		if renderMembers(&b, members); strings.Contains(b.String(), "no longer a member") != want {
			t.Errorf("with a host in the state %s:\n%s", state, &b)
		}
	}
}
