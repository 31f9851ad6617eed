package naming

import (
	"errors"
	"strings"
	"testing"
)

// TestMissingNamesProblem checks that the remedy suggests configuring the Docker socket only if the user has disabled
// it.
func TestMissingNamesProblem(t *testing.T) {
	for _, c := range []struct {
		withheld    bool
		err         error
		says, helps string
	}{
		{true, errors.New("not listed"), "no access to the Docker socket", "docker.source="},
		{false, errors.New("read the engine's events: EOF"), "events: EOF", ""},
		{false, nil, "Docker does not list them", "Start any container that is missing"},
	} {
		p := missingNamesProblem(2, c.withheld, c.err)
		if !strings.Contains(p.Cause, c.says) || !strings.Contains(p.Remedy, c.helps) || strings.Contains(p.Remedy, "docker.source=") != c.withheld {
			t.Errorf("withheld %t, error %v: %+v", c.withheld, c.err, p)
		}
	}
}
