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
	"github.com/isthmus-net/isthmus/internal/labels"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// Status summarizes the state of the driver.
type Status struct {
	VTEP      netip.Addr        `json:"vtep"`
	Port      uint16            `json:"vxlanPort"`
	MTU       int               `json:"underlayMTU"`
	Converged bool              `json:"settled"`
	Fenced    string            `json:"detached,omitempty"` // why local containers are fenced, if they are
	Networks  int               `json:"networks"`
	Endpoints int               `json:"endpoints"`
	Fast      FastPackets       `json:"fast"`
	WireGuard string            `json:"wireguard,omitempty"` // WireGuard implementation: kernel or plugin; empty without encrypted networks
	Relayed   []Relayed         `json:"relayed,omitempty"`   // hosts that encrypted traffic reaches through a relay
	Error     string            `json:"error,omitempty"`     // error of the last reconcile
	Notices   []string          `json:"notices,omitempty"`   // possible mistakes that are not problems
	Problems  []problem.Problem `json:"problems,omitempty"`
}

// Relayed identifies a host behind NAT and the host that relays its encrypted packets. The relay cannot decrypt them.
type Relayed struct {
	Host string `json:"host"`
	Via  string `json:"by"`
}

// FastPackets counts the container packets that have used the fast path since the plugin started.
type FastPackets struct {
	Out uint64 `json:"out"` // sent to other hosts
	In  uint64 `json:"in"`
}

// NetworkStatus describes a cluster network that exists on this host.
type NetworkStatus struct {
	ID            uint32            `json:"id"`
	Docker        []string          `json:"docker"`          // IDs of the corresponding local Docker networks
	Names         map[string]string `json:"names,omitempty"` // Docker network names by ID, if known
	Pools         []cluster.PoolKey `json:"pools"`
	Mode          string            `json:"mode"`
	VNI           uint32            `json:"vni"`
	Device        string            `json:"device"`
	Attach        string            `json:"attach"` // for LAN networks, the macvlan or ipvlan mode
	MTU           int               `json:"mtu"`
	Encrypt       string            `json:"encrypt"` // encryption between hosts: off or wireguard
	ARP           string            `json:"arp"`
	BUM           string            `json:"bum"`
	Gateway       string            `json:"gateway"`
	Internal      bool              `json:"internal"`
	Foreign       bool              `json:"foreign,omitempty"`
	Parent        string            `json:"parent,omitempty"` // as requested by the user
	VLAN          string            `json:"vlan,omitempty"`
	ExternalVXLAN string            `json:"others,omitempty"` // options that external VTEPs use to join the VXLAN
	Host          []netip.Addr      `json:"host,omitempty"`   // addresses of the host itself (host_access)
	Hosts         []string          `json:"hosts"`            // names of the hosts that have the network, including this one
	Local         int               `json:"local"`
	Remote        int               `json:"remote"`
	NAT           string            `json:"nat,omitempty"`       // on or off, if this host routes for the network
	Inbound       string            `json:"inbound,omitempty"`   // published, published-ipv4 or published-ipv6; empty for all
	Fallback      string            `json:"fallback,omitempty"`  // fallback tunnel of a host-gw network
	Paths         []plan.PathStatus `json:"ways,omitempty"`      // paths to other hosts' blocks, if this host routes for the network
	Fast          string            `json:"fast,omitempty"`      // "on", or why the kernel path is used; empty for LAN networks
	AllowFrom     policy.List       `json:"allowFrom,omitempty"` // default lists on this host
	AllowTo       policy.List       `json:"allowTo,omitempty"`
	Services      []vip.Service     `json:"services,omitempty"` // added by package naming
	Options       map[string]string `json:"options,omitempty"`  // the updatable options of a shared network that differ from their defaults
	Problems      []problem.Problem `json:"problems,omitempty"`

	Readers []labels.ReaderStatus `json:"readers,omitempty"` // added by package naming
}

// HasVPN reports whether the network has a VPN gateway.
func (n NetworkStatus) HasVPN() bool { return intent.IsVPNGateway(n.Gateway) }

// UsesDockerGateway reports whether the network's containers reach external networks through docker_gwbridge.
func (n NetworkStatus) UsesDockerGateway() bool {
	return n.Gateway == intent.GatewayDocker && !n.Internal
}

// EndpointStatus describes a local or remote endpoint.
type EndpointStatus struct {
	Network       string        `json:"network"` // pools of the network
	VNI           uint32        `json:"vni"`
	ID            string        `json:"id"` // 32 hex digits
	Host          string        `json:"host"`
	VTEP          netip.Addr    `json:"vtep"`
	MAC           cluster.MAC   `json:"mac"`
	IPv4          netip.Addr    `json:"ipv4,omitzero"`
	IPv6          netip.Addr    `json:"ipv6,omitzero"`
	Name          string        `json:"name,omitempty"`
	Names         cluster.Names `json:"names,omitempty"`   // DNS names of the container
	State         string        `json:"state"`             // local: created, joined, gone, found (orphan), cut off (lease lost); remote: alive, failed
	SandboxIfname string        `json:"inside,omitempty"`  // interface name inside the container
	Sandbox       string        `json:"sandbox,omitempty"` // local endpoints only
	Ports         []PortStatus  `json:"ports,omitempty"`   // local endpoints only; the ports that isthmus translates
	Policy        *PolicyStatus `json:"policy,omitempty"`  // local endpoints only; see Driver.Policies
}

// PortStatus is a published port.
type PortStatus struct {
	Protocol  string         `json:"protocol"`
	Host      netip.AddrPort `json:"host"`
	Container netip.AddrPort `json:"container"`
}

// String formats the port as docker ps does.
func (p PortStatus) String() string {
	return fmt.Sprintf("%s->%d/%s", p.Host, p.Container.Port(), p.Protocol)
}

// Status returns the status of the driver.
func (d *Driver) Status() Status { s, _ := d.Report(); return s }

// Networks returns the status of the cluster networks on this host, sorted by ID.
func (d *Driver) Networks() []NetworkStatus { _, n := d.Report(); return n }

// HeldNetwork is a brief description of a cluster network on this host.
type HeldNetwork struct {
	Network uint32   // cluster network ID
	Docker  []string // IDs of the corresponding Docker networks
	Pools   []cluster.PoolKey
	Mode    string
	// LAN is true if the network's packets travel through a LAN rather than from host to host. Encrypted is true if
	// they are encrypted between hosts.
	LAN, Encrypted      bool
	IncompatibleWithNAT bool // hosts behind NAT cannot use the network
}

// HeldNetworks returns the cluster networks on this host. Unlike Networks, it does not compute a plan.
func (d *Driver) HeldNetworks() []HeldNetwork {
	var out []HeldNetwork
	for _, n := range d.store.Intent().Merged() {
		out = append(out, HeldNetwork{
			Network: n.Cluster, Docker: n.DockerIDs, Pools: n.Pools, Mode: n.Def.Mode,
			LAN: intent.KindOf(n.Def.Mode) == intent.LAN, Encrypted: intent.Encrypted(n.Def), IncompatibleWithNAT: IncompatibleWithNAT(n.Def),
		})
	}
	return out
}

// SharedOptions returns NetworkStatus.Options by cluster network ID, without computing a plan.
func (d *Driver) SharedOptions() map[uint32]map[string]string {
	out := map[uint32]map[string]string{}
	for _, n := range d.store.Intent().Networks {
		if n.Options.Everywhere {
			out[n.Cluster] = n.Updatable()
		}
	}

	return out
}

// Report returns the results of both Status and Networks, computed from a single plan so that they are consistent.
func (d *Driver) Report() (Status, []NetworkStatus) {
	in, input := d.store.Intent(), d.planInputWithLeases()
	p := plan.Make(in, input)
	made, err := d.loop.Last()
	problems := slices.Concat(p.Problems, d.registrar.problems(p.Segments), made, d.egressProblems(in), d.bridgeNameProblems(in), d.plaintextProblems(in))
	s := Status{
		VTEP: input.VTEP, Port: input.Port, MTU: input.UnderlayMTU(), Converged: d.cfg.Gossip.Converged(), Fenced: input.FenceReason,
		Networks: len(p.Segments), Endpoints: len(in.Endpoints), Problems: problems,
		Notices: slices.Concat(input.ServiceNotices(p.Segments), input.OptionNotices(in, p.Segments), d.vpnNotices(input, p.Segments)),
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
		s.Relayed = append(s.Relayed, Relayed{input.HostName(host), input.HostName(by)})
	}
	slices.SortFunc(s.Relayed, func(a, b Relayed) int { return cmp.Compare(a.Host, b.Host) })
	return s, d.describe(p.Segments, input, problem.OfferUpdates(problems, input.ClusterState))
}

// CachedStatus returns the part of Status that is available from the last reconcile. It is meant for frequent callers,
// because computing a plan for 10,000 endpoints takes about 100 ms.
func (d *Driver) CachedStatus() Status {
	_, err := d.loop.Last()
	in := d.store.Intent()
	var held []*plan.Segment
	for _, n := range in.Merged() {
		held = append(held, &plan.Segment{Merged: n})
	}
	problems := slices.Concat(d.loop.Problems(), d.registrar.problems(held), d.egressProblems(in), d.bridgeNameProblems(in), d.plaintextProblems(in))
	s := Status{Converged: d.cfg.Gossip.Converged(), Endpoints: len(in.Endpoints), Problems: problems}
	if err != nil {
		s.Error = err.Error()
	}
	s.Fast.Out, s.Fast.In = d.cfg.Kernel.FastPackets()
	return s
}

// Aliases for the reconcile loop's counters and repair categories.
type (
	Stats      = reconcile.Stats
	RepairKind = reconcile.RepairKind
)

// Stats returns the counters of the reconcile loop since the driver was opened.
func (d *Driver) Stats() Stats { return d.loop.Stats() }

// WireGuardPort returns the UDP port of WireGuard for a given VXLAN port.
func WireGuardPort(vxlan uint16) uint16 { return plan.WireGuardPort(vxlan) }

// WireGuardOverhead returns the number of bytes by which encryption reduces the MTU between hosts whose underlay
// addresses are of the same kind as vtep.
func WireGuardOverhead(vtep netip.Addr) int { return plan.WireGuardOverhead(vtep) }

// TunnelDevice returns the name of the local IPIP or GRE device for the tunnel to the host with the given underlay
// address.
func TunnelDevice(kind string, vtep netip.Addr) string { return plan.TunnelDevice(kind, vtep.Unmap()) }

func (d *Driver) describe(segments []*plan.Segment, input plan.Input, problems []problem.Problem) []NetworkStatus {
	out := make([]NetworkStatus, 0, len(segments))
	for _, s := range segments {
		n := NetworkStatus{
			ID: s.Cluster, Docker: s.DockerIDs, Pools: s.Pools, Mode: s.Def.Mode, VNI: s.Def.VNI, Device: s.Device,
			Attach: s.Options.Attach, MTU: s.MTU, ARP: cmp.Or(s.Def.ARP, "suppress"), BUM: cmp.Or(s.Def.BUM, "replicate"),
			Gateway: s.GatewayText(input.Cluster), Internal: s.Options.Internal, Foreign: s.Options.Foreign,
			Local: len(s.Local), Fast: d.fast.status(s), Encrypt: cmp.Or(s.Def.Encrypt, "off"),
			AllowFrom: s.Options.Allow.From, AllowTo: s.Options.Allow.To,
		}
		n.Names = map[string]string{}
		for _, id := range s.DockerIDs {
			if name := d.DockerName(id); name != "" {
				n.Names[id] = name
			}
		}
		if s.Options.Everywhere {
			n.Options = s.Updatable()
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
			if s.Options.HasExternalVTEPs() { // report the network as the user configured it
				n.Mode, n.Attach, n.Parent, n.VLAN, n.ExternalVXLAN = intent.ModeVXLAN, string(kin.Kind), s.Options.MulticastParent, "", s.Options.ExternalOptions()
			}
		}
		if s.IsHostRouted() {
			n.NAT, n.Host = intent.OnOff(s.HasNAT() && !s.Options.Internal), s.HostAddrs
		}
		if s.Inbound() != intent.InboundAll {
			n.Inbound = s.Inbound()
		}
		if s.Kind() == intent.Routed {
			n.Attach, n.ARP, n.BUM, n.Gateway = "veth", "", "", ""
			n.Fallback, n.Paths = s.Def.Fallback, s.Paths
		}
		hosts := map[string]bool{input.HostName(input.Host): true}
		for _, r := range s.Remotes {
			hosts[input.HostName(r.Host)] = true
			if !r.IsHost() {
				n.Remote++
			}
		}
		n.Hosts = slices.Sorted(maps.Keys(hosts))
		for _, p := range problems {
			narrow := (p.Code == problem.PathNarrow || p.Code == problem.PathSmall) && s.Kind() != intent.LAN && // one problem covers all networks
				slices.ContainsFunc(p.Hosts, func(h problem.Host) bool { return hosts[h.Name] })
			if narrow || p.Network == intent.PoolText(s.Pools) {
				n.Problems = append(n.Problems, p)
			}
		}
		out = append(out, n)
	}
	return out
}

// Endpoints returns the endpoints of all networks on this host, local endpoints first. It returns them as recorded, so
// the list may contain duplicates.
func (d *Driver) Endpoints() []EndpointStatus {
	input := d.planInputWithLeases()
	in := d.store.Intent()
	scratch := &plan.Plan{KeepLinks: map[string]bool{}} // collects problems, which are discarded
	networks := scratch.AddOrphans(input, in.Merged())
	remotes := scratch.Remotes(input, networks)
	out := []EndpointStatus{}
	for _, n := range networks {
		lost := scratch.FindFenced(input, n, plan.Leases{})
		for _, e := range n.Endpoints {
			state := e.State()
			if lost[e.ID] {
				state = "cut off"
			}
			var ports []PortStatus
			for _, p := range in.Ports[e.ID].All() {
				if e.Joined() {
					ports = append(ports, PortStatus{p.Proto, p.Host, p.To})
				}
			}
			out = append(out, EndpointStatus{
				Network: intent.PoolText(n.Pools), VNI: n.Def.VNI, ID: cluster.EndpointIDOf(e.ID).String(), Host: input.HostName(input.Host), VTEP: input.VTEP,
				MAC: e.MAC, IPv4: e.IPv4.Addr(), IPv6: e.IPv6.Addr(), State: state, SandboxIfname: e.SandboxIfname, Sandbox: e.Sandbox, Ports: ports,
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
				Network: intent.PoolText(n.Pools), VNI: n.Def.VNI, ID: p.Endpoint.String(), Host: input.HostName(p.Host), VTEP: p.Vtep,
				MAC: p.MAC, IPv4: p.IPv4, IPv6: p.IPv6, Name: p.Name, Names: p.Names, State: string(input.StateOf(p.Host)),
			})
		}
	}
	slices.SortFunc(out[local:], func(a, b EndpointStatus) int {
		return cmp.Or(cmp.Compare(a.VNI, b.VNI), a.IPv4.Compare(b.IPv4), a.IPv6.Compare(b.IPv6), strings.Compare(a.ID, b.ID))
	})
	return out
}

// PeerPaths describes how container traffic travels to another host.
type PeerPaths struct {
	// Tunnels contains the tunnel types (vxlan, ipip and gre) that are set up on both hosts. The value is true if the
	// tunnel currently carries traffic, and false if it is only a fallback for the direct route.
	Tunnels map[string]bool
	VNI     uint32 // VNI of a network with a VXLAN device on both hosts, or 0
	// WireGuard is the UDP port of WireGuard if the hosts share an encrypted network, and 0 otherwise.
	WireGuard uint16
	Routed    bool // the hosts share a routed network, whose traffic Driver.LastSent does not cover

	EncryptedOverlay bool // the hosts share an encrypted overlay
}

// peers caches the result of peersOf, because computing it visits every host of every network.
type peers struct {
	mu       sync.Mutex
	registry *cluster.State
	held     map[uint32]cluster.Network // this host's networks in the cached cluster state
	paths    map[plan.Target]plan.Path
	known    map[cluster.HostID]PeerPaths
}

// PeerPaths returns the remote hosts whose containers are reached over the underlay, with the paths to each. The caller
// must not modify the result.
func (d *Driver) PeerPaths() map[cluster.HostID]PeerPaths {
	paths, _ := d.paths.Snapshot()
	return d.peers.of(d.cfg.Host, d.cfg.Ledger.State(), paths, plan.WireGuardPort(d.cfg.Port))
}

func (p *peers) of(self cluster.HostID, registry *cluster.State, paths map[plan.Target]plan.Path, wireguard uint16) map[cluster.HostID]PeerPaths {
	p.mu.Lock()
	defer p.mu.Unlock()
	held := p.held
	if p.registry != registry {
		held = maps.Clone(registry.Networks)
		maps.DeleteFunc(held, func(_ uint32, n cluster.Network) bool { return !n.HeldBy(self) })
	}
	// DeepEqual is fast here, because successive versions of the cluster state share unchanged holder lists.
	if p.known == nil || !reflect.DeepEqual(p.held, held) || !maps.Equal(p.paths, paths) {
		p.known = peersOf(self, held, paths, wireguard)
	}
	p.registry, p.held, p.paths = registry, held, paths
	return p.known
}

// LastSent returns the time at which local containers last sent VXLAN traffic to each remote VTEP.
func (d *Driver) LastSent() map[netip.Addr]time.Time { return d.cfg.Kernel.LastSent() }

// OverlayDevice returns the name of the local VXLAN device for a VNI.
func OverlayDevice(vni uint32) string { return plan.VXLANDevice(vni) }

func peersOf(self cluster.HostID, networks map[uint32]cluster.Network, paths map[plan.Target]plan.Path, wireguard uint16) map[cluster.HostID]PeerPaths {
	type peer struct {
		PeerPaths
		used string // a tunnel type that is already true in Tunnels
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
				p = &peer{Tunnels: map[string]bool{}}
				peers[h] = p
			}
			switch {
			case encrypted:
				p.WireGuard = wireguard
				p.EncryptedOverlay = p.EncryptedOverlay || mode == intent.Overlay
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
	out := make(map[cluster.HostID]PeerPaths, len(peers))
	for h, p := range peers {
		out[h] = p.PeerPaths
	}
	return out
}

// direct reports whether all of a host's address blocks in a network are reached without a tunnel.
func direct(n cluster.Network, host cluster.HostID, paths map[plan.Target]plan.Path) bool {
	return !slices.ContainsFunc(n.Pools, func(p cluster.PoolKey) bool {
		to := plan.Target{Host: host, V4: p.Prefix.Addr().Is4()}
		if paths[to].Routed {
			to.Network = n.ID
		}
		return !paths[to].Native
	})
}
