package lanaddr

import (
	"context"
	"net/netip"
	"time"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
)

const (
	// addressesPerCheck limits the broadcasts, each of which costs CPU time for every container on the LAN.
	addressesPerCheck = 32
	// confirmDelay precedes the second probe. The first may have met a container that was moving to another host, or a
	// proxy's reply to another request.
	confirmDelay = 2 * time.Second
)

// CheckContainers probes whether other devices use the addresses of running containers. Each call probes the known
// duplicates, and the next group of the other addresses. Calls must not overlap.
func (p *Probe) CheckContainers(ctx context.Context) {
	all := p.Driver.LANAddresses()
	groups := (len(all) + addressesPerCheck - 1) / addressesPerCheck
	p.round++

	found := p.findDuplicates(ctx, all, func(i int) bool { return i%groups == p.round%groups || !p.duplicates[all[i]].IsZero() })
	if suspects := found; len(suspects) > 0 {
		notify.Wait(ctx, nil, confirmDelay)
		found = p.findDuplicates(ctx, all, func(i int) bool { return !suspects[all[i]].IsZero() })
	}

	p.mu.Lock()
	defer p.mu.Unlock()

	p.duplicates = found
}

// findDuplicates returns the devices that respond for the addresses that are due. A container with several interfaces
// on one LAN responds on each of them, so the MAC addresses of all local containers are ignored.
func (p *Probe) findDuplicates(ctx context.Context, all []driver.LANAddress, isDue func(index int) bool) map[driver.LANAddress]cluster.MAC {
	own := map[cluster.MAC]bool{}
	byLink := map[string][]netip.Addr{}
	for i, a := range all {
		own[a.MAC] = true
		if isDue(i) {
			byLink[a.Link] = append(byLink[a.Link], a.Addr)
		}
	}

	found := map[driver.LANAddress]cluster.MAC{}
	for link, addrs := range byLink {
		others, err := p.Prober.FindOthers(ctx, link, addrs, own)
		if err != nil {
			p.Log.WithField("interface", link).WithError(err).Debug("cannot probe the addresses of containers")
		}

		for _, a := range all {
			if mac, isTaken := others[a.Addr]; isTaken && a.Link == link {
				found[a] = mac
			}
		}
	}

	return found
}

// Problems returns a problem for each running container whose address another device uses.
func (p *Probe) Problems() (out []problem.Problem) {
	p.mu.Lock()
	duplicates := p.duplicates
	p.mu.Unlock()

	if len(duplicates) == 0 {
		return nil
	}

	for _, a := range p.Driver.LANAddresses() {
		if mac, isTaken := duplicates[a]; isTaken {
			out = append(out, problem.DuplicateOnLAN(a.Network, a.Addr, mac))
		}
	}

	return out
}
