package sim

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"
)

var stepsFlag = flag.Int("steps", 0, "steps of the simulation; 0: ISTHMUS_STEPS, else 200000")

// budget returns the number of steps that a search may take.
func budget() int {
	if *stepsFlag > 0 {
		return *stepsFlag
	}
	if n, err := strconv.Atoi(os.Getenv("ISTHMUS_STEPS")); err == nil && n > 0 {
		return n
	}
	return 200_000
}

var prefixes = map[int]netip.Prefix{
	32: netip.MustParsePrefix("10.0.0.0/32"), 31: netip.MustParsePrefix("10.0.0.0/31"), 30: netip.MustParsePrefix("10.0.0.0/30"), 29: netip.MustParsePrefix("10.0.0.0/29"), 28: netip.MustParsePrefix("10.0.0.0/28"), 27: netip.MustParsePrefix("10.0.0.0/27"),
}

// drawConfig generates a random cluster and the set of faults to inject.
func drawConfig(rng *rand.Rand) config {
	c := config{hosts: 3 + rng.IntN(5)}
	mode := func() string { return []string{"vxlan", "vxlan", "macvlan"}[rng.IntN(3)] }
	c.pools = append(c.pools, poolSpec{prefixes[27+rng.IntN(4)], mode()})
	if rng.IntN(3) == 0 {
		c.pools = append(c.pools, poolSpec{netip.MustParsePrefix("10.0.1.0/29"), mode()})
	}
	for _, fault := range []string{"crash", "cut", "rollback", "clone", "forget"} {
		if rng.IntN(3) > 0 {
			c.faults = append(c.faults, fault)
		}
	}
	if rng.IntN(6) == 0 {
		c.faults = append(c.faults, "strict")
	}
	switch rng.IntN(6) {
	case 0:
		// A log that loses committed entries violates the guarantee that all other rules rely on. Gossiped claims
		// compensate for this, provided that the log does not also lose its list of hosts.
		c.faults = []string{"crash", "cut", "amnesia", "gossip"}
	case 1:
		c.faults = append(c.faults, "rebuild")
		// Leases in the lost entries of a log can be granted again while their previous holders are fenced. Use only
		// network modes that can fence a host.
		for i := range c.pools {
			c.pools[i].mode = "vxlan"
		}
	}
	return c
}

// nightly is the step budget at which the slow searches are enabled.
const nightly = 10_000_000

// stepsPerCluster is the number of events that are simulated for each cluster.
const stepsPerCluster = 600

func TestNoDuplicates(t *testing.T) {
	steps, seed, tally := 0, uint64(0), map[string]int{}
	begin := time.Now()
	for ; steps < budget(); seed++ {
		rng := rand.New(rand.NewPCG(seed, 1))
		c := drawConfig(rng)
		w := newSimCluster(c)
		var begin []event
		if seed%2 == 1 {
			begin = joined(c.hosts)
		}
		begin, broken := replay(w, begin)
		trace := begin
		if broken == "" {
			trace, broken = walk(w, rng, stepsPerCluster)
			trace = slices.Concat(begin, trace)
		}
		steps += len(trace)
		for what, n := range w.tally {
			tally[what] += n
		}
		for _, e := range trace {
			tally[e.op]++
		}
		if broken != "" {
			report(t, fmt.Sprintf("seed %d, %v", seed, c.keys()), func() model { return newSimCluster(c) }, trace, broken)
			return
		}
	}
	took := time.Since(begin)
	t.Logf("%d steps of %d clusters in %v: %.0f a second", steps, seed, took.Round(time.Millisecond), float64(steps)/took.Seconds())
	t.Log(tally)
	for _, what := range []string{
		"container", "lost", "doubt", "contest", "grant", "exact", "release", "carve", "forget", "confirm", "leave", "rebuild", "amnesia", "restore", "set-back",
		"grant refused: full", "grant refused: stale-session", "hello refused: clone", "hello refused: alive", "hello refused: forgotten", "exact refused: held",
	} {
		if tally[what] == 0 {
			t.Errorf("%q never occurred in %d steps; the simulation has too little coverage", what, steps)
		}
	}
}

// The same seed produces the same events and the same state.
func TestSeedsAreDeterministic(t *testing.T) {
	for seed := range uint64(20) {
		var traces, states [2]string
		for i := range 2 {
			rng := rand.New(rand.NewPCG(seed, 3))
			w := newSimCluster(drawConfig(rng))
			trace, broken := walk(w, rng, stepsPerCluster)
			traces[i], states[i] = script(trace), w.String()+broken
		}
		if traces[0] != traces[1] || states[0] != states[1] {
			t.Fatalf("seed %d: two runs differ:\n%s\n%s", seed, states[0], states[1])
		}
	}
}

// model is a simulated system that walk and replay can drive.
type model interface {
	// draw generates a random event, which may not be possible in the current state.
	draw(rng *rand.Rand) event
	// do executes an event. If the event is not possible in the current state, it changes nothing and returns false.
	do(event) bool
	// violation describes an invariant that is violated, or returns "" if all invariants hold.
	violation() string
	// String returns the complete state, for display and for comparison.
	String() string
}

// walk executes up to steps random events, and stops early if an invariant is violated.
func walk(w model, rng *rand.Rand, steps int) (trace []event, broken string) {
	trace = make([]event, 0, steps)
	for idle := 0; len(trace) < steps && idle < 10_000; {
		e := w.draw(rng)
		if !w.do(e) {
			idle++
			continue
		}
		idle = 0
		trace = append(trace, e)
		if broken = w.violation(); broken != "" {
			return trace, broken
		}
	}
	return trace, ""
}

// replay executes the given events, skipping impossible ones, and stops early if an invariant is violated.
func replay(w model, events []event) (done []event, broken string) {
	for _, e := range events {
		if !w.do(e) {
			continue
		}
		done = append(done, e)
		if broken = w.violation(); broken != "" {
			return done, broken
		}
	}
	return done, ""
}

// shrink removes events for as long as the remaining events still violate the same kind of invariant. It returns the
// shortest list that it finds.
func shrink(fresh func() model, events []event, broken string) []event {
	best := events
	try := func(events []event) bool {
		done, why := replay(fresh(), events)
		if why == "" || kindOf(why) != kindOf(broken) || len(done) >= len(best) {
			return false
		}
		best = done
		return true
	}
	for again := true; again; {
		again = false
		for size := max(1, len(best)/2); size >= 1; size /= 2 {
			for at := max(0, len(best)-size); ; at -= size {
				at = min(at, len(best))
				if try(slices.Concat(best[:at], best[min(at+size, len(best)):])) {
					again = true
				}
				if at <= 0 {
					break
				}
				at = max(at, size) // the first chunk may be shorter
			}
		}
		// Try pairs of events that can only be removed together, such as a partition and its end, or a message and its
		// delivery.
		if len(best) <= 80 && !again {
		pairs:
			for i := range best {
				for j := i + 1; j < len(best); j++ {
					if try(slices.Concat(best[:i], best[i+1:j], best[j+1:])) {
						again = true
						break pairs
					}
				}
			}
		}
	}
	return best
}

// kindOf returns the name of the invariant at the start of a violation message.
func kindOf(broken string) string {
	kind, _, _ := strings.Cut(broken, ":")
	return kind
}

// report fails the test with all the information that is needed to reproduce the failure.
func report(t *testing.T, what string, fresh func() model, trace []event, broken string) {
	t.Helper()
	short := shrink(fresh, trace, broken)
	w := fresh()
	done, why := replay(w, short)
	t.Errorf("%s\n%s\nafter %d events, %d of them needed (%s):\n%s\nthe state then:\n%s", what, broken, len(trace), len(done), why, script(done), w)
}

func script(events []event) string {
	var b strings.Builder
	for _, e := range events {
		fmt.Fprintln(&b, e)
	}
	return b.String()
}

// event is one step of a simulation. Its text form is "op [what] [who] [whom] [n]", with only the fields that the op
// uses. Hosts are written as letters.
type event struct {
	op        string
	what      string
	who, whom int
	n         int
}

// eventFields maps each op to the fields of its text form.
type eventFields map[string]string

func (e event) String() string {
	out := e.op
	for field := range strings.FieldsSeq(allEventFields[e.op]) {
		switch field {
		case "what":
			out += " " + e.what
		case "who":
			out += " " + letter(e.who)
		case "whom":
			out += " " + letter(e.whom)
		case "n":
			out += " " + strconv.Itoa(e.n)
		}
	}
	return out
}

func letter(host int) string { return string(rune('a' + host)) }

func parseEvent(line string) (event, error) {
	fields := strings.Fields(line)
	shape, ok := allEventFields[fields[0]]
	want := strings.Fields(shape)
	if !ok || len(want) != len(fields)-1 {
		return event{}, fmt.Errorf("parse event %q: want %q %s", line, fields[0], shape)
	}
	e := event{op: fields[0]}
	for i, field := range want {
		v := fields[i+1]
		switch field {
		case "what":
			e.what = v
		case "who", "whom":
			if len(v) != 1 || v[0] < 'a' || v[0] > 'z' {
				return event{}, fmt.Errorf("parse event %q: %q is not a host", line, v)
			}
			if field == "who" {
				e.who = int(v[0] - 'a')
			} else {
				e.whom = int(v[0] - 'a')
			}
		case "n":
			n, err := strconv.Atoi(v)
			if err != nil {
				return event{}, fmt.Errorf("parse event %q: %w", line, err)
			}
			e.n = n
		}
	}
	return e, nil
}

// recording is a trace file in testdata. It consists of "key: value" lines, an empty line, and the events. Lines that
// start with # are comments.
type recording struct {
	keys   map[string]string
	events []event
}

func readRecording(t *testing.T, path string) recording {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	r := recording{keys: map[string]string{}}
	for line := range strings.SplitSeq(string(b), "\n") {
		line = strings.TrimSpace(line)
		if line == "" || strings.HasPrefix(line, "#") {
			continue
		}
		if key, value, ok := strings.Cut(line, ":"); ok {
			r.keys[key] = strings.TrimSpace(value)
			continue
		}
		e, err := parseEvent(line)
		if err != nil {
			t.Fatalf("%s: %v", path, err)
		}
		r.events = append(r.events, e)
	}
	return r
}

func (r recording) write(t *testing.T, path, comment string) {
	t.Helper()
	var b strings.Builder
	for line := range strings.SplitSeq(comment, "\n") {
		fmt.Fprintln(&b, "#", line)
	}
	var keys []string
	for k := range r.keys {
		keys = append(keys, k)
	}
	slices.Sort(keys)
	for _, k := range keys {
		fmt.Fprintf(&b, "%s: %s\n", k, r.keys[k])
	}
	fmt.Fprintf(&b, "\n%s", script(r.events))
	if err := os.WriteFile(path, []byte(b.String()), 0o644); err != nil {
		t.Fatal(err)
	}
}
