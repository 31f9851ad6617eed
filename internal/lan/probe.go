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
)

const (
	rounds    = 3                      // of probes for one address
	roundTime = 100 * time.Millisecond // between them
	lastTime  = 150 * time.Millisecond // that is waited after the last one
	rate      = 200                    // probes in a second at most, over all interfaces
	burst     = 60                     // of them at once
)

// Config is what a Prober needs. Log is required.
type Config struct {
	Log logrus.FieldLogger
	// Open opens an interface for probing; nil: a Socket in the network
	// namespace of whoever calls Probe, or Run. groups are multicast
	// addresses to receive as well.
	Open func(ifname string, groups ...cluster.MAC) (Wire, error)
}

// Prober asks LANs who has an address. Its methods are safe for concurrent use.
type Prober struct {
	cfg  Config
	pace pace

	mu        sync.Mutex
	conflicts map[place]Conflict
}

// New returns a Prober. It keeps nothing open between probes.
func New(cfg Config) *Prober {
	if cfg.Open == nil {
		cfg.Open = func(ifname string, groups ...cluster.MAC) (Wire, error) { return Open(ifname, probes, groups...) }
	}
	return &Prober{cfg: cfg, conflicts: map[place]Conflict{}}
}

// Probe asks on an interface of the host who has the addresses, all at once,
// and returns those that somebody answered for, with the MAC that did: the
// interface's own for an address of this host. It takes 350 ms, less when all
// are answered for, and longer when many probes are under way; the limit is
// that of ctx. What it finds is remembered, see Conflicts.
func (p *Prober) Probe(ctx context.Context, ifname string, ips ...netip.Addr) (map[netip.Addr]cluster.MAC, error) {
	held, err := p.probe(ctx, ifname, ips, true)
	if err != nil {
		return nil, fmt.Errorf("probe addresses on %s: %w", ifname, err)
	}
	p.remember(ifname, ips, held)
	return held, nil
}

// Rival asks whether another machine has an address of this host, too, and returns its MAC, or zero.
func (p *Prober) Rival(ctx context.Context, ifname string, own netip.Addr) (cluster.MAC, error) {
	held, err := p.probe(ctx, ifname, []netip.Addr{own}, false)
	if err != nil {
		return cluster.MAC{}, fmt.Errorf("probe on %s for duplicates of %s: %w", ifname, own, err)
	}
	return held[own], nil
}

// probe takes an address of this host for its own, or asks for others that have it.
func (p *Prober) probe(ctx context.Context, ifname string, ips []netip.Addr, ours bool) (map[netip.Addr]cluster.MAC, error) {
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
		if ours && w.Has(ip) {
			held[ip] = w.MAC()
		} else {
			open[ip] = true
		}
	}
	for round := range rounds {
		for _, ip := range ips {
			if !open[ip] {
				continue
			}
			if err := p.pace.wait(ctx); err != nil {
				return nil, err
			}
			if err := w.Send(frame.Probe(w.MAC(), ip)); err != nil {
				return nil, err
			}
		}
		wait := roundTime
		if round == rounds-1 {
			wait = lastTime
		}
		if err := listen(ctx, w, wait, open, held); err != nil {
			return nil, err
		}
	}
	return held, nil
}

// listen moves addresses from open to held as they are claimed, for a while or
// until none is open.
func listen(ctx context.Context, w Wire, wait time.Duration, open map[netip.Addr]bool, held map[netip.Addr]cluster.MAC) error {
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
		if ip, mac, ok := claim(frame, w.MAC()); ok && open[ip] {
			held[ip] = mac
			delete(open, ip)
		}
	}
	return nil
}

// pace spaces what is sent: rate per second in the long run, burst at once.
type pace struct {
	mu   sync.Mutex
	next time.Time // at which the burst would be unused
}

// wait waits for the turn to send one.
func (p *pace) wait(ctx context.Context) error {
	const each = time.Second / rate
	p.mu.Lock()
	now := time.Now()
	if p.next.Before(now) {
		p.next = now
	}
	p.next = p.next.Add(each)
	delay := p.next.Sub(now) - burst*each
	p.mu.Unlock()
	if delay <= 0 {
		return ctx.Err()
	}
	timer := time.NewTimer(delay)
	defer timer.Stop()
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-timer.C:
		return nil
	}
}

// recheck is how often conflicting addresses are looked for again, give or take
// a part of it: two hosts that ask for one address at the same time take each
// other for its holder, and must not do so for ever.
const (
	recheck = time.Minute
	stagger = 10 * time.Second
)

func untilRecheck() time.Duration { return recheck - stagger + rand.N(2*stagger) }

// Conflict is an address that something on the LAN of an interface answered
// for, and that no later probe found gone.
type Conflict struct {
	Interface string      `json:"interface"`
	Addr      netip.Addr  `json:"addr"`
	MAC       cluster.MAC `json:"mac"`   // that answered last
	Since     time.Time   `json:"since"` // of the first answer
	Seen      time.Time   `json:"seen"`  // of the last one
}

type place struct {
	ifname string
	addr   netip.Addr
}

// Conflicts lists what is conflicting on an interface, or with "" on all, by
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

// Forget drops what is remembered of an interface: no network stands on it any
// more.
func (p *Prober) Forget(ifname string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for at := range p.conflicts {
		if at.ifname == ifname {
			delete(p.conflicts, at)
		}
	}
}

// remember takes note of the outcome of a probe.
func (p *Prober) remember(ifname string, ips []netip.Addr, held map[netip.Addr]cluster.MAC) {
	now := time.Now()
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, ip := range ips {
		at := place{ifname, ip}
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

// Run probes the conflicting addresses again about every minute, and forgets those
// that nobody answers for. It returns when ctx ends.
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
			// An interface that cannot be asked says nothing about the addresses.
			if _, err := p.Probe(ctx, ifname, by[ifname]...); err != nil && ctx.Err() == nil {
				p.cfg.Log.WithField("interface", ifname).WithError(err).Debug("cannot probe conflicting addresses")
			}
		}
	}
}

// probes is the filter of a prober: ARP, and neighbour discovery without
// extension headers (RFC 6980 forbids fragments; nobody sends others).
var probes = []bpf.Instruction{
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

// claim reads a frame of somebody else that says that its sender has an
// address, or is about to take it: any ARP of it (RFC 5227 section 2.1.1: sender,
// or target of another's probe), an advertisement, or another's solicitation
// from :: (RFC 4862 section 5.4.3, 5.4.4). own is the prober's address, whose frames may
// come back from a switch.
func claim(b []byte, own cluster.MAC) (ip netip.Addr, mac cluster.MAC, ok bool) {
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
			// The option names the holder where another one answers for it.
			if o := icmp[24:]; len(o) >= 8 && o[0] == 2 && o[1] == 1 {
				mac = cluster.MAC(o[2:8])
			}
			return ip, mac, mac != own
		}
	}
	return ip, mac, false
}
