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

// budget is how many steps a search takes.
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

// drawConfig makes up a cluster and what is to happen to it.
func drawConfig(rng *rand.Rand) config {
	c := config{hosts: 3 + rng.IntN(5)}
	mode := func() string { return []string{"vxlan", "vxlan", "macvlan"}[rng.IntN(3)] }
	c.pools = append(c.pools, ground{prefixes[27+rng.IntN(4)], mode()})
	if rng.IntN(3) == 0 {
		c.pools = append(c.pools, ground{netip.MustParsePrefix("10.0.1.0/29"), mode()})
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
		// A log that forgot what it had committed breaks the promise on which all
		// else rests. Claims that were heard make up for it, as long as it does not
		// forget who belongs to it as well.
		c.faults = []string{"crash", "cut", "amnesia", "gossip"}
	case 1:
		c.faults = append(c.faults, "rebuild")
		// Leases of the lost end of a log can be granted again, and their holders
		// are fenced: so this is for networks that fence.
		for i := range c.pools {
			c.pools[i].mode = "vxlan"
		}
	}
	return c
}

// nightly is the number of steps from which on a run is not one of everyday.
const nightly = 10_000_000

// life is how many events one cluster lives through.
const life = 600

func TestNoDuplicates(t *testing.T) {
	steps, seed, tally := 0, uint64(0), map[string]int{}
	begin := time.Now()
	for ; steps < budget(); seed++ {
		rng := rand.New(rand.NewPCG(seed, 1))
		c := drawConfig(rng)
		w := newSite(c)
		var begin []event
		if seed%2 == 1 {
			begin = joined(c.hosts)
		}
		begin, broken := replay(w, begin)
		trace := begin
		if broken == "" {
			trace, broken = walk(w, rng, life)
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
			report(t, fmt.Sprintf("seed %d, %v", seed, c.keys()), func() world { return newSite(c) }, trace, broken)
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
			t.Errorf("%q never came about in %d steps: the world tries too little", what, steps)
		}
	}
}

// The same seed leads to the same events and the same state.
func TestSeedsRepeat(t *testing.T) {
	for seed := range uint64(20) {
		var traces, states [2]string
		for i := range 2 {
			rng := rand.New(rand.NewPCG(seed, 3))
			w := newSite(drawConfig(rng))
			trace, broken := walk(w, rng, life)
			traces[i], states[i] = script(trace), w.String()+broken
		}
		if traces[0] != traces[1] || states[0] != states[1] {
			t.Fatalf("seed %d: two runs differ:\n%s\n%s", seed, states[0], states[1])
		}
	}
}

// world is what a walk goes through.
type world interface {
	// draw proposes an event; it may turn out to be impossible.
	draw(rng *rand.Rand) event
	// do lets an event happen, and reports false, with nothing changed, when
	// it is not possible now.
	do(event) bool
	// broken says which invariant does not hold, "" when all do.
	broken() string
	// String is the whole state, for people and for comparison.
	String() string
}

// walk draws steps events that happen, and stops where an invariant breaks.
func walk(w world, rng *rand.Rand, steps int) (trace []event, broken string) {
	trace = make([]event, 0, steps)
	for idle := 0; len(trace) < steps && idle < 10_000; {
		e := w.draw(rng)
		if !w.do(e) {
			idle++
			continue
		}
		idle = 0
		trace = append(trace, e)
		if broken = w.broken(); broken != "" {
			return trace, broken
		}
	}
	return trace, ""
}

// replay lets the events happen that can, and stops where an invariant breaks.
func replay(w world, events []event) (done []event, broken string) {
	for _, e := range events {
		if !w.do(e) {
			continue
		}
		done = append(done, e)
		if broken = w.broken(); broken != "" {
			return done, broken
		}
	}
	return done, ""
}

// shrink leaves out events as long as the rest still breaks an invariant of
// the same kind, and returns the shortest list it finds.
func shrink(fresh func() world, events []event, broken string) []event {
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
				at = max(at, size) // the first piece may be shorter
			}
		}
		// Pairs that only go together: a cut and its end, a message and its delivery.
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

// kindOf is the name of the invariant that a message begins with.
func kindOf(broken string) string {
	kind, _, _ := strings.Cut(broken, ":")
	return kind
}

// report fails the test with everything that is needed to see the failure
// again.
func report(t *testing.T, what string, fresh func() world, trace []event, broken string) {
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

// event is one thing that happens. Its text is "op [what] [who] [whom] [n]",
// as far as the op has them; hosts are letters.
type event struct {
	op        string
	what      string
	who, whom int
	n         int
}

// shapes says which fields the events have, by op.
type shapes map[string]string

func (e event) String() string {
	out := e.op
	for _, field := range strings.Fields(allShapes[e.op]) {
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
	shape, ok := allShapes[fields[0]]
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

// recording is a file of testdata: "key: value" lines, an empty line, events.
// Lines that begin with # are for people.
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
	for _, line := range strings.Split(string(b), "\n") {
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
	for _, line := range strings.Split(comment, "\n") {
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
