package traffic

import (
	"net/netip"
	"slices"
	"time"

	"github.com/isthmus-net/isthmus/plugin/diagnosis/traffic/tap"
)

// A port-scan jail typically bans a source after five refused packets within ten minutes, as fail2ban does by default.
const (
	maxUnconfirmed = 4
	jailWindow     = 10 * time.Minute

	// The last packet waits, so that a loss is confirmed over more than minLossTime before the budget is spent.
	lastPacketDelay = 20 * time.Second

	// Packets that only extend the test of a working path have a stricter limit.
	maxOptional    = 3
	optionalWindow = time.Hour
)

// A debit is a packet that a firewall may have refused, because it is not known to have arrived.
type debit struct {
	source netip.Addr
	path   Path
	probe  probe
	sent   time.Time
}

// budget limits the refused packets of each source address. It covers all paths, because one firewall can see all of them.
type budget []debit

// spend records a packet, unless that would exceed the limit.
func (b *budget) spend(d debit, isOptional bool) bool {
	*b = slices.DeleteFunc(*b, func(old debit) bool { return d.sent.Sub(old.sent) >= optionalWindow })

	var all, recent []debit
	for _, old := range *b {
		if old.source != d.source {
			continue
		}

		all = append(all, old)
		if d.sent.Sub(old.sent) < jailWindow {
			recent = append(recent, old)
		}
	}

	switch {
	case isOptional && len(all) >= maxOptional:
		return false
	case len(recent) >= maxUnconfirmed:
		return false
	case len(recent) == maxUnconfirmed-1 && d.sent.Sub(recent[0].sent) < lastPacketDelay:
		return false
	}

	*b = append(*b, d)

	return true
}

// refund removes the debits of a path for some kinds of packets. Port 0 stands for the handshakes with all ports.
func (b *budget) refund(path Path, kinds tap.Kinds, port uint16) {
	*b = slices.DeleteFunc(*b, func(d debit) bool {
		isOtherPort := port != 0 && d.probe.port != 0 && d.probe.port != port
		return d.path == path && kinds&d.probe.kind != 0 && !isOtherPort
	})
}
