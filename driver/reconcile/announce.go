package reconcile

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/cluster"
)

// announcements notifies local containers when the MAC address of an IP address changes. The host answers ARP requests
// itself, so gratuitous ARP packets from other hosts never arrive, and each host has to notify its own containers. For
// LAN networks, the host instead announces its containers to the LAN.
type announcements struct {
	delays []time.Duration // each change is announced once after each delay
	// owners maps each IP address to its MAC address as of the last reconcile. Addresses that disappear are kept,
	// because a container may still have the old MAC address cached when the IP address reappears elsewhere. A zero MAC
	// address means that the containers disagree, so that any owner is announced.
	owners   map[plan.Address]cluster.MAC
	joined   map[string]bool // joined endpoints at the last reconcile; nil before the first
	segments map[uint32]*plan.Segment
	queue    []announcement // sorted by time
}

// announcement is a scheduled announcement of one address to all containers of a network.
type announcement struct {
	at time.Time
	plan.Address
}

func newAnnouncements(delays []time.Duration) announcements {
	return announcements{delays: delays, owners: map[plan.Address]cluster.MAC{}}
}

// queueChanges schedules announcements for addresses whose MAC address changed since the last reconcile, for
// endpoints that just joined, and for the endpoints of a LAN network whose plan.Attachment changed.
func (a *announcements) queueChanges(want plan.Plan, now time.Time) {
	begin := a.joined == nil

	var changed []plan.Address
	for addr, mac := range want.Owners {
		if old, ok := a.owners[addr]; ok && old != mac {
			changed = append(changed, addr)
		}
		a.owners[addr] = mac
	}

	joined := map[string]bool{}
	before := a.segments
	a.segments = make(map[uint32]*plan.Segment, len(want.Segments))

	for _, s := range want.Segments {
		a.segments[s.Cluster] = s
		previous := before[s.Cluster]
		reattached := previous != nil && previous.Attachment != s.Attachment && s.Attachment.Carrier

		for _, e := range s.Endpoints {
			if !e.Joined() {
				continue
			}
			joined[e.ID] = true

			isNew := !begin && !a.joined[e.ID] // Docker Engine 27 and earlier send no announcements
			if isNew || (reattached && !e.Gone) {
				changed = append(changed, plan.AddressesOf(s.Cluster, e)...)
			}
		}
	}

	a.joined = joined

	for network := range before {
		if a.segments[network] == nil {
			maps.DeleteFunc(a.owners, func(addr plan.Address, _ cluster.MAC) bool { return addr.Network == network })
		}
	}

	slices.SortFunc(changed, func(a, b plan.Address) int {
		return cmp.Or(cmp.Compare(a.Network, b.Network), a.IP.Compare(b.IP))
	})

	for _, addr := range slices.Compact(changed) {
		for _, wait := range a.delays {
			a.queue = append(a.queue, announcement{now.Add(wait), addr})
		}
	}

	slices.SortStableFunc(a.queue, func(a, b announcement) int { return a.at.Compare(b.at) })
}

// readKernel finds out which MAC addresses the containers have learned before this process knew their networks. before is
// the state of the kernel at the start of this reconcile.
func (a *announcements) readKernel(ctx context.Context, cfg *Config, want plan.Plan, before kernel.State) {
	if a.joined == nil {
		a.readOwners(want, before)
	}

	for _, s := range want.Segments {
		isNew := a.segments[s.Cluster] == nil
		if isNew && s.Kind() == intent.Overlay {
			a.readCaches(ctx, cfg, want, s)
		}
	}
}

// readCaches reads the neighbor caches of a network's containers. They contain the addresses that have no entry on the host:
// those of removed containers, and all addresses with arp=flood.
func (a *announcements) readCaches(ctx context.Context, cfg *Config, want plan.Plan, s *plan.Segment) {
	for _, e := range s.Endpoints {
		if !e.Joined() || e.Gone {
			continue
		}

		cache, err := cfg.Kernel.CachedNeighbors(ctx, want.ByEndpoint[e.ID].Interface)
		if err != nil && !errors.Is(err, kernel.ErrNoSandbox) {
			cfg.Log.WithError(err).WithField("endpoint", cluster.ShortID(e.ID)).Warn("a container may keep an outdated MAC address for half a minute")
		}

		for ip, mac := range cache {
			if _, isInNetwork := s.PoolOf(ip); !isInNetwork {
				continue
			}

			addr := plan.Address{Network: s.Cluster, IP: ip}
			if other, isKnown := a.owners[addr]; isKnown && other != mac {
				mac = cluster.MAC{}
			}

			a.owners[addr] = mac
		}
	}
}

// readOwners reads the MAC addresses with which the host has answered the containers' requests.
func (a *announcements) readOwners(want plan.Plan, first kernel.State) {
	for key, o := range first {
		s := want.Devices[key.Dev]
		if s == nil {
			continue
		}

		switch o := o.(type) {
		case kernel.Neighbor:
			a.owners[plan.Address{Network: s.Cluster, IP: o.IP}] = o.MAC
		case kernel.Addr:
			link, _ := first[kernel.Link{Name: o.Dev}.Key()].(kernel.Link)
			a.owners[plan.Address{Network: s.Cluster, IP: o.Prefix.Addr()}] = link.MAC
		}
	}
}

// announce sends the announcements that are due. It returns the time of the next announcement, or the zero time if the
// queue is empty.
func (l *Loop) announce(ctx context.Context, now time.Time) time.Time {
	if out := l.announcements.takeDue(now); len(out) > 0 {
		if err := l.cfg.Kernel.Announce(ctx, out); err != nil {
			l.cfg.Log.WithError(err).Warn("failed to announce an address change to local containers")
		}
	}

	if len(l.announcements.queue) == 0 {
		return time.Time{}
	}

	return l.announcements.queue[0].at
}

// takeDue removes the due entries from the queue and returns their announcements, using the current MAC addresses.
func (a *announcements) takeDue(now time.Time) (out []kernel.Announcement) {
	for len(a.queue) > 0 && !a.queue[0].at.After(now) {
		addr := a.queue[0].Address
		a.queue = a.queue[1:]
		s := a.segments[addr.Network]
		mac := a.owners[addr]

		switch {
		case s == nil || s.Announcer == "":
		case s.Kind() == intent.LAN:
			if s.IsLocal(addr.IP) { // a zero MAC stands for the parent's MAC
				out = append(out, kernel.Announcement{Dev: s.Announcer, IP: addr.IP, MAC: mac})
			}
		case !mac.IsZero():
			for _, to := range s.Local {
				if to != mac {
					out = append(out, kernel.Announcement{Dev: s.Announcer, To: to, IP: addr.IP, MAC: mac})
				}
			}
		}
	}

	return out
}
