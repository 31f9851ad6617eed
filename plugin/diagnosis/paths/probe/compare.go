package probe

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	random "math/rand/v2"
	"net/netip"
	"os"
	"syscall"
	"time"
)

const (
	// pairsNeeded is how many small probes must be answered while no large one is. If loss and delay do not depend on the size,
	// each answer is for a large probe with a probability of one half, so this happens by chance once in a million comparisons.
	pairsNeeded = 20
	pairEvery   = 20 * time.Millisecond
	maxPairs    = 100
)

// confirmSizeLimit returns nil if the path carries packets of size small and drops packets of size large.
//
// A timeout does not show that, because a busy host loses or delays probes of any size. So the function sends both sizes in pairs,
// in random order, and accepts answers however late they are.
func (pr *Prober) confirmSizeLimit(ctx context.Context, to netip.AddrPort, small, large int, how socketOptions) error {
	conn, err := pr.dial(ctx, to, how)
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()

	unanswered := map[[8]byte]int{} // the size of each probe, by nonce
	answered, buffer := 0, make([]byte, probeNamed)
	for range maxPairs {
		pair := [2]int{small, large}
		for _, i := range random.Perm(len(pair)) {
			p := probe{kind: probeRequest, length: uint16(pair[i] - headers(to.Addr()))} // omit the host ID to get the shortest reply
			rand.Read(p.nonce[:])
			unanswered[p.nonce] = pair[i]
			// EMSGSIZE reports a large probe that the kernel or a router refused. It may be the previous probe.
			datagram := p.encode(pr.key())
			if _, err = conn.Write(datagram); errors.Is(err, syscall.EMSGSIZE) {
				_, err = conn.Write(datagram)
			}
			if err != nil && !errors.Is(err, syscall.EMSGSIZE) {
				return explainProbe(ctx, to, pair[i], false, err)
			}
		}
		conn.SetReadDeadline(time.Now().Add(pairEvery))
		for {
			n, err := conn.Read(buffer)
			if errors.Is(err, os.ErrDeadlineExceeded) {
				break
			}
			if errors.Is(err, syscall.EMSGSIZE) {
				continue
			}
			if err != nil {
				return explainProbe(ctx, to, small, false, err)
			}
			a, _, ok := pr.parse(buffer[:n])
			if !ok || isRequest(a.kind) {
				continue
			}
			switch unanswered[a.nonce] {
			case large:
				return fmt.Errorf("a packet of %d bytes arrived after all", large)
			case small:
				answered++
			}
			delete(unanswered, a.nonce)
		}
		if answered >= pairsNeeded {
			return nil
		}
	}
	return fmt.Errorf("only %d of %d packets of %d bytes were answered", answered, maxPairs, small)
}
