package probe

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// socketOptions sets how a socket fragments its datagrams.
type socketOptions = func(network, address string, c syscall.RawConn) error

// headers is what IP and UDP add to a payload.
func headers(a netip.Addr) int {
	if a.Unmap().Is4() {
		return 20 + 8
	}
	return 40 + 8
}

// TryMTU sends a datagram that is an IP packet of exactly size bytes, never
// fragmented, and waits for the
// peer to answer it: at most three tries within 0.9 s, or ctx. Without an error
// the path to the peer carries packets of that size. Of the way back only the
// answer tells.
func (pr *Prober) TryMTU(ctx context.Context, to netip.AddrPort, size int) (Answer, error) {
	to = unmap(to)
	answer, err := pr.tryMTU(ctx, to, size, neverFragment)
	if err != nil {
		return answer, fmt.Errorf("probe %s with a packet of %d bytes: %w", to, size, err)
	}
	return answer, nil
}

func (pr *Prober) tryMTU(ctx context.Context, to netip.AddrPort, size int, how socketOptions) (none Answer, _ error) {
	length := size - headers(to.Addr())
	if length <= probeShort || size > 65535 {
		return none, fmt.Errorf("size out of range (%d to 65535)", probeShort+headers(to.Addr())+1)
	}
	p := probe{kind: probeAsk, length: uint16(length)}
	rand.Read(p.nonce[:])
	hex.Decode(p.host[:], []byte(pr.host()))
	datagram := p.encode(pr.key())

	conn, err := pr.dial(ctx, to, how)
	if err != nil {
		return none, err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()

	answer := make([]byte, probeNamed) // longer than any
	for try := range probeTries {
		if _, err := conn.Write(datagram); err != nil {
			return none, explainProbe(ctx, to, size, try == 0, err)
		}
		conn.SetReadDeadline(time.Now().Add(probeWait))
		for {
			n, err := conn.Read(answer)
			if errors.Is(err, os.ErrDeadlineExceeded) {
				break
			}
			if err != nil {
				return none, explainProbe(ctx, to, size, false, err)
			}
			if a, _, ok := pr.parse(answer[:n]); ok && !asks(a.kind) && a.nonce == p.nonce && a.length == p.length {
				return a.answer, nil
			}
		}
	}
	return none, fmt.Errorf("no answer to %d probes (the path MTU is lower, or a firewall drops UDP port %d)", probeTries, to.Port())
}

// explainProbe translates what the kernel says of a probe. Before anything was
// sent it can only speak of the own link or route, later of what routers reported.
func explainProbe(ctx context.Context, to netip.AddrPort, size int, first bool, err error) error {
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case errors.Is(err, syscall.EMSGSIZE) && first:
		return fmt.Errorf("packet of %d bytes exceeds the MTU of the interface or the route: %w", size, syscall.EMSGSIZE)
	case errors.Is(err, syscall.EMSGSIZE):
		return fmt.Errorf("packet of %d bytes exceeds the MTU of a link on the path: %w", size, syscall.EMSGSIZE)
	case errors.Is(err, syscall.ECONNREFUSED):
		return fmt.Errorf("nothing listens on UDP port %d of the remote host, or a firewall rejects it: %w", to.Port(), syscall.ECONNREFUSED)
	}
	return err
}

// neverFragment makes datagrams leave whole, with DF, or fail. The MTU that a
// route has, or that the kernel remembers, counts for IPv6 alone: there it drops
// the larger packets of tunnels (ip6_fragment in net/ipv6/ip6_output.c).
func neverFragment(network, _ string, c syscall.RawConn) error {
	return control(c, func(fd int) error {
		if network == "udp6" {
			return unix.SetsockoptInt(fd, unix.IPPROTO_IPV6, unix.IPV6_MTU_DISCOVER, unix.IPV6_PMTUDISC_DO)
		}
		return unix.SetsockoptInt(fd, unix.IPPROTO_IP, unix.IP_MTU_DISCOVER, unix.IP_PMTUDISC_PROBE)
	})
}

// likeTunnels lets datagrams of IPv4 be cut into fragments, here and by routers.
func likeTunnels(network, address string, c syscall.RawConn) error {
	if network == "udp6" {
		return neverFragment(network, address, c)
	}
	return control(c, func(fd int) error {
		return unix.SetsockoptInt(fd, unix.IPPROTO_IP, unix.IP_MTU_DISCOVER, unix.IP_PMTUDISC_DONT)
	})
}

// Loses reports whether a tunnel's packets of a size do not reach a peer, whole or in fragments, although small packets do.
// It takes at most 3 s, and returns false if the result is not certain.
func (pr *Prober) Loses(ctx context.Context, to netip.AddrPort, size int) bool {
	const small = 576
	if to = unmap(to); size <= small || size > 65535 {
		return false
	}
	_, err := pr.tryMTU(ctx, to, small, likeTunnels)
	return err == nil && pr.confirmSizeLimit(ctx, to, small, size, likeTunnels) == nil
}

// FitMTU finds the largest size from low to high that TryMTU lets through,
// by bisection. It fails when not even low passes, when a result below high cannot be confirmed, or with ctx.
// A size that is lost takes 0.9 s, so from 576 to 1500 it needs at most 12 s.
func (pr *Prober) FitMTU(ctx context.Context, to netip.AddrPort, low, high int) (int, error) {
	if _, err := pr.TryMTU(ctx, to, low); err != nil {
		return 0, err
	}
	passes := func(size int) bool {
		_, err := pr.TryMTU(ctx, to, size)
		return err == nil
	}
	if low >= high || passes(high) {
		return max(low, high), nil
	}
	for low+1 < high && ctx.Err() == nil {
		if middle := (low + high) / 2; passes(middle) {
			low = middle
		} else {
			high = middle
		}
	}
	if ctx.Err() != nil {
		return 0, fmt.Errorf("find the MTU of the path to %s: %w", to, ctx.Err())
	}
	if err := pr.confirmSizeLimit(ctx, unmap(to), low, high, neverFragment); err != nil {
		return 0, fmt.Errorf("find the MTU of the path to %s: the MTU is changing, or the path loses packets of all sizes: %w", to, err)
	}
	return low, nil
}

func control(c syscall.RawConn, set func(fd int) error) error {
	var failed error
	if err := c.Control(func(fd uintptr) { failed = set(int(fd)) }); err != nil {
		return err
	}
	return failed
}

func unmap(a netip.AddrPort) netip.AddrPort { return netip.AddrPortFrom(a.Addr().Unmap(), a.Port()) }
