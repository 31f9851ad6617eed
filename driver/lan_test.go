package driver

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/docker/go-plugins-helpers/network"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// nic returns a host interface with default settings, modified by the given functions.
func nic(name string, change ...func(*kernel.Device)) kernel.Device {
	d := kernel.Device{Name: name, Kind: "device", MTU: 1500, MAC: cluster.MAC{2, 0, 0, 0, 9, name[len(name)-1]}, Up: true, Carrier: true}
	for _, c := range change {
		c(&d)
	}
	return d
}

// lan creates a LAN network on eth1 with cluster network ID 1.
func (h *host) lan(options ...string) {
	h.t.Helper()
	h.kernel.SetDevice(nic("eth1"))
	r := request("lan", []string{"10.1.0.0/16", "fd01::/64"}, append([]string{"parent=eth1"}, options...)...)
	r.IPv4Data[0].Gateway, r.IPv6Data[0].Gateway = "10.1.0.1/16", "fd01::1/64"
	h.ok(h.CreateNetwork(anyContext, r))
}

// clean fails the test if any of the plugin's objects remain in the kernel.
func (h *host) clean() {
	h.t.Helper()
	if left := h.kernel.String(); left != "" {
		h.t.Fatalf("left in the kernel:\n%s", left)
	}
}

// caseName returns the subtest name for a list of options.
func caseName(options []string) string { return strings.Join(options, " ") }

func TestLANContainerLifecycle(t *testing.T) {
	for _, c := range []struct {
		options         []string
		inside          string // expected interface in the container
		gateway         string
		static, disable bool
		named           bool // the container has its own MAC address
	}{
		{[]string{"mode=macvlan"}, "type macvlan link eth1 address MAC mtu 1500", "10.1.0.1 fd01::1", false, false, true},
		{[]string{"mode=macvlan", "macvlan_mode=private", "bcqueue=3000", "mtu=1400"}, "type macvlan link eth1 mode private bcqueuelen 3000 address MAC mtu 1400", "10.1.0.1 fd01::1", false, false, true},
		{[]string{"mode=macvlan", "macvlan_mode=vepa", "--internal"}, "type macvlan link eth1 mode vepa address MAC mtu 1500", " ", false, true, true},
		{[]string{"mode=macvlan", "macvlan_mode=passthru"}, "type macvlan link eth1 mode passthru mtu 1500", "10.1.0.1 fd01::1", false, false, false},
		{[]string{"mode=macvlan", "macvlan_mode=source", "source=02:00:00:00:00:fe"}, "type macvlan link eth1 mode source sources 02:00:00:00:00:fe address MAC mtu 1500", "10.1.0.1 fd01::1", false, false, true},
		{[]string{"mode=ipvlan"}, "type ipvlan link eth1 mode l2 bridge mtu 1500", "10.1.0.1 fd01::1", false, false, false},
		{[]string{"mode=ipvlan", "ipvlan_flag=private"}, "type ipvlan link eth1 mode l2 private mtu 1500", "10.1.0.1 fd01::1", false, false, false},
		{[]string{"mode=ipvlan", "ipvlan_mode=l3"}, "type ipvlan link eth1 mode l3 bridge mtu 1500", " ", true, true, false},
		{[]string{"mode=ipvlan", "ipvlan_mode=l3s", "ipvlan_flag=vepa"}, "type ipvlan link eth1 mode l3s vepa mtu 1500", " ", true, true, false},
		{[]string{"mode=ipvlan", "ipvlan_mode=l3", "--internal"}, "type ipvlan link eth1 mode l3 bridge mtu 1500", " ", false, true, false},
	} {
		t.Run(caseName(c.options), func(t *testing.T) {
			h := startHost(t)
			h.lan(c.options...)
			r, err := h.CreateEndpoint(anyContext, &network.CreateEndpointRequest{NetworkID: "lan", EndpointID: "web", Interface: &network.EndpointInterface{Address: "10.1.0.2/16", AddressIPv6: "fd01::2/64"}})
			h.ok(err)
			if named := r.Interface.MacAddress != ""; named != c.named {
				t.Fatalf("answered the MAC %q", r.Interface.MacAddress)
			}
			j, err := h.callJoin("web")
			h.ok(err)
			if j.Gateway+" "+j.GatewayIPv6 != c.gateway || j.DisableGatewayService != c.disable {
				t.Fatalf("answer %+v", j)
			}
			var static []string
			for _, s := range j.StaticRoutes {
				static = append(static, fmt.Sprint(s.Destination, " ", s.RouteType))
			}
			if want := map[bool]string{true: "0.0.0.0/0 1, ::/0 1"}[c.static]; strings.Join(static, ", ") != want {
				t.Fatalf("routes %q, want %q", static, want)
			}
			h.ok(h.kernel.MoveToSandbox(j.InterfaceName.SrcName, "/s/web", "eth0"))
			h.await("it is seen", func() bool { return h.store.Intent().Endpoints["web"].SandboxIfname != "" })
			h.contains(strings.ReplaceAll(c.inside, "MAC", h.mac("web")) + " inet 10.1.0.2/16 inet fd01::2/64")
			h.lacks("guard")
			if published := h.gossip.summary(); published != "net 1, 10.1.0.2" {
				t.Fatalf("published %s", published)
			}
			if p := h.Status().Problems; len(p) > 0 {
				t.Fatalf("problems %v", p)
			}
			h.await("only the parent is watched", func() bool { return fmt.Sprint(h.kernel.WatchedLinks()) == "[eth1]" })
			if _, err := h.callJoin("web"); err != nil || h.has(" down") {
				t.Fatalf("a repeated Join: %v\n%s", err, h.kernel)
			}
			h.stopContainer("web")
			h.ok(h.delete("lan"))
			h.clean()
			h.await("the cluster state is updated", func() bool { return !h.ledger.holds() })
		})
	}
}

// TestLANRefusals checks that invalid configurations are rejected when the network is created, with an error that
// states the fault, the conflicting user of the parent, and the remedy.
func TestLANRefusals(t *testing.T) {
	child := func(c kernel.Child) func(h *host) {
		return func(h *host) {
			h.kernel.SetDevice(nic("eth1", func(d *kernel.Device) { d.Children = []kernel.Child{c} }))
		}
	}
	with := func(change func(*kernel.Device)) func(h *host) {
		return func(h *host) { h.kernel.SetDevice(nic("eth1", change)) }
	}
	first := func(options ...string) func(h *host) {
		return func(h *host) {
			h.ok(h.create("first", []string{"10.9.0.0/16"}, append([]string{"parent=eth1"}, options...)...))
		}
	}
	lacking := func(setup func(h *host), kinds ...kernel.Kind) func(h *host) {
		return func(h *host) {
			if setup != nil {
				setup(h)
			}
			h.kernel.SetUnsupported(kinds...)
		}
	}
	elsewhere := func(def cluster.Definition) func(h *host) { return func(h *host) { h.createOnHost2(def) } }
	const p4 = "10.1.0.0/16"
	for _, c := range []struct {
		name  string
		setup func(h *host)
		pool  string
		opts  []string
		err   string
	}{
		{"no parent", nil, p4, []string{"mode=macvlan"}, "mode macvlan needs a parent interface; set -o parent= to one of eth0, eth1, or use --internal for a network that is local to this host"},
		{"missing", nil, p4, []string{"mode=macvlan", "parent=eth7"}, "parent eth7 does not exist on this host; use one of eth0, eth1, and add -o parent.HOST= for hosts whose interface has another name"},
		{"missing below a VLAN", nil, p4, []string{"mode=ipvlan", "parent=eth7.50"}, "parent eth7.50 does not exist on this host, and neither does eth7; use a VLAN of one of eth0, eth1, and add -o parent.HOST= for hosts whose interface has another name"},
		{"VLAN 0", nil, p4, []string{"mode=macvlan", "parent=eth1.0"}, "parent eth1.0 does not exist on this host, and 0 is not a valid VLAN ID to create on eth1; use a VLAN ID from 1 to 4094"},
		{"VLAN 4095", nil, p4, []string{"mode=macvlan", "parent=eth1.4095"}, "parent eth1.4095 does not exist on this host, and 4095 is not a valid VLAN ID to create on eth1; use a VLAN ID from 1 to 4094"},
		{"not a VLAN", nil, p4, []string{"mode=macvlan", "parent=eth1.x"}, "parent eth1.x does not exist on this host; use one of eth0, eth1, and add -o parent.HOST= for hosts whose interface has another name"},
		{"loopback", func(h *host) {
			h.kernel.SetDevice(kernel.Device{Name: "lo", Kind: "device", MTU: 65536, MAC: cluster.MAC{}, Loopback: true, Up: true})
		}, p4, []string{"mode=ipvlan", "parent=lo"}, "parent lo is the loopback interface, which is not connected to a LAN; use an Ethernet interface"},
		{"no Ethernet", with(func(d *kernel.Device) { d.MAC = cluster.MAC{} }), p4, []string{"mode=macvlan", "parent=eth1"}, "parent eth1 is not an Ethernet interface; use an Ethernet interface"},
		{"VLAN on no Ethernet", with(func(d *kernel.Device) { d.MAC = cluster.MAC{} }), p4, []string{"mode=macvlan", "parent=eth1.5"}, "parent eth1 is not an Ethernet interface; use an Ethernet interface"},
		{"a macvlan itself", func(h *host) {
			h.kernel.SetDevice(nic("mv0", func(d *kernel.Device) { d.Kind, d.Parent = kernel.Macvlan, "eth1" }))
		}, p4, []string{"mode=macvlan", "parent=mv0"}, "parent mv0 is itself a macvlan interface on another parent; use -o parent=eth1"},
		{"a link of isthmus", func(h *host) { h.ok(h.create("first", []string{"10.9.0.0/16"})) }, p4, []string{"mode=macvlan", "parent=is-v4097"}, "parent is-v4097 is an internal interface of isthmus; use one of eth0, eth1"},
		{"bridge port", with(func(d *kernel.Device) { d.Master, d.MasterKind = "br0", kernel.Bridge }), p4, []string{"mode=macvlan", "parent=eth1"}, "parent eth1 is a port of bridge br0, which receives all of its frames; use -o parent=br0"},
		{"bond port", with(func(d *kernel.Device) { d.Master, d.MasterKind = "bond0", "bond" }), p4, []string{"mode=ipvlan", "parent=eth1"}, "parent eth1 is a port of bond bond0, which receives all of its frames; use -o parent=bond0"},
		{"VLAN of a bond port", with(func(d *kernel.Device) { d.Master, d.MasterKind = "bond0", "bond" }), p4, []string{"mode=ipvlan", "parent=eth1.50"}, "parent eth1 is a port of bond bond0, which receives all of its frames; use -o parent=bond0.50"},
		{"bridge port without the mode", lacking(with(func(d *kernel.Device) { d.Master, d.MasterKind = "br0", kernel.Bridge }), kernel.IPvlan), p4, []string{"mode=ipvlan", "parent=eth1"}, "parent eth1 is a port of bridge br0, which receives all of its frames; use -o parent=br0"},
		{"macvlan on ipvlan", first("mode=ipvlan"), p4, []string{"mode=macvlan", "parent=eth1"}, "parent eth1 is in use for ipvlan by network 10.9.0.0/16, and cannot also be used for macvlan; use another parent, or a VLAN on this one, such as -o parent=eth1.50"},
		{"ipvlan on macvlan", first("mode=macvlan"), p4, []string{"mode=ipvlan", "parent=eth1"}, "parent eth1 is in use for macvlan by network 10.9.0.0/16, and cannot also be used for ipvlan; use another parent, or a VLAN on this one, such as -o parent=eth1.50"},
		{"ipvlan on macvlan without ipvlan", lacking(first("mode=macvlan"), kernel.IPvlan), p4, []string{"mode=ipvlan", "parent=eth1"}, "parent eth1 is in use for macvlan by network 10.9.0.0/16, and cannot also be used for ipvlan; use another parent, or a VLAN on this one, such as -o parent=eth1.50"},
		{"macvlan on a stranger's ipvlan", child(kernel.Child{Name: "ipv0", Kind: kernel.IPvlan, Mode: "l2", Flag: "bridge"}), p4, []string{"mode=macvlan", "parent=eth1"}, "parent eth1 is in use for ipvlan by interface ipv0 on this host, and cannot also be used for macvlan; use another parent, or a VLAN on this one, such as -o parent=eth1.50"},
		{"ipvlan on a container's macvlan", child(kernel.Child{Name: "eth0", Kind: kernel.Macvlan, Mode: "bridge", Sandbox: "/s/x"}), p4, []string{"mode=ipvlan", "parent=eth1"}, "parent eth1 is in use for macvlan by a container (interface eth0 in /s/x), and cannot also be used for ipvlan; use another parent, or a VLAN on this one, such as -o parent=eth1.50"},
		{"another ipvlan_mode", first("mode=ipvlan", "ipvlan_mode=l3"), p4, []string{"mode=ipvlan", "parent=eth1"}, "parent eth1 is in use with ipvlan in mode l3 by network 10.9.0.0/16; all interfaces on a parent share one mode, so ipvlan in mode l2 would change it for them; use -o ipvlan_mode=l3, or another parent"},
		{"another ipvlan_flag", first("mode=ipvlan", "ipvlan_flag=vepa"), p4, []string{"mode=ipvlan", "parent=eth1"}, "parent eth1 is in use with ipvlan in mode l2, flag vepa by network 10.9.0.0/16; all interfaces on a parent share one mode, so ipvlan in mode l2 would change it for them; use -o ipvlan_mode=l2 -o ipvlan_flag=vepa, or another parent"},
		{"a stranger's ipvlan_mode", child(kernel.Child{Name: "eth0", Kind: kernel.IPvlan, Mode: "l3s", Flag: "bridge", Sandbox: "/s/x"}), p4, []string{"mode=ipvlan", "parent=eth1"}, "parent eth1 is in use with ipvlan in mode l3s by a container (interface eth0 in /s/x); all interfaces on a parent share one mode, so ipvlan in mode l2 would change it for them; use -o ipvlan_mode=l3s, or another parent"},
		{"passthru beside another", first("mode=macvlan"), p4, []string{"mode=macvlan", "macvlan_mode=passthru", "parent=eth1"}, "macvlan_mode=passthru needs exclusive use of its parent, but eth1 is already used by network 10.9.0.0/16; use another parent, or a VLAN on this one, such as -o parent=eth1.50"},
		{"beside passthru", first("mode=macvlan", "macvlan_mode=passthru"), p4, []string{"mode=macvlan", "parent=eth1"}, "parent eth1 is used exclusively by network 10.9.0.0/16, with macvlan_mode=passthru; use another parent, or a VLAN on this one, such as -o parent=eth1.50"},
		{"passthru beside a stranger", child(kernel.Child{Name: "mv0", Kind: kernel.Macvlan, Mode: "bridge"}), p4, []string{"mode=macvlan", "macvlan_mode=passthru", "parent=eth1"}, "macvlan_mode=passthru needs exclusive use of its parent, but eth1 is already used by interface mv0 on this host; use another parent, or a VLAN on this one, such as -o parent=eth1.50"},
		{"passthru of the underlay", nil, p4, []string{"mode=macvlan", "macvlan_mode=passthru", "parent=eth0"}, "macvlan_mode=passthru takes over all frames of parent eth0, which this host uses to reach the other hosts (192.168.202.1); use an interface that can be dedicated to the container"},
		{"wireless", with(func(d *kernel.Device) { d.Wireless = true }), p4, []string{"mode=macvlan", "parent=eth1"}, "parent eth1 is wireless, and an access point accepts only one source MAC address per station; use -o mode=ipvlan, whose containers share the host's MAC address, or mode vxlan"},
		{"Amazon", with(func(d *kernel.Device) { d.Driver = "ena" }), p4, []string{"mode=macvlan", "parent=eth1"}, "parent eth1 is a virtual NIC of AWS (driver ena), which drops frames from MAC addresses that it did not assign; use -o mode=ipvlan, whose containers share the host's MAC address, or mode vxlan, which needs no addresses from the cloud network"},
		{"Google", with(func(d *kernel.Device) { d.Driver = "gve" }), p4, []string{"mode=macvlan", "parent=eth1.5"}, "parent eth1.5 is a virtual NIC of Google Cloud (driver gve), which drops frames from MAC addresses that it did not assign; use -o mode=ipvlan, whose containers share the host's MAC address, or mode vxlan, which needs no addresses from the cloud network"},
		{"VLAN protocol", first("mode=macvlan", "parent=eth1.50"), p4, []string{"mode=macvlan", "parent=eth1.50.7", "vlan_protocol=802.1ad"}, "VLAN interface eth1.50 uses the other VLAN protocol in network 10.9.0.0/16; use the same -o vlan_protocol"},
		{"no macvlan", lacking(nil, kernel.Macvlan), p4, []string{"mode=macvlan", "parent=eth1"}, "kernel does not support macvlan; load the module macvlan (modprobe macvlan), or boot a kernel that includes it"},
		{"no ipvlan", lacking(nil, kernel.IPvlan), p4, []string{"mode=ipvlan", "parent=eth1"}, "kernel does not support ipvlan; load the module ipvlan (modprobe ipvlan), or boot a kernel that includes it"},
		{"no VLANs", lacking(nil, kernel.VLAN), p4, []string{"mode=macvlan", "parent=eth1.5"}, "kernel does not support vlan; load the module 8021q (modprobe 8021q), or boot a kernel that includes it"},
		{"mtu", nil, p4, []string{"mode=macvlan", "parent=eth1", "mtu=9000"}, "mtu=9000 exceeds the MTU of parent eth1, which is 1500; use -o mtu=1500 or less, or omit the option"},
		{"mtu of another host", elsewhere(cluster.Definition{Mode: "macvlan", MTU: 9000}), p4, []string{"mode=macvlan", "parent=eth1"}, "mtu=9000 exceeds the MTU of parent eth1, which is 1500; use -o mtu=1500 or less, or omit the option"},
		{"mtu too small for IPv6", nil, "fd01::/64", []string{"mode=ipvlan", "parent=eth1", "mtu=1200"}, "mtu=1200 is too small for IPv6, which needs 1280; use -o mtu=1280 or more, or omit the IPv6 subnet"},
		{"parent too small for IPv6", with(func(d *kernel.Device) { d.MTU = 1200 }), "fd01::/64", []string{"mode=macvlan", "parent=eth1"}, "parent eth1 has an MTU of 1200, but IPv6 needs 1280; raise the MTU of eth1, or omit the IPv6 subnet"},
		{"host_access and private", nil, p4, []string{"mode=macvlan", "parent=eth1", "macvlan_mode=private", "host_access=on"}, "option host_access=on does not work with macvlan_mode=private: this mode isolates containers from all other interfaces on the parent, including the host's; use macvlan_mode=bridge"},
		{"host_access and vepa", nil, p4, []string{"mode=macvlan", "parent=eth1", "macvlan_mode=vepa", "host_access=on"}, "option host_access=on does not work with macvlan_mode=vepa: this mode sends all frames to the switch instead of the host; use macvlan_mode=bridge"},
		{"host_access and source", nil, p4, []string{"mode=macvlan", "parent=eth1", "macvlan_mode=source", "host_access=on"}, "option host_access=on does not work with macvlan_mode=source: this mode sends all frames to the switch instead of the host; use macvlan_mode=bridge"},
		{"host_access and passthru", nil, p4, []string{"mode=macvlan", "parent=eth1", "macvlan_mode=passthru", "host_access=on"}, "option host_access=on does not work with macvlan_mode=passthru: this mode leaves no room for a host interface on the parent; use macvlan_mode=bridge"},
		{"host_access and flag private", nil, p4, []string{"mode=ipvlan", "parent=eth1", "ipvlan_flag=private", "host_access=on"}, "option host_access=on does not work with ipvlan_flag=private: this flag isolates containers from all other interfaces on the parent, including the host's; use ipvlan_flag=bridge"},
		{"host_access and flag vepa", nil, p4, []string{"mode=ipvlan", "parent=eth1", "ipvlan_flag=vepa", "host_access=on"}, "option host_access=on does not work with ipvlan_flag=vepa: this flag sends all packets to the switch instead of the host; use ipvlan_flag=bridge"},
		{"host_access and foreign addresses", nil, "LocalDefault|" + p4, []string{"mode=macvlan", "parent=eth1", "ipam=foreign", "host_access=on"}, "option host_access=on does not work with ipam=foreign: the host needs a unique address in the network; pass the same name to --ipam-driver as to -d"},
		{"no address for the host", func(h *host) { h.hosts.fail(errors.New("pool is full")) }, p4, []string{"mode=macvlan", "parent=eth1", "host_access=on"}, "allocate a host address from 10.1.0.0/16: pool is full"},
		{"another macvlan_mode", elsewhere(cluster.Definition{Mode: "macvlan", Submode: "private"}), p4, []string{"mode=macvlan", "parent=eth1", "macvlan_mode=bridge"}, "attach network 10.1.0.0/16: REFUSED"},
		{"another VLAN", elsewhere(cluster.Definition{Mode: "macvlan", Submode: "bridge", VLAN: "50"}), p4, []string{"mode=macvlan", "parent=eth1.60"}, "attach network 10.1.0.0/16: REFUSED"},
		{"links unreadable", func(h *host) { h.kernel.Fail(-1, "links", errors.New("no netlink")) }, p4, []string{"mode=macvlan", "parent=eth1"}, "no netlink"},
		{"bad gateway", nil, p4, []string{"mode=macvlan", "parent=eth1", "GATEWAY=x"}, `parse gateway: ParseAddr("x"): unable to parse IP`},
	} {
		t.Run(c.name, func(t *testing.T) {
			h := startHost(t)
			h.kernel.SetDevice(nic("eth1"))
			if c.setup != nil {
				c.setup(h)
			}
			before := h.kernel.String()
			opts := slices.DeleteFunc(slices.Clone(c.opts), func(o string) bool { return strings.HasPrefix(o, "GATEWAY=") })
			r := request("n", []string{c.pool}, opts...)
			for _, data := range r.IPv4Data {
				if len(opts) < len(c.opts) {
					data.Gateway = "x"
				}
			}
			err := h.CreateNetwork(anyContext, r)
			if strings.HasSuffix(c.err, "REFUSED") { // the message comes from the ledger
				c.err = errorText(err)
				h.check(strings.HasPrefix(c.err, "create network: attach network 10.1.0.0/16: network 10.1.0.0/16 is {Mode:macvlan "), "error: "+c.err)
				c.err = strings.TrimPrefix(c.err, "create network: ")
			}
			h.refused(err, "create network: "+c.err)
			h.kernel.ClearFaults()
			h.hosts.fail(nil)
			h.await("nothing is left of it", func() bool { return h.kernel.String() == before && h.hosts.held() == 0 })
			if _, ok := h.store.Intent().Networks["n"]; ok {
				t.Fatal("it is stored")
			}
		})
	}
}

// TestLANInheritsOptions checks that options that one host specifies also apply to hosts that omit them.
func TestLANInheritsOptions(t *testing.T) {
	h := startHost(t)
	h.createOnHost2(cluster.Definition{Mode: "macvlan", Submode: "private", Underlay: "ipv6", Encrypt: "off", MTU: 1400})
	h.kernel.SetDevice(nic("eth1"))
	h.ok(h.create("n", []string{"10.1.0.0/16"}, "mode=macvlan", "parent.host1=eth1", "parent=eth7"))
	h.run("web", "n", "10.1.0.2/16")
	h.contains("link eth1 mode private address " + h.mac("web") + " mtu 1400")
	if def := h.ledger.State().Networks[1].Def; def.VNI != 0 {
		t.Fatalf("definition %+v", def)
	}
	h.ok(h.create("mine", []string{"10.2.0.0/16"}, "mode=ipvlan", "parent=eth0.50"))
	if def := h.ledger.State().Networks[2].Def; def != (cluster.Definition{Mode: "ipvlan", Submode: "l2", Flag: "bridge", VLAN: "50", Encrypt: "off", Underlay: "ipv4"}) {
		t.Fatalf("definition %+v", def)
	}
	h.ok(h.delete("mine"))
	h.ok(h.create("mine", []string{"10.2.0.0/16"}, "mode=ipvlan", "parent=eth0", "ipvlan_mode=l3"))
	if def := h.ledger.State().Networks[3].Def; def.Submode != "l3" {
		t.Fatalf("redefined as %+v", h.ledger.State().Networks)
	}
}

func TestLANContradictionOnOneHost(t *testing.T) {
	h := startHost(t)
	h.lan("mode=macvlan")
	for _, c := range []struct{ option, err, more string }{
		{"parent=eth0", "the first has parent=eth1 and the second has parent=eth0", ". If the parent interfaces are in separate LANs, add --ipam-opt space=NAME -o space=NAME"},
		{"bcqueue=5", "the first has bcqueue=1000 and the second has bcqueue=5", ""},
		{"host_access=on", "the first has host_access=off and the second has host_access=on", ""},
		{"vlan_protocol=802.1ad", "the first has vlan_protocol=802.1q and the second has vlan_protocol=802.1ad", ""},
	} {
		h.refused(h.create("other", []string{"10.1.0.0/16", "fd01::/64"}, "mode=macvlan", "parent=eth1", c.option),
			"create network: networks lan and other on this host have the same subnets (10.1.0.0/16 + fd01::/64) and are therefore one network, but "+c.err+"; use the same value or different subnets"+c.more)
	}
	h.ok(h.create("same", []string{"10.1.0.0/16", "fd01::/64"}, "mode=macvlan", "parent=eth1"))
	h.run("web", "same", "10.1.0.2/16")
	h.lan("mode=macvlan") // repeating the call succeeds
}

func TestLANMACs(t *testing.T) {
	for _, c := range []struct{ options, mac, err string }{
		{"mode=macvlan", "02:00:00:00:00:09", ""},
		{"mode=ipvlan", "02:00:00:00:00:09", "create endpoint: cannot set MAC address 02:00:00:00:00:09: all containers of an ipvlan network share the MAC address of parent eth1; omit --mac-address, or use mode macvlan"},
		{"mode=macvlan macvlan_mode=passthru", "02:00:00:00:00:09", "create endpoint: cannot set MAC address 02:00:00:00:00:09: macvlan_mode=passthru gives the container the MAC address of parent eth1 (02:00:00:00:09:31); omit --mac-address"},
		{"mode=macvlan macvlan_mode=passthru", "02:00:00:00:09:31", ""},
	} {
		t.Run(c.options+" "+c.mac, func(t *testing.T) {
			h := startHost(t)
			h.lan(strings.Fields(c.options)...)
			r, err := h.CreateEndpoint(anyContext, &network.CreateEndpointRequest{NetworkID: "lan", EndpointID: "web", Interface: &network.EndpointInterface{Address: "10.1.0.2/16", MacAddress: c.mac}})
			h.refused(err, c.err)
			if err == nil && *r.Interface != (network.EndpointInterface{}) {
				t.Fatalf("answered %+v", r.Interface)
			}
		})
	}
}

// TestLANMACIsStable checks that a container that reuses an IP address in a LAN also gets the previous MAC address.
func TestLANMACIsStable(t *testing.T) {
	h := startHost(t)
	h.lan("mode=macvlan")
	seen := map[string]bool{}
	for _, e := range []struct{ id, addr string }{{"web", "10.1.0.2/16"}, {"again", "10.1.0.2/16"}, {"other", "10.1.0.3/16"}} {
		r, err := h.CreateEndpoint(anyContext, &network.CreateEndpointRequest{NetworkID: "lan", EndpointID: e.id, Interface: &network.EndpointInterface{Address: e.addr}})
		h.ok(err)
		seen[r.Interface.MacAddress] = true
		h.ok(h.DeleteEndpoint(anyContext, &network.DeleteEndpointRequest{NetworkID: "lan", EndpointID: e.id}))
	}
	if len(seen) != 2 || seen[""] {
		t.Errorf("MACs %v", seen)
	}
}

// TestEndpointsWithoutMAC checks that containers without their own MAC addresses are not mistaken for duplicates.
func TestEndpointsWithoutMAC(t *testing.T) {
	h := startHost(t)
	h.lan("mode=ipvlan")
	h.run("web", "lan", "10.1.0.2/16")
	h.run("db", "lan", "10.1.0.3/16")
	h.gossip.announce("host2", cluster.Record{Network: 1, Endpoint: cluster.EndpointIDOf("x"), IPv4: netip.MustParseAddr("10.1.0.4")}, cluster.Record{Network: 1, Endpoint: cluster.EndpointIDOf("y"), IPv4: netip.MustParseAddr("10.1.0.5")})
	h.await("both are seen", func() bool { return h.Networks()[0].Remote == 2 })
	if p := h.Status().Problems; len(p) > 0 {
		t.Fatalf("problems %v", p)
	}
	h.refused(h.endpoint("again", "lan", "10.1.0.3/16"), "create endpoint: address 10.1.0.3 is in use by another container on this host (endpoint db)")
}

func TestPassthruAdmitsOne(t *testing.T) {
	h := startHost(t)
	h.lan("mode=macvlan", "macvlan_mode=passthru")
	h.run("0123456789abcdef", "lan", "10.1.0.2/16")
	h.refused(h.endpoint("db", "lan", "10.1.0.3/16"), "create endpoint: macvlan_mode=passthru allows only one container on parent eth1, and endpoint 0123456789ab already uses it; stop that container first, or use another mode")
	h.stopContainer("0123456789abcdef")
	h.ok(h.endpoint("db", "lan", "10.1.0.3/16"))
}

// TestBlocksAreRouted checks that in ipvlan l3 mode, a host has routes to the address blocks of other hosts.
func TestBlocksAreRouted(t *testing.T) {
	h := startHost(t)
	h.gossip.announce("host2", cluster.Record{Network: 1})
	h.ok(h.create("n", []string{"10.9.0.0/16"}, "mode=ipvlan", "ipvlan_mode=l3", "parent=eth0"))
	block := func(id uint64, holder string, prefix string) cluster.Lease {
		return cluster.Lease{ID: id, Pool: pools("10.9.0.0/16")[0], Block: netip.MustParsePrefix(prefix), Holder: cluster.HostID(holder)}
	}
	h.ledger.lease(50, block(8, "host1", "10.9.0.0/26"), block(9, "host2", "10.9.0.64/26"))
	h.awaitHas("fib 10.9.0.64/26 via 192.168.202.2 dev eth0")
	h.lacks("fib 10.9.0.0/26")
	h.gossip.announce("host3", cluster.Record{Network: 1})
	h.ledger.lease(51, block(9, "host2", "10.9.0.64/26"), block(10, "host3", "10.9.0.128/26"))
	h.awaitHas("fib 10.9.0.128/26 via 192.168.202.3 dev eth0")
	h.ledger.lease(52, block(10, "host3", "10.9.0.128/26"))
	h.awaitNot("fib 10.9.0.64/26")
	// A manually deleted route is restored.
	h.kernel.Delete(kernel.Route{Dst: netip.MustParsePrefix("10.9.0.128/26")}.Key())
	h.awaitHas("fib 10.9.0.128/26")
	h.ok(h.delete("n"))
	h.clean()
}

// TestSources checks that the source MAC filter follows the cluster's endpoints, and that no MAC address is removed
// from it before gossip has converged.
func TestSources(t *testing.T) {
	h := startHost(t)
	h.lan("mode=macvlan", "macvlan_mode=source", "source=02:00:00:00:00:fe")
	h.run("web", "lan", "10.1.0.2/16")
	takes := func(list string) func() bool {
		return func() bool { in, _ := h.kernel.Interface("/s/web", "eth0"); return in.Link.Sources == list }
	}
	h.gossip.announce("host2", remote(1, "db", "10.1.0.3", "02:00:00:00:02:03"))
	h.await("it is let in", takes("02:00:00:00:00:fe,02:00:00:00:02:03"))
	h.stop()
	h.gossip.change(func() { h.gossip.converged = false; clear(h.gossip.streams) })
	h.start(fastIntervals)
	h.ok(h.loop.Sync(anyContext, 0))
	h.ok(h.loop.Sync(anyContext, 0))
	h.check(takes("02:00:00:00:00:fe,02:00:00:00:02:03")(), "it is shut out before all is heard")
	h.gossip.change(func() { h.gossip.converged = true })
	h.await("it is shut out", takes("02:00:00:00:00:fe"))
}

// TestBlocksOfRemovedHost checks that routes to a host that was removed from the cluster are deleted before gossip has
// converged, while routes to other hosts remain.
func TestBlocksOfRemovedHost(t *testing.T) {
	h := startHost(t)
	h.gossip.announce("host2", cluster.Record{Network: 1})
	h.gossip.announce("host3", cluster.Record{Network: 1})
	h.ok(h.create("n", []string{"10.9.0.0/16"}, "mode=ipvlan", "ipvlan_mode=l3", "parent=eth0"))
	block := func(id uint64, holder string, prefix string) cluster.Lease {
		return cluster.Lease{ID: id, Pool: pools("10.9.0.0/16")[0], Block: netip.MustParsePrefix(prefix), Holder: cluster.HostID(holder)}
	}
	h.ledger.lease(50, block(9, "host2", "10.9.0.64/26"), block(10, "host3", "10.9.0.128/26"))
	h.awaitHas("fib 10.9.0.64/26")
	h.awaitHas("fib 10.9.0.128/26")
	h.stop()
	h.gossip.change(func() { h.gossip.converged = false; clear(h.gossip.streams) })
	h.ledger.lease(51)
	h.ledger.register(registered(2, 1, true))
	h.start(fastIntervals)
	h.awaitNot("fib 10.9.0.64/26")
	h.ok(h.loop.Sync(anyContext, 0))
	h.contains("fib 10.9.0.128/26")
}

// TestAttachWithoutMacvlan checks that attach=auto falls back to a bridge if the kernel lacks macvlan.
func TestAttachWithoutMacvlan(t *testing.T) {
	h := startHost(t)
	h.kernel.SetUnsupported(kernel.Macvlan)
	h.refused(h.create("n", []string{"10.1.0.0/16"}, "attach=macvlan"),
		"create network: option attach=macvlan: this host's kernel lacks macvlan support; load the macvlan module, or use -o attach=bridge")
	h.lacks("link is-")
	h.app()
	h.contains("link is-b4097 type bridge")
	h.run("e1", "app", "10.1.0.2/16")
	h.contains("type veth master is-b4097")
}

// The host announces its own containers to the LAN, but not remote containers. Devices in the LAN may have cached the
// previous owner of an address.
func TestAnnouncementsToALAN(t *testing.T) {
	for _, c := range []struct {
		options   []string
		announced bool
		named     bool // the container has its own MAC address
	}{
		{[]string{"mode=macvlan"}, true, true},
		{[]string{"mode=ipvlan"}, true, false},
		{[]string{"mode=ipvlan", "ipvlan_mode=l3"}, false, false}, // l3 containers send no Ethernet frames
	} {
		t.Run(caseName(c.options), func(t *testing.T) {
			h := startHost(t)
			h.lan(c.options...)
			h.gossip.announce("host2", remote(1, "db", "10.1.0.9", "02:00:00:00:02:09"))
			h.run("web", "lan", "10.1.0.2/16 fd01::2/64")
			h.gossip.announce("host2", remote(1, "db", "10.1.0.9", "02:00:00:00:02:10"))
			var mac cluster.MAC
			if c.named {
				mac = h.store.Intent().Endpoints["web"].MAC
			}
			want := map[kernel.Announcement]int{}
			if c.announced {
				for _, a := range h.store.Intent().Endpoints["web"].Addrs() {
					want[kernel.Announcement{Dev: "eth1", IP: a.Addr(), MAC: mac}] = len(fastIntervals.Announce)
				}
			}
			said := func() bool {
				got := map[kernel.Announcement]int{}
				for _, a := range h.kernel.Announced() {
					got[a]++
				}
				for a, n := range want {
					if got[a] != n {
						return false
					}
				}
				return len(got) == len(want)
			}
			h.await("the LAN is told of web", said)
			h.ok(h.loop.Sync(context.Background(), 0))
			if !said() {
				t.Errorf("announced %v, want %v", h.kernel.Announced(), want)
			}
		})
	}
}
