package lab

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"
)

// pair is one direction between two hosts. Its text form is "1>2".
type pair struct{ from, to int }

func (p pair) MarshalText() ([]byte, error) { return fmt.Appendf(nil, "%d>%d", p.from, p.to), nil }

func (p *pair) UnmarshalText(b []byte) error {
	_, err := fmt.Sscanf(string(b), "%d>%d", &p.from, &p.to)
	return err
}

func (p pair) compare(q pair) int {
	if p.from != q.from {
		return p.from - q.from
	}
	return p.to - q.to
}

// links describes which frames the switch drops. Each change replaces the whole ruleset, so the order of calls cannot
// leave stale rules.
type links struct {
	Loss map[pair]int `json:"loss,omitempty"` // percentage of frames to drop
	MTU  map[pair]int `json:"mtu,omitempty"`  // IP packets longer than this are dropped
}

// ruleset renders the links for nft(8).
func (s links) ruleset() string {
	var b strings.Builder
	b.WriteString("table bridge lab\ndelete table bridge lab\ntable bridge lab {\n\tchain forward {\n\t\ttype filter hook forward priority 0\n")
	match := func(p pair) string { return fmt.Sprintf("iifname \"host%d\" oifname \"host%d\"", p.from, p.to) }
	for _, p := range slices.SortedFunc(maps.Keys(s.Loss), pair.compare) {
		if percent := s.Loss[p]; percent == 100 {
			fmt.Fprintf(&b, "\t\t%s drop\n", match(p))
		} else {
			fmt.Fprintf(&b, "\t\t%s numgen random mod 100 < %d drop\n", match(p), percent)
		}
	}
	for _, p := range slices.SortedFunc(maps.Keys(s.MTU), pair.compare) {
		fmt.Fprintf(&b, "\t\t%s meta length > %d drop\n", match(p), s.MTU[p])
	}
	b.WriteString("\t}\n}\n")
	return b.String()
}

// change edits the links, applies them to the switch, and saves them for other processes.
func (l *Lab) change(edit func(*links)) error {
	return l.update(func(s *state) error {
		if s.Links.Loss == nil {
			s.Links.Loss = map[pair]int{}
		}
		if s.Links.MTU == nil {
			s.Links.MTU = map[pair]int{}
		}
		edit(&s.Links)

		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		defer cancel()

		cmd := l.sw.tool(ctx, "nft", "-f", "-")
		cmd.Stdin = strings.NewReader(s.Links.ruleset())
		_, err := l.sw.run(cmd, cmd.Args)
		return err
	})
}

// Cut drops all frames between two hosts in both directions. Both hosts still reach the other hosts and the switch.
func (l *Lab) Cut(a, b int) error { return l.Loss(a, b, 100) }

// CutOneWay drops all frames that host from sends to host to.
func (l *Lab) CutOneWay(from, to int) error {
	return l.change(func(s *links) { s.Loss[pair{from, to}] = 100 })
}

// Isolate drops all frames between a host and every other host.
func (l *Lab) Isolate(host int) error {
	return l.change(func(s *links) {
		for _, h := range l.hosts {
			if h.Index != host {
				s.Loss[pair{host, h.Index}], s.Loss[pair{h.Index, host}] = 100, 100
			}
		}
	})
}

// Loss randomly drops a percentage of the frames between two hosts in both directions. It replaces any earlier loss or
// cut between them; 0 removes it.
func (l *Lab) Loss(a, b, percent int) error {
	if percent < 0 || percent > 100 {
		return fmt.Errorf("set loss: %d is not a percentage", percent)
	}
	return l.change(func(s *links) {
		for _, p := range []pair{{a, b}, {b, a}} {
			if percent == 0 {
				delete(s.Loss, p)
			} else {
				s.Loss[p] = percent
			}
		}
	})
}

// PathMTU lowers the path MTU between two hosts below their interface MTU. The switch silently drops IP packets that
// are longer than bytes. PathMTU also disables offloads on both hosts until their next boot, so that the switch sees
// packets at their wire size.
func (l *Lab) PathMTU(a, b, bytes int) error {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	for _, i := range []int{a, b} {
		h := l.Host(i)
		args := []string{"ethtool", "-K", "eth0", "tso", "off", "gso", "off", "gro", "off"}
		if _, err := h.run(h.tool(ctx, args...), args); err != nil {
			return err
		}
	}
	return l.change(func(s *links) { s.MTU[pair{a, b}], s.MTU[pair{b, a}] = bytes, bytes })
}

// segment implements Config.Segmenting for a switch port and the interface dev at its other end. Disabling checksum
// offload also disables all segmentation offloads.
func (l *Lab) segment(ctx context.Context, n *node, port, dev string) error {
	send := []string{"ethtool", "-K", port, "tx", "off"}
	if _, err := l.sw.run(l.sw.tool(ctx, send...), send); err != nil {
		return err
	}

	receive := []string{"ethtool", "-K", dev, "rx", "off", "gro", "on"}
	_, err := n.run(n.tool(ctx, receive...), receive)
	return err
}

// HostDown removes the carrier from a host's interface, as if its cable were unplugged.
func (l *Lab) HostDown(host int) error { return l.setPort(host, "down") }

// HostUp restores the carrier after HostDown.
func (l *Lab) HostUp(host int) error { return l.setPort(host, "up") }

func (l *Lab) setPort(host int, state string) error {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	_, err := l.sw.ip(ctx, "link", "set", l.Host(host).Name, state)
	return err
}

// Delay makes the switch delay each frame to a host by d. It fails if the kernel lacks netem.
func (l *Lab) Delay(host int, d time.Duration) error {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	args := []string{"tc", "qdisc", "replace", "dev", l.Host(host).Name, "root", "netem", "delay", fmt.Sprintf("%dus", d.Microseconds())}
	if _, err := l.sw.run(l.sw.tool(ctx, args...), args); err != nil {
		return fmt.Errorf("delay %s: the kernel must have netem (CONFIG_NET_SCH_NETEM): %w", l.Host(host).Name, err)
	}
	return nil
}

// AddLink connects another interface of a host to the switch. The interface is up, has no addresses, and does not
// answer ARP requests for the host's other addresses. It lasts until the host's next boot.
func (l *Lab) AddLink(ctx context.Context, host int, dev string) error {
	h := l.Host(host)
	if err := l.connect(ctx, h.node, h.Name+"-"+dev, dev, ""); err != nil {
		return fmt.Errorf("add link %s to %s: %w", dev, h.Name, err)
	}
	if err := h.setSysctl(ctx, "net.ipv4.conf."+dev+".arp_ignore", "1"); err != nil {
		return err
	}
	return h.batch(ctx, "link set "+dev+" up")
}

// Hairpin enables or disables reflective relay on the switch ports of a host, as VEPA requires. The switch then returns
// frames to the host that sent them if their destination is on that host. The setting lasts until the host's next boot,
// and Heal does not change it.
func (l *Lab) Hairpin(ctx context.Context, host int, on bool) error {
	h, state := l.Host(host), "off"
	if on {
		state = "on"
	}
	ports, err := l.portsOf(ctx, h.Name)
	if err != nil {
		return fmt.Errorf("set hairpin of %s: %w", h.Name, err)
	}
	var lines []string
	for _, port := range ports {
		lines = append(lines, fmt.Sprintf("link set %s type bridge_slave hairpin %s", port, state))
	}
	return l.sw.batch(ctx, lines...)
}

// Heal undoes cuts, loss, low path MTUs, delays and HostDown. It keeps the effects of Host.SetMTU, AddLink and Hairpin,
// and skips hosts that are powered off.
func (l *Lab) Heal() error {
	if err := l.change(func(s *links) { clear(s.Loss); clear(s.MTU) }); err != nil {
		return err
	}
	for _, h := range l.hosts {
		if !h.pid().alive() {
			continue
		}
		if err := l.HostUp(h.Index); err != nil {
			return err
		}
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		// Ignore the error, because the qdisc exists only after Delay.
		l.sw.tool(ctx, "tc", "qdisc", "del", "dev", h.Name, "root").Run()
		cancel()
	}
	return nil
}
