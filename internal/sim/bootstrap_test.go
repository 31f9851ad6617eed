package sim

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/internal/ledger/bootstrap"
)

// drawJoins generates the JOIN lists of some hosts. All lists have the same entries. With up to five hosts, which is
// how many entries take part in the bootstrap agreement, each host may list them in a different order.
func drawJoins(rng *rand.Rand) [][]int {
	hosts := 2 + rng.IntN(5)
	list := rng.Perm(hosts)
	joins := make([][]int, hosts)
	for i := range joins {
		joins[i] = list
		if hosts <= 5 && rng.IntN(2) == 0 {
			joins[i] = rng.Perm(hosts)
		}
	}
	return joins
}

const bootstrapSteps = 250

// Hosts that share a JOIN list never bootstrap two clusters, regardless of the order in which they start, the order in
// which messages arrive, and how many of them need a cluster at the same time.
func TestSharedJoinListBootstrapsOneCluster(t *testing.T) {
	steps, founded := 0, 0
	for seed := uint64(0); steps < budget()/2; seed++ {
		rng := rand.New(rand.NewPCG(seed, 4))
		joins := drawJoins(rng)
		w := newBootstrapSim(joins, "")
		trace, broken := walk(w, rng, bootstrapSteps)
		steps += len(trace)
		founded += len(w.logs)
		if broken != "" {
			report(t, fmt.Sprintf("seed %d, JOIN %v", seed, joins), func() model { return newBootstrapSim(joins, "") }, trace, broken)
			return
		}
	}
	t.Logf("%d steps, %d clusters", steps, founded)
	if founded < steps/bootstrapSteps/4 {
		t.Errorf("%d clusters in %d steps: too little happens", founded, steps)
	}
}

// Hosts whose JOIN lists start with different entries may bootstrap several clusters. Such clusters never merge. A
// cluster without networks dissolves, and the other clusters stay separate. Once all faults have ended, the hosts of a
// dissolved cluster belong to another cluster.
func TestSeparateClustersNeverMerge(t *testing.T) {
	steps, several, dissolved := 0, 0, 0
	for seed := uint64(0); steps < budget()/4; seed++ {
		rng := rand.New(rand.NewPCG(seed, 5))
		hosts := 2 + rng.IntN(4)
		joins := make([][]int, hosts)
		for i := range joins {
			if joins[i] = []int{i}; rng.IntN(2) == 0 {
				joins[i] = []int{i / 2 * 2}
			}
		}
		fresh := func() model {
			n := newBootstrapSim(joins, "")
			n.many = true
			return n
		}
		w := fresh().(*bootstrapSim)
		trace, broken := walk(w, rng, bootstrapSteps)
		steps += len(trace)
		if len(w.logs) > 1 {
			several++
		}
		for _, b := range w.logs {
			if b.log.Dissolved != "" {
				dissolved++
			}
		}
		if broken == "" {
			broken = w.quiesce()
		}
		if broken != "" {
			report(t, fmt.Sprintf("seed %d, JOIN %v", seed, joins), fresh, trace, broken)
			return
		}
	}
	t.Logf("%d steps, %d times several clusters, %d dissolved", steps, several, dissolved)
	if several == 0 || dissolved == 0 {
		t.Error("too little happens")
	}
}

// bootstrapMutations describes the bootstrap rules that can be disabled. They matter when two hosts have the same JOIN
// entries in a different order, and both need a cluster.
var bootstrapMutations = map[string]string{
	"promise":  "a promise is stored before it is sent",
	"majority": "bootstrapping needs promises from a majority of the JOIN list, and a missing response is not a promise",
}

func joinsText(joins [][]int) string {
	var out []string
	for _, join := range joins {
		s := ""
		for _, i := range join {
			s += letter(i)
		}
		out = append(out, s)
	}
	return strings.Join(out, " ")
}

func joinsOf(text string) [][]int {
	var out [][]int
	for s := range strings.FieldsSeq(text) {
		var join []int
		for _, c := range s {
			join = append(join, int(c-'a'))
		}
		out = append(out, join)
	}
	return out
}

func TestEachBootstrapRuleIsNeeded(t *testing.T) {
	for _, name := range sortedKeys(bootstrapMutations) {
		t.Run(name, func(t *testing.T) {
			r := readRecording(t, recordingOf("founding "+name))
			joins := joinsOf(r.keys["join"])
			w := newBootstrapSim(joins, r.keys["defeated"])
			done, broken := replay(w, r.events)
			if kindOf(broken) != "two clusters" || len(done) != len(r.events) || r.keys["defeated"] != name {
				t.Errorf("%s: %d of %d events happened and led to %q, not to two clusters; if the rules changed, record it again: go test ./internal/sim -run Search -args -record\n%s",
					bootstrapMutations[name], len(done), len(r.events), broken, w)
			}
			w = newBootstrapSim(joins, "")
			if _, broken := replay(w, r.events); broken != "" {
				t.Errorf("with the rule in force: %s\n%s", broken, w)
			}
		})
	}
}

func TestSearchFindsEachBootstrapMutation(t *testing.T) {
	if budget() < nightly && !*record {
		t.Logf("under %d steps only the recordings are replayed", nightly)
		return
	}
	for _, name := range sortedKeys(bootstrapMutations) {
		t.Run(name, func(t *testing.T) {
			seed, steps := uint64(1), 0
			if !*record {
				seed = 1_000_000 // use different seeds than the recordings
			}
			for ; steps < nightly; seed++ {
				rng := rand.New(rand.NewPCG(seed, 6))
				joins := drawJoins(rng)
				trace, broken := walk(newBootstrapSim(joins, name), rng, bootstrapSteps)
				if steps += len(trace); broken == "" {
					continue
				}
				t.Logf("%s, after %d steps", broken, steps)
				if *record {
					short := shrink(func() model { return newBootstrapSim(joins, name) }, trace, broken)
					recording{map[string]string{"join": joinsText(joins), "defeated": name}, short}.write(t, recordingOf("founding "+name),
						fmt.Sprintf("Disabled rule: %s.\nFound after %d steps from seed %d; ends in %s.", bootstrapMutations[name], steps, seed, broken))
				}
				return
			}
			t.Fatalf("%s: no two clusters in %d steps", bootstrapMutations[name], steps)
		})
	}
}

func (n *bootstrapSim) draw(rng *rand.Rand) event {
	e := event{op: n.ops.pick(rng), who: rng.IntN(len(n.hosts)), whom: rng.IntN(len(n.hosts))}
	if e.op == "pass" || e.op == "fail" {
		e.n = rng.IntN(1 + len(n.calls))
	}
	return e
}

func (n *bootstrapSim) do(e event) bool {
	if e.who >= len(n.hosts) || e.whom >= len(n.hosts) {
		return false
	}
	f := n.hosts[e.who]
	switch e.op {
	case "begin":
		return f.start()
	case "stop-host":
		return f.crash()
	case "want-cluster":
		return f.step(bootstrap.Wanted{})
	case "sated":
		return f.step(bootstrap.NotWanted{})
	case "tick":
		return f.seeker != nil && f.step(bootstrap.Tick{NextID: n.fresh()})
	case "pass":
		return n.advance(e.n, false)
	case "fail":
		return n.advance(e.n, true)
	case "apart", "together":
		if e.who == e.whom || n.cut[e.who][e.whom] == (e.op == "apart") {
			return false
		}
		n.cut[e.who][e.whom], n.cut[e.whom][e.who] = e.op == "apart", e.op == "apart"
		return true
	case "network":
		return f.network(true)
	case "no-network":
		return f.network(false)
	case "meet":
		return f.meet(n.hosts[e.whom])
	case "learn":
		return f.learn()
	}
	return false
}

func (n *bootstrapSim) violation() string {
	if n.failure != "" {
		return n.failure
	}
	if len(n.logs) > 1 && !n.many {
		return fmt.Sprintf("two clusters: %s by %s and %s by %s", n.logs[0].log.Cluster, letter(n.logs[0].by), n.logs[1].log.Cluster, letter(n.logs[1].by))
	}
	for _, b := range n.logs {
		if b.log.Dissolved != "" && !b.log.Empty() {
			return fmt.Sprintf("lost networks: cluster %s dissolved with some", b.log.Cluster)
		}
	}
	for _, f := range n.hosts {
		if f.member != "" && n.logOf(f.member) == nil {
			return fmt.Sprintf("no such cluster: %s belongs to %s", letter(f.at), f.member)
		}
	}
	return ""
}

func (n *bootstrapSim) String() string {
	var w strings.Builder
	for _, b := range n.logs {
		fmt.Fprintf(&w, "cluster %s, founded by %s, empty %v, dissolved into %q\n", b.log.Cluster, letter(b.by), b.log.Empty(), b.log.Dissolved)
	}
	for _, f := range n.hosts {
		fmt.Fprintf(&w, "%s: JOIN %v, runs %v, cluster %q, promise %+v\n", letter(f.at), f.join, f.seeker != nil, f.member, f.promise)
		if f.seeker != nil && f.member == "" {
			text, _ := f.seeker.Text()
			fmt.Fprintf(&w, "  %s\n", text)
		}
	}
	for _, c := range n.calls {
		fmt.Fprintf(&w, "on its way from %s: %T%+v, answer %+v\n", letter(c.from), c.effect, c.effect, c.response)
	}
	return w.String()
}

// bootstrapEventKinds contains the events of a bootstrapSim, with their fields and weights.
var bootstrapEventKinds = map[string]eventKind{
	"begin": {fields: "who", weight: 12}, "stop-host": {fields: "who", weight: 4}, "want-cluster": {fields: "who", weight: 12},
	"sated": {fields: "who", weight: 2}, "tick": {fields: "who", weight: 20}, "pass": {fields: "n", weight: 100}, "fail": {fields: "n", weight: 16},
	"apart": {fields: "who whom", weight: 4}, "together": {fields: "who whom", weight: 6},
	"network": {fields: "who", weight: 2}, "no-network": {fields: "who", weight: 2}, "meet": {fields: "who whom", weight: 10}, "learn": {fields: "who", weight: 8},
}

func bootstrapWeights() weightedOps {
	var d weightedOps
	sum := 0
	for _, op := range sortedKeys(bootstrapEventKinds) {
		sum += bootstrapEventKinds[op].weight
		d.ops, d.cumulative = append(d.ops, op), append(d.cumulative, sum)
	}
	return d
}
