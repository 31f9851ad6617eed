package intent

import (
	"errors"
	"fmt"
	"strings"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// A network with others is a VXLAN that others are in, too: machines, appliances and switches that run no isthmus. Its VTEPs
// find each other by a multicast group, or are named by the user, and learn who has which MAC. To the cluster it is a LAN,
// and its parent is a VXLAN device.

// othersPort is the UDP port that VTEPs use unless told otherwise (RFC 7348, section 5).
const othersPort = 4789

// segmentBegin tells a VXLAN from a VLAN in cluster.Definition.VLAN. The options by which a host is in it follow.
const segmentBegin = "vxlan "

var errNoGroup = errors.New("option discovery=multicast requires the multicast group that all VTEPs use; add -o group=, such as 239.1.2.3")

// HasOthers reports whether others may be in the VXLAN of a network.
func (o Options) HasOthers() bool { return o.Port != 0 }

// share makes a LAN of a network whose options say that others are in it.
func (o *Options) share() error {
	o.multicast = o.multicast || o.Group.IsValid()
	switch {
	case !o.multicast && o.VTEPs == "" && o.Port != 0:
		return errors.New("option port applies only to a VXLAN with external VTEPs; add -o discovery=multicast or -o vteps=")
	case !o.multicast && o.Parent != "" && o.Mode == ModeVXLAN:
		return errors.New("option parent applies only to mode macvlan or ipvlan, or to vxlan with discovery=multicast; add one of these options")
	case !o.multicast && o.VTEPs == "":
		return nil
	case o.VTEPs != "" && o.multicast && !o.Group.IsValid():
		return errNoGroup
	}
	for _, no := range []struct {
		key  string
		said bool
	}{{"attach", o.Attach != ""}, {"arp", o.ARP != ""}, {"bum", o.BUM != ""}, {"gateway", o.Gateway != ""}, {"nat", o.NoNAT}, {"route_to", o.RouteTo != ""}, {"overlap", o.Overlap}, {"encrypt", o.Encrypt == EncryptWireGuard}} {
		if no.said {
			return fmt.Errorf("option %s is not supported in a VXLAN with external VTEPs, which behaves like a LAN; omit the option", no.key)
		}
	}
	if o.Port == 0 {
		o.Port = othersPort
	}
	o.Mode, o.Below, o.Parent, o.multicast = ModeMacvlan, o.Parent, fmt.Sprintf("%sm%d", kernel.Prefix, o.VNI), false
	return nil
}

// CheckOthers refuses a network that leads into another VXLAN than the one that the cluster agreed on, as created on a host. An
// empty definition is that of a new network.
func (o Options) CheckOthers(pools []cluster.PoolKey, agreed cluster.Definition, creator string) error {
	has, is := strings.CutPrefix(agreed.VLAN, segmentBegin)
	switch {
	case is && o.OthersVXLAN() != agreed.VLAN:
		how := "-o vteps=ADDRESSES"
		if strings.Contains(has, "group=") {
			how = "-o discovery=multicast"
		}
		for _, word := range strings.Fields(has) {
			how += " -o " + word
		}
		return fmt.Errorf("network %s was created on %s as a VXLAN with external VTEPs; use %s", PoolText(pools), creator, how)
	case is || !o.HasOthers():
		return nil
	case agreed.Mode != "":
		return fmt.Errorf("network %s was created on %s with mode=%s and without external VTEPs; omit discovery, group, port and vteps, or use another --subnet",
			PoolText(pools), creator, agreed.Mode)
	case o.VNI == 0:
		return errors.New("a VXLAN with external VTEPs requires the VNI that they use; add -o vni=")
	case !o.Group.IsValid() && o.VTEPs == "":
		return errNoGroup
	}
	return nil
}

// OthersVXLAN names the VXLAN of a network with others for cluster.Definition.VLAN; it is empty for other networks.
func (o Options) OthersVXLAN() string {
	if !o.HasOthers() {
		return ""
	}
	return segmentBegin + o.JoinedBy()
}

// JoinedBy lists the options of a network with others that all hosts must say alike.
func (o Options) JoinedBy() string {
	text := fmt.Sprintf("vni=%d", o.VNI)
	if o.Group.IsValid() {
		text += fmt.Sprintf(" group=%s", o.Group)
	}
	if o.Port != othersPort {
		text += fmt.Sprintf(" port=%d", o.Port)
	}
	return text
}
