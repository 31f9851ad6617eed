//go:build !race

// Package race reports whether the race detector is enabled. Some tests cannot run under the race detector and run only
// without it, for these reasons:
//
//   - BGP speakers in the same process share variables of the BGP library, which the detector reports as races.
//   - The detector makes long computations ten times slower, and cannot find anything in single-goroutine code.
package race

// Enabled reports whether the race detector is enabled.
const Enabled = false
