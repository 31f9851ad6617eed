//go:build kernel

package linux_test

import (
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"testing"

	"github.com/isthmus-net/isthmus/driver/kernel"
)

// tableHandle returns the handle of our inet table, which changes when the table is replaced.
func (s *space) tableHandle() string {
	head, _, _ := strings.Cut(s.sh("nft -a list table inet isthmus"), "\n")
	return head
}

// tableWords returns the sorted rules and set elements of all tables.
func (s *space) tableWords() []string {
	words := strings.FieldsFunc(s.sh("nft -s list ruleset"), func(r rune) bool { return strings.ContainsRune("\n,{}", r) })
	for i := range words {
		words[i] = strings.TrimSpace(words[i])
	}

	slices.Sort(words)

	return slices.DeleteFunc(words, func(w string) bool { return w == "" })
}

func randomTableObject(random *rand.Rand) kernel.Object {
	dev := fmt.Sprint("is-p", random.IntN(3))
	n := 1 + random.IntN(3)

	choices := []kernel.Object{
		kernel.Source{Dev: dev, IP: addr(fmt.Sprint("10.1.0.", n))},
		kernel.Source{Dev: dev, IP: addr(fmt.Sprint("fd01::", n))},
		kernel.Guard{Rule: kernel.DropInput, Dev: dev}, // changes the verdict for dev
		kernel.Guard{Rule: kernel.AllowVTEP, Peer: addr(fmt.Sprint("192.0.2.", n))},
		kernel.Pool{Prefix: netip.MustParsePrefix(fmt.Sprintf("10.%d.0.0/16", n)), Network: 1, NAT: true},
		publish("tcp", "0.0.0.0:80", fmt.Sprintf("10.1.0.%d:80", n)),
		publish("udp", fmt.Sprint("192.0.2.1:", n), "10.1.0.2:53"),
	}

	return choices[random.IntN(len(choices))]
}

// TestLinuxTableUpdates compares tables that one process keeps updating with tables that a new process writes, after
// random changes of the desired state and random damage.
func TestLinuxTableUpdates(t *testing.T) {
	t.Parallel()

	updated, rewritten := newSpace(t), newSpace(t)
	k := updated.open()
	random := rand.New(rand.NewPCG(1, 2))
	damage := []string{"nft flush ruleset", "nft flush table inet isthmus", "nft flush map inet isthmus links"}

	want := stateOf(kernel.Guard{Rule: kernel.DropInput, Dev: "is-v1"})
	apply(t, k, want)

	steps := fullOrShort(80, 25)
	inPlace := 0

	for step := range steps {
		if o := randomTableObject(random); want[o.Key()] == o {
			delete(want, o.Key())
		} else {
			want.Put(o)
		}

		handle := updated.tableHandle()
		if random.IntN(10) == 0 {
			updated.sh("%s", damage[random.IntN(len(damage))])
		}

		ops := apply(t, k, want)
		if updated.tableHandle() == handle {
			inPlace++
		}

		fresh := rewritten.open()
		apply(t, fresh, want)
		fresh.Close()

		if !slices.Equal(updated.tableWords(), rewritten.tableWords()) {
			t.Fatalf("step %d:\n%sgot\n%swant\n%s", step, text(ops), updated.sh("nft list ruleset"), rewritten.sh("nft list ruleset"))
		}
	}

	if inPlace < steps/4 {
		t.Errorf("only %d of %d changes kept the table", inPlace, steps)
	}
}
