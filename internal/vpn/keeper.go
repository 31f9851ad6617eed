package vpn

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/google/nftables"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/conntrack"
	"github.com/isthmus-net/isthmus/internal/nftconn"
	"github.com/isthmus-net/isthmus/internal/nftconn/ruleset"
)

const (
	// resyncInterval limits how often Apply compares a sandbox with the desired state. The next call can be ten seconds away,
	// and a deleted object must return within 15 s.
	resyncInterval = 4 * time.Second

	// releaseDelay is how long the protection outlasts its endpoint. When a container stops, Docker removes its networks one at
	// a time, while the containers that share its network namespace still run.
	releaseDelay = 4 * time.Second

	// dnsMemory is how long Status reports a dropped DNS query.
	dnsMemory = time.Minute
)

// Keeper maintains the objects of the local clients and gateways. It holds nothing open, and is safe for concurrent use.
type Keeper struct {
	dir string // see sandbox.Open
	now func() time.Time

	mu      sync.Mutex
	members map[string]*member // by the name of the table
}

// member is an endpoint in a sandbox.
type member struct {
	Endpoint
	table   *nftables.Table
	sandbox nftconn.Sandbox
	left    time.Time // when the endpoint was first seen without its sandbox

	status     Status
	due        time.Time // of the next update; zero while the last one is incomplete
	diagnosis  diagnosis
	droppedDNS uint64
	lastDNS    time.Time
}

// NewKeeper returns a Keeper for the sandboxes in dir.
func NewKeeper(dir string) *Keeper {
	return &Keeper{dir: dir, now: time.Now, members: map[string]*member{}}
}

func tableName(endpoint string) string { return TablePrefix + cluster.ShortID(endpoint) }

// Keep updates the sandboxes of the given endpoints, which are keyed by ID. The protection of an endpoint ends after that
// endpoint has been passed without a sandbox. If it merely disappears, as it does in a reset, its protection stays in force.
func (k *Keeper) Keep(want map[string]Endpoint) {
	k.mu.Lock()
	defer k.mu.Unlock()

	now := k.now()
	joined := map[string]bool{}

	for id, e := range want {
		name := tableName(id)
		m := k.members[name]

		if e.Sandbox == "" {
			if m != nil {
				m.left = now
			}

			continue
		}

		if m == nil || m.Sandbox != e.Sandbox || !m.left.IsZero() {
			m = &member{Endpoint: e, table: inetTable(name), sandbox: nftconn.Sandbox{Path: e.Sandbox, Dir: k.dir}}
			k.members[name] = m
		}

		joined[name] = true

		if !now.Before(m.due) {
			m.update(now)
		}
	}

	for name, m := range k.members {
		switch {
		case joined[name]:
		case m.left.IsZero():
			delete(k.members, name)
		case now.Sub(m.left) >= releaseDelay:
			delete(k.members, name)
			_ = k.remove(m.Sandbox, name) // The driver finds a remaining table, and calls Release.
		}
	}
}

// StatusOf returns the result of the last update of an endpoint.
func (k *Keeper) StatusOf(endpoint string) Status {
	k.mu.Lock()
	defer k.mu.Unlock()

	if m := k.members[tableName(endpoint)]; m != nil {
		return m.status
	}

	return Status{Err: ErrNoSandbox}
}

// Release ends the protection of an endpoint that has left its sandbox without the knowledge of Keep.
func (k *Keeper) Release(path, table string) error {
	k.mu.Lock()
	defer k.mu.Unlock()

	if k.members[table] != nil {
		return nil
	}

	return k.remove(path, table)
}

// remove deletes a table. It also deletes the rules and routes, unless a later endpoint has taken the sandbox over.
func (k *Keeper) remove(path, table string) error {
	box := nftconn.Sandbox{Path: path, Dir: k.dir}

	err := box.Enter(func(c *nftconn.Conn) error {
		others, err := otherTables(c, table)
		if err == nil && len(others) == 0 {
			err = withNetlink(release)
		}
		if err != nil {
			return err
		}

		c.RemoveTable(inetTable(table))

		return c.Flush()
	})
	if errors.Is(err, ErrNoSandbox) {
		return nil
	}

	return err
}

// update restores the objects of an endpoint, and reads its counters.
func (m *member) update(now time.Time) {
	isComplete := false

	m.status.Err = m.sandbox.Update(true, func(c *nftconn.Conn, untouched bool) error {
		if !untouched {
			if err := m.writeTable(c); err != nil {
				return fmt.Errorf("write nftables table %s: %w", m.table.Name, err)
			}
		}

		return withNetlink(func(h *netlink.Handle) (err error) {
			if m.isGateway() {
				isComplete, err = m.updateGateway(c, h, now)
			} else {
				isComplete, err = m.updateClient(c, h, now)
			}

			return err
		})
	})

	m.due = time.Time{}
	if isComplete {
		m.due = now.Add(resyncInterval)
	}
}

func (m *member) updateClient(c *nftconn.Conn, h *netlink.Handle, now time.Time) (isComplete bool, err error) {
	if err := confineClient(h); err != nil {
		return false, err
	}

	dropped := c.Counters(m.table, &nftables.Chain{Name: m.queriesChain().Name})[droppedDNS]
	if dropped > m.droppedDNS {
		m.lastDNS = now
	}

	m.droppedDNS = dropped
	m.status.DropsDNS = now.Sub(m.lastDNS) < dnsMemory

	return m.routeToGateway(h)
}

func (m *member) updateGateway(c *nftconn.Conn, h *netlink.Handle, now time.Time) (isComplete bool, err error) {
	if err := confineGateway(h); err != nil {
		return false, err
	}

	index, err := interfaceWith(h, m.IPv4)
	if err != nil {
		return false, err
	}

	chains := c.Chains(m.table)
	s := sample{at: now, first: c.Counters(m.table, chains...), second: c.Counters(m.table, chains...)}
	if index != 0 {
		s.tunnel, s.received = m.findTunnel(h, index)
	}

	m.status.Fault = m.diagnosis.add(s)
	m.status.ServesDNS = s.second[servedDNS] > 0

	// A gateway with a fault is examined at every opportunity, so that the report ends early.
	return m.status.Fault == cluster.VPNFault{}, nil
}

// writeTable writes the table unless it is intact.
func (m *member) writeTable(c *nftconn.Conn) error {
	if !m.isGateway() {
		return m.replace(c, m.clientTable())
	}

	err := m.replace(c, m.gatewayTable(true))

	m.status.CannotRewrite = errors.Is(err, unix.EPERM) // Some kernels refuse that in a user namespace.
	if m.status.CannotRewrite {
		err = m.replace(c, m.gatewayTable(false))
	}

	return err
}

// replace writes the table, and removes those of the container's earlier endpoints.
func (m *member) replace(c *nftconn.Conn, content ruleset.Ruleset) error {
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

	// A running client may have outgoing connections. If they counted as incoming, they would continue outside the VPN.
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

// withNetlink runs fn with a handle for the network namespace of the calling thread.
func withNetlink(fn func(*netlink.Handle) error) error {
	h, err := netlink.NewHandle(unix.NETLINK_ROUTE)
	if err != nil {
		return err
	}
	defer h.Close()

	return fn(h)
}
