package plan_test

import (
	"path/filepath"
	"slices"
	"testing"

	"github.com/rogpeppe/go-internal/txtar"

	"github.com/isthmus-net/isthmus/driver/intent"
	"github.com/isthmus-net/isthmus/driver/kernel"
	"github.com/isthmus-net/isthmus/driver/plan"
	"github.com/isthmus-net/isthmus/internal/problem"
)

// TestPlanWithoutIPv6 plans every scenario for a kernel without IPv6. The plan must lose only its IPv6 objects, and must
// report exactly the networks that need them.
func TestPlanWithoutIPv6(t *testing.T) {
	files, err := filepath.Glob("testdata/*.txtar")
	if err != nil || len(files) == 0 {
		t.Fatalf("find scenarios: %v, %d files", err, len(files))
	}

	for _, file := range files {
		archive, err := txtar.ParseFile(file)
		if err != nil {
			t.Fatal(err)
		}

		in, input := parseScenario(t, section(archive, "cluster"))
		complete := plan.Make(in, input)

		input.NoIPv6 = true
		got := plan.Make(in, input)

		for key, o := range complete.State {
			if _, isKept := got.State[key]; isKept == needsIPv6(o) {
				t.Errorf("%s: %s is planned: %t", file, o, isKept)
			}
		}

		for _, s := range got.Segments {
			isReported := slices.ContainsFunc(got.Problems, func(p problem.Problem) bool {
				return p.Code == problem.IPv6Missing && p.Network == intent.PoolText(s.Pools)
			})

			if want := s.HasFamily(false) || intent.Encrypted(s.Def); isReported != want {
				t.Errorf("%s: %s is reported: %t", file, intent.PoolText(s.Pools), isReported)
			}
		}
	}
}

func needsIPv6(o kernel.Object) bool {
	switch o := o.(type) {
	case kernel.Addr:
		return o.Prefix.Addr().Is6()
	case kernel.Neighbor:
		return o.IP.Is6()
	case kernel.Route:
		return o.Dst.Addr().Is6()
	}

	return false
}
