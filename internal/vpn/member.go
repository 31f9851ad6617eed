package vpn

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/google/nftables"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/conntrack"
	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
	"github.com/isthmus-net/isthmus/internal/sandbox/routing"
)

// dnsMemory is how long Status reports a dropped DNS query.
const dnsMemory = time.Minute

// member is an endpoint in a sandbox.
type member struct {
	Endpoint
	table   *nftables.Table
	sandbox nftconn.Sandbox
	left    time.Time // when the endpoint was last seen without its sandbox

	shadowed string // the tunnel for which the table was last written; see shadowedTunnel

	status     Status
	due        time.Time // of the next update; zero while the last one is incomplete
	diagnosis  diagnosis
	droppedDNS uint64
	hasCounted bool // droppedDNS has been read
	lastDNS    time.Time
}

// update restores the objects of an endpoint, and reads its counters.
func (m *member) update(now time.Time) {
	isComplete := false

	m.status.Err = m.sandbox.Update(true, func(c *nftconn.Conn, untouched bool) error {
		return routing.WithNetlink(func(h *netlink.Handle) (err error) {
			if m.isGateway() {
				isComplete, err = m.updateGateway(c, h, untouched, now)
			} else {
				isComplete, err = m.updateClient(c, h, untouched)
			}
			if err == nil {
				m.countQueries(c, now)
			}

			return err
		})
	})

	// Some kernels refuse to change packets in a user namespace.
	if errors.Is(m.status.Err, unix.EPERM) && m.isGateway() && !m.status.CannotRewrite {
		m.status.CannotRewrite = true
		m.update(now)

		return
	}

	m.due = time.Time{}
	if isComplete {
		m.due = now.Add(resyncInterval)
	}
}

func (m *member) countQueries(c *nftconn.Conn, now time.Time) {
	dropped := c.Counters(m.table, &nftables.Chain{Name: queriesChain})[droppedDNS]
	if m.hasCounted && dropped > m.droppedDNS { // The first reading includes the queries from before this process.
		m.lastDNS = now
	}

	m.droppedDNS, m.hasCounted = dropped, true
	m.status.DropsDNS = now.Sub(m.lastDNS) < dnsMemory
}

func (m *member) updateClient(c *nftconn.Conn, h *netlink.Handle, untouched bool) (isComplete bool, err error) {
	if !untouched {
		if err := m.writeTable(c, m.clientTable()); err != nil {
			return false, err
		}
	}

	if err := confineClient(h); err != nil {
		return false, err
	}

	return m.routeToGateway(h)
}

func (m *member) updateGateway(c *nftconn.Conn, h *netlink.Handle, untouched bool, now time.Time) (isComplete bool, err error) {
	shadowed, err := shadowedTunnel(h)
	if err != nil {
		return false, err
	}

	// Either the routing rules or the table keep queries from the resolver, so each is added before the other is removed.
	if shadowed == "" {
		err = m.confineGateway(h, gatewayRules())
	}
	if err == nil && (!untouched || shadowed != m.shadowed) {
		m.shadowed = shadowed
		err = m.writeTable(c, m.gatewayTable(!m.status.CannotRewrite, shadowed))
	}
	if err == nil && shadowed != "" {
		err = m.confineGateway(h, nil)
	}
	if err != nil {
		return false, err
	}

	index, err := routing.InterfaceWith(h, m.IPv4)
	if err != nil {
		return false, err
	}

	chains := c.Chains(m.table)
	s := sample{at: now, first: c.Counters(m.table, chains...), second: c.Counters(m.table, chains...)}
	if index != 0 {
		s.tunnel = m.findTunnel(h, index)
	}

	m.status.Fault = m.diagnosis.add(s)

	// A gateway with a fault is examined at every opportunity, so that the report ends early.
	return m.status.Fault == cluster.VPNFault{}, nil
}

// writeTable writes the table unless it is intact, and removes those of the container's earlier endpoints.
func (m *member) writeTable(c *nftconn.Conn, content ruleset.Ruleset) (err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("write nftables table %s: %w", m.table.Name, err)
		}
	}()

	if c.Has(m.table, content) {
		return nil
	}

	others, err := otherTables(c, m.table.Name)
	if err != nil {
		return err
	}

	for _, t := range others {
		c.RemoveTable(t)
	}

	if err := c.Replace(m.table, content); err != nil {
		return err
	}

	// The table enables connection tracking, and a later network policy depends on the direction of each entry.
	finish := conntrack.TrackSockets()
	if err := c.Flush(); err != nil {
		return err
	}

	return finish()
}

// otherTables returns the tables of this package, except the one with the given name.
func otherTables(c *nftconn.Conn, name string) ([]*nftables.Table, error) {
	tables, err := c.ListTablesOfFamily(nftables.TableFamilyINet)

	return slices.DeleteFunc(tables, func(t *nftables.Table) bool { return t.Name == name || !strings.HasPrefix(t.Name, TablePrefix) }), err
}

func inetTable(name string) *nftables.Table {
	return &nftables.Table{Name: name, Family: nftables.TableFamilyINet}
}
