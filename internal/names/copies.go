package names

import (
	"cmp"
	"maps"
	"slices"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/names/claim"
)

// syncClaims takes the claims of the other hosts from their streams, whether or not those hosts are up. Call it before the
// directory gets the records of the streams, so that no copy is listed without its claim.
func (s *Service) syncClaims(streams []cluster.Stream) {
	d := &s.directory
	hasClaims := map[cluster.HostID]bool{s.cfg.Host: true}

	d.mu.Lock()
	defer d.mu.Unlock()

	for _, stream := range streams {
		if published := stream.Records[cluster.RecordKey{}].NameClaims; published != "" {
			d.claims.Set(stream.Owner, published)
			hasClaims[stream.Owner] = true
		}
	}

	d.claims.Retain(hasClaims)
}

// syncOwnClaims is like syncClaims for this host, whose records are given.
func (s *Service) syncOwnClaims(local records) {
	var claims cluster.NameClaims

	if p := s.cfg.Publisher; p.Claims != nil {
		var isUnpublished bool
		if claims, isUnpublished = p.Claims.current(); isUnpublished {
			p.Republish()
		}
	}

	unreported := map[uint32]bool{}
	for _, r := range local {
		if lacksNames(r) {
			unreported[r.Network] = true
		}
	}

	d := &s.directory

	d.mu.Lock()
	defer d.mu.Unlock()

	d.self = s.cfg.Host
	d.unreported = unreported
	d.claims.Set(d.self, claims)
}

// contest returns the claims of a name.
func (d *Directory) contest(key claim.Key) claim.Contest {
	d.mu.RLock()
	defer d.mu.RUnlock()

	return d.claims.Contests()[key]
}

// hostsWithData returns the hosts on which a container with local data has a name.
func (d *Directory) hostsWithData(key claim.Key) (hosts []cluster.HostID) {
	d.mu.RLock()
	defer d.mu.RUnlock()

	if n := d.networks[key.Network]; n != nil {
		for _, c := range n.byName[key.Name] {
			if c.localData {
				hosts = append(hosts, c.host)
			}
		}
	}

	return hosts
}

// isCopy reports whether a container must get no connections for a name. Until its host has reported it, any container may
// have local data.
func (c entry) isCopy(contest claim.Contest) bool {
	if c.isUnreported {
		return contest.Excludes(c.host)
	}

	return c.localData && !contest.Admits(c.host)
}

// splitCopies divides the containers with a name into those that may get its connections, and the copies. The caller must hold d.mu.
func (d *Directory) splitCopies(id uint32, name string, found []entry) (admitted, copies []entry) {
	contest := d.claims.Contests()[claim.Key{Network: id, Name: name}]
	if len(contest) == 0 {
		return slices.Clone(found), nil
	}

	for _, c := range found {
		if c.isCopy(contest) {
			copies = append(copies, c)
		} else {
			admitted = append(admitted, c)
		}
	}

	return admitted, copies
}

// copiesOf returns the containers that have a lowercase name, but get no connections for it.
func (d *Directory) copiesOf(id uint32, name string) (copies []entry) {
	d.mu.RLock()
	defer d.mu.RUnlock()

	if n := d.networks[id]; n != nil {
		_, copies = d.splitCopies(id, name, n.byName[name])
	}

	return copies
}

// withholds reports whether Docker's resolver must not answer a name, because it could return a local copy, or another container
// in place of an original whose host has failed. The caller must hold d.mu.
func (d *Directory) withholds(key claim.Key) bool {
	contest, n := d.claims.Contests()[key], d.networks[key.Network]
	if len(contest) == 0 || n == nil {
		return false
	}
	if d.unreported[key.Network] && contest.Excludes(d.self) {
		return true
	}

	if len(n.byName[key.Name]) == 0 {
		return slices.ContainsFunc(contest.Originals(), func(o claim.Claim) bool { return o.Host != d.self && d.hosts[o.Host] == nil })
	}

	return slices.ContainsFunc(n.byName[key.Name], func(c entry) bool { return c.host == d.self && c.isCopy(contest) })
}

// withheldNames returns the sorted names for which withholds is true.
func (d *Directory) withheldNames(id uint32) (names []string) {
	d.mu.RLock()
	defer d.mu.RUnlock()

	for key := range d.claims.Contests() {
		if key.Network == id && d.withholds(key) {
			names = append(names, key.Name)
		}
	}

	slices.Sort(names)

	return names
}

// isHiddenCopy reports whether the readers of labels must not see a container. Unrelated Compose projects use the same service
// names, and their labels route different sites. The caller must hold d.mu.
func (d *Directory) isHiddenCopy(c entry, r cluster.Record) bool {
	return c.localData && slices.ContainsFunc(container.DNSNames(r), func(name string) bool {
		contest := d.claims.Contests()[claim.Key{Network: r.Network, Name: name}]

		return c.isCopy(contest) && contest.IsSameService(c.host)
	})
}

// Duplicate is a running container whose name also belongs to local data on another host.
type Duplicate struct {
	claim.Key // of its shortest such name, which is usually the name of its service
	Host      cluster.HostID
	Endpoint  cluster.EndpointID
	Container string

	IsInUse     bool             // it gets connections, because it is as old as the other originals
	IsAnonymous bool             // its data is only in anonymous volumes
	Originals   []cluster.HostID // empty if the original was removed
}

// Duplicates returns the duplicates in the networks of the local containers, sorted by host and container.
func (s *Service) Duplicates() []Duplicate { return s.directory.duplicates() }

func (d *Directory) duplicates() []Duplicate {
	d.mu.RLock()
	defer d.mu.RUnlock()

	byContainer := map[[2]string]Duplicate{}

	for key, contest := range d.claims.Contests() {
		n := d.networks[key.Network]
		if n == nil {
			continue
		}

		var originals []cluster.HostID
		for _, o := range contest.Originals() {
			originals = append(originals, o.Host)
		}

		for _, c := range n.byName[key.Name] {
			own, hasClaim := contest.Of(c.host)
			isInUse := contest.Admits(c.host)
			isSoleOriginal := isInUse && len(originals) < 2
			if !c.localData || isSoleOriginal || (isInUse && !hasClaim) {
				continue
			}

			next := Duplicate{key, c.host, c.endpoint, c.name, isInUse, own.IsAnonymous, originals}
			id := [2]string{string(c.host), c.name}

			if known, exists := byContainer[id]; !exists || compareDuplicates(next, known) < 0 {
				byContainer[id] = next
			}
		}
	}

	return slices.SortedFunc(maps.Values(byContainer), func(a, b Duplicate) int {
		return cmp.Or(cmp.Compare(a.Host, b.Host), cmp.Compare(a.Container, b.Container))
	})
}

func compareDuplicates(a, b Duplicate) int {
	return cmp.Or(len(a.Name)-len(b.Name), cmp.Compare(a.Name, b.Name), cmp.Compare(a.Network, b.Network))
}
