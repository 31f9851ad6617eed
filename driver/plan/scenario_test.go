package plan_test

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/rogpeppe/go-internal/txtar"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

func section(a *txtar.Archive, name string) string {
	for _, f := range a.Files {
		if f.Name == name {
			return string(f.Data)
		}
	}
	return ""
}

// parseScenario parses a scenario, which consists of lines such as these:
//
//	self host1 vtep 192.0.2.1 mtu 1500
//	host host2 vtep 192.0.2.2 mtu 1500 state failed
//	pathmtu host2 fits 1400
//	network app pool 10.1.0.0/16 pool fd01::/64 id 1 vni 4097 mtu 0 arp flood bum none attach bridge
//	endpoint web network app ip 10.1.0.2/16 mac 02:00:00:00:01:02 lease 5 sandbox /s/web inside eth0
//	record host2 network 1 endpoint db ip 10.1.0.3 mac 02:00:00:00:02:03 lease 6
//	host-cutoff REASON
//	claim 5 pool 10.1.0.0/16 block 10.1.0.0/29
//	orphan eth0 sandbox /s/x below is-p0123456789 master is-b4097 ip 10.1.0.9/16 mac 02:00:00:00:01:09 lease 5
//
// For LAN networks:
//
//	network lan pool 10.1.0.0/16 id 1 mode macvlan submode private flag private vlan 50 parent eth0.50 gateway 10.1.0.1
//	    source MAC bcqueue 2000 access on host 10.1.0.9 internal yes tag 802.1ad
//	link eth0 kind device mtu 1500 mac 02:00:00:00:00:01 addr 192.0.2.1/24 down yes carrier no master br0 masterkind bridge
//	    parent eth0 vid 50 ours yes loopback yes wireless yes driver ena
//	child eth0 of eth0 kind macvlan mode bridge flag bridge sandbox /s/web ours yes
//	orphan eth0 sandbox /s/x kind ipvlan below eth0 link is-e0123456789 ip 10.1.0.9/16
//
// For a VXLAN with external VTEPs:
//
//	network shared pool 10.1.0.0/16 id 1 mode macvlan parent is-m100 segment 100 port 4789 group 239.1.2.3 below eth1 other 192.0.2.9
//
// For networks that this host routes for:
//
//	network gw pool 10.1.0.0/16 id 1 mode host-gw fallback vxlan vni 4097 gateway 10.1.0.1 host 10.1.0.2 nat off bgp on
//	network app pool 10.3.0.0/16 id 2 vni 4098 attach bridge router host:host2 gateway 10.3.0.1 host 10.3.0.2 route_to 10.1.0.0/16
//	deadgateway host2
//	probed host2 gateway 2 forwards yes
//	record host2 network 2 ip 10.3.0.9 role active
//	published web tcp 0.0.0.0:80 to 10.1.0.3:8080
//	path host2 via 192.0.2.2 dev eth0 native yes routed yes why REASON for ipv6
//	otherroute 10.1.9.0/24 via 192.0.2.9 dev eth0
//
// For encrypted networks, whose network line has "encrypt wireguard":
//
//	wireguard host1
//	wireguard host2 port 8476
//
// For the cluster state at a given Raft index:
//
//	registry 100
//	registered host2 vtep 192.0.2.2 session 9 tombstone yes
//	lease 6 pool 10.1.0.0/16 block 10.1.0.0/29 without 10.1.0.4 holder host2
//	agreed 2 pool 10.2.0.0/16 vni 4098 mode vxlan
func parseScenario(t *testing.T, text string) (*intent.Intent, plan.Input) {
	t.Helper()
	in := &intent.Intent{Networks: map[string]intent.Network{}, Endpoints: map[string]intent.Endpoint{}, Ports: map[string]intent.Ports{}}
	v := plan.Input{Port: 8475, PathMTU: map[cluster.HostID]int{}, Paths: map[plan.Target]plan.Path{}, DeadGateways: map[cluster.HostID]bool{}}
	v.Forwarding = map[plan.HostCheck]bool{}
	streams := map[string]*cluster.Stream{}
	reg := &cluster.State{Hosts: map[cluster.HostID]cluster.Host{}, Networks: map[uint32]cluster.Network{}}
	v.ClusterState = reg
	for number, line := range strings.Split(text, "\n") {
		words := strings.Fields(line)
		if len(words) == 0 || words[0][0] == '#' {
			continue
		}
		kind, name, args := words[0], words[1], map[string][]string{}
		for i := 2; i+1 < len(words); i += 2 {
			args[words[i]] = append(args[words[i]], words[i+1])
		}
		get := func(key string) string { return strings.Join(args[key], " ") }
		num := func(key string) int {
			n, err := strconv.Atoi(cmp.Or(get(key), "0"))
			if err != nil {
				t.Fatalf("line %d: %v", number+1, err)
			}
			return n
		}
		mac := func() cluster.MAC {
			if get("mac") == "" {
				return cluster.MAC{}
			}
			m, err := cluster.ParseMAC(get("mac"))
			if err != nil {
				t.Fatalf("line %d: %v", number+1, err)
			}
			return m
		}
		value := func() uint64 {
			n, err := strconv.ParseUint(name, 10, 64)
			if err != nil {
				t.Fatalf("line %d: %v", number+1, err)
			}
			return n
		}
		var keys []cluster.PoolKey
		for _, p := range args["pool"] {
			keys = append(keys, cluster.PoolKey{Prefix: netip.MustParsePrefix(p)})
		}
		switch kind {
		case "wireguard":
			tunnel := cluster.TunnelEnd{Port: uint16(num("port"))}
			copy(tunnel.Key[:], name)
			if s := streams[name]; s != nil {
				s.Records[cluster.RecordKey{}] = cluster.Record{Tunnel: tunnel}
			} else {
				v.WireGuard = plan.WireGuard{Key: tunnel.Key, Secret: cluster.WireGuardKey{1}}
			}
		case "partial":
			v.GossipPending = true
		case "host-cutoff":
			v.FenceReason = strings.Join(words[1:], " ")
		case "claim":
			v.Claims = append(v.Claims, cluster.Claim{Lease: value(), Pool: keys[0], Block: netip.MustParsePrefix(get("block"))})
		case "orphan":
			s := plan.FoundInterface{Lease4: uint64(num("lease")), Lease6: uint64(num("lease6"))}
			s.Name, s.Sandbox, s.LowerLink, s.Master, s.MAC, s.Kind = name, get("sandbox"), get("below"), get("master"), mac(), kernel.Macvlan
			s.Kind, s.Link = kernel.Kind(cmp.Or(get("kind"), "macvlan")), get("link")
			if s.Master != "" {
				s.Kind = kernel.Veth
			}
			for _, a := range args["ip"] {
				s.Addrs = append(s.Addrs, netip.MustParsePrefix(a))
			}
			v.Orphans = append(v.Orphans, s)
		case "registry":
			reg.Index = value()
		case "registered":
			reg.Hosts[cluster.HostID(name)] = cluster.Host{ID: cluster.HostID(name), Name: name, VTEP: netip.MustParseAddr(get("vtep")), Session: uint64(num("session")), Tombstone: get("tombstone") != ""}
		case "lease":
			l := cluster.Lease{ID: value(), Pool: keys[0], Block: netip.MustParsePrefix(get("block")), Holder: cluster.HostID(get("holder"))}
			for _, a := range args["without"] {
				l.Without = append(l.Without, netip.MustParseAddr(a))
			}
			reg.Leases = reg.Leases.With(l)
		case "agreed":
			id := uint32(value())
			reg.Networks[id] = cluster.Network{ID: id, Pools: keys, Def: cluster.Definition{Mode: cmp.Or(get("mode"), "vxlan"), VNI: uint32(num("vni")), Submode: get("submode"), Gateway: get("router"), RouteTo: get("route_to")}}
			for _, h := range args["holder"] {
				n := reg.Networks[id]
				n.Holders = append(n.Holders, cluster.HostID(h))
				reg.Networks[id] = n
			}
		case "link":
			dev := kernel.Device{
				Name: name, Kind: kernel.Kind(cmp.Or(get("kind"), "device")), MTU: num("mtu"), MAC: mac(), Loopback: get("loopback") != "",
				Up: get("down") == "", Carrier: get("carrier") != "no", Parent: get("parent"), Master: get("master"), MasterKind: kernel.Kind(get("masterkind")),
				VID: uint16(num("vid")), Ours: get("ours") != "", Wireless: get("wireless") != "", Driver: get("driver"),
			}
			for _, a := range args["addr"] {
				dev.Addrs = append(dev.Addrs, netip.MustParsePrefix(a))
			}
			v.Links = append(v.Links, dev)
		case "child":
			i := slices.IndexFunc(v.Links, func(d kernel.Device) bool { return d.Name == get("of") })
			v.Links[i].Children = append(v.Links[i].Children, kernel.Child{Name: name, Kind: kernel.Kind(get("kind")), Mode: get("mode"), Flag: get("flag"), Sandbox: get("sandbox"), Ours: get("ours") != ""})
		case "self", "host":
			info := cluster.HostInfo{Name: name, MTU: num("mtu")}
			info.Global6, _ = netip.ParseAddr(get("far6"))
			if get("vtep") != "" {
				info.VTEP = netip.MustParseAddr(get("vtep"))
			}
			if get("inside") != "" {
				info.VTEP, info.PrivateAddr, info.Router = cluster.RelayedAddr(cluster.HostID(name)), netip.MustParseAddr(get("inside")), netip.MustParseAddr(get("router"))
			}
			info.Stopped = get("stopped") != ""
			info.Relays = get("relays") != ""
			v.Members = append(v.Members, cluster.Member{
				ID: cluster.HostID(name), State: cluster.MemberState(cmp.Or(get("state"), "alive")), Info: info, Address: netip.AddrPortFrom(info.VTEP, 7950),
			})
			if kind == "self" {
				v.Host, v.VTEP, v.MTU = cluster.HostID(name), info.VTEP, info.MTU
				continue
			}
			streams[name] = &cluster.Stream{Owner: cluster.HostID(name), Info: info, Records: map[cluster.RecordKey]cluster.Record{}}
		case "path":
			input := plan.Path{Dev: get("dev"), Native: get("native") != "", Routed: get("routed") != "", OwnTable: get("owntable") != "", Why: get("why")}
			if get("via") != "" {
				input.Via = netip.MustParseAddr(get("via"))
			}
			v4 := input.Via.Is4()
			if family := get("for"); family != "" {
				v4 = family == "ipv4"
			}
			v.Paths[plan.Target{Host: cluster.HostID(name), V4: v4, Network: uint32(num("of"))}] = input
		case "probed":
			v.Forwarding[plan.HostCheck{Host: cluster.HostID(name), Gateway: uint32(num("gateway"))}] = get("forwards") == "yes"
		case "deadgateway":
			v.DeadGateways[cluster.HostID(name)] = true
		case "otherroute":
			v.OtherRoutes = append(v.OtherRoutes, kernel.OtherRoute{Dst: netip.MustParsePrefix(name), Via: netip.MustParseAddr(get("via")), Dev: get("dev"), Protocol: "static"})
		case "published":
			in.Ports[name] = intent.Ports{Endpoint: name, Published: []kernel.PublishedPort{{Proto: words[2], Host: netip.MustParseAddrPort(words[3]), To: netip.MustParseAddrPort(words[5])}}}
		case "pathmtu":
			v.PathMTU[cluster.HostID(name)] = num("fits")
		case "network":
			n := intent.Network{ID: name, Cluster: uint32(num("id")), Def: cluster.Definition{Mode: cmp.Or(get("mode"), "vxlan"), VNI: uint32(num("vni")), MTU: num("mtu"), ARP: get("arp"), BUM: get("bum"), Submode: get("submode"), Flag: get("flag"), VLAN: get("vlan"), Fallback: get("fallback"), Gateway: get("router"), RouteTo: get("route_to"), Encrypt: get("encrypt")}}
			n.Options = intent.Options{
				Gateway: n.Def.Gateway, RouteTo: n.Def.RouteTo, Mode: n.Def.Mode, Attach: get("attach"), Parent: get("parent"), VLANProtocol: get("tag"), Source: get("source"),
				BCQueue: num("bcqueue"), HostAccess: get("access") == "on", Internal: get("internal") != "",
				NoNAT: get("nat") == "off", BGP: get("bgp") == "on",
				VNI: uint32(num("segment")), Port: uint16(num("port")), MulticastParent: get("below"),
			}
			n.Options.Group, _ = netip.ParseAddr(get("group"))
			for _, a := range args["other"] {
				n.VTEPs = append(n.VTEPs, netip.MustParseAddr(a))
			}
			for _, a := range args["gateway"] {
				n.Gateways = append(n.Gateways, netip.MustParseAddr(a))
			}
			for _, a := range args["host"] {
				n.HostAddrs = append(n.HostAddrs, netip.MustParseAddr(a))
			}
			n.Pools = keys
			in.Networks[name] = n
		case "endpoint":
			e := intent.Endpoint{ID: name, Network: get("network"), MAC: mac(), Sandbox: get("sandbox"), SandboxIfname: get("inside"), Gone: get("gone") != "", Lease4: uint64(num("lease")), Lease6: uint64(num("lease6"))}
			for _, a := range args["ip"] {
				if p := netip.MustParsePrefix(a); p.Addr().Is4() {
					e.IPv4 = p
				} else {
					e.IPv6 = p
				}
			}
			in.Endpoints[name] = e
		case "record":
			r := cluster.Record{Network: uint32(num("network")), Lease4: uint64(num("lease")), Lease6: uint64(num("lease6"))}
			r.Gateway = map[string]cluster.GatewayRole{"standby": cluster.GatewayStandby, "active": cluster.GatewayActive}[get("role")]
			r.PathMTU = uint16(num("pathmtu"))
			if get("endpoint") != "" {
				r.Endpoint, r.MAC = cluster.EndpointIDOf(get("endpoint")), mac()
			}
			for _, a := range args["ip"] {
				if ip := netip.MustParseAddr(a); ip.Is4() {
					r.IPv4 = ip
				} else {
					r.IPv6 = ip
				}
			}
			streams[name].Records[r.Key()] = r
		default:
			t.Fatalf("line %d: unknown word %q", number+1, kind)
		}
	}
	slices.SortFunc(v.Links, func(a, b kernel.Device) int { return strings.Compare(a.Name, b.Name) })
	for _, name := range slices.Sorted(maps.Keys(streams)) {
		v.Streams = append(v.Streams, *streams[name])
	}
	return in, v
}

func render(d plan.Plan) string {
	var b bytes.Buffer
	for _, k := range slices.SortedFunc(maps.Keys(d.State), kernel.CompareKeys) {
		fmt.Fprintln(&b, d.State[k])
	}
	for _, h := range d.Interfaces {
		fmt.Fprintf(&b, "interface %s below %s sandbox %s name %q addrs %v", h.Link.Name, h.LowerLink(), h.Sandbox, h.Name, h.Addrs)
		for _, r := range h.Routes {
			fmt.Fprintf(&b, " route %s", r.Dst)
			if r.Via.IsValid() {
				fmt.Fprintf(&b, " via %s", r.Via)
			}
		}
		if h.InPlace {
			b.WriteString(" seen")
		}
		if h.Fault != nil {
			b.WriteString(" blocked")
		}
		fmt.Fprintln(&b)
	}
	for _, s := range d.Segments {
		for _, input := range s.Paths {
			fmt.Fprintf(&b, "path %s to %s by %s", input.Block, input.Host, input.By)
			if input.Why != "" {
				fmt.Fprintf(&b, ": %s", input.Why)
			}
			fmt.Fprintln(&b)
		}
	}
	for _, p := range slices.SortedFunc(maps.Keys(d.BGP), netip.Prefix.Compare) {
		fmt.Fprintln(&b, "announce", p, "via", d.BGP[p])
	}
	for _, link := range d.WatchLinks {
		fmt.Fprintln(&b, "watch", link)
	}
	for _, link := range slices.Sorted(maps.Keys(d.KeepLinks)) {
		fmt.Fprintln(&b, "keep", link)
	}
	for _, r := range d.Records {
		if r.Claim.Lease != 0 {
			fmt.Fprintf(&b, "claim %d pool %s block %s\n", r.Claim.Lease, r.Claim.Pool, r.Claim.Block)
			continue
		}
		if !r.Tunnel.Key.IsZero() {
			fmt.Fprintf(&b, "record wireguard %s port %d\n", r.Tunnel.Key, r.Tunnel.Port)
			continue
		}
		fmt.Fprintf(&b, "record network %d", r.Network)
		if r.PathMTU > 0 {
			fmt.Fprintf(&b, " pathmtu %d", r.PathMTU)
		}
		if r.Endpoint != (cluster.EndpointID{}) {
			id := strings.TrimRight(string(r.Endpoint[:]), "\x00")
			if strings.ContainsFunc(id, func(c rune) bool { return c < ' ' || c > '~' }) {
				id = r.Endpoint.String()[:10]
			}
			fmt.Fprintf(&b, " endpoint %s mac %s", id, r.MAC)
		}
		if r.IPv4.IsValid() {
			fmt.Fprintf(&b, " %s lease %d", r.IPv4, r.Lease4)
		}
		if r.IPv6.IsValid() {
			fmt.Fprintf(&b, " %s lease %d", r.IPv6, r.Lease6)
		}
		fmt.Fprintln(&b)
	}
	for _, p := range d.Problems {
		fmt.Fprintf(&b, "problem [%s] %s\n", p.Code, p)
	}
	return b.String()
}
