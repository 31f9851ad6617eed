package intent

import (
	"errors"
	"fmt"
	"strings"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// This file handles VXLAN networks that include external VTEPs: machines, appliances and switches that do not run
// isthmus. The VTEPs of such a network either discover each other through a multicast group or are listed by the user,
// and they learn MAC addresses from traffic. The cluster treats the network as a LAN whose parent interface is a VXLAN
// device.

// standardVXLANPort is the default UDP port of VXLAN (RFC 7348, section 5).
const standardVXLANPort = 4789

// externalSegmentPrefix marks a value of cluster.Definition.VLAN as a VXLAN segment rather than a VLAN. It is followed
// by the options that a host needs to join the segment.
const externalSegmentPrefix = "vxlan "

var errNoGroup = errors.New("option discovery=multicast requires the multicast group that all VTEPs use; add -o group=, such as 239.1.2.3")

// HasExternalVTEPs reports whether the network's VXLAN may include external VTEPs.
func (o Options) HasExternalVTEPs() bool { return o.Port != 0 }

// resolveExternalVXLAN validates the options for external VTEPs. If the network has external VTEPs, it rewrites the
// options to describe a macvlan network on top of a VXLAN device.
func (o *Options) resolveExternalVXLAN() error {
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
	for _, p := range OptionKeys {
		if p.NeedsOverlay != nil && p.NeedsOverlay(*o) {
			return fmt.Errorf("option %s is not supported in a VXLAN with external VTEPs, which behaves like a LAN; omit the option", p.Key)
		}
	}
	if o.Port == 0 {
		o.Port = standardVXLANPort
	}
	o.Mode, o.MulticastParent, o.Parent, o.multicast = ModeMacvlan, o.Parent, fmt.Sprintf("%sm%d", kernel.Prefix, o.VNI), false
	return nil
}

// CheckExternalVXLAN returns an error if the options select a different VXLAN segment than agreed, the definition in
// the cluster state. creator is the name of the host that created the network. agreed is empty for a new network.
func (o Options) CheckExternalVXLAN(pools []cluster.PoolKey, agreed cluster.Definition, creator string) error {
	segment, external := strings.CutPrefix(agreed.VLAN, externalSegmentPrefix)
	switch {
	case external && o.ExternalSegment() != agreed.VLAN:
		flags := "-o vteps=ADDRESSES"
		if strings.Contains(segment, "group=") {
			flags = "-o discovery=multicast"
		}
		for word := range strings.FieldsSeq(segment) {
			flags += " -o " + word
		}
		return fmt.Errorf("network %s was created on %s as a VXLAN with external VTEPs; use %s", PoolText(pools), creator, flags)
	case external || !o.HasExternalVTEPs():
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

// ExternalSegment returns the value of cluster.Definition.VLAN for a network with external VTEPs, or "" for any other
// network.
func (o Options) ExternalSegment() string {
	if !o.HasExternalVTEPs() {
		return ""
	}
	return externalSegmentPrefix + o.ExternalOptions()
}

// ExternalOptions returns the options of a network with external VTEPs that must be identical on all hosts.
func (o Options) ExternalOptions() string {
	text := fmt.Sprintf("vni=%d", o.VNI)
	if o.Group.IsValid() {
		text += fmt.Sprintf(" group=%s", o.Group)
	}
	if o.Port != standardVXLANPort {
		text += fmt.Sprintf(" port=%d", o.Port)
	}
	return text
}
