package plan

import (
	"fmt"
	"net/netip"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// Admits reports whether frames and records of a host are accepted. They are not if the cluster
// forgot the host, or if the host has not confirmed its addresses since the registry was
// rebuilt. A host that the local copy of the registry does not have is a new one.
func (c Cluster) Admits(host cluster.HostID) bool {
	h, known := c.registered(host)
	return !known || !h.Tombstone && h.Session != 0
}

// vteps lists the VTEPs of other hosts in our address family, as the registry and gossip have
// them. refused are those of hosts that are not admitted, unless an admitted one has the same
// address by now.
func (w World) vteps() (admitted, refused map[netip.Addr]bool) { return w.vtepsBut(nil) }

// vtepsBut does so without some hosts.
func (w World) vtepsBut(hosts map[cluster.HostID]bool) (admitted, refused map[netip.Addr]bool) {
	admitted, refused = map[netip.Addr]bool{}, map[netip.Addr]bool{}
	put := func(host cluster.HostID, vtep netip.Addr) {
		vtep = vtep.Unmap()
		switch {
		case host == w.Host || hosts[host] || !vtep.IsValid() || vtep == w.VTEP || intent.Family(vtep) != intent.Family(w.VTEP):
		case w.Admits(host):
			admitted[vtep] = true
		default:
			refused[vtep], refused[cluster.TunnelAddr(host)] = true, true
		}
	}
	if w.Registry != nil {
		for id, h := range w.Registry.Hosts {
			put(id, h.VTEP)
		}
	}
	for _, m := range w.Members {
		if _, known := w.registered(m.ID); known || m.State != cluster.Left {
			put(m.ID, m.Info.VTEP)
		}
	}
	for _, s := range w.Streams {
		put(s.Owner, s.Info.VTEP)
	}
	for vtep := range admitted {
		delete(refused, vtep)
	}
	return admitted, refused
}

// notAdmitted explains why a host that still publishes is ignored. Only a tunnel can keep its
// containers out.
func (c Cluster) notAdmitted(host cluster.HostID, tunnel bool) Problem {
	become := "are cut off"
	if !tunnel {
		become = "stay in the LAN"
	}
	if h, _ := c.registered(host); h.Tombstone {
		return Problem{Cause: fmt.Sprintf("host %s was removed from the cluster and still runs containers: they %s", c.HostName(host), become), Remedy: "run `isthmus reset` on it"}
	}
	return Problem{Cause: fmt.Sprintf("host %s has not confirmed its addresses since the cluster's registry was rebuilt: its containers %s", c.HostName(host), become), Remedy: "look at its status"}
}
