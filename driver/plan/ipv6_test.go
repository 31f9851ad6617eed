package plan_test

import (
	"fmt"
	"path/filepath"
	"slices"
	"strings"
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

			isEncryptedOverlay := intent.Encrypted(s.Def) && s.Kind() == intent.Overlay
			if want := s.HasFamily(false) || isEncryptedOverlay; isReported != want {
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
	case kernel.Guard:
		return o.Rule == kernel.AcceptInput || o.Rule == kernel.AcceptOutput
	}

	return false
}

// A host whose plugin is stopped must not count as failed because a ping needs IPv6.
func TestHostProbesWithoutIPv6(t *testing.T) {
	for _, isLocal := range []bool{true, false} {
		in, input := parseScenario(t, strings.Replace(stoppedRouter, "fallback vxlan vni 4097", "encrypt wireguard", 1))

		input.NoIPv6 = isLocal
		for i := range input.Members {
			input.Members[i].Info.NoIPv6 = !isLocal
		}

		p := input.HostProbes(plan.Make(in, input).Segments)[plan.HostCheck{Host: "host2"}]
		if got := fmt.Sprint(p.Echo, p.Inside); got != "{10.1.0.2 10.1.0.15} [{10.1.0.2 10.1.0.15} {10.1.0.2 10.1.0.8}]" {
			t.Errorf("this host lacks IPv6: %t; got %s", isLocal, got)
		}
	}
}
