package driver

import (
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/driver/reconcile"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// Status is the driver on one screen.
type Status struct {
	VTEP      netip.Addr        `json:"vtep"`
	Port      uint16            `json:"vxlanPort"`
	MTU       int               `json:"underlayMTU"`
	Settled   bool              `json:"settled"`
	CutOff    string            `json:"detached,omitempty"` // why this host's containers are cut off from others
	Networks  int               `json:"networks"`
	Endpoints int               `json:"endpoints"`
	Fast      FastPackets       `json:"fast"`
	WireGuard string            `json:"wireguard,omitempty"` // who encrypts for this host: its kernel, or the plugin; empty: it has no encrypted network
	Relayed   []Relayed         `json:"relayed,omitempty"`   // hosts that encrypted packets reach by way of another one
	Error     string            `json:"error,omitempty"`     // of the newest pass
	Problems  []problem.Problem `json:"problems,omitempty"`
}

// Relayed is a host behind a router, to which a third one passes packets on that it cannot read.
type Relayed struct {
	Host string `json:"host"`
	By   string `json:"by"`
}

// FastPackets counts the packets of containers that passed by this host's stack since the plugin began.
type FastPackets struct {
	Out uint64 `json:"out"` // to other hosts
	In  uint64 `json:"in"`
}

// NetworkStatus is one network of the cluster that this host holds.
type NetworkStatus struct {
	ID       uint32            `json:"id"`
	Docker   []string          `json:"docker"`          // ids of the Docker networks on this host that are it
	Names    map[string]string `json:"names,omitempty"` // of these, by id, as far as the engine told them
	Pools    []cluster.PoolKey `json:"pools"`
	Mode     string            `json:"mode"`
	VNI      uint32            `json:"vni"`
	Device   string            `json:"device"`
	Attach   string            `json:"attach"` // of a network in a LAN: its kind of macvlan or ipvlan
	MTU      int               `json:"mtu"`
	Encrypt  string            `json:"encrypt"` // between hosts: off or wireguard
	ARP      string            `json:"arp"`
	BUM      string            `json:"bum"`
	Gateway  string            `json:"gateway"`
	Internal bool              `json:"internal"`
	Foreign  bool              `json:"foreign,omitempty"`
	Parent   string            `json:"parent,omitempty"` // as asked for
	VLAN     string            `json:"vlan,omitempty"`
	Others   string            `json:"others,omitempty"` // the options by which others are in its VXLAN
	Host     []netip.Addr      `json:"host,omitempty"`   // addresses of the host itself, by host_access
	Hosts    []string          `json:"hosts"`            // names of the hosts that hold it, this one included
	Local    int               `json:"local"`
	Remote   int               `json:"remote"`
	NAT      string            `json:"nat,omitempty"`      // where this host routes: on or off
	Fallback string            `json:"fallback,omitempty"` // of host-gw
	Ways     []plan.PathStatus `json:"ways,omitempty"`     // how other hosts' blocks are reached, where this host routes
	Fast     string            `json:"fast,omitempty"`     // "on", or why packets to other hosts take the plain path of the kernel; empty in a LAN
	Problems []problem.Problem `json:"problems,omitempty"`
}

// EndpointStatus is one endpoint, here or elsewhere.
type EndpointStatus struct {
	Network string        `json:"network"` // the pools
	VNI     uint32        `json:"vni"`
	ID      string        `json:"id"` // 32 hex digits
	Host    string        `json:"host"`
	VTEP    netip.Addr    `json:"vtep"`
	MAC     cluster.MAC   `json:"mac"`
	IPv4    netip.Addr    `json:"ipv4,omitzero"`
	IPv6    netip.Addr    `json:"ipv6,omitzero"`
	Name    string        `json:"name,omitempty"`
	Names   cluster.Names `json:"names,omitempty"`   // by which others find it
	State   string        `json:"state"`             // created, joined, gone, found (in a sandbox, and not known otherwise), cut off (its address is not leased to this host any more); remote ones: alive, failed
	Inside  string        `json:"inside,omitempty"`  // interface name inside the container
	Sandbox string        `json:"sandbox,omitempty"` // of local ones
	Ports   []PortStatus  `json:"ports,omitempty"`   // of local ones: those that isthmus publishes, which Docker does not list
}

// PortStatus is a published port.
type PortStatus struct {
	Protocol  string         `json:"protocol"`
	Host      netip.AddrPort `json:"host"`
	Container netip.AddrPort `json:"container"`
}

// String is as in docker ps.
func (p PortStatus) String() string {
	return fmt.Sprintf("%s->%d/%s", p.Host, p.Container.Port(), p.Protocol)
}

// Status describes the driver.
func (d *Driver) Status() Status { s, _ := d.Report(); return s }

// Networks lists the cluster networks that this host holds, by id.
func (d *Driver) Networks() []NetworkStatus { _, n := d.Report(); return n }

// Held is a network of this host.
type Held struct {
	Network uint32   // of the cluster
	Docker  []string // ids of the Docker networks that are it
	Pools   []cluster.PoolKey
	Mode    string
	// LAN says that its packets do not go from host to host, and Encrypted that nobody between these can read them.
	LAN, Encrypted  bool
	NeedsOwnAddress bool // a host behind a router cannot have it
}

// Held lists them. Unlike Networks, it makes no plan.
func (d *Driver) Held() []Held {
	var out []Held
	for _, n := range d.store.Intent().Merged() {
		out = append(out, Held{
			Network: n.Cluster, Docker: n.DockerIDs, Pools: n.Pools, Mode: n.Def.Mode,
			LAN: intent.KindOf(n.Def.Mode) == intent.LAN, Encrypted: intent.Encrypted(n.Def), NeedsOwnAddress: NeedsOwnAddress(n.Def),
		})
	}
	return out
}

// Report is both, of one moment and out of one plan.
func (d *Driver) Report() (Status, []NetworkStatus) {
	in, v := d.store.Intent(), d.worldWithLeases()
	p := plan.Make(in, v)
	made, err := d.loop.Last()
	problems := slices.Concat(p.Problems, d.registrar.problems(p.Segments), made)
	s := Status{
		VTEP: v.VTEP, Port: v.Port, MTU: v.UnderlayMTU(), Settled: d.cfg.Gossip.Settled(), CutOff: v.HostCutOff,
		Networks: len(p.Segments), Endpoints: len(in.Endpoints), Problems: problems,
	}
	if err != nil {
		s.Error = err.Error()
	}
	s.Fast.Out, s.Fast.In = d.cfg.Kernel.FastPackets()
	if key, inside := d.cfg.Kernel.WireGuardKey(); inside {
		s.WireGuard = "plugin"
	} else if !key.IsZero() {
		s.WireGuard = "kernel"
	}
	for host, by := range p.Relayed {
		s.Relayed = append(s.Relayed, Relayed{v.HostName(host), v.HostName(by)})
	}
	slices.SortFunc(s.Relayed, func(a, b Relayed) int { return cmp.Compare(a.Host, b.Host) })
	return s, d.describe(p.Segments, v, problems)
}

// Pulse is what of Status is at hand since the newest pass, for who asks often: a plan for ten thousand endpoints takes a tenth
// of a second.
func (d *Driver) Pulse() Status {
	_, err := d.loop.Last()
	in := d.store.Intent()
	var held []*plan.Segment
	for _, n := range in.Merged() {
		held = append(held, &plan.Segment{Merged: n})
	}
	s := Status{Settled: d.cfg.Gossip.Settled(), Endpoints: len(in.Endpoints), Problems: slices.Concat(d.loop.Problems(), d.registrar.problems(held))}
	if err != nil {
		s.Error = err.Error()
	}
	s.Fast.Out, s.Fast.In = d.cfg.Kernel.FastPackets()
	return s
}

// Work counts what the loop did, and RepairKind tells what it repaired.
type (
	Work       = reconcile.Work
	RepairKind = reconcile.RepairKind
)

// Work returns the counts since the driver was opened.
func (d *Driver) Work() Work { return d.loop.Work() }

// WireGuardPort is the UDP port of encrypted tunnels.
func WireGuardPort(vxlan uint16) uint16 { return plan.WireGuardPort(vxlan) }

// WireGuardOverhead is what encryption takes from the MTU between hosts whose VTEPs are like one.
func WireGuardOverhead(vtep netip.Addr) int { return plan.WireGuardOverhead(vtep) }

// TunnelDevice names this host's end of an IPIP or GRE tunnel to the host with that address.
func TunnelDevice(kind string, vtep netip.Addr) string { return plan.TunnelDevice(kind, vtep.Unmap()) }

func (d *Driver) describe(segments []*plan.Segment, v plan.World, problems []problem.Problem) []NetworkStatus {
	out := make([]NetworkStatus, 0, len(segments))
	for _, s := range segments {
		n := NetworkStatus{
			ID: s.Cluster, Docker: s.DockerIDs, Pools: s.Pools, Mode: s.Def.Mode, VNI: s.Def.VNI, Device: s.Device,
			Attach: s.Options.Attach, MTU: s.MTU, ARP: cmp.Or(s.Def.ARP, "suppress"), BUM: cmp.Or(s.Def.BUM, "replicate"),
			Gateway: s.GatewayText(v.Cluster), Internal: s.Options.Internal, Foreign: s.Options.Foreign,
			Local: len(s.Local), Fast: d.fast.status(s), Encrypt: cmp.Or(s.Def.Encrypt, "off"),
		}
		if s.Kind() == intent.LAN {
			kin := intent.ParentUseOf(s.Def)
			n.Attach, n.ARP, n.BUM, n.Gateway = kin.Mode, "", "", s.RouterText()
			if kin.Flag != "" && kin.Flag != "bridge" {
				n.Attach += "," + kin.Flag
			}
			if len(s.Gateways) == 0 && n.Gateway == "docker" && d.usesDHCP(s.Pools) {
				n.Gateway = "dhcp"
			}
			n.Parent, n.VLAN, n.Host = s.Options.Parent, s.Def.VLAN, s.HostAddrs
			if s.Options.HasOthers() { // as its users see it
				n.Mode, n.Attach, n.Parent, n.VLAN, n.Others = intent.ModeVXLAN, string(kin.Kind), s.Options.Below, "", s.Options.JoinedBy()
			}
		}
		if intent.HostGateway(s.Def) {
			n.NAT, n.Host = intent.OnOff(!s.Options.NoNAT && !s.Options.Internal), s.HostAddrs
		}
		if s.Kind() == intent.Routed {
			n.Attach, n.ARP, n.BUM, n.Gateway = "veth", "", "", ""
			n.Fallback, n.Ways = s.Def.Fallback, s.Paths
		}
		hosts := map[string]bool{v.HostName(v.Host): true}
		for _, r := range s.Remotes {
			hosts[v.HostName(r.Host)] = true
			if !r.IsHost() {
				n.Remote++
			}
		}
		n.Hosts = slices.Sorted(maps.Keys(hosts))
		for _, p := range problems {
			narrow := (p.Code == problem.PathNarrow || p.Code == problem.PathSmall) && s.Kind() != intent.LAN && // one problem for all networks
				slices.ContainsFunc(p.Hosts, func(h problem.Host) bool { return hosts[h.Name] })
			if narrow || p.Network == intent.PoolText(s.Pools) {
				n.Problems = append(n.Problems, p)
			}
		}
		out = append(out, n)
	}
	return out
}

// Endpoints lists the endpoints of the networks that this host holds, its own
// first, as they are recorded: duplicates are among them.
func (d *Driver) Endpoints() []EndpointStatus {
	v := d.worldWithLeases()
	in := d.store.Intent()
	scratch := &plan.Plan{KeepLinks: map[string]bool{}} // takes the problems, which are not asked for here
	networks := scratch.AddOrphans(v, in.Merged())
	remotes := scratch.Remotes(v, networks)
	out := []EndpointStatus{}
	for _, n := range networks {
		lost := scratch.FindCutOff(v, n, plan.Leases{})
		for _, e := range n.Endpoints {
			state := e.State()
			if lost[e.ID] {
				state = "cut off"
			}
			var ports []PortStatus
			for _, p := range in.Ports[e.ID].Got {
				if e.Joined() {
					ports = append(ports, PortStatus{p.Proto, p.Host, p.To})
				}
			}
			out = append(out, EndpointStatus{
				Network: intent.PoolText(n.Pools), VNI: n.Def.VNI, ID: cluster.EndpointIDOf(e.ID).String(), Host: v.HostName(v.Host), VTEP: v.VTEP,
				MAC: e.MAC, IPv4: e.IPv4.Addr(), IPv6: e.IPv6.Addr(), State: state, Inside: e.Inside, Sandbox: e.Sandbox, Ports: ports,
			})
		}
	}
	local := len(out)
	for _, n := range networks {
		for _, p := range remotes[n.Cluster] {
			if p.IsHost() {
				continue
			}
			out = append(out, EndpointStatus{
				Network: intent.PoolText(n.Pools), VNI: n.Def.VNI, ID: p.Endpoint.String(), Host: v.HostName(p.Host), VTEP: p.Vtep,
				MAC: p.MAC, IPv4: p.IPv4, IPv6: p.IPv6, Name: p.Name, Names: p.Names, State: string(v.StateOf(p.Host)),
			})
		}
	}
	slices.SortFunc(out[local:], func(a, b EndpointStatus) int {
		return cmp.Or(cmp.Compare(a.VNI, b.VNI), a.IPv4.Compare(b.IPv4), a.IPv6.Compare(b.IPv6), strings.Compare(a.ID, b.ID))
	})
	return out
}

// Ways says how packets of containers travel to another host.
type Ways struct {
	// Tunnels has the kinds of tunnels that both hosts are ready for: vxlan, ipip and gre. True: packets go by it now,
	// and not only where a direct way fails.
	Tunnels map[string]bool
	VNI     uint32 // of a network that both hosts have a VXLAN device for; 0: none
	// WireGuard is the UDP port of encrypted tunnels, if both have an encrypted network; 0: they do not.
	WireGuard uint16
	Routed    bool // both have a network that is no overlay, of whose packets Driver.Sent does not tell
}

// peers caches the result of peersOf, because computing it visits every host of every network.
type peers struct {
	mu       sync.Mutex
	registry *cluster.Registry
	held     map[uint32]cluster.Network // the networks of this host in registry
	paths    map[plan.Target]plan.Path
	known    map[cluster.HostID]Ways
}

// Ways lists the other hosts whose containers those of this host reach by the underlay. It must not be changed.
func (d *Driver) Ways() map[cluster.HostID]Ways {
	paths, _ := d.paths.Known()
	return d.peers.of(d.cfg.Host, d.cfg.Ledger.Registry(), paths, plan.WireGuardPort(d.cfg.Port))
}

func (p *peers) of(self cluster.HostID, registry *cluster.Registry, paths map[plan.Target]plan.Path, wireguard uint16) map[cluster.HostID]Ways {
	p.mu.Lock()
	defer p.mu.Unlock()
	held := p.held
	if p.registry != registry {
		held = maps.Clone(registry.Networks)
		maps.DeleteFunc(held, func(_ uint32, n cluster.Network) bool { return !n.HeldBy(self) })
	}
	// DeepEqual is quick here: versions of the registry share the lists of holders that did not change.
	if p.known == nil || !reflect.DeepEqual(p.held, held) || !maps.Equal(p.paths, paths) {
		p.known = peersOf(self, held, paths, wireguard)
	}
	p.registry, p.held, p.paths = registry, held, paths
	return p.known
}

// Sent says when containers here last sent something by VXLAN, by the VTEP that it went to.
func (d *Driver) Sent() map[netip.Addr]time.Time { return d.cfg.Kernel.Sent() }

// OverlayDevice names this host's device of an overlay.
func OverlayDevice(vni uint32) string { return plan.VXLANDevice(vni) }

func peersOf(self cluster.HostID, networks map[uint32]cluster.Network, paths map[plan.Target]plan.Path, wireguard uint16) map[cluster.HostID]Ways {
	type peer struct {
		Ways
		used string // a kind of tunnel that is already true in Tunnels
	}
	peers := map[cluster.HostID]*peer{}
	for _, n := range networks {
		mode, encrypted, kind := intent.KindOf(n.Def.Mode), intent.Encrypted(n.Def), n.Def.Fallback
		if mode == intent.LAN || !n.HeldBy(self) {
			continue
		}
		if mode == intent.Overlay {
			kind = intent.ModeVXLAN
		}
		for _, h := range n.Holders {
			p := peers[h]
			if p == nil {
				p = &peer{Ways: Ways{Tunnels: map[string]bool{}}}
				peers[h] = p
			}
			switch {
			case encrypted:
				p.WireGuard = wireguard
			case kind != "" && kind != "none":
				if p.VNI = max(p.VNI, n.Def.VNI); p.used == kind {
					break
				}
				if p.Tunnels[kind] = p.Tunnels[kind] || mode == intent.Overlay || !direct(n, h, paths); p.Tunnels[kind] {
					p.used = kind
				}
			}
			p.Routed = p.Routed || mode == intent.Routed
		}
	}
	delete(peers, self)
	out := make(map[cluster.HostID]Ways, len(peers))
	for h, p := range peers {
		out[h] = p.Ways
	}
	return out
}

// direct reports whether a host's blocks of a network are all reached without a tunnel.
func direct(n cluster.Network, host cluster.HostID, paths map[plan.Target]plan.Path) bool {
	return !slices.ContainsFunc(n.Pools, func(p cluster.PoolKey) bool {
		to := plan.Target{Host: host, V4: p.Prefix.Addr().Is4()}
		if paths[to].Routed {
			to.Network = n.ID
		}
		return !paths[to].Native
	})
}
