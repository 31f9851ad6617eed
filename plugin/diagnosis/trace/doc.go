// Package trace implements the isthmus trace command. It determines the path that packets take between containers in
// the cluster and finds the hop at which they are dropped.
package trace
