package trace

import (
	"context"
	"fmt"
	"net/netip"

	"github.com/isthmus-net/isthmus/driver"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/policy"
	"github.com/isthmus-net/isthmus/internal/sandbox/nsprobe"
)

// This file checks a connection to a published port against the lists of the container behind the port.

// portClient is the client of a published port as the port's host sees it. The zero value is any external client.
type portClient struct {
	Addr netip.Addr `json:"addr,omitzero"`
	// Hairpin is set for a container whose gateway is the port's host. That host connects from its own address.
	Hairpin bool `json:"hairpin,omitempty"`
}

// clientOf describes a local end that sends from the address source to a host.
func (t *Tracer) clientOf(own driver.TraceEnd, source netip.Addr, host driver.TraceEnd) portClient {
	if own.Network == 0 {
		return portClient{Addr: source}
	}

	switch gateway := t.Driver.TraceMasquerade(own, source); gateway {
	case "":
		return portClient{Addr: source}
	case host.Host:
		return portClient{Hairpin: true}
	case t.Self:
		return portClient{Addr: t.hostSource(host.Addr)}
	default:
		return portClient{Addr: t.vtepOf(gateway)}
	}
}

// hostSource returns the address from which this host sends to an address, or the zero Addr.
func (t *Tracer) hostSource(to netip.Addr) netip.Addr {
	ns, err := t.namespaceOf(driver.TraceEnd{})
	if err != nil {
		return netip.Addr{}
	}
	defer ns.Close()

	source, _ := nsprobe.Source(ns, to)

	return source
}

// publishedHops returns the path from a port of a host to a container. It returns nil if no container publishes the port,
// because a program on the host may serve it.
func (t *Tracer) publishedHops(ctx context.Context, host cluster.HostID, port policy.Ports, client portClient) []driver.TraceHop {
	found, _ := call(ctx, t, host, portMethod, portRequest{port.Protocol.String(), port.First, client}, t.localPort)
	if found.Container == "" {
		return nil
	}

	return found.Hops
}

// portTarget is the container to which a published port leads.
type portTarget struct {
	name, sandbox string
	at            netip.AddrPort
}

// publishedPolicy returns a hop for each allow_from list of a container that publishes a port.
func (t *Tracer) publishedPolicy(req portRequest, to portTarget) (hops []driver.TraceHop) {
	ports, err := policy.ParsePorts(fmt.Sprintf("%d/%s", to.at.Port(), req.Proto))
	if err != nil {
		return nil
	}

	client := req.Client.Addr
	if req.Client.Hairpin || t.Driver.TraceHidesClient(client, to.at.Addr()) {
		client = t.hostSource(to.at.Addr())
	}

	for _, table := range t.Driver.PolicyTables(to.sandbox) {
		if table.From == "" {
			continue
		}

		verdict := table.From.CheckExternal(ports, t.Driver.ContainerSubnets())
		entry := policy.Entry{Who: policy.Any, Ports: ports}
		if client.IsValid() {
			verdict = table.Check(policy.Connection{Direction: policy.From, Peer: client, Protocol: ports.Protocol, Port: ports.First})
			entry = policy.Entry{Prefix: netip.PrefixFrom(client, client.BitLen()), Ports: ports}
		}

		hops = append(hops, t.policyHop(table, to.name, policy.From, verdict, entry))
	}

	return hops
}
