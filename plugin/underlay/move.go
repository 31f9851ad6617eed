package underlay

import (
	"fmt"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/plugin/config"
)

// Move is a change of the underlay, in words for people. As an error, it ends a node that has to begin anew with another
// address.
type Move struct {
	From, To kernel.UnderlayLink
	Why      string // of another address
}

// Found is the move to what Find returned.
func Found(how config.Advertise, from, to kernel.UnderlayLink) Move {
	if how != (config.Advertise{}) {
		return Move{from, to, "it is what ADVERTISE=" + how.String() + " means now"}
	}
	if from.Relayed() {
		return Move{from, to, "the default route changed"}
	}
	return Move{from, to, "the old one is gone, and the new one has a default route"}
}

// Routed is the move that a Router found.
func Routed(from, to kernel.UnderlayLink) Move {
	if to.Relayed() {
		return Move{from, to, "others reach it by relays alone"}
	}
	return Move{from, to, "others reach it without relays"}
}

func (m Move) Error() string {
	if own(m.From) == own(m.To) {
		return fmt.Sprintf("the underlay link changed from %s with MTU %d to %s with MTU %d", m.From.Name, m.From.MTU, m.To.Name, m.To.MTU)
	}
	return fmt.Sprintf("this host's address changed from %s on %s to %s on %s: %s", own(m.From), m.From.Name, own(m.To), m.To.Name, m.Why)
}

// Shows reports whether the move changes anything that its words tell of.
func (m Move) Shows() bool {
	return own(m.From) != own(m.To) || m.From.Name != m.To.Name || m.From.MTU != m.To.MTU
}

func own(u kernel.UnderlayLink) string {
	if u.Relayed() {
		return fmt.Sprintf("%s (behind %s)", u.Inside, u.Router)
	}
	return u.Addr.String()
}
