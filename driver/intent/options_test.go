package intent_test

import (
	"cmp"
	"fmt"
	"net/netip"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestParseOptions(t *testing.T) {
	const keys = "mode, mtu, vni, attach, discovery, group, vteps, port, arp, bum, encrypt, gateway, parent, host_access, nat, inbound, overlap, route_to, ipam, space, same_as, everywhere, fast, allow_from, allow_to, vip.NAME, labels.NAME, com.docker.network.driver.mtu"
	for _, c := range []struct {
		name string
		in   map[string]string
		want intent.Options
		err  string
	}{
		{"nothing", nil, intent.Options{Mode: "vxlan"}, ""},
		{"all of vxlan", map[string]string{"mode": "vxlan", "mtu": "1400", "vni": "7", "attach": "bridge", "discovery": "gossip", "arp": "flood", "bum": "none", "encrypt": "off", "gateway": "none", "host_access": "off", "ipam": "foreign", "space": "blue"},
			intent.Options{Mode: "vxlan", MTU: 1400, VNI: 7, Attach: "bridge", ARP: "flood", BUM: "none", Gateway: "none", Foreign: true, Space: "blue", Encrypt: "off"}, ""},
		{"explicit defaults", map[string]string{"attach": "auto", "arp": "suppress", "bum": "replicate", "gateway": "docker", "ipam": "isthmus", "encrypted": "false"},
			intent.Options{Mode: "vxlan", Attach: "auto", ARP: "suppress", BUM: "replicate", Gateway: "docker", Encrypt: "off"}, ""},
		{"Docker's own keys", map[string]string{"com.docker.network.driver.mtu": "1450", "com.docker.network.driver.overlay.vxlanid_list": "4100", "com.docker.network.bridge.name": "br7"},
			intent.Options{Mode: "vxlan", UnderlayMTU: 1450, VNI: 4100}, ""},

		{"case and spaces", map[string]string{"mode": " VXLAN", "attach": "Bridge ", "gateway": " Distributed", "vni": " 7 ", "route_to": " 10.2.0.0/16 ", "com.docker.network.driver.mtu": " 1450"},
			intent.Options{Mode: "vxlan", Attach: "bridge", Gateway: "distributed", VNI: 7, RouteTo: "10.2.0.0/16", UnderlayMTU: 1450}, ""},
		{"case of names", map[string]string{"mode": "Macvlan", "parent.host1": " Eth0 ", "space": "Blue"}, intent.Options{Mode: "macvlan", Parent: "Eth0", Space: "Blue"}, ""},
		{"switches as Docker has them", map[string]string{"mode": "host-gw", "host_access": "true", "nat": "false", "bgp": "1", "overlap": "YES"},
			intent.Options{Mode: "host-gw", HostAccess: true, NoNAT: true, BGP: true, Overlap: true}, ""},
		{"switches off", map[string]string{"mode": "host-gw", "host_access": "0", "nat": "True", "bgp": "no", "encrypt": "false", "encrypted": "0"}, intent.Options{Mode: "host-gw", Encrypt: "off"}, ""},
		{"encrypted and not", map[string]string{"encrypt": "wireguard", "encrypted": "off"}, intent.Options{}, "option encrypted=off: conflicts with another option that specifies wireguard"},
		{"encrypted by a fallback", map[string]string{"mode": "host-gw", "encrypt": "wireguard", "fallback": "gre"}, intent.Options{}, "option fallback=gre does not work with encrypt=wireguard, which already tunnels to all hosts; omit fallback"},
		{"neither on nor off", map[string]string{"nat": "maybe"}, intent.Options{}, "option nat=maybe is invalid; valid values are on, off"},
		{"mode of an unset variable", map[string]string{"mode": ""}, intent.Options{}, "option mode= has no value; specify a value, or omit the option"},
		{"MTU of an unset variable", map[string]string{"com.docker.network.driver.mtu": " "}, intent.Options{}, "option com.docker.network.driver.mtu=  has no value; specify a value, or omit the option"},
		{"encrypted=1", map[string]string{"encrypted": "1"}, intent.Options{Mode: "vxlan", Encrypt: "wireguard"}, ""},
		{"encrypt=on", map[string]string{"encrypt": "on"}, intent.Options{Mode: "vxlan", Encrypt: "wireguard"}, ""},

		{"unknown key", map[string]string{"colour": "red"}, intent.Options{}, "unknown option colour; mode vxlan supports " + keys},
		{"unknown key beside known", map[string]string{"attach": "bridge", "Attach": "bridge"}, intent.Options{}, "unknown option Attach (did you mean attach?)"},
		{"mistyped service", map[string]string{"vips.web": "10.0.0.5"}, intent.Options{}, "unknown option vips.web (did you mean vip.web?)"},
		{"unknown mode", map[string]string{"mode": "geneve"}, intent.Options{}, "option mode=geneve is invalid; valid values are vxlan, macvlan, ipvlan, host-gw, routed"},
		{"host-gw", map[string]string{"mode": "host-gw", "fallback": "gre", "nat": "off"}, intent.Options{Mode: "host-gw", Fallback: "gre", NoNAT: true}, ""},
		{"routed", map[string]string{"mode": "routed", "host_access": "on"}, intent.Options{Mode: "routed", HostAccess: true}, ""},
		{"foreign addresses", map[string]string{"mode": "routed", "ipam": "foreign"}, intent.Options{}, "option ipam=foreign does not work with mode routed, because hosts route the address blocks that isthmus leases to them; pass the same name to --ipam-driver as to -d"},
		{"key of another mode", map[string]string{"parent": "eth0"}, intent.Options{}, "option parent applies only to mode macvlan or ipvlan, or to vxlan with discovery=multicast; add one of these options"},
		{"key of another mode by host", map[string]string{"parent.host1": "eth0"}, intent.Options{}, "option parent applies only to mode macvlan or ipvlan, or to vxlan with discovery=multicast; add one of these options"},
		{"dotted key", map[string]string{"mtu.host1": "1400"}, intent.Options{}, "unknown option mtu.host1; mode vxlan supports " + keys},
		{"fallback", map[string]string{"fallback": "ipip"}, intent.Options{}, "option fallback applies only to mode host-gw; mode vxlan supports " + keys},
		{"bgp", map[string]string{"bgp": "on"}, intent.Options{}, "option bgp applies only to mode routed or host-gw or ipvlan; mode vxlan supports " + keys},
		{"external VTEPs by multicast", map[string]string{"discovery": "Multicast", "group": " 239.1.1.1", "vni": "100", "parent": "eth1", "mtu": "1400", "host_access": "on"},
			intent.Options{Mode: "macvlan", Parent: "is-m100", MulticastParent: "eth1", VNI: 100, Group: netip.MustParseAddr("239.1.1.1"), Port: 4789, MTU: 1400, HostAccess: true}, ""},
		{"group implies multicast", map[string]string{"group": "ff05::1", "vni": "7", "port": "8472"}, intent.Options{Mode: "macvlan", Parent: "is-m7", VNI: 7, Group: netip.MustParseAddr("ff05::1"), Port: 8472}, ""},
		{"external VTEPs by address", map[string]string{"vteps": "Switch1.example, 192.0.2.9,192.0.2.9", "vni": "7"},
			intent.Options{Mode: "macvlan", Parent: "is-m7", VNI: 7, VTEPs: "192.0.2.9,switch1.example", Port: 4789}, ""},
		{"unicast group", map[string]string{"group": "192.0.2.1"}, intent.Options{}, "option group=192.0.2.1: must be a multicast group address, such as 239.1.2.3"},
		{"multicast without a group", map[string]string{"discovery": "multicast", "vteps": "192.0.2.9"}, intent.Options{}, "option discovery=multicast requires the multicast group that all VTEPs use; add -o group=, such as 239.1.2.3"},
		{"VTEP with a port", map[string]string{"vteps": "192.0.2.9:4789"}, intent.Options{}, `option vteps=192.0.2.9:4789: must be a comma-separated list of VTEP addresses or host names, but contains "192.0.2.9:4789"`},
		{"malformed VTEP address", map[string]string{"vteps": "192.0.2"}, intent.Options{}, `option vteps=192.0.2: must be a comma-separated list of VTEP addresses or host names, but contains "192.0.2"`},
		{"VTEP that is a group", map[string]string{"vteps": "239.1.1.1"}, intent.Options{}, "option vteps=239.1.1.1: 239.1.1.1 is not a valid VTEP address"},
		{"port alone", map[string]string{"port": "4789"}, intent.Options{}, "option port applies only to a VXLAN with external VTEPs; add -o discovery=multicast or -o vteps="},
		{"external VTEPs and a gateway", map[string]string{"group": "239.1.1.1", "vni": "7", "gateway": "distributed"}, intent.Options{}, "option gateway is not supported in a VXLAN with external VTEPs, which behaves like a LAN; omit the option"},
		{"gateway=distributed", map[string]string{"gateway": "distributed", "nat": "off", "route_to": "10.2.0.0/16, fd02::/64,10.1.0.1/16"},
			intent.Options{Mode: "vxlan", Gateway: "distributed", NoNAT: true, RouteTo: "10.1.0.0/16,10.2.0.0/16,fd02::/64"}, ""},
		{"gateway=host", map[string]string{"gateway": "host:web"}, intent.Options{Mode: "vxlan", Gateway: "host:web"}, ""},
		{"gateway=Host", map[string]string{"gateway": "Host: Web\r"}, intent.Options{Mode: "vxlan", Gateway: "host:Web"}, ""},
		{"gateway without a host name", map[string]string{"gateway": "host:"}, intent.Options{}, "option gateway=host:: valid values are docker, distributed, host:NAME, vpn:ADDRESS, none"},
		{"gateway and flood", map[string]string{"gateway": "distributed", "arp": "flood"}, intent.Options{}, "option gateway=distributed does not work with arp=flood, because every host would answer ARP requests for the gateway; omit arp"},
		{"gateway and macvlan", map[string]string{"gateway": "host:web", "attach": "macvlan"}, intent.Options{}, "option gateway=host:web does not work with attach=macvlan, because the gateway requires a bridge; omit attach"},
		{"gateway and foreign", map[string]string{"gateway": "distributed", "ipam": "foreign"}, intent.Options{}, "option ipam=foreign does not work with gateway=distributed, because all hosts must agree on the gateway address; pass the same name to --ipam-driver as to -d"},
		{"nat without a gateway", map[string]string{"nat": "off", "gateway": "docker"}, intent.Options{}, "options nat and inbound apply only to networks whose traffic the hosts route; omit them, or create the network without gateway=docker, arp=flood, ipam=foreign and overlap=on"},
		{"route_to without a gateway", map[string]string{"route_to": "10.2.0.0/16"}, intent.Options{}, "option route_to applies only to networks in which the hosts have their own addresses; add -o gateway=distributed"},
		{"route_to a name", map[string]string{"gateway": "distributed", "route_to": "10.2.0.0/16,web"}, intent.Options{}, "option route_to=10.2.0.0/16,web: must be a comma-separated list of subnets of other networks, but contains \"web\""},
		{"encrypt", map[string]string{"encrypt": "wireguard"}, intent.Options{Mode: "vxlan", Encrypt: "wireguard"}, ""},
		{"encrypted alone", map[string]string{"encrypted": ""}, intent.Options{Mode: "vxlan", Encrypt: "wireguard"}, ""},
		{"encrypted=true", map[string]string{"encrypted": "true"}, intent.Options{Mode: "vxlan", Encrypt: "wireguard"}, ""},
		{"host_access", map[string]string{"host_access": "on"}, intent.Options{}, "option host_access=on does not apply to mode vxlan; omit it, because each host reaches its own containers, and all containers with gateway=distributed"},
		{"bad attach", map[string]string{"attach": "ipvlan"}, intent.Options{}, "option attach=ipvlan is invalid; valid values are auto, macvlan, bridge"},
		{"bad arp", map[string]string{"arp": "yes"}, intent.Options{}, "option arp=yes is invalid; valid values are suppress, flood"},
		{"bad bum", map[string]string{"bum": ""}, intent.Options{}, "option bum= has no value; specify a value, or omit the option"},
		{"bad gateway", map[string]string{"gateway": "10.0.0.1"}, intent.Options{}, "option gateway=10.0.0.1: valid values are docker, distributed, host:NAME, vpn:ADDRESS, none"},
		{"bad ipam", map[string]string{"ipam": "dhcp"}, intent.Options{}, "option ipam=dhcp is invalid; valid values are isthmus, foreign"},
		{"bad mtu", map[string]string{"mtu": "big"}, intent.Options{}, "option mtu=big: must be a number from 68 to 65535"},
		{"small mtu", map[string]string{"mtu": "60"}, intent.Options{}, "option mtu=60: must be a number from 68 to 65535"},
		{"bad Docker mtu", map[string]string{"com.docker.network.driver.mtu": "0"}, intent.Options{}, "option com.docker.network.driver.mtu=0: must be a number from 68 to 65535"},
		{"macvlan", map[string]string{"mode": "macvlan", "parent": "eth0"}, intent.Options{Mode: "macvlan", Parent: "eth0"}, ""},
		{"all of macvlan", map[string]string{"mode": "macvlan", "parent": "eth0.50", "vlan_protocol": "802.1ad", "macvlan_mode": "source", "source": "02:00:00:00:00:0B, 02:00:00:00:00:0a", "bcqueue": "5000", "mtu": "1400", "host_access": "off"},
			intent.Options{Mode: "macvlan", Parent: "eth0.50", VLANProtocol: "802.1ad", MacvlanMode: "source", Source: "02:00:00:00:00:0a,02:00:00:00:00:0b", BCQueue: 5000, MTU: 1400}, ""},
		{"all of ipvlan", map[string]string{"mode": "ipvlan", "parent": "eth0", "ipvlan_mode": "l3s", "ipvlan_flag": "private", "host_access": "on"},
			intent.Options{Mode: "ipvlan", Parent: "eth0", IPvlanMode: "l3s", IPvlanFlag: "private", HostAccess: true}, ""},
		{"parent of this host", map[string]string{"mode": "ipvlan", "parent": "eth0", "parent.host1": "eth1", "parent.host2": "eth2"}, intent.Options{Mode: "ipvlan", Parent: "eth1"}, ""},
		{"parent of all others", map[string]string{"mode": "ipvlan", "parent": "eth0", "parent.host2": "eth2"}, intent.Options{Mode: "ipvlan", Parent: "eth0"}, ""},
		{"no parent for this host", map[string]string{"mode": "ipvlan", "parent.host2": "eth2"}, intent.Options{}, "option parent is not set for this host; add -o parent.host1=INTERFACE, or -o parent=INTERFACE as the default for all hosts"},
		{"empty parent", map[string]string{"mode": "macvlan", "parent": ""}, intent.Options{}, "option parent= has no value; specify a value, or omit the option"},
		{"long parent", map[string]string{"mode": "macvlan", "parent": "enp129s0f0np0.4094"}, intent.Options{}, "option parent=enp129s0f0np0.4094: interface names are limited to 15 characters; create the VLAN interface with a shorter name and use that as the parent"},
		{"bad parent", map[string]string{"mode": "macvlan", "parent": "a/b"}, intent.Options{}, "option parent=a/b: must be an interface name"},
		{"bad macvlan_mode", map[string]string{"mode": "macvlan", "macvlan_mode": "l2"}, intent.Options{}, "option macvlan_mode=l2 is invalid; valid values are bridge, private, vepa, passthru, source"},
		{"bad ipvlan_mode", map[string]string{"mode": "ipvlan", "ipvlan_mode": "bridge"}, intent.Options{}, "option ipvlan_mode=bridge is invalid; valid values are l2, l3, l3s"},
		{"bad ipvlan_flag", map[string]string{"mode": "ipvlan", "ipvlan_flag": "l2"}, intent.Options{}, "option ipvlan_flag=l2 is invalid; valid values are bridge, private, vepa"},
		{"bad source", map[string]string{"mode": "macvlan", "macvlan_mode": "source", "source": "x"}, intent.Options{}, `option source=x: parse MAC address "x": need six hexadecimal pairs`},
		{"multicast source", map[string]string{"mode": "macvlan", "macvlan_mode": "source", "source": "01:00:5e:00:00:01"}, intent.Options{}, "option source=01:00:5e:00:00:01: 01:00:5e:00:00:01 is not a valid unicast MAC address"},
		{"source of another mode", map[string]string{"mode": "macvlan", "source": "02:00:00:00:00:0a"}, intent.Options{}, "option source requires -o macvlan_mode=source"},
		{"bad bcqueue", map[string]string{"mode": "macvlan", "bcqueue": "0"}, intent.Options{}, "option bcqueue=0: must be a number from 1 to 1000000"},
		{"vxlan's in macvlan", map[string]string{"mode": "macvlan", "vni": "7"}, intent.Options{}, "option vni applies only to mode vxlan; mode macvlan supports mode, mtu, parent, vlan_protocol, macvlan_mode, source, bcqueue, host_access, ipam, space, same_as, everywhere, fast, allow_from, allow_to, vip.NAME, labels.NAME, com.docker.network.driver.mtu"},
		{"macvlan's in ipvlan", map[string]string{"mode": "ipvlan", "macvlan_mode": "vepa"}, intent.Options{}, "option macvlan_mode applies only to mode macvlan; mode ipvlan supports mode, mtu, parent, vlan_protocol, ipvlan_mode, ipvlan_flag, host_access, bgp, overlap, ipam, space, same_as, everywhere, fast, allow_from, allow_to, vip.NAME, labels.NAME, com.docker.network.driver.mtu"},
		{"bgp of ipvlan", map[string]string{"mode": "ipvlan", "bgp": "on"}, intent.Options{}, "option bgp=on does not work with ipvlan_mode=l2, in which containers are attached directly to the LAN; use ipvlan_mode=l3 or l3s"},
		{"two mtus", map[string]string{"mtu": "1400", "com.docker.network.driver.mtu": "1450"}, intent.Options{}, "options mtu and com.docker.network.driver.mtu both set the MTU (the latter sets the underlay MTU); use only one of them"},
		{"vni 0", map[string]string{"vni": "0"}, intent.Options{}, "option vni=0: must be a number from 1 to 16777215"},
		{"vni too large", map[string]string{"vni": "16777216"}, intent.Options{}, "option vni=16777216: must be a number from 1 to 16777215"},
		{"two vnis", map[string]string{"vni": "5", "com.docker.network.driver.overlay.vxlanid_list": "6"}, intent.Options{}, "option vni=5: conflicts with another option that specifies 6"},
		{"bad space", map[string]string{"space": "a|b"}, intent.Options{}, "option space=a|b: must be a name that consists of letters, digits, dots, dashes and underscores"},
	} {
		t.Run(c.name, func(t *testing.T) {
			got, err := intent.ParseOptions(c.in, "host1")
			if text := errorText(err); text != c.err {
				t.Fatalf("error:\n got %q\nwant %q", text, c.err)
			}
			if err == nil && got != c.want {
				t.Fatalf("got %+v\nwant %+v", got, c.want)
			}
		})
	}
}

func errorText(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}

// TestCheckExternalVXLAN checks that if a host omits an option or specifies another group, the error lists the options
// of the existing network.
func TestCheckExternalVXLAN(t *testing.T) {
	parse := func(words string) (o intent.Options) {
		in := map[string]string{}
		for word := range strings.FieldsSeq(words) {
			key, value, _ := strings.Cut(word, "=")
			in[key] = value
		}
		o, err := intent.ParseOptions(in, "")
		if err != nil {
			t.Fatalf("%s: %v", words, err)
		}
		return o
	}
	multicast, others := cluster.Definition{Mode: "macvlan", VLAN: parse("group=239.1.2.3 vni=100").ExternalSegment()}, cluster.Definition{Mode: "macvlan", VLAN: parse("vteps=192.0.2.9 vni=100 port=8472").ExternalSegment()}
	const told = "network 10.77.0.0/24 was created on host1 as a VXLAN with external VTEPs; use "
	for _, c := range []struct {
		asked  string
		agreed cluster.Definition
		err    string
	}{
		{"group=239.1.2.3 vni=100", multicast, ""},
		{"group=239.1.2.3 vni=100 vteps=192.0.2.9 parent=eth1 port=4789", multicast, ""},
		{"group=239.1.2.4 vni=100", multicast, told + "-o discovery=multicast -o vni=100 -o group=239.1.2.3"},
		{"discovery=multicast", multicast, told + "-o discovery=multicast -o vni=100 -o group=239.1.2.3"},
		{"", multicast, told + "-o discovery=multicast -o vni=100 -o group=239.1.2.3"},
		{"mode=macvlan parent=eth0", multicast, told + "-o discovery=multicast -o vni=100 -o group=239.1.2.3"},
		{"vteps=192.0.2.7 vni=100 port=8472", others, ""},
		{"vteps=192.0.2.9 vni=100", others, told + "-o vteps=ADDRESSES -o vni=100 -o port=8472"},
		{"group=239.1.2.3 vni=100", cluster.Definition{Mode: "vxlan"}, "network 10.77.0.0/24 was created on host1 with mode=vxlan and without external VTEPs; omit discovery, group, port and vteps, or use another --subnet"},
		{"", cluster.Definition{Mode: "vxlan"}, ""},
		{"", cluster.Definition{}, ""},
		{"group=239.1.2.3 vni=100", cluster.Definition{}, ""},
		{"group=239.1.2.3", cluster.Definition{}, "a VXLAN with external VTEPs requires the VNI that they use; add -o vni="},
		{"discovery=multicast vni=100", cluster.Definition{}, "option discovery=multicast requires the multicast group that all VTEPs use; add -o group=, such as 239.1.2.3"},
	} {
		err := parse(c.asked).CheckExternalVXLAN([]cluster.PoolKey{{Prefix: netip.MustParsePrefix("10.77.0.0/24")}}, c.agreed, "host1")
		if text := fmt.Sprint(err); text != cmp.Or(c.err, "<nil>") {
			t.Errorf("%q in %+v: %s, want %s", c.asked, c.agreed, text, c.err)
		}
	}
}
