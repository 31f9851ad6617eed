package linux

import (
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/vishvananda/netlink"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/kernel/nft"
	"github.com/isthmus-net/isthmus/internal/nftconn"
)

// nftTimeout limits the use of one nftables socket. It is longer than the timeout of other netlink requests because it
// covers a whole transaction or dump, which can have many thousands of messages.
const nftTimeout = 20 * time.Second

// firewall manages our nftables tables, our rules in the chains of iptables, and the sysctls that they depend on.
type firewall struct {
	*access
	nft       nftconn.Dialer
	accepted  map[kernel.Guard]bool // applied guards for those chains, even those without a rule; guarded by Kernel.mu; see accept.go
	tables    tableCache
	perPacket perPacketCache
	omitted   omittedResets
	// transit holds the transit guards that were installed last, so that they survive a flush of the tables. Kernel.mu protects it.
	transit                guardSet
	ignoresForceForwarding bool // set by tests to behave as on kernels before 6.17
}

// read calls fn with an nftables connection for reading. fn runs on a thread in the host's network namespace, so it can
// also access sysctls and iptables-legacy.
//
// Creating a socket costs more than most reads, so they share one. Writes use a separate socket, because a failed write
// can leave unread replies in it.
func (fw *firewall) read(fn func(conn *nftconn.Conn) error) error {
	return fw.inHost(func() error {
		conn, err := fw.nft.Dial()
		if err != nil {
			return err
		}
		defer conn.Close()

		return fn(conn)
	})
}

// apply performs a batch of firewall operations. It changes our tables in a single transaction, so the host is never
// without them. tables is the error from reading or writing the tables. others holds the errors for invalid objects and
// for settings outside the tables.
func (fw *firewall) apply(conn *nftconn.Conn, ops []kernel.Op) (tables, others error) {
	have := kernel.State{}
	if err := fw.dumpTables(conn, have); err != nil {
		return fmt.Errorf("read nftables: %w", err), nil
	}

	want := kernel.State{}
	for _, o := range have {
		if o != nft.Damaged {
			want.Put(kernel.Repaired(o))
		}
	}

	var accepts []kernel.Op
	var names []string
	for _, op := range ops {
		names = append(names, fmt.Sprintf("%s %s", op.Action, op.Object.Key()))

		switch g, ok := op.Object.(kernel.Guard); {
		case ok && g.Chain() != "":
			accepts = append(accepts, op)
		case op.Action == kernel.Remove:
			delete(want, op.Object.Key())
		default:
			want.Put(kernel.Repaired(op.Object))
		}
	}

	var errs []error
	if err := fw.updateTransit(have, want); err != nil {
		errs = append(errs, err)
	}

	for _, key := range slices.SortedFunc(maps.Keys(want), kernel.CompareKeys) {
		if err := nft.Check(want[key], want); err != nil {
			errs = append(errs, kernel.Failed(fmt.Errorf("%s: %w", key, err), key))
			delete(want, key)
		}
	}

	if !maps.Equal(have, want) {
		if err := fw.omitted.write(fw.log, want, fw.writeTables); err != nil {
			if limit := 20; len(names) > limit { // keep the error message readable
				names = append(names[:limit], fmt.Sprintf("and %d more", len(names)-limit))
			}
			tables = fmt.Errorf("write nftables tables %s (%s): %w", nft.TableName, strings.Join(names, ", "), err)
		} else if err := flushNATFlows(have, want); err != nil {
			errs = append(errs, fmt.Errorf("delete conntrack entries of containers: %w", err))
		}
	}

	if tables == nil {
		fw.transit = transitGuardsIn(want)
	}

	if err := fw.applySettings(ops, have); err != nil {
		errs = append(errs, err)
	}
	if err := fw.applyAccepts(accepts); err != nil {
		errs = append(errs, kernel.Failed(err, keysOf(accepts)...))
	}

	return tables, errors.Join(errs...)
}

func (fw *firewall) dump(conn *nftconn.Conn, state kernel.State, links []netlink.Link) error {
	if err := fw.dumpTables(conn, state); err != nil {
		return fmt.Errorf("nftables: %w", err)
	}

	fw.checkSettings(state, links)
	fw.checkTransit(state, links)

	if err := fw.dumpAccepts(state); err != nil {
		return fmt.Errorf("read iptables chains: %w", err)
	}

	return nil
}

// applySettings performs the parts of the operations that are not firewall rules. It sets sysctls, and deletes
// conntrack entries that were created under an earlier rule. A dump reports wrong settings by marking the object as
// Broken.
func (fw *firewall) applySettings(ops []kernel.Op, before kernel.State) error {
	var errs []error
	var moved []kernel.PublishedPort
	for _, op := range ops {
		var err error
		switch o := op.Object.(type) {
		case kernel.Guard:
			if o.Rule == kernel.HostAccess && op.Action != kernel.Remove {
				err = fw.repairHostLink(o.Dev)
			}
		case kernel.Gateway:
			err = fw.setGateway(op.Action, o)
		case kernel.Uplink:
			old, _ := before[o.Key()].(kernel.Uplink)
			err = fw.setUplink(op.Action, o, old)
		case kernel.PublishedPort:
			if op.Action == kernel.Remove {
				o.To = netip.AddrPort{}
			}
			moved = append(moved, o)
		}

		if err != nil {
			errs = append(errs, kernel.Failed(fmt.Errorf("%s %s: %w", op.Action, op.Object.Key(), err), op.Object.Key()))
		}
	}

	if err := fw.flushPortFlows(moved); err != nil {
		errs = append(errs, fmt.Errorf("delete conntrack entries of published ports: %w", err))
	}

	return errors.Join(errs...)
}

// checkSettings marks objects in state as Broken if their sysctls are wrong or their bridge ports lack hairpin mode.
func (fw *firewall) checkSettings(state kernel.State, links []netlink.Link) {
	var gateways []kernel.Gateway
	var uplinks []kernel.Uplink
	for _, o := range state {
		switch o := o.(type) {
		case kernel.Guard:
			if o.Rule == kernel.HostAccess && (announcesOtherAddrs(o.Dev) || ignoresARP(o.Dev)) {
				o.Broken = true
				state.Put(o)
			}
		case kernel.Gateway:
			gateways = append(gateways, o)
		case kernel.Uplink:
			uplinks = append(uplinks, o)
		}
	}

	var missing map[string][]netlink.Link
	if len(gateways) > 0 && needsHairpin() {
		missing = portsWithoutHairpin(links)
	}

	for _, g := range gateways {
		g.Broken = !forwards(g.Dev, g.IPv6) || readConf("ipv4", g.Dev, "route_localnet") != "1" || acceptsRA(g.Dev) || ignoresARP(g.Dev) || len(missing[g.Dev]) > 0
		state.Put(g)
	}

	for _, u := range uplinks {
		u.Broken = !forwards(u.Dev, u.IPv6) || (u.Loose && fw.isStrict(u.Dev, u.Dev))
		state.Put(u)
	}
}
