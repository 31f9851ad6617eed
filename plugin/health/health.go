// Package health judges what isthmus needs of its host and does not own: forwarding, the firewall's chains, links, the disk and the
// clock. The plugin looks all the time, and isthmus doctor also where no plugin runs.
package health

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"slices"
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

// Facts are what a look at the host found.
type Facts struct {
	kernel.Health
	Disk          Disk
	Unmasqueraded Bridge // see FindUnmasqueraded
}

// Problems judges the facts. s is nil where no plugin answers.
func (f Facts) Problems(uplink string, s *report.Status) []problem.Problem {
	return slices.Concat(f.forwarding(), f.firewall(), f.masquerade(), f.neighbours(), f.mtu(uplink), f.Disk.Problems(), f.clock(s))
}

// forwarding is switched on by Docker when it starts.
func (f Facts) forwarding() []problem.Problem {
	if f.NotForwarding == "" {
		return nil
	}
	return []problem.Problem{problem.New(problem.ForwardOff, problem.Facts{Subject: f.NotForwarding})}
}

// firewall finds chains that drop all that the host forwards. Docker's policy is DROP too, with rules that accept. Where these are
// gone, the policy is all that keeps the LAN from unpublished ports, and has to stay.
func (f Facts) firewall() (out []problem.Problem) {
	for _, c := range f.Chains {
		switch {
		case !c.Drops || c.Rules > 0 || c.IPv6 && !f.IPv6:
		case c.DockerElsewhere:
			out = append(out, problem.New(problem.ForwardPolicy, problem.Facts{Subject: c.Program}))
		default:
			out = append(out, problem.New(problem.ForwardDropped, problem.Facts{Subject: c.Program}))
		}
	}
	return out
}

// neighbours finds tables without room for the containers of other hosts. They count what they refused since the boot, so one that
// was enlarged is well.
func (f Facts) neighbours() (out []problem.Problem) {
	for _, t := range f.Neighbours {
		if t.Refused > 0 && t.Entries > t.Most*3/4 {
			out = append(out, problem.New(problem.NeighboursFull, problem.Facts{
				Subject: t.Sysctl, Words: problem.Words{"entries": t.Entries, "most": t.Most, "more": 8 * t.Most},
			}))
		}
	}
	return out
}

// mtu finds a link below the uplink that carries less than it is given.
func (f Facts) mtu(uplink string) []problem.Problem {
	way := f.Way(uplink)
	for i := 1; i < len(way); i++ {
		if upper, lower := way[i-1], way[i]; lower.MTU < upper.MTU {
			return []problem.Problem{problem.New(problem.LinkNarrow, problem.Facts{
				Link: upper.Name, Words: problem.Words{"sends": upper.MTU, "lower": lower.Name, "carries": lower.MTU},
			})}
		}
	}
	return nil
}

// Way lists the links by which packets leave, from the uplink down.
func (f Facts) Way(uplink string) (way []kernel.Device) {
	at := slices.IndexFunc(f.Links, func(d kernel.Device) bool { return d.Name == uplink })
	if at < 0 {
		return nil
	}
	for link, there := f.Links[at], true; there && len(way) < len(f.Links); link, there = below(f.Links, link) {
		way = append(way, link)
	}
	return way
}

// below is the link by which another one sends: its parent, or the widest port of a bridge or bond. Ports of virtual machines
// and containers lead nowhere.
func below(links []kernel.Device, upper kernel.Device) (lower kernel.Device, found bool) {
	for _, d := range links {
		leads := d.Name == upper.Parent || d.Master == upper.Name && slices.Contains([]kernel.Kind{"device", "bond", "team", kernel.VLAN}, d.Kind)
		if leads && (!found || d.MTU > lower.MTU) {
			lower, found = d, true
		}
	}
	return lower, found
}

// clock warns where time decides: a host that is away may return with a replaced key up to a date. All else does without clocks.
func (f Facts) clock(s *report.Status) []problem.Problem {
	if !f.ClockAdrift || s == nil || s.Rotated == nil || !slices.ContainsFunc(s.Members, func(m cluster.Member) bool { return m.State == cluster.Failed }) {
		return nil
	}
	return []problem.Problem{problem.New(problem.ClockAdrift, problem.Facts{})}
}

// spare is how much room the state should have: many times what it grows by before it is compacted.
const spare = 100 << 20

// Problems says whether the plugin can store what it is asked to.
func (d Disk) Problems() []problem.Problem {
	var p problem.Problem
	switch err := d.Unwritable; {
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		p = problem.New(problem.DiskFull, problem.Facts{})
	case errors.Is(err, syscall.EROFS):
		p = problem.New(problem.DiskReadOnly, problem.Facts{})
	case errors.Is(err, syscall.EACCES), d.Dir == "":
		return nil // not known
	case err != nil:
		p = problem.New(problem.DiskFails, problem.Facts{Seen: err.Error()})
	case d.Free < spare:
		p = problem.New(problem.DiskLow, problem.Facts{Words: problem.Words{"left": d.Free >> 20}})
	default:
		return nil
	}
	return []problem.Problem{p}
}

// Disk is that of the plugin's state.
type Disk struct {
	Dir        string // empty: nobody looked
	Free       uint64 // bytes
	Unwritable error
}

// LookAtDisk makes a test write only if the disk is nearly full or refuses write access, so that an idle host does not wear out
// its SD card. The write decides, because root can still use the blocks that are reserved for it.
func LookAtDisk(dir string) Disk {
	var fs unix.Statfs_t
	d := Disk{Dir: dir, Unwritable: unix.Statfs(dir, &fs)}
	d.Free = fs.Bavail * uint64(fs.Bsize)
	if d.Unwritable == nil && (d.Free < 1<<20 || fs.Files > 0 && fs.Ffree == 0 || !opensForWriting(dir)) {
		d.Unwritable = write(dir)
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

// TryDisk always writes, and so finds quotas and broken disks, too.
func TryDisk(dir string) Disk {
	d := LookAtDisk(dir)
	if d.Unwritable == nil {
		d.Unwritable = write(dir)
	}
	return d
}

func write(dir string) error {
	file, err := os.CreateTemp(dir, "trial.*")
	if err != nil {
		return err
	}
	defer os.Remove(file.Name())
	_, err = file.Write(make([]byte, 64<<10))
	return errors.Join(err, file.Sync(), file.Close())
}

// How long a look counts. Who has typed a remedy wants to see at once that it helped.
const (
	wellFor = 15 * time.Second
	illFor  = time.Second
)

// Watch examines the host when it is asked and its last look is old, so it has no timer of its own. Its methods are safe for
// concurrent use.
type Watch struct {
	Kernel interface {
		NATReader
		Examine(ctx context.Context, uplink string) (kernel.Health, error)
	}
	Networks func() []engine.Network // returns the engine's networks, as far as they are known
	State    string                  // directory
	Log      logrus.FieldLogger

	mu    sync.Mutex
	facts Facts
	until time.Time
}

// Problems lists what is wrong with the host.
func (w *Watch) Problems(now time.Time, s *report.Status) []problem.Problem {
	w.mu.Lock()
	defer w.mu.Unlock()
	if now.Before(w.until) {
		return w.facts.Problems(s.Underlay.Link, s)
	}
	found, err := w.Kernel.Examine(context.Background(), s.Underlay.Link)
	unmasqueraded, natErr := FindUnmasqueraded(context.Background(), w.Kernel, w.Networks())
	if err := errors.Join(err, natErr); err != nil {
		w.Log.WithError(err).Debug("some host checks failed")
	}
	w.facts, w.until = Facts{found, LookAtDisk(w.State), unmasqueraded}, now.Add(wellFor)
	problems := w.facts.Problems(s.Underlay.Link, s)
	if len(problems) > 0 {
		w.until = now.Add(illFor)
	}
	return problems
}
