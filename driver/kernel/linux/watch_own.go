package linux

import (
	"encoding/binary"
	"net/netip"
	"sync"
	"syscall"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/ipconv"
)

// ownAdditions recognizes the notifications about the entries, routes and set elements that the latest call of Do has
// added. They would otherwise cause a second reconcile for each container start, on every host in the network. Deletions are
// never ignored.
type ownAdditions struct {
	mu       sync.Mutex
	expected map[kernel.Object]bool

	generation    uint16 // low bits of the nftables generation that the latest update of set elements creates
	hasGeneration bool
}

// expect must be called before ops are applied.
func (a *ownAdditions) expect(ops []kernel.Op) {
	a.mu.Lock()
	defer a.mu.Unlock()

	a.expected = map[kernel.Object]bool{}

	for _, op := range ops {
		if op.Action != kernel.Add {
			continue
		}

		switch o := op.Object.(type) {
		case kernel.FDB, kernel.Neighbor:
			a.expected[o] = true
		case kernel.Route:
			a.expected[kernel.Route{Dst: o.Dst}] = true
		}
	}
}

// take reports whether the addition of o is expected. Each addition accounts for one notification.
func (a *ownAdditions) take(o kernel.Object) bool {
	a.mu.Lock()
	defer a.mu.Unlock()

	isExpected := a.expected[o]
	delete(a.expected, o)

	return isExpected
}

// takeRoute is like take for the body of an RTM_NEWROUTE message.
func (a *ownAdditions) takeRoute(message []byte) bool {
	bits := int(nl.DeserializeRtMsg(message).Dst_len)
	dst := findAttribute(message[unix.SizeofRtMsg:], unix.RTA_DST)

	return a.take(kernel.Route{Dst: netip.PrefixFrom(ipconv.Addr(dst), bits)})
}

// expectElements must be called before a transaction that changes set elements. If another program commits first, that
// transaction gets an unexpected generation, and causes a reconcile.
func (a *ownAdditions) expectElements(currentGeneration uint32) {
	a.mu.Lock()
	defer a.mu.Unlock()

	a.generation = uint16(currentGeneration + 1)
	a.hasGeneration = true
}

// isElement reports whether an nftables notification is about an expected set element.
func (a *ownAdditions) isElement(m syscall.NetlinkMessage) bool {
	if m.Header.Type != unix.NFNL_SUBSYS_NFTABLES<<8|unix.NFT_MSG_NEWSETELEM || len(m.Data) < nl.SizeofNfgenmsg {
		return false
	}

	a.mu.Lock()
	defer a.mu.Unlock()

	return a.hasGeneration && binary.BigEndian.Uint16(m.Data[2:]) == a.generation // res_id in struct nfgenmsg
}
