// Package metrics exports the state of this host to Prometheus. It follows the conventions of the Prometheus client
// libraries: base units, counter names that end in _total, and labels with low cardinality. No label identifies a
// container.
package metrics
