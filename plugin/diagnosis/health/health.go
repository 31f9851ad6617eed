// Package health checks the parts of the host that isthmus depends on but does not manage: IP forwarding, firewall
// chains, interfaces, the disk and the clock. The plugin repeats these checks while it runs, and isthmus doctor
// performs them even without a plugin.
package health

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/sirupsen/logrus"
	"golang.org/x/sys/unix"

	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/internal/cluster"
	"github.com/isthmus-net/isthmus/internal/engine"
	"github.com/isthmus-net/isthmus/internal/problem"
	"github.com/isthmus-net/isthmus/plugin/report"
)

// Facts are the results of inspecting the host.
type Facts struct {
	kernel.Health
	Disk          Disk
	Unmasqueraded Bridge       // see FindUnmasqueraded
	BrokenGateway BrokenBridge // see FindBrokenGateway
}

// Problems returns the problems that the facts indicate. s is nil if the plugin does not respond.
func (f Facts) Problems(uplink string, s *report.Status) []problem.Problem {
	return slices.Concat(f.forwarding(), f.firewall(), f.gateway(), f.masquerade(), f.neighbors(), f.conntrack(), f.mtu(uplink), f.Disk.Problems(), f.clock(s))
}

// forwarding reports that IP forwarding is disabled. Docker normally enables it at startup.
func (f Facts) forwarding() []problem.Problem {
	if f.NotForwarding == "" {
		return nil
	}
	return []problem.Problem{problem.New(problem.ForwardOff, problem.Facts{Subject: f.NotForwarding})}
}

// firewall reports FORWARD chains that drop all packets. Docker also sets the policy to DROP, but adds rules that
// accept container traffic. If those rules are missing, the policy must stay, because nothing else keeps the LAN from
// reaching unpublished ports.
func (f Facts) firewall() (out []problem.Problem) {
	for _, c := range f.Chains {
		switch {
		case !c.Drops || c.Rules > 0:
		case c.IPv6 && !f.IPv6:
		case c.DockerElsewhere:
			out = append(out, problem.New(problem.ForwardPolicy, problem.Facts{Subject: c.Program}))
		default:
			out = append(out, problem.New(problem.ForwardDropped, problem.Facts{Subject: c.Program}))
		}
	}
	return out
}

// neighbors reports neighbor tables that have no room for the containers on other hosts. The kernel counts overflows
// since boot, so a table is reported only while it is also more than three quarters full. Enlarging the table therefore
// clears the problem.
func (f Facts) neighbors() (out []problem.Problem) {
	for _, t := range f.Neighbors {
		if t.Overflows > 0 && t.Entries > t.Limit*3/4 {
			out = append(out, problem.New(problem.NeighboursFull, problem.Facts{
				Subject: t.Sysctl, Words: problem.Words{"entries": t.Entries, "most": t.Limit, "more": 8 * t.Limit},
				Traffic: problem.FamilyOf(strings.HasPrefix(t.Sysctl, "net.ipv6.")),
			}))
		}
	}
	return out
}

// conntrack reports a full connection tracking table. The margin covers the entries that have just expired. The kernel's
// counter of drops is unsuitable, because it also counts the races between packets that every busy host has.
func (f Facts) conntrack() []problem.Problem {
	if f.TrackingLimit == 0 || f.Tracked < f.TrackingLimit-f.TrackingLimit/100 {
		return nil
	}
	return []problem.Problem{problem.New(problem.ConntrackFull, problem.Facts{
		Subject: "net.netfilter.nf_conntrack_max", Words: problem.Words{"most": f.TrackingLimit, "more": 2 * f.TrackingLimit},
	})}
}

// mtu reports an interface in the uplink's stack whose MTU is lower than the MTU of the interface above it.
func (f Facts) mtu(uplink string) []problem.Problem {
	stack := f.UplinkStack(uplink)
	for i := 1; i < len(stack); i++ {
		if upper, lower := stack[i-1], stack[i]; lower.MTU < upper.MTU {
			return []problem.Problem{problem.New(problem.LinkNarrow, problem.Facts{
				Link: upper.Name, Words: problem.Words{"sends": upper.MTU, "lower": lower.Name, "carries": lower.MTU},
			})}
		}
	}
	return nil
}

// UplinkStack returns the interfaces through which packets leave the host, from the uplink down to the lowest device.
func (f Facts) UplinkStack(uplink string) (stack []kernel.Device) {
	at := slices.IndexFunc(f.Links, func(d kernel.Device) bool { return d.Name == uplink })
	if at < 0 {
		return nil
	}
	for link, found := f.Links[at], true; found && len(stack) < len(f.Links); link, found = lowerLink(f.Links, link) {
		stack = append(stack, link)
	}
	return stack
}

// lowerLink returns the interface through which upper sends packets: its parent or, for a bridge or bond, the port with
// the highest MTU. Ports of virtual machines and containers are ignored, because they do not lead out of the host.
func lowerLink(links []kernel.Device, upper kernel.Device) (lower kernel.Device, found bool) {
	for _, d := range links {
		isPort := d.Master == upper.Name && slices.Contains([]kernel.Kind{"device", "bond", "team", kernel.VLAN}, d.Kind)
		isLower := d.Name == upper.Parent || isPort
		if isLower && (!found || d.MTU > lower.MTU) {
			lower, found = d, true
		}
	}
	return lower, found
}

// clock reports an unsynchronized clock only when it matters, which is when a host is offline after a key rotation and
// must return before the old key expires. Nothing else in isthmus depends on the clock.
func (f Facts) clock(s *report.Status) []problem.Problem {
	if !f.ClockUnsynced || s == nil || s.Rotated == nil || !slices.ContainsFunc(s.Members, func(m cluster.Member) bool { return m.State == cluster.Failed }) {
		return nil
	}
	return []problem.Problem{problem.New(problem.ClockAdrift, problem.Facts{})}
}

// minFreeBytes is the free space below which the disk is reported as low. It is many times the amount by which the
// state grows between compactions.
const minFreeBytes = 100 << 20

// Problems returns a problem if the plugin cannot write its state, or is about to run out of space.
func (d Disk) Problems() []problem.Problem {
	var p problem.Problem
	switch err := d.Unwritable; {
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		p = problem.New(problem.DiskFull, problem.Facts{})
	case errors.Is(err, syscall.EROFS):
		p = problem.New(problem.DiskReadOnly, problem.Facts{})
	case errors.Is(err, syscall.EACCES), d.Dir == "":
		return nil // The condition of the disk is unknown.
	case err != nil:
		p = problem.New(problem.DiskFails, problem.Facts{Seen: err.Error()})
	case d.Free < minFreeBytes:
		p = problem.New(problem.DiskLow, problem.Facts{Words: problem.Words{"left": d.Free >> 20}})
	default:
		return nil
	}
	return []problem.Problem{p}
}

// Disk describes the file system that holds the plugin's state.
type Disk struct {
	Dir        string // empty if the disk was not checked
	Free       uint64 // bytes
	Unwritable error
}

// CheckDisk inspects the file system that contains dir. It makes a test write only if the disk is nearly full or
// refuses write access, so that an idle host does not wear out its SD card. A nearly full disk needs the test write
// because root can still use the reserved blocks.
func CheckDisk(dir string) Disk {
	var fs unix.Statfs_t
	d := Disk{Dir: dir, Unwritable: unix.Statfs(dir, &fs)}
	d.Free = fs.Bavail * uint64(fs.Bsize)

	isOutOfInodes := fs.Files > 0 && fs.Ffree == 0
	isNearlyFull := d.Free < 1<<20 || isOutOfInodes
	if d.Unwritable == nil && (isNearlyFull || !opensForWriting(dir)) {
		d.Unwritable = testWrite(dir)
	}
	return d
}

// opensForWriting reports whether the kernel grants write access to a directory and to a file in it. It changes nothing on the
// disk. The mount flags are not enough: after an error, ext4 and XFS refuse writes on a mount that still has the flag rw.
func opensForWriting(dir string) bool {
	entries, err := os.ReadDir(dir)
	i := slices.IndexFunc(entries, func(e os.DirEntry) bool { return e.Type().IsRegular() })
	if err != nil || i < 0 || unix.Access(dir, unix.W_OK) != nil {
		return false
	}
	file, err := os.OpenFile(filepath.Join(dir, entries[i].Name()), os.O_WRONLY, 0)
	return err == nil && file.Close() == nil
}

// CheckDiskWithWrite is like CheckDisk, but always makes a test write, and so also detects exceeded quotas and failing
// disks.
func CheckDiskWithWrite(dir string) Disk {
	d := CheckDisk(dir)
	if d.Unwritable == nil {
		d.Unwritable = testWrite(dir)
	}
	return d
}

func testWrite(dir string) error {
	file, err := os.CreateTemp(dir, "trial.*")
	if err != nil {
		return err
	}

	removeErr := os.Remove(file.Name()) // Nothing remains if the process is interrupted while it waits for the disk.
	_, err = file.Write(make([]byte, 64<<10))
	return errors.Join(removeErr, err, file.Sync(), file.Close())
}

// How long the results of a check are cached. The time is short while there are problems, so that a user who applies a
// remedy sees its effect immediately.
const (
	healthyTTL   = 15 * time.Second
	unhealthyTTL = time.Second
)

// Checker inspects the host on demand and caches the results, so it needs no timer of its own. Its methods are safe for
// concurrent use.
type Checker struct {
	Kernel interface {
		NATReader
		LinkReader
		CheckHealth(ctx context.Context, uplink string) (kernel.Health, error)
	}
	Networks func() []engine.Network  // returns Docker's networks, if known
	Mounts   func() []problem.Problem // returns the problems with the host's mounts, which are expensive to list
	State    string                   // path of the state directory
	Log      logrus.FieldLogger

	mu      sync.Mutex
	facts   Facts
	others  []problem.Problem // those that do not result from facts
	expires time.Time
}

// Problems returns the host's problems. It inspects the host again if the cached results have expired.
func (w *Checker) Problems(now time.Time, s *report.Status) []problem.Problem {
	w.mu.Lock()
	defer w.mu.Unlock()
	if now.Before(w.expires) {
		return append(w.facts.Problems(s.Underlay.Link, s), w.others...)
	}

	networks := w.Networks()
	found, err := w.Kernel.CheckHealth(context.Background(), s.Underlay.Link)
	unmasqueraded, natErr := FindUnmasqueraded(context.Background(), w.Kernel, networks)
	brokenGateway, gatewayErr := FindBrokenGateway(context.Background(), w.Kernel, networks)
	if err := errors.Join(err, natErr, gatewayErr); err != nil {
		w.Log.WithError(err).Debug("some host checks failed")
	}

	w.facts = Facts{Health: found, Disk: CheckDisk(w.State), Unmasqueraded: unmasqueraded, BrokenGateway: brokenGateway}
	w.others = w.Mounts()
	w.expires = now.Add(healthyTTL)
	problems := append(w.facts.Problems(s.Underlay.Link, s), w.others...)
	if len(problems) > 0 {
		w.expires = now.Add(unhealthyTTL)
	}
	return problems
}
