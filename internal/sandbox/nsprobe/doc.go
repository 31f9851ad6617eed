// Package nsprobe probes the network from inside a network namespace, as a program in the container would. It inspects
// interfaces, routes and listening sockets, sends pings, and resolves names. It does not modify the namespace.
package nsprobe
