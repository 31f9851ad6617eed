package container

import (
	"testing"

	"github.com/isthmus-net/isthmus/internal/cluster"
)

func TestLostServiceName(t *testing.T) {
	replica := func(aliases ...string) step {
		return created("shop-web-1", serviceLabels("False", "sha256:now"), aliases...)
	}

	var (
		noAddress = func(f *Facts) { f.Report.NetworkOptions = nil }
		newer     = func(f *Facts) { f.Report.IsNetworkNewer = true }
		external  = func(f *Facts) { f.Report.NetworkLabels = nil }
	)

	for _, c := range []struct {
		what  string
		steps []step
		want  bool
	}{
		{"reconnected", []step{replica(), newer, noAddress}, true},
		{"reconnected, and the engine adds aliases", []step{replica(cluster.ShortID(containerID), "hostname"), newer, noAddress}, true},
		{"restored for a service address", []step{replica(), newer}, false},
		{"up", []step{replica("shop-web-1", "web"), newer, noAddress}, false},
		{"use_service_name_alias is false", []step{replica("shop-web-1"), newer, noAddress}, false},
		{"connected by hand within the project", []step{replica(), noAddress}, false},
		{"connected by hand to another network", []step{replica(), newer, noAddress, external}, false},
		{"compose run", []step{created("once", serviceLabels("True", "sha256:now")), newer, noAddress}, false},
		{"a committed image", []step{created("copy", nil), image(committed), newer, noAddress}, false},
	} {
		var f Facts
		for _, apply := range c.steps {
			apply(&f)
		}

		if got := f.Report.HasLostServiceName(); got != c.want {
			t.Errorf("%s: got %t", c.what, got)
		}
	}
}
