package naming

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/sirupsen/logrus"
	"go.etcd.io/bbolt"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/container"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/names"
	"github.com/isthmus-net/isthmus/internal/names/claim"
	"github.com/isthmus-net/isthmus/internal/notify"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/report"
)

var namesBucket, claimsKey = []byte("names"), []byte("claims")

// loadClaims returns nil if this host has never kept claims.
func loadClaims(db *bbolt.DB, log logrus.FieldLogger) (stored *names.StoredClaims) {
	err := db.View(func(tx *bbolt.Tx) error {
		bucket := tx.Bucket(namesBucket)
		if bucket == nil {
			return nil
		}

		return json.Unmarshal(bucket.Get(claimsKey), &stored)
	})
	if err != nil {
		log.WithError(err).Warn("cannot read which names belong to local data; the local containers now rank behind their copies")
		return &names.StoredClaims{}
	}

	return stored
}

// claimHost implements names.ClaimHost.
type claimHost struct{ *Service }

func (h claimHost) SaveClaims(stored names.StoredClaims) error {
	text, err := json.Marshal(stored)
	if err != nil {
		return err
	}

	return h.cfg.DB.Update(func(tx *bbolt.Tx) error {
		bucket, err := tx.CreateBucketIfNotExists(namesBucket)
		if err != nil {
			return err
		}

		return bucket.Put(claimsKey, text)
	})
}

func (h claimHost) FirstPool(network uint32) cluster.PoolKey {
	if pools := h.cfg.State().Networks[network].Pools; len(pools) > 0 {
		return pools[0]
	}

	return cluster.PoolKey{}
}

// NetworkID returns 0 if another project has taken over the subnet.
func (h claimHost) NetworkID(network claim.Network) uint32 {
	for id, n := range h.cfg.State().Networks {
		if len(n.Pools) > 0 && n.Pools[0] == network.Pool && h.mayBeCalled(id, network.Name) {
			return id
		}
	}

	return 0
}

func (h claimHost) mayBeCalled(network uint32, name string) bool {
	isLocal := func(n driver.DockerNetwork) bool { return n.Cluster == network && n.Name == name }
	if slices.ContainsFunc(h.Driver.DockerNetworks(), isLocal) {
		return true
	}

	agreed := h.Driver.NetworkName(network)

	return agreed == name || agreed == ""
}

// HasData returns false for an anonymous volume that has lost its container, because no other container will mount it.
func (h claimHost) HasData(data container.Storage) bool {
	view := h.Mirror.View()
	if !data.IsVolume() || !view.IsCurrent || view.Volumes == nil {
		return true
	}

	volume, exists := view.Volumes[string(data)]

	return exists && (volume.IsUsed || !data.IsAnonymous())
}

// Promote makes a running local container the original for its names.
func (s *Service) Promote(ctx context.Context, req report.PromoteRequest) (res report.PromoteResult, err error) {
	if !s.cfg.Enabled {
		return res, errors.New("promote container: this host has the setting NAMES=off, so its containers have no names on other hosts")
	}

	endpoints, err := s.awaitContainer(ctx, req.Container)
	if err == nil {
		res.Container = endpoints[0].Name
		res.Names, err = s.Resolver.Promote(ctx, endpoints)
	}
	if err != nil {
		return res, fmt.Errorf("promote container %.100q: %w", req.Container, err)
	}

	for _, m := range s.cfg.Gossip.Members() {
		if m.State == cluster.Failed {
			res.Unreachable = append(res.Unreachable, s.cfg.State().HostName(m.ID))
		}
	}

	slices.Sort(res.Unreachable)

	return res, nil
}

// reportDelay is how long the engine may take to report a container whose start it has just confirmed.
const reportDelay = 3 * time.Second

// awaitContainer returns the endpoints of a running local container in isthmus networks. It accepts an ID of at least 12 digits.
func (s *Service) awaitContainer(ctx context.Context, name string) (found []engine.Endpoint, err error) {
	for start := time.Now(); time.Since(start) < reportDelay && notify.Wait(ctx, nil, 200*time.Millisecond); {
		endpoints := s.Endpoints()

		for _, e := range endpoints {
			isCalled := e.Name == name || (len(name) >= 12 && strings.HasPrefix(e.Container, name))
			if isCalled && slices.ContainsFunc(s.Driver.DockerNetworks(), func(n driver.DockerNetwork) bool { return n.ID == e.Network }) {
				found = append(found, e)
			}
		}

		if len(found) > 0 {
			return found, nil
		}
	}

	if s.SocketMasked() {
		return nil, errors.New("the plugin has no access to the Docker socket")
	}

	return nil, errors.New("no container with that name is running in an isthmus network on this host; run the command on the container's host, with the name that `docker ps` shows")
}

// copyProblems reports the copies of stateful services.
func (s *Service) copyProblems() (out []problem.Problem) {
	hostName := s.cfg.State().HostName

	for _, d := range s.Resolver.Duplicates() {
		if d.IsAnonymous && !s.isLocalServer(d.Endpoint) {
			continue
		}

		var originals []string
		for _, host := range d.Originals {
			originals = append(originals, hostName(host))
		}

		slices.Sort(originals)
		facts := problem.Facts{Network: s.poolsText(d.Network), Subject: d.Name, Seen: cluster.FormatList(originals)}

		if d.IsInUse {
			if p := problem.New(problem.CopiesInUse, facts); !slices.ContainsFunc(out, p.Same) {
				out = append(out, p)
			}

			continue
		}

		facts.Container = d.Container
		facts.Words = problem.Words{"host": hostName(d.Host)}
		facts.Seen = "the original is on " + facts.Seen
		if len(originals) == 0 {
			facts.Seen = "the original was removed"
		}
		if d.Host != s.cfg.Self {
			facts.Hosts = []problem.Host{{ID: d.Host, Name: hostName(d.Host)}}
		}

		p := problem.New(problem.CopyUnused, facts)
		if d.Host == s.cfg.Self {
			p.On = problem.Here
		}

		out = append(out, p)
	}

	return out
}

// isLocalServer reports whether an endpoint belongs to a local container that listens on a port. The image of a database also
// gives an anonymous volume to the containers that run only its client.
func (s *Service) isLocalServer(endpoint cluster.EndpointID) bool {
	for id, e := range s.Endpoints() {
		if cluster.EndpointIDOf(id) == endpoint {
			return !isClosed(e)
		}
	}

	return false
}
