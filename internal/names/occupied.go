package names

import (
	"net/netip"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/vip"
)

// A restored cluster state can contain a service whose address has since been released and assigned to a container. The
// container keeps the address, because its clients would otherwise reach the backends of the service. Every host decides
// this from the gossip records, since each host translates the addresses for its own clients.

// Occupant is a container or a host that has the address of a service.
type Occupant struct {
	Service   vip.Service
	Addr      netip.Addr
	Host      cluster.HostID
	IsHost    bool   // the address is the host's own address in the network
	Container string // empty if the name is unknown
}

// Unoccupied returns the services of a network without their occupied addresses. A service that has no address left is
// omitted, so that its name resolves to its backends.
func (s *Service) Unoccupied(network uint32, services []vip.Service) (usable []vip.Service, occupants []Occupant) {
	if len(services) == 0 {
		return nil, nil
	}

	// The directory lacks the local containers that have no name yet.
	local := map[netip.Addr]Occupant{}
	for _, r := range s.cfg.Publisher.Records() {
		if r.Network == network {
			local[r.IPv4] = Occupant{Host: s.cfg.Host, IsHost: r.Endpoint == cluster.EndpointID{}, Container: r.Name}
			local[r.IPv6] = local[r.IPv4]
		}
	}

	for _, service := range services {
		var free []netip.Addr

		for _, addr := range service.Addrs {
			o, isOccupied := local[addr]
			if !isOccupied {
				o, isOccupied = s.directory.remoteOccupant(network, addr, s.cfg.Host)
			}

			if isOccupied {
				o.Service = service
				o.Addr = addr
				occupants = append(occupants, o)
			} else {
				free = append(free, addr)
			}
		}

		if service.Addrs = free; len(free) > 0 {
			usable = append(usable, service)
		}
	}

	return usable, occupants
}

// remoteOccupant returns the owner of an address on a host other than self.
func (d *Directory) remoteOccupant(id uint32, addr netip.Addr, self cluster.HostID) (Occupant, bool) {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.index(id) // The network may be newer than the last call of SetNetworks.
	n := d.networks[id]

	if i := slices.IndexFunc(n.byAddr[addr], func(c entry) bool { return c.host != self }); i >= 0 {
		c := n.byAddr[addr][i]
		return Occupant{Host: c.host, Container: c.name}, true
	}

	host, isOccupied := n.hostAddrs[addr]

	return Occupant{Host: host, IsHost: true}, isOccupied
}
