package networks

import (
	"maps"
	"net/netip"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
)

// templateOf returns the template from which a network was created. The engine also lists gateways that the IPAM driver
// assigned. The template omits a gateway that is recorded in the cluster state, because every host is assigned the same
// one.
func templateOf(n engine.Network, driver string, r *cluster.State) cluster.Template {
	t := cluster.Template{
		Name:        n.Name,
		Internal:    n.Internal,
		Attachable:  n.Attachable,
		IPv6:        n.EnableIPv6,
		NoIPv4:      n.EnableIPv4 != nil && !*n.EnableIPv4,
		Labels:      cloneOrNil(n.Labels),
		Options:     cloneOrNil(n.Options),
		IPAMOptions: cloneOrNil(n.IPAM.Options),
	}
	if n.IPAM.Driver != driver {
		t.IPAM = n.IPAM.Driver
	}

	for _, c := range n.IPAM.Config {
		prefix, err := netip.ParsePrefix(c.Subnet)
		if err != nil {
			continue // a network without addresses
		}

		s := cluster.Subnet{Prefix: prefix.Masked()}
		s.Range, _ = netip.ParsePrefix(c.IPRange)
		gateway, _, _ := strings.Cut(c.Gateway, "/")
		s.Gateway, _ = netip.ParseAddr(gateway)

		pool := r.Pools[cluster.PoolKey{Space: strings.TrimSpace(t.Options["space"]), Prefix: s.Prefix}]
		if s.Gateway == pool.Gateway || s.Gateway == s.Prefix.Addr() {
			s.Gateway = netip.Addr{}
		}

		for name, text := range c.AuxiliaryAddresses {
			if a, err := netip.ParseAddr(text); err == nil {
				if s.Reserved == nil {
					s.Reserved = map[string]netip.Addr{}
				}
				s.Reserved[name] = a
			}
		}

		t.Subnets = append(t.Subnets, s)
	}

	return t
}

// networkFromTemplate is the inverse of templateOf.
func networkFromTemplate(t cluster.Template, driver string) engine.Network {
	n := engine.Network{
		Name:       t.Name,
		Driver:     driver,
		Internal:   t.Internal,
		Attachable: t.Attachable,
		EnableIPv6: t.IPv6,
		Labels:     t.Labels,
		Options:    t.Options,
		IPAM:       engine.IPAM{Driver: driver, Options: t.IPAMOptions},
	}
	if t.NoIPv4 {
		n.EnableIPv4 = new(bool)
	}
	if t.IPAM != "" {
		n.IPAM.Driver = t.IPAM
	}

	for _, s := range t.Subnets {
		c := engine.IPAMConfig{Subnet: s.Prefix.String()}
		if s.Range.IsValid() {
			c.IPRange = s.Range.String()
		}
		if s.Gateway.IsValid() {
			c.Gateway = s.Gateway.String()
		}

		for name, a := range s.Reserved {
			if c.AuxiliaryAddresses == nil {
				c.AuxiliaryAddresses = map[string]string{}
			}
			c.AuxiliaryAddresses[name] = a.String()
		}

		n.IPAM.Config = append(n.IPAM.Config, c)
	}

	return n
}

// cloneOrNil returns a copy of m, or nil if m is empty, so that templates can be compared.
func cloneOrNil(m map[string]string) map[string]string {
	if len(m) == 0 {
		return nil
	}
	return maps.Clone(m)
}
