// Package identity checks at startup whether this run may act under its stored host identity. The disk may be stale
// because it was restored from a backup or a VM snapshot, or it may be a clone of another machine's disk. The package
// detects both cases by comparing the stored state with the records of other hosts.
package identity
