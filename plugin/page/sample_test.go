package page

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"strings"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/ledger"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// sample is a fictitious cluster. Its first host serves the page.
type sample struct {
	hosts    []cluster.Member
	registry *cluster.State
	records  []map[cluster.RecordKey]cluster.Record // by host
	views    []View
	paths    []report.PathStatus
	events   []report.Event
	local    []driver.NetworkStatus  // the networks of the first host
	noView   map[cluster.HostID]bool // hosts that return no view
}

// newSample creates the named hosts, with addresses derived from their indexes and healthy paths between all of them.
func newSample(names []string, address func(i int) netip.Addr) *sample {
	s := &sample{
		registry: &cluster.State{Hosts: map[cluster.HostID]cluster.Host{}, Pools: map[cluster.PoolKey]cluster.Pool{}, Networks: map[uint32]cluster.Network{}},
		noView:   map[cluster.HostID]bool{},
	}
	for i, name := range names {
		id := cluster.HostID(fmt.Sprintf("%032x", (i+1)*7919))
		s.hosts = append(s.hosts, cluster.Member{
			ID: id, State: cluster.Alive, Address: netip.AddrPortFrom(address(i), 7950), Since: ago(60 * 24 * (i%9 + 2)),
			Info: cluster.HostInfo{Name: name, MTU: 1500, Version: "1.4.0"},
		})
		s.registry.Hosts[id] = cluster.Host{ID: id, Name: name}
		s.records = append(s.records, map[cluster.RecordKey]cluster.Record{})
		s.views = append(s.views, View{Paths: map[cluster.HostID]PathCode{}})
	}
	for i := range s.hosts {
		for j := range s.hosts {
			if i != j {
				s.setPath(i, j, "22")
			}
		}
	}
	return s
}

func ago(minutes int) time.Time {
	return time.Now().Add(-time.Duration(minutes) * time.Minute).Truncate(time.Second)
}

// setPath sets the path to and from host j, as measured by host i.
func (s *sample) setPath(i, j int, way PathCode) { s.views[i].Paths[s.hosts[j].ID] = way }

// problem makes host i report p.
func (s *sample) problem(i int, p problem.Problem) {
	s.views[i].Problems = problem.Explain(append(s.views[i].Problems, p))
}

// parseProblem decodes a problem from JSON, as a host with another release would send it.
func parseProblem(text string) (p problem.Problem) {
	if err := json.Unmarshal([]byte(text), &p); err != nil {
		panic(err)
	}
	return p
}

// named returns the given hosts in the form in which problems refer to them.
func (s *sample) named(hosts ...int) (out []problem.Host) {
	for _, i := range hosts {
		out = append(out, problem.Host{ID: s.hosts[i].ID, Name: s.hosts[i].Info.Name})
	}
	return out
}

// cut makes host i report that its tunnels to the given hosts are down.
func (s *sample) cut(i int, others ...int) {
	s.problem(i, problem.New(problem.TunnelCut, problem.Facts{
		Hosts: s.named(others...), Seen: "VXLAN packets sent by this host do not arrive", Words: problem.Words{"pass": "UDP port 8475", "between": s.between(i, others[0])},
	}))
}

// unanswered makes host i report that the given hosts do not respond.
func (s *sample) unanswered(i int, others ...int) {
	s.problem(i, problem.New(problem.HostSilent, problem.Facts{
		Hosts: s.named(others...), Since: ago(4), Words: problem.Words{"pass": "UDP port 7950", "between": s.between(i, others[0])},
	}))
}

func (s *sample) between(i, j int) string {
	return fmt.Sprintf("between %s and %s", s.hosts[i].Address.Addr(), s.hosts[j].Address.Addr())
}

// encrypt enables encryption on the most recently added network.
func (s *sample) encrypt() {
	n := s.registry.Networks[uint32(len(s.registry.Networks))]
	n.Def.Encrypt = "wireguard"
	s.registry.Networks[n.ID] = n
}

// plain returns a healthy cluster of the named hosts.
func plain(names ...string) *sample {
	s := newSample(names, func(i int) netip.Addr { return netip.AddrFrom4([4]byte{192, 168, 1, byte(10 + i)}) })
	all := make([]int, len(names))
	for i := range all {
		all[i] = i
	}
	s.network("app", "10.32.0.0/16", "vxlan", all, "web", "db")
	return s
}

// network adds a network and distributes its containers across the given hosts.
func (s *sample) network(name, subnet, mode string, hosts []int, containers ...string) {
	key, id := cluster.PoolKey{Prefix: netip.MustParsePrefix(subnet)}, uint32(len(s.registry.Networks)+1)
	n := cluster.Network{ID: id, Pools: []cluster.PoolKey{key}, Def: cluster.Definition{Mode: mode, MTU: 1450}}
	for _, i := range hosts {
		n.Holders = append(n.Holders, s.hosts[i].ID)
	}
	s.registry.Networks[id] = n
	addr := key.Prefix.Addr().Next()
	s.registry.Pools[key] = cluster.Pool{Key: key, Name: name, Gateway: addr, Holders: n.Holders}
	for k, text := range containers {
		host := hosts[k%len(hosts)]
		if addr = addr.Next(); k%16 == 0 || key.Prefix.Bits() > 28 {
			lease, bits := uint64(s.registry.Leases.Len()+1), max(28, key.Prefix.Bits())
			if block := netip.PrefixFrom(addr, bits).Masked(); k == 0 || bits == 28 {
				s.registry.Leases = s.registry.Leases.With(cluster.Lease{ID: lease, Pool: key, Block: block, Holder: s.hosts[host].ID})
			}
		}
		called := strings.Fields(text)
		e := cluster.EndpointIDOf(fmt.Sprintf("%08d%08d", id, k))
		s.records[host][cluster.RecordKey{Network: id, Endpoint: e}] = cluster.Record{Network: id, Endpoint: e, IPv4: addr, Name: called[0], Names: cluster.NamesOf(called)}
	}
}

func (s *sample) Snapshot() Snapshot {
	self := s.hosts[0]
	out := Snapshot{
		Status: report.Status{
			Version: self.Info.Version, Ready: true, Host: self.ID, Name: self.Info.Name, Cluster: "4c1f20aa97d3e601", HasKey: true, Members: s.hosts,
			Ledger: ledger.Status{Quorum: ledger.Quorum{Voters: 3, Needed: 2, Reachable: 3}}, Problems: s.views[0].Problems,
			Networks: s.local,
		},
		Registry: s.registry, Paths: s.paths, Events: s.events,
	}
	for i, h := range s.hosts {
		out.Records = append(out.Records, cluster.Stream{Owner: h.ID, Records: s.records[i]})
	}
	return out
}

func (s *sample) FetchView(_ context.Context, host cluster.Member) (View, error) {
	for i, h := range s.hosts {
		if h.ID == host.ID && !s.noView[h.ID] {
			return s.views[i], nil
		}
	}
	return View{}, errors.New("no such method on this host")
}

// home returns a small cluster in which one host has a wrong route to the others and one network is full.
func home() *sample {
	s := newSample([]string{"nas", "mini", "attic-pi"}, func(i int) netip.Addr { return netip.AddrFrom4([4]byte{192, 168, 1, byte(10 + i)}) })
	all := []int{0, 1, 2}
	s.network("home", "10.32.0.0/16", "vxlan", all, "cloud nextcloud", "db postgres", "photos", "proxy", "cache", "backup", "mail", "wiki")
	s.network("cameras", "10.40.0.0/29", "vxlan", all, "cam-door", "cam-yard", "recorder", "cam-hall", "motion")
	s.encrypt()
	s.network("lan", "192.168.1.192/27", "macvlan", all[:2], "printer", "dns")
	for i := range 2 {
		s.setPath(i, 2, "4x")
		s.setPath(2, i, "x4")
		s.unanswered(i, 2)
	}
	s.unanswered(2, 0, 1)
	s.problem(2, problem.New(problem.RouteDead, problem.Facts{Hosts: s.named(0, 1), Address: "192.168.1.9", Since: ago(4), Words: problem.Words{"to": "192.168.1.10"}}))
	s.problem(1, problem.New(problem.PagePort, problem.Facts{Port: "7951/tcp", Since: ago(180), Words: problem.Words{"number": 7951}}))
	s.paths = []report.PathStatus{{Host: s.hosts[1].ID, Name: "mini", By: "vxlan", Millis: .3}, {Host: s.hosts[2].ID, Name: "attic-pi", By: "vxlan", Fault: "cut-in", Millis: 1.4}}
	s.events = []report.Event{
		{Time: ago(4), Kind: "path", Level: "fault", Text: s.views[0].Problems[0].Cause},
		{Time: ago(5), Kind: "repair", Text: "firewall rules were changed; isthmus restored them"},
		{Time: ago(47), Kind: "address", Level: "warning", Network: "10.40.0.0/29", Text: "the subnet has no free address left"},
		{Time: ago(48), Kind: "endpoint", Network: "10.40.0.0/29", Text: "container motion started with address 10.40.0.6"},
		{Time: ago(312), Kind: "member", Host: "attic-pi", Text: "attic-pi (192.168.1.12) is reachable again after 2m4s"},
	}
	return s
}

// racks returns a large cluster of 300 hosts in 12 racks, with 10,000 containers. One host is offline, one host
// receives no packets from another, and large packets are lost between two racks.
func racks() *sample {
	names := make([]string, 300)
	for i := range names {
		names[i] = fmt.Sprintf("r%02d-n%02d", i/25+1, i%25+1)
	}
	s := newSample(names, func(i int) netip.Addr { return netip.AddrFrom4([4]byte{10, 20, byte(i/25 + 1), byte(i%25 + 11)}) })
	hosts := func(from, to int) (out []int) {
		for i := from; i < to; i++ {
			out = append(out, i)
		}
		return out
	}
	containers := func(kind string, n int) (out []string) {
		for i := range n {
			out = append(out, fmt.Sprintf("%s-%d", kind, i+1))
		}
		return out
	}
	s.network("prod", "10.64.0.0/14", "routed", hosts(0, 300), containers("web", 6000)...)
	s.network("payments", "10.100.0.0/24", "vxlan", hosts(50, 100), containers("pay", 253)...)
	for i := range 20 {
		team := string(rune('a' + i))
		s.network("team-"+team, fmt.Sprintf("10.%d.0.0/20", 110+i), "vxlan", hosts(i*10, i*10+100), containers("job-"+team, 187)...)
	}
	s.hosts[161].State, s.hosts[161].Since = cluster.Failed, ago(2)
	s.noView[s.hosts[299].ID] = true
	for i := range s.hosts {
		s.problem(i, problem.New(problem.HostOff, problem.Facts{Hosts: s.named(161), Since: ago(2).Add(time.Duration(i) * time.Second / 10)}))
		for j := range 300 {
			if i != j {
				s.setPath(i, j, []PathCode{"22", "11"}[(i+j)%2])
			}
		}
	}
	for i := 100; i < 125; i++ {
		for j := 175; j < 200; j++ {
			s.setPath(i, j, "mm")
			s.setPath(j, i, "mm")
		}
		s.problem(i, parseProblem(`{"network": "10.64.0.0/14", "cause": "25 hosts in 10.20.8.0/24 get no packets of more than 1400 bytes", "remedy": "raise the MTU of the switch or router in between"}`))
	}
	s.setPath(53, 219, "x4")
	s.setPath(219, 53, "4x")
	s.cut(53, 219)
	s.problem(219, problem.New(problem.ForwardOff, problem.Facts{Subject: "net.ipv4.ip_forward"}))
	for i := range 100 {
		s.events = append(s.events, report.Event{Time: ago(3 + 2*i), Kind: "endpoint", Text: fmt.Sprintf("container web-%d started with address 10.64.3.%d", i, i)})
	}
	return s
}
