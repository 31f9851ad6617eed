package reservation

import (
	"context"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/internal/transport"
	"github.com/isthmus-net/isthmus/internal/vip"
	"github.com/isthmus-net/isthmus/plugin/remote"
)

const checkMethod = "ipam.unreserve"

type checkRequest struct {
	Pool  cluster.PoolKey `json:"pool"`
	Addr  netip.Addr      `json:"addr"`
	Index uint64          `json:"index"` // the host answers after it has stored the pool as of this Raft index
}

type checkReply struct {
	Host      cluster.HostID `json:"host"`
	Objection string         `json:"objection,omitempty"`
}

// Sender implements remote.Reply.
func (r checkReply) Sender() cluster.HostID { return r.Host }

// IPAM knows the pools of this host.
type IPAM interface {
	PrepareUnreserve(ctx context.Context, key cluster.PoolKey, a netip.Addr, index uint64) error
	Holds(key cluster.PoolKey) bool
}

// Checker determines whether this host needs a reserved address.
type Checker struct {
	Self        cluster.HostID
	IPAM        IPAM
	ServiceName func(cluster.PoolKey, netip.Addr) string
	// Networks queries Docker, which alone knows the auxiliary addresses of networks that earlier releases have created.
	Networks func(context.Context) ([]engine.Network, error)
}

// Serve registers the handler for the Releasers of other hosts.
func (c *Checker) Serve(t *transport.Transport) {
	t.Handle(checkMethod, func(ctx context.Context, _ cluster.HostID, req checkRequest) (checkReply, error) {
		return c.answer(ctx, req), nil
	})
}

func (c *Checker) answer(ctx context.Context, req checkRequest) checkReply {
	ctx, cancel := context.WithTimeout(ctx, remote.CallTimeout/2) // The reason for a timeout must still reach the caller.
	defer cancel()

	reply := checkReply{Host: c.Self}
	if err := c.check(ctx, req); err != nil {
		reply.Objection = err.Error()
	}

	return reply
}

func (c *Checker) check(ctx context.Context, req checkRequest) error {
	if err := c.IPAM.PrepareUnreserve(ctx, req.Pool, req.Addr, req.Index); err != nil {
		return err
	}
	if name := c.ServiceName(req.Pool, req.Addr); name != "" {
		return errNeeded("a network", vip.KeyPrefix+name)
	}
	if !c.IPAM.Holds(req.Pool) {
		return nil
	}

	networks, err := c.Networks(ctx)
	if err != nil {
		return fmt.Errorf("isthmus cannot ask Docker for the auxiliary addresses of its networks (%w); start Docker, and check the setting docker.source", err)
	}

	for _, n := range networks {
		if hasAuxiliary(n, req) {
			return errNeeded("network "+n.Name, "--aux-address")
		}
	}

	return nil
}

func hasAuxiliary(n engine.Network, req checkRequest) bool {
	if strings.TrimSpace(n.IPAM.Options["space"]) != req.Pool.Space {
		return false
	}

	return slices.ContainsFunc(n.IPAM.Config, func(subnet engine.IPAMConfig) bool {
		return containsAddr(slices.Collect(maps.Values(subnet.AuxiliaryAddresses)), req.Addr)
	})
}

// checkShared checks the templates of the shared networks, which exist even while no host has the network.
func checkShared(state *cluster.State, req checkRequest) error {
	for _, n := range state.Shared() {
		if !slices.Contains(n.Pools, req.Pool) {
			continue
		}

		network := "the shared network " + n.Shared.Name
		for key, value := range n.Shared.Options {
			if !strings.HasPrefix(key, vip.KeyPrefix) || !containsAddr(strings.Split(value, ","), req.Addr) {
				continue
			}
			if !n.IsUpdatable() {
				return errNeeded(network, key)
			}

			remedy := problem.UpdateCommand(n, problem.Setting(key, ""))

			return fmt.Errorf("%s still has the address as %s; only if no client needs that service address, run %s first", network, key, remedy)
		}

		if n.Shared.HasAuxiliary(req.Addr) {
			return errNeeded(network, "--aux-address")
		}
	}

	return nil
}

// containsAddr reports whether any of the texts is a spelling of the address.
func containsAddr(texts []string, want netip.Addr) bool {
	return slices.ContainsFunc(texts, func(text string) bool {
		a, _ := netip.ParseAddr(strings.TrimSpace(text))
		return a.Unmap() == want
	})
}

func errNeeded(network, option string) error {
	return fmt.Errorf("%s still has the address as %s; recreate the network without that option first", network, option)
}
