package lan

import (
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/sirupsen/logrus"
	"golang.org/x/net/bpf"

	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/lan/frame"
	"github.com/isthmus-net/isthmus/internal/notify"
)

const (
	probeRounds   = 3                      // probes sent per address
	probeInterval = 100 * time.Millisecond // time between two probes
	finalWait     = 150 * time.Millisecond // time to wait for a response after the last probe
	rate          = 200                    // maximum probes per second, across all interfaces
	burst         = 60                     // maximum probes sent without delay
)

// Config contains the dependencies of a Prober. Log is required.
type Config struct {
	Log logrus.FieldLogger
	// Open opens an interface for probing and subscribes to the multicast addresses in groups. The default opens a
	// Socket in the network namespace of the thread that calls Probe or Run.
	Open func(ifname string, groups ...cluster.MAC) (Wire, error)
	// Recheck, if set, is called by Run about once a minute, so that other periodic probes need no timer.
	Recheck func(context.Context)
}

// Prober detects addresses that are in use on a LAN. Its methods are safe for concurrent use.
type Prober struct {
	cfg     Config
	limiter rateLimiter

	mu        sync.Mutex
	conflicts map[conflictKey]Conflict
}

// New returns a Prober. It keeps no sockets open between probes.
func New(cfg Config) *Prober {
	if cfg.Open == nil {
		cfg.Open = func(ifname string, groups ...cluster.MAC) (Wire, error) { return Open(ifname, probeFilter, groups...) }
	}
	return &Prober{cfg: cfg, conflicts: map[conflictKey]Conflict{}}
}

// Probe probes for all the given addresses concurrently on a host interface. It returns the addresses that are in use,
// each with the MAC address that responded. An address of this host is returned with the MAC address of the interface.
// The results are also recorded; see Conflicts.
//
// Probe normally takes 350 ms. It returns earlier if all addresses are in use, and takes longer if many probes are
// being rate limited. The only deadline is that of ctx.
func (p *Prober) Probe(ctx context.Context, ifname string, ips ...netip.Addr) (map[netip.Addr]cluster.MAC, error) {
	held, err := p.probe(ctx, ifname, ips, probeOptions{includeLocal: true})
	if err != nil {
		return nil, fmt.Errorf("probe addresses on %s: %w", ifname, err)
	}
	p.recordResults(ifname, ips, held)
	return held, nil
}

// FindDuplicate checks whether another device uses one of this host's addresses. It returns the MAC address of that
// device, or zero if there is none.
func (p *Prober) FindDuplicate(ctx context.Context, ifname string, own netip.Addr) (cluster.MAC, error) {
	held, err := p.probe(ctx, ifname, []netip.Addr{own}, probeOptions{})
	if err != nil {
		return cluster.MAC{}, fmt.Errorf("probe on %s for duplicates of %s: %w", ifname, own, err)
	}
	return held[own], nil
}

// FindOwners is like Probe for addresses that several hosts may check at the same time. It records no conflicts.
func (p *Prober) FindOwners(ctx context.Context, ifname string, ips []netip.Addr) (map[netip.Addr]cluster.MAC, error) {
	return p.probe(ctx, ifname, ips, probeOptions{includeLocal: true, ignoreProbes: true})
}

// FindOthers returns the addresses for which a device responds whose MAC address is not in own. It records no conflicts.
func (p *Prober) FindOthers(ctx context.Context, ifname string, ips []netip.Addr, own map[cluster.MAC]bool) (map[netip.Addr]cluster.MAC, error) {
	return p.probe(ctx, ifname, ips, probeOptions{ignoreProbes: true, own: own})
}

type probeOptions struct {
	includeLocal bool // an address of this host is reported as in use without being probed
	ignoreProbes bool // another device's probe for an address is not a claim

	own map[cluster.MAC]bool // local containers, which respond if a switch or a bond reflects the probe
}

func (p *Prober) probe(ctx context.Context, ifname string, ips []netip.Addr, o probeOptions) (map[netip.Addr]cluster.MAC, error) {
	var groups []cluster.MAC
	for _, ip := range ips {
		switch {
		case !ip.IsValid() || ip.Is4In6() || ip.IsUnspecified() || ip.IsMulticast():
			return nil, fmt.Errorf("address %s is not a valid unicast address", ip)
		case ip.Is6():
			groups = append(groups, frame.AllNodes(ip), frame.SolicitedNode(ip))
		}
	}
	slices.SortFunc(groups, func(a, b cluster.MAC) int { return slices.Compare(a[:], b[:]) })
	w, err := p.cfg.Open(ifname, slices.Compact(groups)...)
	if err != nil {
		return nil, err
	}
	defer w.Close()
	held := map[netip.Addr]cluster.MAC{}
	open := map[netip.Addr]bool{}
	for _, ip := range ips {
		if o.includeLocal && w.Has(ip) {
			held[ip] = w.MAC()
		} else {
			open[ip] = true
		}
	}
	for round := range probeRounds {
		for _, ip := range ips {
			if !open[ip] {
				continue
			}
			if err := p.limiter.wait(ctx); err != nil {
				return nil, err
			}
			if err := w.Send(frame.Probe(w.MAC(), ip)); err != nil {
				return nil, err
			}
		}
		wait := probeInterval
		if round == probeRounds-1 {
			wait = finalWait
		}
		if err := o.listen(ctx, w, wait, open, held); err != nil {
			return nil, err
		}
	}
	return held, nil
}

// listen receives frames and moves each address that a device claims from open to held. It returns after wait, or as
// soon as open is empty.
func (o probeOptions) listen(ctx context.Context, w Wire, wait time.Duration, open map[netip.Addr]bool, held map[netip.Addr]cluster.MAC) error {
	within, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	for len(open) > 0 {
		frame, err := w.Receive(within)
		if err != nil {
			if ctx.Err() == nil && errors.Is(err, context.DeadlineExceeded) {
				return nil
			}
			return err
		}
		if ip, mac, ok := parseClaim(frame, w.MAC()); ok && open[ip] && !o.ignores(frame, mac) {
			held[ip] = mac
			delete(open, ip)
		}
	}
	return nil
}

func (o probeOptions) ignores(claim []byte, from cluster.MAC) bool {
	return o.own[from] || (o.ignoreProbes && isProbe(claim))
}

// rateLimiter limits probes to an average of rate per second, with bursts of up to burst.
type rateLimiter struct {
	mu   sync.Mutex
	next time.Time // when the full burst is available again
}

// wait blocks until the next probe may be sent.
func (p *rateLimiter) wait(ctx context.Context) error {
	const each = time.Second / rate
	p.mu.Lock()
	now := time.Now()
	if p.next.Before(now) {
		p.next = now
	}
	p.next = p.next.Add(each)
	delay := p.next.Sub(now) - burst*each
	p.mu.Unlock()
	if delay > 0 {
		notify.Wait(ctx, nil, delay)
	}
	return ctx.Err()
}

// Conflicting addresses are probed again every recheckInterval, plus or minus recheckJitter. The jitter is needed
// because two hosts that probe for the same address at the same time each conclude that the other host uses it, and
// they must not stay in lockstep.
const (
	recheckInterval = time.Minute
	recheckJitter   = 10 * time.Second
)

func untilRecheck() time.Duration { return recheckInterval - recheckJitter + rand.N(2*recheckJitter) }

// Conflict is an address that a device on the LAN of an interface responded for, and that no later probe has found to
// be free.
type Conflict struct {
	Interface string      `json:"interface"`
	Addr      netip.Addr  `json:"addr"`
	MAC       cluster.MAC `json:"mac"`   // of the device that responded most recently
	Since     time.Time   `json:"since"` // time of the first response
	Seen      time.Time   `json:"seen"`  // time of the latest response
}

type conflictKey struct {
	ifname string
	addr   netip.Addr
}

// Conflicts returns the conflicts on an interface, or on all interfaces if ifname is empty. They are sorted by
// interface and address.
func (p *Prober) Conflicts(ifname string) []Conflict {
	p.mu.Lock()
	defer p.mu.Unlock()
	var out []Conflict
	for at, c := range p.conflicts {
		if ifname == "" || at.ifname == ifname {
			out = append(out, c)
		}
	}
	slices.SortFunc(out, func(a, b Conflict) int {
		return cmp.Or(cmp.Compare(a.Interface, b.Interface), a.Addr.Compare(b.Addr))
	})
	return out
}

// Forget removes the recorded conflicts of an interface. Call it when no network uses the interface any longer.
func (p *Prober) Forget(ifname string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for at := range p.conflicts {
		if at.ifname == ifname {
			delete(p.conflicts, at)
		}
	}
}

// recordResults updates the recorded conflicts with the results of a probe.
func (p *Prober) recordResults(ifname string, ips []netip.Addr, held map[netip.Addr]cluster.MAC) {
	now := time.Now()
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, ip := range ips {
		at := conflictKey{ifname, ip}
		old, known := p.conflicts[at]
		mac, found := held[ip]
		log := p.cfg.Log.WithFields(map[string]any{"interface": ifname, "address": ip.String()})
		switch {
		case !found && known:
			delete(p.conflicts, at)
			log.Info("address is no longer in use on the LAN")
		case found:
			c := Conflict{Interface: ifname, Addr: ip, MAC: mac, Since: now, Seen: now}
			if known {
				c.Since = old.Since
			}
			p.conflicts[at] = c
			if !known || old.MAC != mac {
				log.WithField("mac", mac.String()).Warn("address is in use by an external device on the LAN")
			}
		}
	}
}

// Run probes the conflicting addresses again about once a minute, and removes the conflicts that get no response. It
// returns when ctx is done.
func (p *Prober) Run(ctx context.Context) error {
	timer := time.NewTimer(untilRecheck())
	defer timer.Stop()
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-timer.C:
			timer.Reset(untilRecheck())
		}
		by := map[string][]netip.Addr{}
		var order []string
		for _, c := range p.Conflicts("") {
			if by[c.Interface] == nil {
				order = append(order, c.Interface)
			}
			by[c.Interface] = append(by[c.Interface], c.Addr)
		}
		for _, ifname := range order {
			// If probing fails, the state of the addresses is unknown, so the conflicts are kept.
			if _, err := p.Probe(ctx, ifname, by[ifname]...); err != nil && ctx.Err() == nil {
				p.cfg.Log.WithField("interface", ifname).WithError(err).Debug("cannot probe conflicting addresses")
			}
		}
		if p.cfg.Recheck != nil {
			p.cfg.Recheck(ctx)
		}
	}
}

// probeFilter is the socket filter of a Prober. It accepts ARP, and neighbor discovery without extension headers. RFC
// 6980 forbids fragment headers, and other extension headers are not used in practice.
var probeFilter = []bpf.Instruction{
	bpf.LoadAbsolute{Off: 12, Size: 2},
	bpf.JumpIf{Cond: bpf.JumpEqual, Val: frame.ARP, SkipTrue: 6},
	bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: frame.IPv6, SkipTrue: 6},
	bpf.LoadAbsolute{Off: 14 + 6, Size: 1},
	bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: frame.ICMPv6, SkipTrue: 4},
	bpf.LoadAbsolute{Off: 14 + 40, Size: 1},
	bpf.JumpIf{Cond: bpf.JumpEqual, Val: frame.Solicit, SkipTrue: 1},
	bpf.JumpIf{Cond: bpf.JumpNotEqual, Val: frame.Advertise, SkipTrue: 1},
	bpf.RetConstant{Val: 1 << 16},
	bpf.RetConstant{Val: 0},
}

// parseClaim reports whether a frame shows that another device uses an address or is about to use it, and returns that
// address and the device's MAC address. The following frames count as claims:
//
//   - An ARP packet with the address as its sender, or another device's ARP probe with the address as its target (RFC
//     5227 section 2.1.1).
//   - A neighbor advertisement, or another device's neighbor solicitation from :: (RFC 4862 sections 5.4.3 and 5.4.4).
//
// Frames from own, the prober's MAC address, are ignored because a switch may reflect them.
func parseClaim(b []byte, own cluster.MAC) (ip netip.Addr, mac cluster.MAC, ok bool) {
	if len(b) < 14 || cluster.MAC(b[6:12]) == own {
		return ip, mac, false
	}
	body := b[14:]
	switch binary.BigEndian.Uint16(b[12:]) {
	case frame.ARP:
		if len(body) < 28 || [6]byte(body[:6]) != [6]byte{0, 1, 0x08, 0, 6, 4} {
			return ip, mac, false
		}
		mac, ip = cluster.MAC(body[8:14]), netip.AddrFrom4([4]byte(body[14:18]))
		if op := binary.BigEndian.Uint16(body[6:]); op == 1 && ip.IsUnspecified() {
			ip = netip.AddrFrom4([4]byte(body[24:28]))
		}
		return ip, mac, mac != own && !ip.IsUnspecified()
	case frame.IPv6:
		if len(body) < 40+24 || body[6] != frame.ICMPv6 || body[7] != 255 {
			return ip, mac, false
		}
		src, icmp := netip.AddrFrom16([16]byte(body[8:24])), body[40:]
		ip, mac = netip.AddrFrom16([16]byte(icmp[8:24])), cluster.MAC(b[6:12])
		switch {
		case icmp[0] == frame.Solicit:
			return ip, mac, src.IsUnspecified()
		case icmp[0] == frame.Advertise:
			// If a proxy responds, the target link-layer address option identifies the actual device.
			if o := icmp[24:]; len(o) >= 8 && o[0] == 2 && o[1] == 1 {
				mac = cluster.MAC(o[2:8])
			}
			return ip, mac, mac != own
		}
	}
	return ip, mac, false
}

// isProbe reports whether a frame that parseClaim has accepted only asks whether the address is free.
func isProbe(b []byte) bool {
	body := b[14:]
	if binary.BigEndian.Uint16(b[12:]) == frame.ARP {
		return [4]byte(body[14:18]) == [4]byte{}
	}

	return body[40] == frame.Solicit
}
