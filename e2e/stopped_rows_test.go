package e2e

import (
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/intent"
)

// A stoppedRow is one network of TestStoppedPlugin. It has one container on each host, which sends traffic to the
// container on the next host.
type stoppedRow struct {
	name    string
	options string // NET stands for the first three bytes of the subnet
	traffic string // further features; see stoppedLab.addRow
}

// stoppedRows work on any kernel.
var stoppedRows = []stoppedRow{
	{"vxlan", "mode=vxlan gateway=docker", "ipv6 external published"},
	{"bridged", "attach=bridge arp=flood gateway=none mtu=1300 fast=off", ""},
	{"distributed", "gateway=distributed bum=replicate", "ipv6 external published host multicast"},
	{"gateway1", "gateway=host:host1 inbound=published", "ipv6 external published host"},
	{"gateway2", "gateway=host:host2", "external published"},
	{"gateway3", "gateway=host:host3 everywhere=on", "external"},
	{"host-gw", "mode=host-gw fallback=vxlan inbound=published", "ipv6 external published host isolated"},
	{"routed", "mode=routed bgp=on nat=off route_to=10.106.0.0/24", "external inbound joined"},
	{"dhcp", "mode=macvlan parent=eth0 macvlan_mode=bridge host_access=on", "dhcp host inbound multicast"},
	{"vteps", "vni=100 port=4789 discovery=multicast group=239.9.9.9", ""},
	{"encrypted", "encrypt=wireguard gateway=none", ""},
	{"encrypted-gw", "encrypt=wireguard mode=host-gw", ""},
	{"policy", "allow_from=peer allow_to=peer gateway=none", "ipv6 denied"},
	{"services", "vip.peer=NET.200 vip.db1=NET.201 vip.db2=NET.202 vip.db3=NET.203 vip.last=NET.204 gateway=none", "services"},
	{"labels", "labels.peer=route gateway=none", "labels"},
}

// stoppedMachineRows need kernel modules, so TestMachineStoppedPlugin runs them in the emulated machine.
var stoppedMachineRows = []stoppedRow{
	{"ipvlan", "mode=ipvlan parent=eth0 ipvlan_mode=l3 ipvlan_flag=bridge", ""},
	{"vlan", "mode=macvlan parent=eth0.50 vlan_protocol=802.1q", ""},
	{"encrypted", "encrypt=wireguard gateway=host:host1", "external"},
	{"encrypted-fast", "encrypt=wireguard gateway=none", ""},
	{"encrypted-gw", "encrypt=wireguard mode=host-gw", ""},
}

// optionsWithoutRow states why the other options need no row.
var optionsWithoutRow = map[string]string{
	"bcqueue": "It sets a constant attribute of an interface.",
	"ipam":    "It affects only the assignment of addresses.",
	"overlap": "It affects only the checks of a new network.",
	"same_as": "It affects only the checks of a new network and of its first container.",
	"source":  "The list of MACs is written only after gossip has converged, and includes the containers of failed hosts.",
	"space":   "It affects only the assignment of addresses.",
	"vteps":   "The resolved addresses are stored, and TestRestartChangesNothing in driver/plan covers their entries.",
}

// TestStoppedRows checks that every network option and every mode is tested with a stopped plugin.
func TestStoppedRows(t *testing.T) {
	used := map[string]bool{}
	for _, row := range slices.Concat(stoppedRows, stoppedMachineRows) {
		for option := range strings.FieldsSeq(row.options) {
			key, _, _ := strings.Cut(option, "=")
			key, _, _ = strings.Cut(key, ".") // as in vip.NAME
			used[key] = true
			used[option] = true
		}
	}

	for _, option := range intent.OptionKeys {
		if hasReason := optionsWithoutRow[option.Key] != ""; used[option.Key] == hasReason {
			t.Errorf("option %s needs either a row in stoppedRows or a reason in optionsWithoutRow", option.Key)
		}

		for _, value := range option.Values {
			if option.Key == "mode" && !used["mode="+value] {
				t.Errorf("mode %s needs a row in stoppedRows", value)
			}
		}
	}
}
