package problem

import (
	"testing"

	"github.com/isthmus-net/isthmus/internal/released"
)

// TestReleasedCodes guards the problem codes, on which alerts and scripts depend.
func TestReleasedCodes(t *testing.T) {
	var codes []string
	for _, kind := range Kinds() {
		codes = append(codes, string(kind.Code))
	}

	released.Check(t, "testdata/codes.released", codes, *update)
}
