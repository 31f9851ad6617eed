//go:build !race

// Package race tells tests whether the race detector runs. Some cannot run under it, and run only in the unit tier of scripts/test:
//
//   - It crashes on synctest bubbles with many timers, before Go 1.27.
//   - Speakers of BGP in one process share variables of the library, which it reports.
//   - It makes a long computation ten times longer, and finds nothing in one goroutine.
package race

// Enabled is true under the race detector.
const Enabled = false
