// Package seed provides the random inputs of tests. The inputs are the same in every run, unless the environment
// variable ISTHMUS_SEED selects other inputs.
package seed

import (
	"cmp"
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
)

// Value returns the seed of this run, and logs it so that a failure can be repeated.
func Value(t testing.TB) uint64 {
	t.Helper()

	value, err := strconv.ParseUint(cmp.Or(os.Getenv("ISTHMUS_SEED"), "1"), 10, 64)
	if err != nil {
		t.Fatalf("read ISTHMUS_SEED: %v", err)
	}

	t.Logf("ISTHMUS_SEED=%d", value)
	return value
}

// Rand returns a generator with the seed of this run. The generator is not safe for concurrent use.
func Rand(t testing.TB) *rand.Rand {
	t.Helper()
	return rand.New(rand.NewPCG(Value(t), 0))
}
